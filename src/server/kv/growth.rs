//! Upper bounds on the memory that a write adds, for the memory limit.
//!
//! The bounds do not look at the keys: writes in flight may change any key before this write is applied.

use super::longest::longest_value;
use super::op::{Expiry, Op, Payload, Step, Write};
use crate::server::limits::{BULK_BYTES_MAX, LONG_VALUE_BYTES_MAX};

/// Memory of a key besides its name and value: its record, its index entry and its allocations.
const KEY_OVERHEAD_BYTES: usize = 128;

/// `RENAME` to a name up to this length counts as adding nothing, as in Redis.
const FREE_NAME_BYTES: usize = 256;

/// Returns the most bytes that applying `payload` adds. Deletes, reads and changes of expiry add none.
pub(super) fn of_payload(payload: &[u8]) -> u64 {
    match Payload::decode(payload) {
        Some(Payload { op: Op::Write(write), .. }) => of_write(&write),
        _ => 0,
    }
}

fn of_write(write: &Write<'_>) -> u64 {
    let key_of =
        |key: &[u8], value_bytes: usize| (KEY_OVERHEAD_BYTES + key.len() + value_bytes) as u64;
    // A write beyond the largest value fails and adds nothing.
    let range = |key, offset: u64, value: &[u8], bytes_max: u64| {
        let end = offset.saturating_add(value.len() as u64);
        let is_valid = end <= bytes_max.min(LONG_VALUE_BYTES_MAX as u64);
        key_of(key, 0) + if is_valid { end } else { 0 }
    };
    match *write {
        Write::Set { key, value, expiry: Expiry::Never, .. } => key_of(key, value.len()),
        // The index of deadlines has its own copy of the name.
        Write::Set { key, value, .. } => key_of(key, key.len() + value.len()),
        Write::MSet { pairs, .. } => {
            pairs.pairs().map(|(key, value)| key_of(key, value.len())).sum()
        }
        // A value that grows doubles its capacity.
        Write::Append { key, value } | Write::AppendUpTo { key, value, .. } => {
            key_of(key, 2 * value.len())
        }
        Write::SetRange { key, offset, value } => range(key, offset, value, BULK_BYTES_MAX as u64),
        Write::SetRangeUpTo { key, offset, value, bytes_max } => {
            range(key, offset, value, bytes_max)
        }
        Write::IncrBy { key, .. } | Write::IncrByFloat { key, .. } => key_of(key, 0),
        Write::Copy { to, .. } => key_of(to, to.len() + longest_value()),
        Write::Rename { from, to, .. } if to.len() > from.len().max(FREE_NAME_BYTES) => {
            key_of(to, to.len())
        }
        Write::Exec { steps, .. } => {
            let of_step = |step| match Step::decode(step) {
                Some(Step::Write(write)) => of_write(&write),
                _ => 0,
            };
            steps.iter().map(of_step).sum()
        }
        Write::Rename { .. }
        | Write::GetDel { .. }
        | Write::GetEx { .. }
        | Write::Del { .. }
        | Write::Expire { .. }
        | Write::Persist { .. }
        | Write::Flush => 0,
    }
}
