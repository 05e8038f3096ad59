//! The end of `--check`: reads every acknowledged key from its leader, and compares the replicas.
//!
//! A key whose leader cannot be read, or whose copies differ, is read again in the next pass. Each
//! pass also reads the leader again, because a write with an unknown outcome may still take effect.
//! The passes end when no key has been completed for `--retry-ms`.
//!
//! A replica with a temporary error is retried within the pass. If it answers no read for
//! `--retry-ms`, it is not asked again, so a dead node delays the check only once.
//!
//! `CLUSTER SLOTS` does not list a server as a replica if it leads other slots. So every member is
//! asked for every slot, and a member that has no copy redirects the read.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use coracle_bench::interrupt;
use serde::Serialize;

use super::ledger::Ledger;
use super::reader::{ReadError, Reader, Role, Value};
use super::setup::Setup;
use super::workload::{Violation, key_bytes};

/// Maximum number of keys in one pipeline. The commands fit in a socket's buffer.
const BATCH_KEYS_MAX: usize = 256;
/// Maximum size of the values of one pipeline.
const BATCH_BYTES_MAX: usize = 8 << 20;
/// Pause after a pass that completed no key, and before a replica is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of wrong keys that the report names.
const EXAMPLES_MAX: usize = 5;

/// The result of reading back the acknowledged writes.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ReadBack {
    /// Keys that have an acknowledged write.
    pub keys: u64,
    /// Keys that were not verified, because their leader did not answer or the run was interrupted.
    pub unverified: u64,
    /// The reason for the unverified keys.
    pub unverified_because: Option<String>,
    /// The lowest number of equal copies of a key, including the leader's. Only for a cluster.
    pub copies_min: Option<u32>,
    /// The reason for each replica that could not be read.
    pub unreadable_replicas: BTreeMap<String, String>,
    /// Some of the keys with wrong values.
    pub examples: Vec<String>,
    /// Keys with wrong values, by kind.
    #[serde(skip)]
    pub violations: BTreeMap<&'static str, u64>,
}

impl ReadBack {
    fn count(&mut self, key: u32, violation: Violation, server: Option<SocketAddr>) {
        *self.violations.entry(violation.name()).or_default() += 1;
        if self.examples.len() < EXAMPLES_MAX {
            let key = key_bytes(key).escape_ascii().to_string();
            let place = server.map(|server| format!(" on {server}")).unwrap_or_default();
            self.examples.push(format!("{key}{place}: {}", violation.name()));
        }
    }
}

/// A key that needs another pass, and the replica that differed, if that is the reason.
type Pending = (u32, Option<SocketAddr>);

/// The leader's value of a key, and the state of its comparison.
struct Comparison {
    key: u32,
    value: Value,
    copies: u32,
    differing: Option<SocketAddr>,
}

struct Checker<'a> {
    setup: &'a Setup,
    ledger: &'a Ledger,
    reader: Reader<'a>,
    /// The members that can be read.
    members: BTreeMap<SocketAddr, String>,
    /// The slots of which a member has no copy.
    elsewhere: HashSet<(SocketAddr, u16)>,
    result: ReadBack,
}

/// Verifies the keys that have an acknowledged write in `ledger`.
pub fn read_back(setup: &Setup, ledger: &Ledger) -> ReadBack {
    let mut pending: Vec<Pending> = ledger.acknowledged().map(|key| (key, None)).collect();
    let mut checker = Checker {
        setup,
        ledger,
        reader: Reader::new(setup),
        members: BTreeMap::new(),
        elsewhere: HashSet::new(),
        result: ReadBack { keys: pending.len() as u64, ..ReadBack::default() },
    };
    let mut last_progress = Instant::now();
    while !pending.is_empty() && !interrupt::is_requested() {
        let is_last = last_progress.elapsed() > setup.give_up;
        let before = pending.len();
        pending = checker.pass(&pending);
        if pending.len() < before {
            last_progress = Instant::now();
        } else if is_last || interrupt::sleep(RETRY_PAUSE).is_err() {
            break;
        }
    }
    let mut result = checker.result;
    let is_interrupted = interrupt::is_requested();
    for (key, differing) in pending {
        match differing {
            Some(_) if !is_interrupted => result.count(key, Violation::ReplicasDiffer, differing),
            _ => result.unverified += 1,
        }
    }
    if result.unverified == 0 {
        result.unverified_because = None;
    } else if is_interrupted {
        result.unverified_because = Some("interrupted".to_owned());
    }
    result
}

impl Checker<'_> {
    /// Reads each pending key once, and returns those that are still pending.
    fn pass(&mut self, pending: &[Pending]) -> Vec<Pending> {
        self.reader.refresh();
        let unreadable = &mut self.result.unreadable_replicas;
        for (name, address) in self.setup.topology.members() {
            match address {
                _ if unreadable.contains_key(&name) => {}
                Some(address) => drop(self.members.insert(address, name)),
                None => drop(unreadable.insert(name.clone(), format!("{name}: unknown host"))),
            }
        }
        let batch_keys = (BATCH_BYTES_MAX / self.setup.codec.sizes().max()).min(BATCH_KEYS_MAX);
        let mut left = Vec::new();
        for batch in pending.chunks(batch_keys) {
            if interrupt::is_requested() {
                left.extend(batch);
            } else {
                self.verify(batch, &mut left);
            }
        }
        left
    }

    /// Verifies `batch`, and appends the keys that need another pass to `left`.
    fn verify(&mut self, batch: &[Pending], left: &mut Vec<Pending>) {
        let batch = BTreeMap::from_iter(batch.iter().copied());
        let mut comparisons = Vec::new();
        for (key, read) in self.reader.read_leaders(&Vec::from_iter(batch.keys().copied())) {
            // A replica that has differed must show an equal copy, or have become the leader.
            let differing = batch[&key].filter(|replica| self.reader.leader(key) != Some(*replica));
            let value = match read {
                Ok(value) => value,
                Err(error) => {
                    self.result.unverified_because = Some(error.to_string());
                    left.push((key, differing));
                    continue;
                }
            };
            // No write is acknowledged any more, so the ticket is the same as before the read.
            let ticket = self.ledger.begin_read(key);
            match self.ledger.verify(&self.setup.codec, key, ticket, value.as_deref()) {
                Ok(()) => comparisons.push(Comparison { key, value, copies: 1, differing }),
                Err(violation) => self.result.count(key, violation, self.reader.leader(key)),
            }
        }
        for member in Vec::from_iter(self.members.keys().copied()) {
            self.compare(member, &mut comparisons);
        }
        for Comparison { key, copies, differing, .. } in comparisons {
            if differing.is_some() {
                left.push((key, differing));
            } else if self.setup.topology.is_cluster() {
                self.result.copies_min = Some(copies.min(self.result.copies_min.unwrap_or(copies)));
            }
        }
    }

    /// Compares the copies that `member` has with the leaders' values.
    fn compare(&mut self, member: SocketAddr, comparisons: &mut [Comparison]) {
        let place = |key| (member, self.setup.keys.slot(key));
        let asked = Vec::from_iter(comparisons.iter_mut().filter(|Comparison { key, .. }| {
            self.reader.leader(*key) != Some(member) && !self.elsewhere.contains(&place(*key))
        }));
        if asked.is_empty() {
            return;
        }
        let keys = Vec::from_iter(asked.iter().map(|comparison| comparison.key));
        let copies = self.read_copies(member, &keys);
        for (comparison, copy) in asked.into_iter().zip(copies) {
            match copy {
                Ok(copy) if copy == comparison.value => {
                    comparison.copies += 1;
                    comparison.differing.take_if(|replica| *replica == member);
                }
                Ok(_) => comparison.differing = Some(member),
                Err(ReadError::Moved(_)) => {
                    self.elsewhere.insert(place(comparison.key));
                    comparison.differing.take_if(|replica| *replica == member);
                }
                Err(error) => {
                    let name = self.members.remove(&member);
                    self.result.unreadable_replicas.extend(name.zip(Some(error.to_string())));
                }
            }
        }
    }

    /// Reads the copies that `member` has of `keys`. Repeats the reads that fail temporarily, until
    /// none of them has been answered for `--retry-ms`.
    fn read_copies(&mut self, member: SocketAddr, keys: &[u32]) -> Vec<Result<Value, ReadError>> {
        let is_temporary = |copy: &Result<_, _>| matches!(copy, Err(ReadError::Unavailable(_)));
        let mut copies = self.reader.read(member, Role::Replica, keys);
        let mut last_progress = Instant::now();
        loop {
            let (keys, failed): (Vec<u32>, Vec<_>) =
                keys.iter().zip(&mut copies).filter(|(_, copy)| is_temporary(copy)).unzip();
            if keys.is_empty()
                || last_progress.elapsed() >= self.setup.give_up
                || interrupt::sleep(RETRY_PAUSE).is_err()
            {
                return copies;
            }
            self.reader.forget_failure(member);
            let retried = self.reader.read(member, Role::Replica, &keys);
            if !retried.iter().all(is_temporary) {
                last_progress = Instant::now();
            }
            failed.into_iter().zip(retried).for_each(|(copy, new)| *copy = new);
        }
    }
}
