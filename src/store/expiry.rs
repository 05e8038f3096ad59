//! Keys that expire.
//!
//! The deadlines are keys in the tree, so they take no memory. A shard has one timer, for the earliest
//! of them. A write removes the deadline of the value that it replaces, and a deadline counts only if
//! the value's stamp has the same one.
//!
//! The timer removes a limited number of keys at a time. Before that, the leader's marker *hides* all
//! that are due at once, by recording its time in the head. A log without such markers hides nothing.
//! While keys are hidden, the time of deadlines does not go back with the shard's, because either those
//! keys would return, or new ones would be hidden too.

#[cfg(test)]
mod tests;

use std::time::Duration;

use coracle_shard::machine::durable::MachineError;
use coracle_shard::services::effects;
use coracle_tables::row_map::Order;
use lsm_tree::Slice;

use super::codec::EXPIRE;
use super::error::{LogicError, Refusal};
use super::keys::{KeyRange, Space};
use super::limits::{EXPIRY_STEP_MS, REMOVAL_BYTES, REMOVAL_KEYS};
use super::logic::Transaction;
use super::metadata::now_ms;

/// The last millisecond of the year 9998. Later times overflow in clocks and calendars.
const DEADLINE_MS_MAX: u64 = 253_370_764_799_999;

/// Sets `key` to `value` for `ttl_ms`.
pub(super) fn put(
    keys: &mut Transaction,
    key: &[u8],
    value: &[u8],
    ttl_ms: u64,
) -> Result<(), Refusal> {
    let deadline_ms = time_ms(keys)?.saturating_add(ttl_ms).clamp(1, DEADLINE_MS_MAX);
    let head = keys.head_mut();
    head.add_deadline(key);
    if head.timer.is_none() || deadline_ms < head.due_ms {
        set_timer(keys, Some(deadline_ms))?;
    }
    keys.write(key, Some(value), Some(deadline_ms))
}

/// Returns the time that deadlines are measured against.
fn time_ms(keys: &Transaction) -> Result<u64, Refusal> {
    Ok(now_ms()?.max(keys.metadata().head.expired_ms))
}

/// Returns the time from which [`hide_due`] may have an effect.
pub(super) fn next_ms(keys: &Transaction) -> u64 {
    let head = &keys.metadata().head;
    head.timer.map_or(u64::MAX, |_| if head.expired_ms > 0 { 0 } else { head.due_ms })
}

/// Applies the leader's marker, which hides all keys whose deadlines have passed.
pub(super) fn hide_due(keys: &mut Transaction) -> Result<(), MachineError> {
    let Some(now_ms) = now_ms().ok().filter(|it| *it >= next_ms(keys)) else { return Ok(()) };
    keys.begin();
    let before = keys.metadata().head;
    keys.head_mut().expired_ms = now_ms.max(before.expired_ms);
    // The timer may be rounded up, or set by a clock that was ahead. Its replacement always fits.
    if before.expired_ms == 0 || now_ms < before.expired_ms {
        set_timer(keys, Some(before.due_ms)).map_err(MachineError::failed)?;
    }
    keys.end();
    Ok(())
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
    let (now_ms, mut due, mut bytes, mut next_ms) = (time_ms(keys)?, Vec::new(), 0, None);
    for pair in keys.stored_pairs(&Space::Deadlines.range(&rest), Order::Ascending) {
        let listed = pair?.0;
        let (deadline_ms, key) = split(&listed)?;
        if deadline_ms > now_ms || due.len() == limit || bytes >= REMOVAL_BYTES {
            next_ms = Some(deadline_ms);
            break;
        }
        let (size, stamp) = keys.inspect(key)?.unwrap_or_default();
        bytes += key.len() + size;
        due.push((Slice::new(&listed), stamp));
    }
    for (listed, stamp) in due {
        match split(&listed)? {
            (deadline_ms, key) if stamp.deadline_ms == Some(deadline_ms) => {
                keys.remove(key, stamp, true)
            }
            _ => keys.store(&listed, None),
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
    if due_ms.is_none_or(|it| it > head.expired_ms) {
        head.expired_ms = 0;
    }
    if let Some(due_ms) = due_ms {
        let at_ms = due_ms.min(DEADLINE_MS_MAX).next_multiple_of(EXPIRY_STEP_MS);
        let delay_ms = if head.expired_ms > 0 { 0 } else { at_ms.saturating_sub(now_ms()?) };
        let timer = effects::after(Duration::from_millis(delay_ms), EXPIRE);
        (head.timer, head.due_ms) = (Some(timer.map_err(|_| Refusal::TooManyTimers)?), due_ms);
    }
    Ok(())
}
