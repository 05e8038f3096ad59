//! Applies transactions.
//!
//! There are two opcodes with the same fields. An **atomic** transaction is checked against its
//! limits first ([`Cost`]), and then runs completely or not at all. A **legacy** transaction skips
//! the steps that exceed a limit. Old logs hold such entries, and they must replay with their
//! original result. No new ones are written.

use super::cost::{Bound, Cost};
use super::keyspace::Keyspace;
use super::op::{List, Step};
use super::read::{self, Moment};
use super::{Replies, write};
use crate::limits::{TRANSACTION_MOVED_BYTES_MAX, TRANSACTION_REPLY_BYTES_MAX};
use crate::resp::Writer;

const LEGACY_TOO_LONG: &str =
    "ERR not done: the transaction changes parts of too many long values, make smaller ones";
const LEGACY_TOO_LARGE: &str = "ERR not done: the replies of the transaction would take more than 16 MiB, ask for less at a time";

/// Runs all steps, or none if the transaction could exceed a limit.
pub(super) fn apply_atomic(
    keys: &mut Keyspace,
    now_ms: u64,
    steps: List<'_>,
    replies: Replies,
    out: &mut Writer<'_>,
) {
    let decoded = || steps.iter().filter_map(Step::decode);
    let stored = |key: &[u8]| Bound::of(keys.live(key, now_ms).map_or(&[], |item| item.value()));
    if let Some(refusal) = Cost::of(decoded(), stored).refusal() {
        return out.error(refusal);
    }
    out.array(steps.len());
    decoded().for_each(|step| apply_step(keys, now_ms, step, replies, out));
}

/// Runs the steps as peer protocol 6 does. The reply length determines which steps run, so the
/// reply is always built.
pub(super) fn apply_legacy(
    keys: &mut Keyspace,
    now_ms: u64,
    steps: List<'_>,
    out: &mut Writer<'_>,
) {
    let (start, mut moved_bytes) = (out.written(), 0);
    out.array(steps.len());
    for step in steps.iter().filter_map(Step::decode) {
        if let Step::Write(write) = &step {
            moved_bytes += write::moved_bytes(keys, now_ms, write);
        }
        if moved_bytes > TRANSACTION_MOVED_BYTES_MAX {
            out.error(LEGACY_TOO_LONG);
            continue;
        }
        let bytes = out.written() - start + read::reply_bytes_max(keys, now_ms, &step);
        if bytes > TRANSACTION_REPLY_BYTES_MAX {
            out.error(LEGACY_TOO_LARGE);
            continue;
        }
        apply_step(keys, now_ms, step, Replies::Wanted, out);
    }
}

fn apply_step(
    keys: &mut Keyspace,
    now_ms: u64,
    step: Step<'_>,
    replies: Replies,
    out: &mut Writer<'_>,
) {
    match step {
        Step::Write(write) => write::execute(keys, now_ms, write, replies, out),
        Step::Read(_) | Step::Reply(_) if replies == Replies::Dropped => {}
        Step::Read(read) => read::execute(keys, Moment::at_log_time(now_ms), read, out),
        Step::Reply(reply) => out.raw(reply),
    }
}
