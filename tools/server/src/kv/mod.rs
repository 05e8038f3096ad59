//! The key-value state machine: one [`Kv`] per shard, with string keys and values and key expiry.
//!
//! # Time comes through the log
//! Replicas have different clocks, but must all expire a key at the same point in the log, so no
//! replica reads its clock while applying. Every entry carries its proposer's wall clock. The
//! shard's **log time** is the largest clock in any entry so far, and a key is due when its
//! deadline is at or before the log time. Applying an entry first advances the log time, then
//! removes a bounded number of due keys in order of deadline and key, and then executes the entry,
//! which treats any remaining due keys as absent. The same entries therefore produce the same
//! state, byte for byte.
//!
//! A read carries the reader's clock, `now`. If the key's deadline is after the log time and at or
//! before `now`, the answer is [`TIME_MUST_ADVANCE`], because reporting the key as expired could be
//! contradicted by a later reader with a slower clock. The server then proposes a `Tick` entry with
//! its clock and repeats the read. No reader sees an expired key reappear, even if the leader
//! changes. Stale reads guarantee no ordering and simply use the later of the two times.
//!
//! # Payloads
//! See [`op`] for the format of entries and queries. Replies are RESP, ready to be sent.

mod cost;
mod encode;
mod expiry;
mod float;
mod glob;
mod growth;
mod keyspace;
mod longest;
pub mod op;
mod prefetch;
mod read;
mod record;
mod registry;
mod shadow;
mod snapshot;
mod table;
mod transaction;
mod write;

#[cfg(test)]
mod snapshot_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod transaction_tests;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use coracle::digests::Digest;
use coracle::snapshot::{Restore, SnapshotError, SnapshotStream};
use coracle::{Apply, StateMachine, Term};

use self::keyspace::Keyspace;
use self::op::{Op, Payload, Write};
use self::shadow::Bounds;
use self::snapshot::{Manner, Stream};
use super::limits::{EXPIRED_PER_ENTRY_MAX, EXPIRED_PER_TICK_MAX, SNAPSHOT_ITEMS_PER_CHUNK_MAX};
use super::resp::Writer;

pub use self::expiry::ExpiryReport;
pub use self::float::Summand;
pub(super) use self::glob::{check as check_pattern, matches as glob_matches};
pub(super) use self::longest::{longest_value, note_growth, note_value};
pub(super) use self::prefetch::prefetch;
pub use self::read::{FirstDeadline, GLOB_ANY, ScanPage, long_reply_bytes};
pub(super) use self::registry::key_count;
pub use self::snapshot::Item;
pub(super) use self::snapshot::Loading;

/// The answer to a query that cannot be answered until the log time reaches the reader's clock.
/// Every other answer is longer.
pub const TIME_MUST_ADVANCE: &[u8] = &[1];

/// Returns whether a query's answer is not a final reply, so the query must be repeated.
pub(super) fn is_postponed(answer: &[u8]) -> bool {
    answer == TIME_MUST_ADVANCE || long_reply_bytes(answer).is_some()
}

/// Whether a client waits for the replies to entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Replies {
    #[default]
    Wanted,
    /// Reads are skipped and values are omitted, so a short entry cannot produce a long reply.
    Dropped,
}

/// The state that log entries modify.
#[derive(Debug, Default)]
struct State {
    keys: Keyspace,
    log_time_ms: u64,
    snapshots_begun: u64,
}

/// The state of one shard.
#[derive(Debug, Default)]
pub struct Kv {
    /// Shared with the snapshot in progress, which reads it between entries.
    state: Rc<RefCell<State>>,
    loading: Option<Box<Loading>>,
    replies: Cell<Replies>,
}

impl Kv {
    /// Creates an empty shard.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the numbers of read hits and misses on this replica.
    #[must_use]
    pub fn lookups(&self) -> (u64, u64) {
        self.state.borrow().keys.lookups()
    }

    /// Returns the largest clock in any applied entry, in milliseconds since 1970.
    #[must_use]
    pub fn log_time_ms(&self) -> u64 {
        self.state.borrow().log_time_ms
    }

    /// Sets whether the next entries need replies.
    pub(super) fn set_replies(&self, replies: Replies) {
        self.replies.set(replies);
    }
}

impl State {
    fn advance(&mut self, now_ms: u64, removals_max: usize) {
        self.log_time_ms = self.log_time_ms.max(now_ms);
        self.keys.remove_due(self.log_time_ms, removals_max);
    }

    fn apply_payload(
        &mut self,
        payload: &[u8],
        term: Term,
        replies: Replies,
        reply: &mut BytesMut,
    ) {
        let Some(Payload { head, short: false, op }) = Payload::decode(payload) else {
            // Deterministic: every replica sees the same bytes and rejects them.
            Writer::new(reply, Default::default()).error("ERR malformed log entry");
            return;
        };
        let removals_max = match op {
            Op::Tick => EXPIRED_PER_TICK_MAX,
            _ => EXPIRED_PER_ENTRY_MAX,
        };
        self.advance(head.now_ms, removals_max);
        let mut out = Writer::new(reply, head.protocol);
        let (keys, now_ms) = (&mut self.keys, self.log_time_ms);
        match op {
            Op::Tick => out.ok(),
            Op::Write(Write::Exec { fence, steps }) => {
                if (fence.term != 0 && fence.term != term.0) || now_ms >= fence.until_ms {
                    out.null_array();
                } else if op::is_atomic_exec(payload) {
                    transaction::apply_atomic(keys, now_ms, steps, replies, &mut out);
                } else {
                    transaction::apply_legacy(keys, now_ms, steps, &mut out);
                }
            }
            Op::Write(write) => write::execute(keys, now_ms, write, replies, &mut out),
            Op::Read(_) if replies == Replies::Dropped => {}
            Op::Read(read) => {
                read::execute(keys, read::Moment::at_log_time(now_ms), read, &mut out);
            }
        }
    }
}

impl StateMachine for Kv {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.state.borrow_mut().apply_payload(entry.payload, entry.term, self.replies.get(), reply);
    }

    fn apply_unanswered(&mut self, entry: Apply<'_>, scratch: &mut BytesMut) {
        self.state.borrow_mut().apply_payload(entry.payload, entry.term, Replies::Dropped, scratch);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        match Payload::decode(request) {
            Some(Payload { head, short, op: Op::Read(read) }) => {
                let state = self.state.borrow();
                let moment = read::Moment::new(state.log_time_ms, &head, short);
                read::execute(&state.keys, moment, read, &mut Writer::new(reply, head.protocol));
            }
            _ => Writer::new(reply, Default::default()).error("ERR malformed query"),
        }
    }

    fn read(&self, payload: &Bytes, reply: &mut BytesMut) {
        match Payload::decode(payload) {
            Some(Payload { head, short: false, op: Op::Read(read) }) => {
                let state = self.state.borrow();
                let moment = read::Moment::new(state.log_time_ms, &head, false);
                read::execute(&state.keys, moment, read, &mut Writer::new(reply, head.protocol));
            }
            _ => Writer::new(reply, Default::default()).error("ERR malformed read"),
        }
    }

    fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>) {
        let keys = payloads.filter_map(|payload| match Payload::decode(payload)?.op {
            Op::Write(Write::Set { key, .. } | Write::IncrBy { key, .. })
            | Op::Read(op::Read::Get { key }) => Some(key),
            _ => None,
        });
        self.state.borrow().keys.prefetch(keys);
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        match Payload::decode(payload) {
            // A tick removes expired keys.
            Some(Payload { op: Op::Tick, .. }) => true,
            Some(Payload { head, op: Op::Write(write), .. }) => write.frees_space(head.now_ms),
            _ => false,
        }
    }

    fn memory_bytes(&self) -> u64 {
        self.state.borrow().keys.memory_bytes()
    }

    fn memory_growth(&self, payload: &Bytes) -> u64 {
        growth::of_payload(&self.state.borrow().keys, payload)
    }

    fn digest(&self) -> Option<Digest> {
        let State { keys, log_time_ms, .. } = &*self.state.borrow();
        let records = keys
            .iter()
            .map(|it| Digest::from(it.deadline_ms().unwrap_or(0)).and(it.key()).and(it.value()));
        Some(records.sum::<Digest>().and(log_time_ms.to_le_bytes()))
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        let bounds = Bounds::of(self.state.borrow().keys.memory_bytes());
        let manner = Manner { bounds, items_per_chunk_max: SNAPSHOT_ITEMS_PER_CHUNK_MAX };
        Ok(Box::new(Stream::begin(&self.state, manner)))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if matches!(part, Restore::Begin) {
            // Drop the old state first, because both may not fit in memory. This fails any snapshot
            // of the old state.
            self.state.borrow_mut().keys = Keyspace::default();
        }
        if let Some((keys, log_time_ms)) = snapshot::restore(&mut self.loading, part)? {
            let mut state = self.state.borrow_mut();
            (state.keys, state.log_time_ms) = (keys, log_time_ms);
        }
        Ok(())
    }
}
