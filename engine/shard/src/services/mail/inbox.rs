//! The receiver's side: a position for each sender, and the refusals that it has not acknowledged.
//!
//! Couriers may propose a message any number of times, and in any order. One entry takes all of
//! these steps, so the position moves together with the effect of the message, or its refusal:
//!
//! 1. [`admit`] accepts only the message that follows the sender's [`Position`].
//! 2. The machine applies or refuses the command, unless the message is skipped.
//! 3. [`record`] stores the new position, and the refusal if there is one.
//!
//! A [`receipt`] reports the position and the refusals. The sender takes a message without a refusal
//! for applied, so a refusal stays until the sender has settled its message.

use std::cmp::Ordering;

use bytes::Bytes;
use coracle_base::ShardId;

use super::{Cause, Envelope, Position, Receipt, Refusal};
use crate::limits::{MAIL_BATCH_BYTES, MAIL_PAGE, REFUSAL_REPLY_BYTES_MAX};
use crate::services::pages::Key;
use crate::services::rows::{Rows, Table, number_in};

fn key(sender: ShardId) -> Key {
    Table::Incoming.at([sender.0.into()])
}

/// Returns the sender's position after this message, if it is the next one. The caller must pass
/// that position to [`record`]. Any other message changes nothing, and must not reach the machine.
pub(crate) fn admit(rows: &mut Rows, envelope: Envelope) -> Option<Position> {
    let Envelope { sender, epoch, number, settled, confirmed, dropped_senders } = envelope;
    let old: Option<Position> = rows.read(&key(sender));
    if let Some(old) = old {
        // The position of the earlier epoch is gone, so a repetition would look new.
        if epoch < old.epoch {
            return None;
        }
    } else if dropped_senders != rows.totals.dropped_senders {
        // The sender may be one whose position was dropped. Its old messages would then look new.
        return None;
    }

    // A new epoch starts afresh.
    let in_epoch = old.filter(|old| old.epoch == epoch);
    let last = in_epoch.map_or(0, |old| old.last);
    // This shard has lost messages that it had confirmed, and a later one would hide the gap.
    if last < confirmed {
        return None;
    }
    // The sender settles messages that it does not deliver only if they cannot arrive any more.
    let next = last.max(settled).checked_add(1);
    // A lower number is a repetition, and a higher one would overtake a message.
    if next != Some(number) {
        return None;
    }

    let mut position = old.unwrap_or_default();
    if in_epoch.is_none() {
        // The refusals of an earlier epoch must not count for the messages of this one.
        drop_refusals(rows, sender, &mut position, u64::MAX);
        position.acknowledged = settled;
    } else if settled > position.acknowledged {
        drop_refusals(rows, sender, &mut position, settled);
        position.acknowledged = settled;
    }
    if old.is_none() {
        rows.totals.senders += 1;
    }
    Some(Position { epoch, last: number, generation: rows.totals.generation, ..position })
}

/// Stores the result of an admitted message. A `refusal` has the machine's reply.
pub(crate) fn record(
    rows: &mut Rows,
    sender: ShardId,
    mut position: Position,
    refusal: Option<(Cause, &[u8])>,
) {
    if let Some((cause, reply)) = refusal {
        let reply = if reply.len() <= REFUSAL_REPLY_BYTES_MAX { reply } else { &[] };
        let refusal =
            Refusal { number: position.last, cause, reply: Bytes::copy_from_slice(reply) };
        rows.write(Table::Refusals.at([sender.0.into(), position.last]), &refusal);
        position.refusals += 1;
    }
    rows.totals.traffic += 1;
    rows.write(key(sender), &position);
}

/// Drops the refusals that a sender in this `epoch` has `settled`, as its next message would.
pub(crate) fn acknowledge(rows: &mut Rows, sender: ShardId, epoch: u64, settled: u64) {
    let Some(mut position) = rows.read::<Position>(&key(sender)) else { return };
    let until = match position.epoch.cmp(&epoch) {
        // An operator has decided about all messages of the earlier epoch.
        Ordering::Less => position.last,
        Ordering::Equal => settled.min(position.last),
        Ordering::Greater => return,
    };
    if until > position.acknowledged {
        drop_refusals(rows, sender, &mut position, until);
        position.acknowledged = until;
        // A backup must not combine this state with one of the sender that still needs the refusals.
        rows.totals.traffic += 1;
        rows.write(key(sender), &position);
    }
}

/// Passes the numbers and rows of the refusals of `sender` to `visit`, until that returns false.
fn visit_refusals(
    rows: &Rows,
    sender: ShardId,
    position: Position,
    mut visit: impl FnMut(u64, &[u8]) -> bool,
) {
    // The count ends the scan before the refusals of the next sender.
    let mut left = position.refusals;
    if left == 0 {
        return;
    }
    let start = Table::Refusals.at([sender.0.into(), position.acknowledged]);
    rows.scan(&start, |key, value| {
        left -= 1;
        let wants_more = visit(number_in(key, 1), value);
        wants_more && left > 0
    });
}

/// Removes the refusals of `sender` up to the number `until`. The caller must store `position`.
fn drop_refusals(rows: &mut Rows, sender: ShardId, position: &mut Position, until: u64) {
    let mut numbers = Vec::new();
    visit_refusals(rows, sender, *position, |number, _| {
        if number <= until {
            numbers.push(number);
        }
        number < until
    });
    for number in numbers {
        rows.set(Table::Refusals.at([sender.0.into(), number]), None);
        position.refusals -= 1;
    }
}

/// Returns the report for a sender that has `settled` its messages up to this number.
pub(crate) fn receipt(rows: &Rows, sender: ShardId, settled: u64) -> Receipt {
    let position: Option<Position> = rows.read(&key(sender));
    let mut refusals = Vec::new();
    let mut bytes = 0;
    let mut until = position.map_or(0, |position| position.last);
    visit_refusals(rows, sender, position.unwrap_or_default(), |number, value| {
        if number > settled {
            if let Some(refusal) = rows.decode::<Refusal>(value) {
                refusals.push(refusal);
            }
            bytes += value.len();
        }
        if bytes >= MAIL_BATCH_BYTES {
            // The receipt must end with its list, or the sender would take later refused messages
            // for applied.
            until = number;
            return false;
        }
        true
    });
    Receipt {
        position,
        is_inherited: position.is_some_and(|known| known.generation != rows.totals.generation),
        original: None,
        refusals,
        until,
        dropped_senders: rows.totals.dropped_senders,
    }
}

/// Returns a page of the senders that have a position, from this one on.
pub(crate) fn senders(rows: &Rows, from: ShardId) -> Vec<ShardId> {
    let mut senders = Vec::new();
    rows.scan(&key(from), |key, _| {
        senders.push(ShardId(number_in(key, 0) as u32));
        senders.len() < MAIL_PAGE
    });
    senders
}

/// Drops the position and the refusals of a deleted `sender`.
pub(crate) fn forget(rows: &mut Rows, sender: ShardId) {
    let Some(mut position) = rows.read::<Position>(&key(sender)) else { return };
    drop_refusals(rows, sender, &mut position, u64::MAX);
    rows.set(key(sender), None);
    rows.totals.senders -= 1;
    // Its deliveries may still be on their way. They have the old count, so `admit` ignores them.
    rows.totals.dropped_senders += 1;
}
