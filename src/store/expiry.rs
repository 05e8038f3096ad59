//! Keys that expire.
//!
//! The deadlines are keys in the tree, so they take no memory. A shard has one timer, for the earliest
//! of them. A write removes the deadline of the value that it replaces, and a deadline counts only if
//! the value's stamp has the same one.

use std::time::Duration;

use lsm_tree::Slice;

use super::codec::EXPIRE;
use super::error::{LogicError, Refusal};
use super::keys::{KeyRange, Order, Space};
use super::limits::{EXPIRY_STEP_MS, REMOVAL_BYTES, REMOVAL_KEYS};
use super::logic::Transaction;
use super::metadata::now_ms;
use crate::effects;

/// The last millisecond of the year 9998. Later times overflow in clocks and calendars.
const DEADLINE_MS_MAX: u64 = 253_370_764_799_999;

/// Sets `key` to `value` for `ttl_ms`.
pub(super) fn put(
    keys: &mut Transaction,
    key: &[u8],
    value: &[u8],
    ttl_ms: u64,
) -> Result<(), Refusal> {
    let deadline_ms = now_ms()?.saturating_add(ttl_ms).clamp(1, DEADLINE_MS_MAX);
    let head = keys.head_mut();
    head.add_deadline(key);
    if head.timer.is_none() || deadline_ms < head.due_ms {
        set_timer(keys, Some(deadline_ms))?;
    }
    keys.write(key, Some(value), Some(deadline_ms))
}

/// Applies the timer's command.
pub(super) fn fire(keys: &mut Transaction) -> Result<(), LogicError> {
    remove_due(keys, REMOVAL_KEYS)
}

/// Ends an entry. If the timer is behind, removes more keys than the entry has added, because many
/// entries can be in flight while the timer fires once.
pub(super) fn keep_up(keys: &mut Transaction) -> Result<(), LogicError> {
    let head = keys.metadata().head;
    if head.new_deadlines == 0 {
        return Ok(());
    }
    keys.head_mut().new_deadlines = 0;
    if now_ms()?.saturating_sub(head.due_ms) > 2 * EXPIRY_STEP_MS {
        keys.end_revision();
        remove_due(keys, 2 * head.new_deadlines)?;
    }
    Ok(())
}

/// Handles up to `limit` deadlines that have passed, and sets the timer for the next one.
fn remove_due(keys: &mut Transaction, limit: usize) -> Result<(), LogicError> {
    // Starting here skips the tombstones of the earlier deadlines.
    let rest = KeyRange::all().at_or_after(keys.metadata().head.due_ms.to_be_bytes());
    let (now_ms, mut due, mut bytes, mut next_ms) = (now_ms()?, Vec::new(), 0, None);
    for pair in keys.stored_pairs(&Space::Deadlines.range(&rest), Order::Ascending) {
        let listed = pair?.0;
        let (deadline_ms, key) = split(&listed)?;
        if deadline_ms > now_ms || due.len() == limit || bytes >= REMOVAL_BYTES {
            next_ms = Some(deadline_ms);
            break;
        }
        let (size, stamp) =
            keys.read(key, |value, stamp| (value.len(), stamp))?.unwrap_or_default();
        bytes += key.len() + size;
        due.push((Slice::new(&listed), stamp));
    }
    for (listed, stamp) in due {
        match split(&listed)? {
            (deadline_ms, key) if stamp.deadline_ms == Some(deadline_ms) => {
                keys.remove(key, stamp, true)
            }
            _ => keys.store(listed, None),
        }
    }
    Ok(set_timer(keys, next_ms)?)
}

/// Reverses [`Stamp::deadline_key`](super::metadata::Stamp::deadline_key).
fn split(listed: &[u8]) -> Result<(u64, &[u8]), Refusal> {
    let (deadline, key) = Space::strip(listed).split_first_chunk().ok_or(Refusal::Malformed)?;
    Ok((u64::from_be_bytes(*deadline), key))
}

fn set_timer(keys: &mut Transaction, due_ms: Option<u64>) -> Result<(), Refusal> {
    let head = keys.head_mut();
    if let Some(timer) = head.timer.take() {
        effects::cancel(timer);
    }
    if let Some(due_ms) = due_ms {
        let delay_ms =
            due_ms.min(DEADLINE_MS_MAX).next_multiple_of(EXPIRY_STEP_MS).saturating_sub(now_ms()?);
        let timer = effects::after(Duration::from_millis(delay_ms), EXPIRE);
        (head.timer, head.due_ms) = (Some(timer.map_err(|_| Refusal::TooManyTimers)?), due_ms);
    }
    Ok(())
}
