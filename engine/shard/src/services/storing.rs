//! Stores the [`Services`] in a machine's records, sends them in a snapshot, and reads them back.

use std::collections::BTreeMap;

use coracle_base::{HistoryId, LogIndex};

use super::format::{Head, View, decode_timers, encode_timer};
use super::rows::{self, Home, Rows};
use super::{Loading, RECORDS_FROM, Services};
use crate::feed::{self, StoredFeed};
use crate::machine::durable::{MachineError, RowChange, StateView, StoredRows};

/// The new value of each record that has changed.
type RecordChanges = BTreeMap<u64, Option<Vec<u8>>>;

impl Services {
    /// Says where a machine on disk keeps the reserved rows. The services must be unused.
    pub(crate) fn keep_rows_in(&mut self, stored: Option<Box<dyn StoredRows>>) {
        self.home = stored.map_or(Home::Records, Home::Store);
    }

    /// Adopts the clock of a decoded `head`.
    fn adopt(&mut self, head: Head) {
        (self.clock, self.lineage, self.is_named) = (head.clock, head.lineage, head.is_named);
        self.base = head.base;
        if let Some(rows) = self.clock.as_mut().and_then(|clock| clock.rows.as_mut()) {
            rows.home = std::mem::take(&mut self.home);
        }
    }

    /// Restores the services from their records, those of a machine that is not empty.
    pub fn open(&mut self, records: &BTreeMap<u64, Vec<u8>>) -> Result<(), MachineError> {
        if let Some(head) = records.get(&RECORDS_FROM) {
            let newer = || MachineError::failed("its timers are from a newer version of Coracle");
            let head = Head::decode(head).ok_or_else(newer)?;
            let counts = (head.timers, head.rows);
            self.has_events = head.has_events;
            self.adopt(head);
            if let Some(clock) = &mut self.clock {
                let mut timers = records.range(RECORDS_FROM + 1..rows::RECORDS_FROM);
                let mut own = records.range(rows::RECORDS_FROM..feed::RECORDS_FROM);
                let decoded = timers.try_for_each(|(_, timer)| decode_timers(timer, clock));
                let decoded = decoded
                    .and(own.try_for_each(|(number, row)| clock.rows.as_mut()?.load(row, *number)));
                clock.changed.clear();
                if decoded.is_none() || self.counts() != counts {
                    return Err(MachineError::damaged("its records of timers are incomplete"));
                }
            }
            self.end_call()?;
        }
        let has_commands = !self.has_events && records.range(feed::RECORDS_FROM..).next().is_some();
        if has_commands != self.keeps_commands() {
            // This must not count as damage, or every replica would erase its files.
            let with = if has_commands { "with" } else { "without" };
            return Err(MachineError::failed(format!(
                "its files were written {with} a log for readers, which cannot be changed: start \
                 this node with the previous program"
            )));
        }
        if self.has_feed() { self.open_feed()?.open(records) } else { Ok(()) }
    }

    /// Ends a batch, and returns the changes to the records and to the rows in the store.
    pub(crate) fn commit(
        &mut self,
        applied: LogIndex,
    ) -> Result<(RecordChanges, Vec<RowChange>), MachineError> {
        self.clock.iter_mut().for_each(|clock| clock.read_ahead());
        self.check()?;
        let feed = self.feed_mut().map(|feed| feed.commit(applied));
        let mut changes = feed.transpose()?.unwrap_or_default();
        if let Some(head) = self.head().filter(|head| *head != self.stored_head) {
            self.stored_head.clone_from(&head);
            changes.insert(RECORDS_FROM, Some(head));
        }
        if let Some(clock) = &mut self.clock {
            for id in std::mem::take(&mut clock.changed) {
                let timer = clock.timers.get(id).filter(|_| clock.rows.is_none());
                changes.insert(RECORDS_FROM + id.0, timer.map(|timer| encode_timer(id, timer)));
            }
        }
        let rows = self.rows_mut().map(|rows| rows.commit(&mut changes));
        Ok((changes, rows.unwrap_or_default()))
    }

    /// Ends a batch of a machine that has no records.
    pub fn commit_in_memory(&mut self) -> Result<(), MachineError> {
        if let Some(clock) = &mut self.clock {
            clock.changed.clear();
            clock.read_ahead();
        }
        self.rows_mut().into_iter().for_each(Rows::end_batch);
        self.feed_mut().map_or(Ok(()), StoredFeed::commit_in_memory)
    }

    fn head(&self) -> Option<Vec<u8>> {
        Head::encode(
            self.clock.as_deref(),
            self.has_events,
            &self.lineage,
            self.base,
            self.is_named,
        )
    }

    /// Returns a view of the services that are in use, followed by that of their `machine`.
    pub fn view(&mut self, machine: Box<dyn StateView>) -> Box<dyn StateView> {
        let rest = match self.feed_mut() {
            Some(feed) => feed.view(machine),
            None => machine,
        };
        let Some(head) = self.head() else { return rest };
        let (clock, rows) = (self.clock().filter(|it| it.rows.is_none()), self.rows());
        let timers = clock.map(|clock| clock.timers.share()).unwrap_or_default();
        Box::new(View { head, timers, rows: rows.map(Rows::share).unwrap_or_default(), rest })
    }

    /// Returns true if `chunk` is the first one of a view with services.
    pub fn starts_with(chunk: &[u8]) -> bool {
        Head::decode(chunk).is_some()
    }

    /// Makes the services unused, and ready to [load](Self::load) others.
    pub fn clear(&mut self) -> Result<(), MachineError> {
        (self.clock, self.has_events, self.loading) = (None, false, Loading::Start);
        (self.lineage, self.is_named, self.stored_head) = Default::default();
        self.base = HistoryId(0);
        self.feed.as_deref_mut().map_or(Ok(()), StoredFeed::clear)
    }

    /// Adds the next chunk of a view. Returns false if the chunk is the machine's.
    pub fn load(&mut self, chunk: &[u8]) -> Result<bool, MachineError> {
        let invalid = || MachineError::failed("the timers that it received are invalid");
        match self.loading {
            Loading::Start => {
                let Some(head) = Head::decode(chunk) else {
                    self.expect(0, 0);
                    return self.load(chunk);
                };
                let Head { has_events, timers, rows, .. } = head;
                self.adopt(head);
                if has_events {
                    self.start_feed()?;
                }
                self.expect(timers, rows);
            }
            Loading::Timers(timers, rows) => {
                self.clock.as_mut().and_then(|it| decode_timers(chunk, it)).ok_or_else(invalid)?;
                self.expect(timers, rows);
            }
            Loading::Rows(rows) => {
                self.rows_mut().and_then(|it| it.load(chunk, 0)).ok_or_else(invalid)?;
                self.expect(0, rows);
            }
            Loading::Feed => {
                if self.open_feed()?.load(chunk)? {
                    self.loading = Loading::Machine;
                }
            }
            Loading::Machine => return Ok(false),
        }
        Ok(true)
    }

    /// Returns the numbers of timers and of rows that follow the head.
    fn counts(&self) -> (usize, u64) {
        self.clock().map_or((0, 0), Head::counts)
    }

    fn expect(&mut self, timers: usize, rows: u64) {
        self.loading = match self.counts() {
            (loaded, _) if loaded < timers => Loading::Timers(timers, rows),
            (_, loaded) if loaded < rows => Loading::Rows(rows),
            _ if self.has_feed() => Loading::Feed,
            _ => Loading::Machine,
        };
    }

    /// Returns true if only a part of the services has been loaded.
    pub fn is_incomplete(&self) -> bool {
        matches!(self.loading, Loading::Timers(..) | Loading::Rows(_) | Loading::Feed)
    }
}
