//! Repeatedly overwrites values and verifies them. Each key must hold its last acknowledged
//! version, or a later one whose outcome is unknown.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Reply;
use super::client::{Client, Outcome};
use super::cluster::{Cluster, SHARDS, key_in_shard};
use super::wait::{self, SOON};

/// How long a client retries one write.
const WRITE_BOUND: Duration = Duration::from_secs(20);

/// Number of concurrent writers.
const WRITERS: u64 = 4;

/// The versions of one key. They start at 1, and 0 means none.
#[derive(Clone, Copy, Debug, Default)]
struct Versions {
    acknowledged: u64,
    /// The last version that may have been written.
    attempted: u64,
}

/// The written versions of each key. All values of a ledger have the same size.
#[derive(Clone, Debug)]
pub struct Ledger {
    bytes: usize,
    keys: BTreeMap<String, Versions>,
    acknowledged: u64,
}

impl Ledger {
    /// Creates an empty ledger for values of `bytes` bytes.
    pub fn new(bytes: usize) -> Self {
        Self { bytes, keys: BTreeMap::new(), acknowledged: 0 }
    }

    /// Returns the number of acknowledged writes.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Writes the next version of `key`.
    pub fn write(&mut self, client: &mut Client, key: &str, bound: Duration) -> Outcome {
        let versions = self.keys.entry(key.to_owned()).or_default();
        let version = versions.attempted + 1;
        versions.attempted = version;
        let outcome = client.set(key, &value(key, version, self.bytes), bound);
        if matches!(outcome, Outcome::Done(_)) {
            versions.acknowledged = version;
            self.acknowledged += 1;
        }
        outcome
    }

    /// Writes `rounds` more versions of `per_shard` keys in every shard, using several clients.
    /// Repeats a write whose outcome is unknown, and panics if one is refused.
    #[track_caller]
    pub fn write_rounds(&mut self, cluster: &Cluster, per_shard: u64, rounds: u64) {
        let parts: Vec<Ledger> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..WRITERS)
                .map(|number| {
                    let (mut part, mut client) = (self.clone(), patient_client(cluster));
                    part.acknowledged = 0;
                    let keys: Vec<String> = keys(per_shard)
                        .enumerate()
                        .filter(|(nth, _)| *nth as u64 % WRITERS == number)
                        .map(|(_, key)| key)
                        .collect();
                    part.keys.retain(|key, _| keys.contains(key));
                    scope.spawn(move || {
                        for _ in 0..rounds {
                            for key in &keys {
                                wait::until("an acknowledged write", SOON, || {
                                    let outcome = part.write(&mut client, key, WRITE_BOUND);
                                    let refused = matches!(outcome, Outcome::Refused(_));
                                    assert!(!refused, "the write of {key}: {outcome:?}");
                                    outcome.done()
                                });
                            }
                        }
                        part
                    })
                })
                .collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        for part in parts {
            self.acknowledged += part.acknowledged;
            self.keys.extend(part.keys);
        }
    }

    /// Reads every key through its leader, and panics if an acknowledged write is lost.
    #[track_caller]
    pub fn verify(&self, cluster: &Cluster) {
        let mut client = patient_client(cluster);
        for (key, versions) in &self.keys {
            let found = match client.get(key, SOON).unwrap() {
                Reply::Nil => None,
                Reply::Bulk(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
                other => panic!("GET {key} replied {other:?}"),
            };
            let Some(found) = found else {
                assert_eq!(versions.acknowledged, 0, "{key} is lost: {versions:?}");
                continue;
            };
            let version: u64 = found.split(':').nth(1).unwrap_or_default().parse().unwrap_or(0);
            let may_be = versions.acknowledged.max(1)..=versions.attempted;
            let start = &found[..found.len().min(40)];
            assert!(may_be.contains(&version), "{key} is {start:?}, expected {versions:?}");
            assert_eq!(found, value(key, version, self.bytes), "{key} is mangled");
        }
    }
}

/// Returns `per_shard` keys for each shard.
pub fn keys(per_shard: u64) -> impl Iterator<Item = String> {
    (0..per_shard).flat_map(|nth| (0..SHARDS).map(move |shard| key_of(nth, shard)))
}

/// Returns the `nth` key in `shard`.
pub fn key_of(nth: u64, shard: u16) -> String {
    key_in_shard(&format!("large-{nth}"), shard)
}

/// Returns a client that allows for the time that large values take on a busy disk.
fn patient_client(cluster: &Cluster) -> Client {
    Client::new(cluster.addresses(), WRITE_BOUND)
}

fn value(key: &str, version: u64, bytes: usize) -> String {
    let mut value = format!("{key}:{version}:");
    let filler = format!("{version:016x}");
    value.push_str(&filler.repeat(bytes.div_ceil(filler.len())));
    value.truncate(bytes);
    value
}
