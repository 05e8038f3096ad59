//! The receiver's side: a position for each sender, and the refusals that it has not acknowledged.

use bytes::Bytes;

use super::{Cause, Envelope, Position, Receipt, Refusal};
use crate::ShardId;
use crate::limits::{MAIL_BATCH_BYTES, MAIL_PAGE, REFUSAL_REPLY_BYTES_MAX};
use crate::services::pages::Key;
use crate::services::rows::{Rows, Table, number_in};

fn key(sender: ShardId) -> Key {
    Table::Incoming.at([sender.0.into()])
}

/// Returns the sender's position after this message, if it is the next one.
pub(crate) fn admit(rows: &mut Rows, envelope: Envelope) -> Option<Position> {
    let Envelope { sender, epoch, number, settled, confirmed, dropped_senders } = envelope;
    let old: Option<Position> = rows.read(&key(sender));
    let same = old.filter(|it| it.epoch == epoch);
    let is_current = match old {
        Some(old) => old.epoch <= epoch,
        // The sender may be one whose position was dropped.
        None => dropped_senders == rows.totals.dropped_senders,
    };
    // The sender settles messages that it does not deliver only if they cannot arrive any more.
    let last = same.map_or(0, |it| it.last);
    if !is_current || last < confirmed || Some(number) != last.max(settled).checked_add(1) {
        return None;
    }
    let mut position = old.unwrap_or_default();
    let acknowledged = same.map_or(0, |it| it.acknowledged).max(settled);
    if same.is_none() || acknowledged > position.acknowledged {
        drop_refusals(rows, sender, &mut position, same.map_or(u64::MAX, |_| acknowledged));
    }
    rows.totals.senders += u64::from(old.is_none());
    Some(Position {
        epoch,
        last: number,
        acknowledged,
        generation: rows.totals.generation,
        ..position
    })
}

/// Stores the result of an admitted message. A `refusal` has the machine's reply.
pub(crate) fn record(
    rows: &mut Rows,
    sender: ShardId,
    mut position: Position,
    refusal: Option<(Cause, &[u8])>,
) {
    if let Some((cause, reply)) = refusal {
        let reply =
            Some(reply).filter(|it| it.len() <= REFUSAL_REPLY_BYTES_MAX).unwrap_or_default();
        let refusal =
            Refusal { number: position.last, cause, reply: Bytes::copy_from_slice(reply) };
        rows.write(Table::Refusals.at([sender.0.into(), position.last]), &refusal);
        position.refusals += 1;
    }
    rows.totals.traffic += 1;
    rows.write(key(sender), &position);
}

/// Passes the refusals of `sender` to `visit`, until that returns false.
fn visit_refusals(
    rows: &Rows,
    sender: ShardId,
    position: Position,
    mut visit: impl FnMut(&[u8], &[u8]) -> bool,
) {
    let mut left = position.refusals;
    if left > 0 {
        rows.scan(&Table::Refusals.at([sender.0.into(), position.acknowledged]), |key, value| {
            left -= 1;
            visit(key, value) && left > 0
        });
    }
}

fn drop_refusals(rows: &mut Rows, sender: ShardId, position: &mut Position, until: u64) {
    let mut keys = Vec::<Key>::new();
    visit_refusals(rows, sender, *position, |key, _| {
        keys.extend((number_in(key, 1) <= until).then(|| key.into()));
        number_in(key, 1) < until
    });
    position.refusals -= keys.len() as u64;
    keys.into_iter().for_each(|key| rows.set(key, None));
}

/// Returns the report for a sender that has `settled` its messages up to this number.
pub(crate) fn receipt(rows: &Rows, sender: ShardId, settled: u64) -> Receipt {
    let position: Option<Position> = rows.read(&key(sender));
    let (mut refusals, mut bytes) = (Vec::new(), 0);
    let mut until = position.map_or(0, |it| it.last);
    visit_refusals(rows, sender, position.unwrap_or_default(), |key, value| {
        if number_in(key, 1) > settled {
            refusals.extend(rows.decode::<Refusal>(value));
            bytes += value.len();
        }
        if bytes >= MAIL_BATCH_BYTES {
            until = number_in(key, 1);
        }
        bytes < MAIL_BATCH_BYTES
    });
    let is_inherited = position.is_some_and(|it| it.generation != rows.totals.generation);
    Receipt {
        position,
        is_inherited,
        original: None,
        refusals,
        until,
        dropped_senders: rows.totals.dropped_senders,
    }
}

pub(crate) fn senders(rows: &Rows, from: ShardId) -> Vec<ShardId> {
    let mut senders = Vec::new();
    rows.scan(&key(from), |key, _| {
        senders.push(ShardId(number_in(key, 0) as u32));
        senders.len() < MAIL_PAGE
    });
    senders
}

pub(crate) fn forget(rows: &mut Rows, sender: ShardId) {
    if let Some(mut position) = rows.read(&key(sender)) {
        drop_refusals(rows, sender, &mut position, u64::MAX);
        rows.set(key(sender), None);
        rows.totals.senders -= 1;
        rows.totals.dropped_senders += 1;
    }
}
