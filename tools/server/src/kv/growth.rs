//! Upper bounds on the memory that a write adds, for the memory limit.
//!
//! The bounds ignore current values, because writes in flight may change any key before this write
//! is applied.

use super::keyspace::Keyspace;
use super::longest::{SHORT_BYTES_MAX, longest_value};
use super::op::{Expiry, HEAD_BYTES, Op, Payload, Step, Write, code};
use crate::limits::{BULK_BYTES_MAX, LONG_VALUE_BYTES_MAX};

/// Memory of a key besides its name and value: its record, its index entry and its allocations.
const KEY_OVERHEAD_BYTES: usize = 128;

/// Memory of an entry in the index of deadlines, besides its copy of the name.
const DEADLINE_BYTES: usize = 72;

/// Maximum spare capacity of an edited value.
pub(super) const SPARE_BYTES_MAX: usize = 4 << 10;

/// Returns an upper bound on the bytes that applying `payload` adds to `keys`. Deletes and reads
/// add none.
pub(super) fn of_payload(keys: &Keyspace, payload: &[u8]) -> u64 {
    // Skip decoding for the most common write. Twice the payload covers the value and the key,
    // which a deadline stores again.
    if payload.len() <= SHORT_BYTES_MAX && payload.get(HEAD_BYTES) == Some(&code::SET) {
        return (KEY_OVERHEAD_BYTES + 2 * payload.len()) as u64;
    }
    match Payload::decode(payload) {
        Some(Payload { head, op: Op::Write(write), .. }) => of_write(keys, head.now_ms, &write),
        _ => 0,
    }
}

fn of_write(keys: &Keyspace, now_ms: u64, write: &Write<'_>) -> u64 {
    let key_of =
        |key: &[u8], value_bytes: usize| (KEY_OVERHEAD_BYTES + key.len() + value_bytes) as u64;
    // A write past the maximum value size fails and adds nothing.
    let range = |key, offset: u64, value: &[u8], bytes_max: u64| {
        let end = offset.saturating_add(value.len() as u64);
        let is_valid = end <= bytes_max.min(LONG_VALUE_BYTES_MAX as u64);
        key_of(key, SPARE_BYTES_MAX) + if is_valid { end } else { 0 }
    };
    match *write {
        Write::Set { key, value, expiry: Expiry::Never, .. } => key_of(key, value.len()),
        // The index of deadlines has its own copy of the name.
        Write::Set { key, value, .. } => key_of(key, key.len() + value.len()),
        Write::MSet { pairs, .. } => {
            pairs.pairs().map(|(key, value)| key_of(key, value.len())).sum()
        }
        Write::Append { key, value } | Write::AppendUpTo { key, value, .. } => {
            key_of(key, value.len() + SPARE_BYTES_MAX)
        }
        Write::SetRange { key, offset, value } => range(key, offset, value, BULK_BYTES_MAX as u64),
        Write::SetRangeUpTo { key, offset, value, bytes_max } => {
            range(key, offset, value, bytes_max)
        }
        Write::IncrBy { key, .. } | Write::IncrByFloat { key, .. } => key_of(key, 0),
        Write::Copy { to, .. } => key_of(to, to.len() + longest_value()),
        Write::Rename { from, to, .. } => 2 * to.len().saturating_sub(from.len()) as u64,
        Write::Expire { key, expiry, .. } | Write::GetEx { key, expiry } => {
            let sets_deadline = expiry.deadline_ms(now_ms).is_some_and(|at| at > now_ms);
            let has_deadline = || keys.get(key).is_some_and(|item| item.deadline_ms().is_some());
            if sets_deadline && !has_deadline() { (DEADLINE_BYTES + key.len()) as u64 } else { 0 }
        }
        Write::Exec { steps, .. } => {
            let of_step = |step| match Step::decode(step) {
                Some(Step::Write(write)) => of_write(keys, now_ms, &write),
                _ => 0,
            };
            steps.iter().map(of_step).sum()
        }
        Write::GetDel { .. } | Write::Del { .. } | Write::Persist { .. } | Write::Flush => 0,
    }
}
