//! A simple model of a log. It tracks appended and acknowledged records, and checks each recovery
//! against them.

use std::cell::RefCell;
use std::rc::Rc;

use coracle_wal::{Disk, Lsn, OpenError, Record, Wal, WalFailure};

/// A violated guarantee of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Name of the invariant.
    pub invariant: &'static str,
    /// Description of the violation.
    pub message: String,
}

/// The records appended since the log was created.
#[derive(Default)]
pub struct Model {
    /// The log's records. Unacknowledged ones may be lost.
    pub records: Vec<Vec<u8>>,
    /// The end position of each record.
    pub lsns: Vec<Lsn>,
    /// The record count at the end of each group.
    pub group_ends: Vec<usize>,
    /// Checksum of every record ever appended, by number, including truncated records.
    ever: Vec<u32>,
    /// The trim position. Records that end before it may be gone.
    pub trimmed: Lsn,
    /// Number of records reported as durable.
    pub acknowledged: usize,
    /// Number of attempts to open the log, successful or not.
    pub openings: u64,
    /// The error of the last failed attempt to open the log.
    pub refused: Option<OpenError>,
    /// The failure that stopped the log.
    pub failure: Option<WalFailure>,
    /// Whether the log was asked to close.
    pub closing: bool,
    /// The first violation.
    pub finding: Option<Finding>,
}

impl Model {
    /// Stores a violation if it is the first.
    pub fn report(&mut self, invariant: &'static str, message: String) {
        self.finding.get_or_insert(Finding { invariant, message });
    }

    /// Appends a group of `records` records of about `len` bytes each.
    pub fn append<D: Disk>(&mut self, wal: &Wal<D>, records: usize, len: usize) {
        // Numbers are never reused, so that a truncated record is detected if it reappears.
        let bodies: Vec<Vec<u8>> = (self.ever.len() as u64..)
            .take(records)
            .map(|number| {
                let mut bytes =
                    vec![number as u8; 8 + (len + number as usize % records * 37) % 9000];
                bytes[..8].copy_from_slice(&number.to_le_bytes());
                bytes
            })
            .collect();
        self.ever.extend(bodies.iter().map(|body| crc32fast::hash(body)));
        let group: Vec<Record<'_>> = bodies
            .iter()
            .map(|body| Record { stream: 3, kind: 1, head: &body[..4], body: &body[4..] })
            .collect();
        if let Ok(lsn) = wal.append(&group).map(|appended| appended.end) {
            self.lsns.extend(std::iter::repeat_n(lsn, records));
            self.records.extend(bodies);
            self.group_ends.push(self.records.len());
        }
    }

    /// Records that the log reports everything up to `durable` as durable.
    pub fn acknowledge(&mut self, durable: Lsn) {
        let acknowledged = self.lsns.partition_point(|lsn| *lsn <= durable);
        if acknowledged < self.acknowledged {
            self.report("durability", format!("{durable} revokes an acknowledgement"));
        }
        self.acknowledged = acknowledged;
    }

    /// Returns the number of trimmed records.
    pub fn given_up(&self) -> usize {
        self.lsns.partition_point(|lsn| *lsn < self.trimmed)
    }

    /// Checks the recovered records, and resets the model to them.
    pub fn check(&mut self, found: &[(Vec<u8>, Lsn)]) {
        let given_up = self.given_up();
        let start = match found.first() {
            Some((first, _)) => self.records.iter().position(|record| record == first),
            None => Some(self.records.len().min(given_up)),
        };
        let Some(start) = start else {
            return self.report("prefix", "the first record was never appended".to_owned());
        };
        let end = start + found.len();
        let same = |(found, model): (&(Vec<u8>, Lsn), &Vec<u8>)| found.0 == *model;
        if end > self.records.len() || !found.iter().zip(&self.records[start..]).all(same) {
            return self.report(
                "prefix",
                "the recovered records differ from the appended records".to_owned(),
            );
        }
        if start > given_up {
            let message = format!("begins with record {start}, but only {given_up} were freed");
            return self.report("prefix", message);
        }
        if end != 0 && !self.group_ends.contains(&end) {
            return self.report("prefix", format!("a group is torn at record {end}"));
        }
        if end < self.acknowledged {
            let message = format!("{end} records found, {} acknowledged", self.acknowledged);
            return self.report("durability", message);
        }
        self.records.truncate(end);
        self.group_ends.retain(|group_end| *group_end <= end);
        // Recovered records count as acknowledged from now on.
        self.acknowledged = end;
        self.lsns.truncate(end);
        for (lsn, found) in self.lsns[start..].iter_mut().zip(found) {
            *lsn = (*lsn).max(found.1);
        }
    }

    /// Checks that all records recovered from a damaged log were appended, in that order. Damage
    /// may bring back records that had been truncated.
    pub fn check_rest(&mut self, found: &[(Vec<u8>, Lsn)]) {
        let mut next = 0;
        let appended = found.iter().all(|(payload, _)| {
            let number = payload.get(..8).and_then(|bytes| bytes.try_into().ok());
            let number = number.map_or(usize::MAX, |bytes| u64::from_le_bytes(bytes) as usize);
            let in_order = number >= std::mem::replace(&mut next, number.saturating_add(1));
            in_order && self.ever.get(number) == Some(&crc32fast::hash(payload))
        });
        if !appended {
            let message =
                "a damaged log returned records that differ from those appended".to_owned();
            self.report("damage", message);
        }
    }
}

/// Tells the model about every position that the log reports as durable, until the log ends.
pub async fn follow_durable<D: Disk>(wal: Wal<D>, model: Rc<RefCell<Model>>) {
    let mut durable = wal.durable();
    while let Ok(next) = wal.durable_beyond(durable).await {
        durable = next;
        model.borrow_mut().acknowledge(durable);
    }
}
