//! The key-value state machine: one [`Kv`] per shard, string keys and values, keys that expire.
//!
//! # Time comes through the log
//! Replicas have different clocks, and yet all of them must expire a key at the same point of the
//! log. So no replica asks its clock while it applies. Every entry carries the wall clock of its
//! proposer; the shard's **log time** is the largest clock in any entry so far, and a key is due
//! when its deadline is at or before the log time. Applying an entry first moves the log time, then
//! removes due keys (a bounded number, in order of deadline and key), then does the entry's own work,
//! which treats due keys that are not removed yet as absent. Same entries, same state, byte for byte.
//!
//! A read carries the reader's clock, `now`. If the key it looks at has a deadline after the log time
//! and at or before `now`, the answer is [`TIME_MUST_ADVANCE`]: "expired" would be undone if the next
//! reader's clock were behind. The server then proposes a `Tick` entry with its clock and asks again.
//! Thus no reader sees an expired key come back, whoever leads. Stale reads, which promise no order,
//! simply use the later of the two times.
//!
//! # Payloads
//! See [`op`] for the format of entries and queries. Replies are RESP, ready to be sent.

mod encode;
mod expiry;
mod float;
mod glob;
mod keyspace;
mod longest;
pub mod op;
mod prefetch;
mod read;
mod record;
mod shadow;
mod snapshot;
mod table;
mod write;

#[cfg(test)]
mod snapshot_tests;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use coracle_engine::{Apply, Restore, SnapshotError, SnapshotStream, StateMachine, Term};

use self::keyspace::Keyspace;
use self::op::{Fence, List, Op, Payload, Step, Write};
use self::shadow::Bounds;
use self::snapshot::{Manner, Stream};
use super::limits::{
    EXPIRED_PER_ENTRY_MAX, EXPIRED_PER_TICK_MAX, SNAPSHOT_ITEMS_PER_CHUNK_MAX,
    TRANSACTION_MOVED_BYTES_MAX, TRANSACTION_REPLY_BYTES_MAX,
};
use super::resp::Writer;

pub use self::expiry::ExpiryReport;
pub use self::float::Summand;
pub(super) use self::glob::matches as glob_matches;
pub(super) use self::longest::{longest_value, note_growth, note_value};
pub(super) use self::prefetch::prefetch;
pub use self::read::{FirstDeadline, GLOB_ANY, ScanPage, long_reply_bytes};
pub use self::snapshot::Item;
pub(super) use self::snapshot::Loading;

/// The whole answer of a query that can only be given after the log time has moved to the reader's
/// clock. Every other answer is longer.
pub const TIME_MUST_ADVANCE: &[u8] = &[1];

/// Returns whether the answer to a query is not a reply yet, so that the query has to be repeated.
pub(super) fn is_postponed(answer: &[u8]) -> bool {
    answer == TIME_MUST_ADVANCE || long_reply_bytes(answer).is_some()
}

/// What entries change.
#[derive(Debug, Default)]
struct State {
    keys: Keyspace,
    log_time_ms: u64,
    snapshots_begun: u64,
}

/// The state of one shard.
#[derive(Debug, Default)]
pub struct Kv {
    /// Shared with the snapshot under way, which looks at it between two entries.
    state: Rc<RefCell<State>>,
    loading: Option<Box<Loading>>,
}

impl Kv {
    /// An empty shard.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Keys that reads have found, and not found, on this replica.
    #[must_use]
    pub fn lookups(&self) -> (u64, u64) {
        self.state.borrow().keys.lookups()
    }

    /// The largest clock in any applied entry, in milliseconds since 1970.
    #[must_use]
    pub fn log_time_ms(&self) -> u64 {
        self.state.borrow().log_time_ms
    }
}

impl State {
    fn advance(&mut self, now_ms: u64, removals_max: usize) {
        self.log_time_ms = self.log_time_ms.max(now_ms);
        self.keys.remove_due(self.log_time_ms, removals_max);
    }

    fn apply_payload(&mut self, payload: &[u8], term: Term, reply: &mut BytesMut) {
        let Some(Payload { head, short: false, op }) = Payload::decode(payload) else {
            // Every replica refuses it alike: the bytes are the same.
            Writer::new(reply, Default::default()).error("ERR malformed log entry");
            return;
        };
        let removals_max = match op {
            Op::Tick => EXPIRED_PER_TICK_MAX,
            _ => EXPIRED_PER_ENTRY_MAX,
        };
        self.advance(head.now_ms, removals_max);
        let mut out = Writer::new(reply, head.protocol);
        match op {
            Op::Tick => out.ok(),
            Op::Write(Write::Exec { fence, steps }) => self.exec(term, fence, steps, &mut out),
            Op::Write(write) => write::execute(&mut self.keys, self.log_time_ms, write, &mut out),
            Op::Read(read) => {
                let moment = read::Moment::at_log_time(self.log_time_ms);
                read::execute(&self.keys, moment, read, &mut out);
            }
        }
    }
}

impl State {
    /// Does a transaction, or nothing if its fence does not hold.
    fn exec(&mut self, term: Term, fence: Fence, steps: List<'_>, out: &mut Writer<'_>) {
        let now_ms = self.log_time_ms;
        if (fence.term != 0 && fence.term != term.0) || now_ms >= fence.until_ms {
            return out.null_array();
        }
        let (start, mut moved_bytes) = (out.written(), 0);
        out.array(steps.len());
        for step in steps.iter().filter_map(Step::decode) {
            if let Step::Write(write) = &step {
                moved_bytes += write::moved_bytes(&self.keys, now_ms, write);
            }
            if moved_bytes > TRANSACTION_MOVED_BYTES_MAX {
                out.error(TRANSACTION_TOO_LONG);
                continue;
            }
            let bytes = out.written() - start + read::reply_bytes_max(&self.keys, now_ms, &step);
            if bytes > TRANSACTION_REPLY_BYTES_MAX {
                out.error(TRANSACTION_TOO_LARGE);
                continue;
            }
            match step {
                Step::Write(write) => write::execute(&mut self.keys, now_ms, write, out),
                Step::Read(read) => {
                    read::execute(&self.keys, read::Moment::at_log_time(now_ms), read, out);
                }
                Step::Reply(reply) => out.raw(reply),
            }
        }
    }
}

/// The reply to a step of a transaction that is not done, because it would hold up other shards.
const TRANSACTION_TOO_LONG: &str =
    "ERR not done: the transaction changes parts of too many long values, make smaller ones";

/// The reply to a step of a transaction that is not done, because its own reply would be too long.
const TRANSACTION_TOO_LARGE: &str = "ERR not done: the replies of the transaction would take more than 16 MiB, ask for less at a time";

impl StateMachine for Kv {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.state.borrow_mut().apply_payload(entry.payload, entry.term, reply);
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
                let moment = read::Moment::at_log_time(state.log_time_ms);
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
            // It removes keys that are due.
            Some(Payload { op: Op::Tick, .. }) => true,
            Some(Payload { head, op: Op::Write(write), .. }) => write.frees_space(head.now_ms),
            _ => false,
        }
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        let bounds = Bounds::of(self.state.borrow().keys.memory_bytes());
        let manner = Manner { bounds, items_per_chunk_max: SNAPSHOT_ITEMS_PER_CHUNK_MAX };
        Ok(Box::new(Stream::begin(&self.state, manner)))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if matches!(part, Restore::Begin) {
            // The old state goes first: there may be no room for both. A snapshot of it has failed.
            self.state.borrow_mut().keys = Keyspace::default();
        }
        if let Some((keys, log_time_ms)) = snapshot::restore(&mut self.loading, part)? {
            let mut state = self.state.borrow_mut();
            (state.keys, state.log_time_ms) = (keys, log_time_ms);
        }
        Ok(())
    }
}
