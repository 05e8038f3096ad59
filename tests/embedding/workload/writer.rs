//! A client that writes to every kind of shard, and records the replies.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

use coracle::store::{KeyRange, WriteBatch};
use coracle::{Client, Log, ShardId, Store};
use serde::{Deserialize, Serialize};

use super::ledger::{Entry, Ledger, delay_of, has_request_id, slots_of};
use super::{Outcome, check, connect, control};

/// The kinds, in the order of their fixed shards.
pub const KINDS: [&str; 4] = ["memory", "disk", "store", "log"];

/// The number of writes to each shard in a round.
const WRITES: u64 = 3;

/// A writer's record of one shard. Each write has an id, from which its contents follow.
#[derive(Default, Deserialize, Serialize)]
pub struct History {
    pub kind: String,
    pub shard: u32,
    /// The name of a created shard.
    pub name: Option<String>,
    /// The encoded position of the feed or the watch before the first write.
    pub start: Vec<u8>,
    /// The number or revision of each acknowledged write by id, or `None` if its condition failed.
    pub replies: BTreeMap<u64, Option<u64>>,
    /// The positions that were stored in a log.
    pub positions: BTreeMap<String, u64>,
}

impl History {
    fn begin(client: &Client, kind: &str, shard: ShardId, name: Option<String>) -> Outcome<Self> {
        let start = match kind {
            "store" => {
                let store = client.shard::<Store>(shard).wait()?;
                store.watch(KeyRange::prefix("key/")).wait()?.position().to_bytes()
            }
            "log" => client.shard::<Log>(shard).wait()?.feed_end().wait()?.to_string().into(),
            _ => client.shard::<Ledger>(shard).wait()?.feed_end().wait()?.to_string().into(),
        };
        Ok(Self { kind: kind.to_owned(), shard: shard.0, name, start, ..Self::default() })
    }

    /// Returns the padding of an event, which makes the feeds of created shards reach their limit.
    pub fn text_bytes(&self) -> usize {
        if self.name.is_some() { 10_000 } else { 10 }
    }

    pub fn record(&self, id: u64) -> String {
        format!("{id} {}", "x".repeat(self.text_bytes()))
    }

    fn write(&mut self, client: &Client, ids: Range<u64>) -> Outcome {
        let shard = ShardId(self.shard);
        match &*self.kind {
            "store" => {
                let store = client.shard::<Store>(shard).wait()?;
                for id in ids {
                    self.replies.insert(id, store.commit(batch(id)).wait()?);
                }
            }
            "log" => {
                let log = client.shard::<Log>(shard).wait()?;
                // The names repeat. Each position is unknown until its change is acknowledged.
                let (reader, mut number) = (format!("{} {}", ids.start >> 32, ids.start % 7), 0);
                for (id, call) in Vec::from_iter(ids.map(|id| (id, log.write(self.record(id))))) {
                    number = call.wait()?;
                    self.replies.insert(id, Some(number));
                }
                self.positions.remove(&reader);
                log.store_position(&reader, number).wait()?;
                self.positions.insert(reader, number);
            }
            _ => {
                let ledger = client.shard::<Ledger>(shard).wait()?;
                let write = |id: u64| {
                    let entry = Entry::new(id, self.text_bytes());
                    if has_request_id(id) {
                        (id, ledger.write_with_id(id.to_string(), &entry))
                    } else {
                        (id, ledger.write(&entry))
                    }
                };
                for (id, call) in Vec::from_iter(ids.map(write)) {
                    self.replies.insert(id, Some(call.wait()?[0].0));
                }
            }
        }
        Ok(())
    }
}

fn batch(id: u64) -> WriteBatch {
    let [filled, emptied] = slots_of(id).map(|slot| format!("slot/{slot}"));
    let (key, value) = (format!("key/{id}"), id.to_string());
    let batch = WriteBatch::new().put(filled, &value).delete(emptied);
    if id.is_multiple_of(WRITES) {
        let batch = batch.if_absent(&key).put_expiring(&key, &value, Duration::from_hours(24));
        return batch.put_expiring(format!("expiring/{id}"), "", delay_of(id));
    }
    // The next write finds this lock past its deadline, and usually not yet removed. All replicas must
    // agree on whether it is absent.
    let lock = "expiring/lock";
    batch.if_absent(lock).put_expiring(lock, "", Duration::from_millis(1)).put(key, value)
}

pub struct Writer {
    client: Client,
    next_id: u64,
    pub histories: Vec<History>,
}

impl Writer {
    /// Creates a writer of the fixed shards. Each writer of a cluster needs its own `number`, and
    /// must learn of a shard before any of them writes to it.
    pub fn new(number: u64, peers: &[SocketAddr]) -> Outcome<Self> {
        let client = connect(peers)?;
        let begin = |(shard, kind)| History::begin(&client, kind, ShardId(shard), None);
        let histories = (0..).zip(KINDS).map(begin).collect::<Outcome<_>>()?;
        Ok(Self { client, next_id: number << 32, histories })
    }

    /// Adds a shard of each kind. Creates it unless another writer has.
    pub fn add_shards(&mut self) -> Outcome {
        for kind in KINDS {
            let name = format!("{kind}-{}", self.histories.len());
            let shard = match kind {
                "store" => self.client.create::<Store>(&name, kind).wait()?.id(),
                "log" => self.client.create::<Log>(&name, kind).wait()?.id(),
                _ => self.client.create::<Ledger>(&name, kind).wait()?.id(),
            };
            self.histories.push(History::begin(&self.client, kind, shard, Some(name))?);
        }
        Ok(())
    }

    /// Sends a round of writes to all shards at once.
    pub fn write(&mut self) -> Outcome {
        let (client, ids) = (&self.client, &(self.next_id..self.next_id + WRITES));
        self.next_id = ids.end;
        thread::scope(|scope| {
            let all = self.histories.iter_mut();
            let threads =
                Vec::from_iter(all.map(|it| scope.spawn(|| it.write(client, ids.clone()))));
            threads.into_iter().try_for_each(|thread| thread.join().unwrap())
        })
    }
}

#[derive(Deserialize, Serialize)]
pub enum Request {
    IsReady,
    AddShards,
    Write,
    /// Checks the writer's histories against the replicas of the node with this peer address.
    Check(SocketAddr),
    /// Compares the replicas of each shard.
    Verify {
        is_mixed: bool,
    },
    /// Writes the histories to a file, as JSON.
    Save(PathBuf),
}

/// Runs a writer in a process of its own.
pub fn run(number: u64, peers: &[SocketAddr], control: SocketAddr) -> Outcome {
    let mut writer = Writer::new(number, peers)?;
    control::serve(control, |request| match request {
        Request::IsReady => Ok(()),
        Request::AddShards => writer.add_shards(),
        Request::Write => writer.write(),
        Request::Check(peer) => check::node(peer, &writer.histories),
        Request::Verify { is_mixed } => check::digests(&writer.client, &writer.histories, is_mixed),
        Request::Save(path) => Ok(fs::write(path, serde_json::to_vec(&writer.histories)?)?),
    })
}
