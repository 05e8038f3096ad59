//! Examines the servers after a run: whether they are available, and whether their data is correct.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use coracle_bench::driver::{Counts, Results, count};
use coracle_bench::interrupt;
use coracle_bench::report::{self, Table, grouped};
use serde::Serialize;

use super::error::LoadError;
use super::read_back::{ReadBack, read_back};
use super::reader::{ReadError, Reader};
use super::setup::Setup;

/// How long the reads that test the availability are repeated.
const PROBE_TIME: Duration = Duration::from_secs(1);
/// Pause between those reads.
const PROBE_PAUSE: Duration = Duration::from_millis(100);

/// The faults that a run has found in the servers.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Findings {
    /// Incorrect values during and after the run, by kind. Absent without `--check`.
    pub violations: Option<Counts>,
    /// The result of reading back the acknowledged writes. Absent without `--check`.
    pub read_back: Option<ReadBack>,
    /// The evidence that the servers had not recovered from a failure at the end of the run.
    pub outage: Option<String>,
}

impl Findings {
    /// Returns the faults that the load itself has found.
    pub fn new(setup: &Setup, Results { whole, last, .. }: &Results) -> Self {
        let outage =
            last.still_failing().map(|it| format!("{it} kept failing: {}", last.reasons()));
        let violations = setup.ledger.as_ref().map(|_| whole.violations.clone());
        Self { violations, read_back: None, outage }
    }

    /// Tests that the servers have recovered from any failures, and completes the check.
    pub fn examine(&mut self, setup: &Setup, results: &Results) {
        if !results.last.errors.is_empty() && self.outage.is_none() {
            self.outage = probe(setup);
        }
        self.read_back = setup.ledger.as_ref().map(|ledger| read_back(setup, ledger));
        for (kind, &more) in self.read_back.iter().flat_map(|found| &found.violations) {
            count(self.violations.get_or_insert_default(), kind, more);
        }
    }

    fn violations_total(&self) -> u64 {
        self.violations.iter().flat_map(BTreeMap::values).sum()
    }

    /// Prints the result of the check, if there was one.
    pub fn print(&self) {
        let Some(read_back) = &self.read_back else { return };
        let mut table = Table::new("check", &[]);
        table.row(["wrong values (--check)".to_owned(), grouped(self.violations_total())]);
        for (kind, &count) in self.violations.iter().flatten() {
            table.row([format!("  {kind}"), grouped(count)]);
        }
        table.row(["keys read back".to_owned(), grouped(read_back.keys - read_back.unverified)]);
        if let Some(copies) = read_back.copies_min {
            table.row(["equal copies of a key, at least".to_owned(), copies.to_string()]);
        }
        let mut notes = read_back.examples.clone();
        if let Some(reason) = &read_back.unverified_because {
            notes.push(format!("{} keys not verified: {reason}", grouped(read_back.unverified)));
        }
        let unreadable = read_back.unreadable_replicas.values();
        notes.extend(unreadable.map(|reason| format!("replica not compared: {reason}")));
        if read_back.keys == 0 {
            notes.push("no write was acknowledged, so lost values cannot be detected".to_owned());
        }
        if read_back.copies_min == Some(1) {
            notes.push("some keys have no replica that could be compared".to_owned());
        }
        table.print();
        notes.iter().for_each(|note| report::print(&format!("  {note}\n")));
    }

    /// Fails if a value was incorrect. Unless the run was interrupted, also fails if the servers
    /// did not recover or the check is incomplete.
    pub fn verdict(&self) -> Result<(), LoadError> {
        if self.violations_total() > 0 {
            return Err(LoadError::Violations(self.violations_total()));
        }
        match (&self.outage, &self.read_back) {
            _ if interrupt::is_requested() => Ok(()),
            (Some(outage), _) => Err(LoadError::Outage(outage.clone())),
            (_, Some(ReadBack { unverified, unverified_because: Some(reason), .. })) => {
                Err(LoadError::Unverified { keys: *unverified, reason: reason.clone() })
            }
            _ => Ok(()),
        }
    }
}

/// Reads one key from each slot range. Returns the reason if some range has no leader that answers.
fn probe(setup: &Setup) -> Option<String> {
    interrupt::check().ok()?;
    let (mut reader, start) = (Reader::new(setup), Instant::now());
    let by_slot = BTreeMap::from_iter((0..setup.keys.len()).map(|key| (setup.keys.slot(key), key)));
    loop {
        reader.refresh();
        let mut keys = Vec::from_iter(by_slot.values().copied());
        keys.dedup_by_key(|key| reader.leader(*key));
        let error = keys.iter().find_map(|&key| match reader.read_leaders(&[key]).pop()?.1 {
            Ok(_) | Err(ReadError::Refused(_)) => None,
            Err(error) => Some(error),
        })?;
        if start.elapsed() > PROBE_TIME || interrupt::sleep(PROBE_PAUSE).is_err() {
            return Some(error.to_string());
        }
    }
}
