//! [`KvSessions`]: a shard's key-value state machine, wrapped in the layers that the server uses.
//!
//! The session layer is compatible with logs written without it: entries, snapshots and queries of
//! the key-value machine pass through unchanged, and a shard without sessions writes nothing extra.
//! The first byte of a payload selects the layer. From the inside out, key-value payloads begin
//! with their version and flags, `0x10` to `0x13`, and session payloads with `0xE0` to `0xEF`.
//! Payloads too long for one entry are split into parts that begin with `0xC0`. The outermost layer
//! is the register, `0xC1`, in which shard 0 stores the users.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use coracle::digests::Digest;
use coracle::hook::LeaderHook;
use coracle::limits::PAYLOAD_BYTES_MAX;
use coracle::snapshot::{Restore, SnapshotError, SnapshotStream};
use coracle::wrappers::Sessions;
use coracle::wrappers::long::{self, LongEntries};
use coracle::wrappers::register::Register;
use coracle::{Apply, ShardId, StateMachine};

use super::kv::{Kv, Replies, op};
use super::limits::PAYLOADS_PER_CORE_BYTES_MAX;

/// Query that returns the numbers of sessions, read hits and read misses as three `u64`.
pub(super) const COUNTS: &[u8] = &[0xe0];

thread_local! {
    /// Memory growth of this core's latest multi-part payloads, by ID. It is recorded in advance
    /// because a single part does not show whether the payload adds or deletes data.
    static LONG_GROWTH: RefCell<BTreeMap<u64, u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// Records the memory that `payload` adds, before it is proposed in parts under `id`.
pub(super) fn note_long_payload(id: u64, payload: &Bytes) {
    let growth = layered(Kv::new()).memory_growth(payload);
    LONG_GROWTH.with_borrow_mut(|noted| {
        noted.insert(id, growth);
        if noted.len() > PAYLOADS_PER_CORE_BYTES_MAX / PAYLOAD_BYTES_MAX {
            noted.pop_first();
        }
    });
}

pub(super) type Layered<M> = Register<LongEntries<Sessions<M>>>;

pub(super) fn layered<M: StateMachine>(keys: M) -> Layered<M> {
    Register::new(LongEntries::new(Sessions::over_old_log(keys)))
}

/// The state of one shard of the server.
#[derive(Debug)]
pub struct KvSessions(Layered<Kv>);

impl Default for KvSessions {
    fn default() -> Self {
        Self(layered(Kv::new()))
    }
}

impl KvSessions {
    /// Creates the state of a shard that this thread's connections serve.
    pub(super) fn of(shard: ShardId) -> Self {
        let keys = Kv::new();
        keys.register_as(shard);
        Self(layered(keys))
    }
}

impl StateMachine for KvSessions {
    fn apply_unanswered(&mut self, entry: Apply<'_>, scratch: &mut BytesMut) {
        // Skip replies only outside sessions. Sessions cache their replies, so every replica must
        // build them.
        if op::is_plain(entry.payload) {
            self.0.machine().machine().machine().set_replies(Replies::Dropped);
        }
        self.0.apply(entry, scratch);
        self.0.machine().machine().machine().set_replies(Replies::Wanted);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        if request != COUNTS {
            return self.0.query(request, reply);
        }
        let sessions = self.0.machine().machine();
        let (hits, misses) = sessions.machine().lookups();
        [sessions.count() as u64, hits, misses]
            .into_iter()
            .for_each(|number| reply.put_u64(number));
    }

    fn memory_growth(&self, payload: &Bytes) -> u64 {
        let noted = |id| LONG_GROWTH.with_borrow(|noted| noted.get(&id).copied());
        long::id_of(payload).and_then(noted).unwrap_or_else(|| self.0.memory_growth(payload))
    }

    fn is_self_contained(&self) -> bool {
        true
    }

    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.0.apply(entry, reply);
    }

    fn read(&self, payload: &Bytes, reply: &mut BytesMut) {
        self.0.read(payload, reply);
    }

    fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>) {
        self.0.prefetch(payloads);
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        self.0.frees_space(payload)
    }

    fn memory_bytes(&self) -> u64 {
        self.0.memory_bytes()
    }

    fn digest(&self) -> Option<Digest> {
        self.0.digest()
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.0.snapshot()
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.0.restore(part)
    }

    fn hook(&self) -> Option<&dyn LeaderHook> {
        self.0.hook()
    }
}
