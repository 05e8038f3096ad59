//! A wrapper around the server's state machine that reports the effect of each committed entry to
//! the history.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::ShardId;
use coracle_server::KvSessions;
use coracle_server::kv::ExpiryReport;
use coracle_server::kv::op::{
    Encoder, Expiry, Head, Op, Payload, Read, SetIf, SetReply, TtlForm, Write,
};
use coracle_shard::{Apply, Restore, SnapshotError, StateMachine};

use super::history::{Call, History};
use super::model::{Key, Names, Reply, State, Step, Value, WriteId, decode};
use crate::forward::forward;
use crate::settings::Settings;
use crate::workload::{Ask, Outcome, Request, Then, Workload};
use crate::world::World;

/// Number of the keys that fill a disk. They are not in the model. Deleting all of them twice fits
/// the reserve of a segment.
const FILLERS: u32 = 40;

/// The lengths of their values. Together they leave a nearly full disk little room for snapshots.
const FILLER_BYTES: RangeInclusive<usize> = 20_000..=40_000;

/// Returns an encoder whose payloads have no timestamp. They use the log time and do not advance
/// it.
pub fn encoder() -> Encoder {
    let mut encoder = Encoder::default();
    encoder.set_head(Head { protocol: Default::default(), stale: false, now_ms: 0 });
    encoder
}

/// Makes the state machines. Fills and frees the disks, and does the final reads, directly on the
/// cores.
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

    /// Returns the shard and the name of a key that fills the disk.
    fn filler(&self, number: u32, shards: u32) -> (ShardId, Vec<u8>) {
        let shard = ShardId(number % shards);
        let suffix = format!(" filler {number}");
        (shard, [&self.names.of(shard, Key::A)[..], suffix.as_bytes()].concat())
    }
}

impl Workload for Witnessed {
    fn machine(&self, _: ShardId) -> Box<dyn StateMachine> {
        let (world, names, history) = (self.world.clone(), self.names.clone(), self.history());
        Box::new(Witness { inner: KvSessions::default(), world, names, history })
    }

    /// Only the clients that fill the disks call this, because the users replace all others.
    fn next(&mut self, ask: Ask<'_>) -> (String, Request) {
        let number = ask.rng.u32(..FILLERS);
        let (shard, key) = self.filler(number, ask.shards);
        let payload = encoder().write(&Write::Set {
            key: &key,
            value: &vec![b'.'; ask.rng.usize(FILLER_BYTES)],
            expiry: Expiry::Never,
            when: SetIf::Always,
            reply: SetReply::Status,
        });
        (format!("SET filler {number}"), Request::write(shard, payload))
    }

    fn ended(&mut self, client: u32, _: Duration, outcome: Outcome) -> Result<Then, String> {
        let read = self.reads.remove(&client);
        let Outcome::Replied(reply) = outcome else { return Ok(Then::Done) };
        match (read, decode(&reply)) {
            (Some((call, key)), reply) => {
                self.history.borrow_mut().read(call, &[Step::Get(key)], &[reply], &[]);
            }
            (None, Reply::Simple(_) | Reply::Integer(0 | 1)) => {}
            (None, reply) => return Err(format!("a write of a filler was answered {reply}")),
        }
        Ok(Then::Done)
    }

    fn free_space(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
        let number = u32::try_from(number).ok().filter(|number| *number < FILLERS)?;
        let (shard, key) = self.filler(number, ask.shards);
        let payload = encoder().del([&key[..]].into_iter());
        Some((format!("DEL filler {number}"), Request::write(shard, payload)))
    }

    /// Does not ask the state machine, whose answer is being checked.
    fn frees_space(&self, _: ShardId, payload: &Bytes) -> bool {
        matches!(Payload::decode(payload), Some(Payload { op: Op::Write(Write::Del { .. }), .. }))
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
