//! A wrapper around the server's state machine that reports the effect of each committed entry to
//! the history.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use coracle_base::ShardId;
use coracle_server::KvSessions;
use coracle_server::kv::ExpiryReport;
use coracle_server::kv::op::{Encoder, Head, Read, TtlForm};
use coracle_shard::{Apply, Restore, SnapshotError, StateMachine};

use super::history::{Call, History};
use super::model::{Key, Names, Reply, State, Step, Value, WriteId, decode};
use crate::forward::forward;
use crate::settings::Settings;
use crate::workload::{Ask, Outcome, Request, Then, Workload};
use crate::world::World;

/// Returns an encoder whose payloads have no timestamp. They use the log time and do not advance
/// it.
pub fn encoder() -> Encoder {
    let mut encoder = Encoder::default();
    encoder.set_head(Head { protocol: Default::default(), stale: false, now_ms: 0 });
    encoder
}

/// Makes the state machines, and does the final reads directly on the cores.
pub struct Witnessed {
    world: World,
    names: Names,
    history: Rc<RefCell<History>>,
    /// The pending read of each client.
    reads: BTreeMap<u32, (Call, Key)>,
}

impl Witnessed {
    pub fn make(settings: &Settings, world: &World) -> Self {
        Self {
            world: world.clone(),
            names: Names::new(settings.shards),
            history: Rc::new(RefCell::new(History::new(settings.shards))),
            reads: BTreeMap::new(),
        }
    }

    pub fn history(&self) -> Rc<RefCell<History>> {
        self.history.clone()
    }

    /// Returns a read of the `number`th key of the cluster.
    fn read(&mut self, client: u32, number: usize) -> (String, Request) {
        let (shard, key) = (number / Key::ALL.len(), Key::ALL[number % Key::ALL.len()]);
        let shard = ShardId(shard as u32);
        self.reads.insert(client, (self.history.borrow_mut().send(shard, None, None), key));
        let payload = encoder().read(&Read::Get { key: &self.names.of(shard, key) });
        let request = Request { shard, payload, write: false, staleness: None };
        (format!("GET {key:?} of shard {shard}"), request)
    }
}

impl Workload for Witnessed {
    fn machine(&self, _: ShardId) -> Box<dyn StateMachine> {
        let (world, names, history) = (self.world.clone(), self.names.clone(), self.history());
        Box::new(Witness { inner: KvSessions::default(), world, names, history })
    }

    fn next(&mut self, ask: Ask<'_>) -> (String, Request) {
        self.read(ask.client, ask.rng.usize(..ask.shards as usize * Key::ALL.len()))
    }

    fn ended(&mut self, client: u32, _: Duration, outcome: Outcome) -> Result<Then, String> {
        if let (Some((call, key)), Outcome::Replied(reply)) = (self.reads.remove(&client), outcome)
        {
            self.history.borrow_mut().read(call, &[Step::Get(key)], &[decode(&reply)], &[]);
        }
        Ok(Then::Done)
    }

    fn final_read(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
        (number < ask.shards as usize * Key::ALL.len()).then(|| self.read(ask.client, number))
    }

    fn verdict(&mut self) -> Result<(), String> {
        self.history.borrow_mut().take_wrong().map_or(Ok(()), |wrong| Err(wrong.message))
    }
}

struct Witness {
    inner: KvSessions,
    world: World,
    names: Names,
    history: Rc<RefCell<History>>,
}

impl Witness {
    /// Reads the state through queries.
    fn state(&self, shard: ShardId) -> State {
        let ask = |read: &Read<'_>| {
            let mut reply = BytesMut::new();
            self.inner.query(&encoder().read(read), &mut reply);
            reply.freeze()
        };
        let value = |key| {
            let key = &self.names.of(shard, key);
            let Reply::Bulk(bytes) = decode(&ask(&Read::Get { key })) else { return None };
            let deadline_ms = match decode(&ask(&Read::Ttl { key, form: TtlForm::AtMillis })) {
                Reply::Integer(ms) => u64::try_from(ms).ok(),
                _ => None,
            };
            Some(Value { bytes: bytes.into_owned().into(), deadline_ms })
        };
        let report =
            ExpiryReport::decode(ask(&Read::Expiring)).expect("the state reports its log time");
        State { time_ms: report.log_time_ms, values: Key::ALL.map(value) }
    }
}

impl StateMachine for Witness {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.inner.apply(entry, reply);
        let Apply { shard, index, payload, .. } = entry;
        // Record each entry only once. The engine's checks verify that the other replicas apply it
        // identically.
        let mut history = self.history.borrow_mut();
        if !history.is_new(shard, index) {
            return;
        }
        let (before, after) = (history.state(shard), self.state(shard));
        if before.at(after.time_ms).values != before.values {
            self.world.count("kv.expired");
        }
        let position = history.position(shard) + 1;
        self.world.story(|| format!("shard {shard} at {position} (entry {index}): {after}"));
        if history.apply(shard, index, WriteId::find(payload), after) {
            self.world.count("kv.flushed");
        }
    }

    forward!(inner: query, read, frees_space, memory_bytes, memory_growth, snapshot, hook);
    forward!(inner: schema, migrate, serve_upgrade, digest);

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.inner.restore(part)
    }
}
