//! Request ids: a command that carries one is applied once, whichever client repeats it.
//!
//! An id is a reserved row, which counts until its deadline. The leader has the rows swept in order of
//! their keys, so an id costs one write, and needs no index of deadlines.

use bytes::{BufMut, Bytes, BytesMut};

use super::pages::Key;
use super::repetition::{is_repetition, put_original};
use super::rows::{Rows, Table};
use crate::LogIndex;
use crate::limits::{
    ID_LIFETIME_MAX, ID_REPLY_BYTES_MAX, IDS_IN_MEMORY_MAX, IDS_IN_STORE_MAX, SWEEP_BYTES,
    SWEEP_PAUSE_MS, SWEEP_ROWS,
};
use crate::machine::identified::{APPLIED, CONFLICT, FULL, Identified, POSTPONED, REPLY_GONE};
use crate::machine::versions::Schema;
use crate::machine::wire::{Wire, wire};

wire! {
    /// The start of an id's row. The [original command](super::repetition) may follow, and then the reply.
    struct Kept {
        deadline_ms: u64,
        fingerprint: u64,
    }

    /// The state of an unfinished sweep.
    #[derive(Default)]
    struct Sweep {
        /// The next id.
        next: Bytes,
        /// The number of ids that it has left, and the sum of their remaining lifetimes.
        survivors: u64,
        remaining_ms: u64,
        /// Their earliest deadline.
        earliest_ms: Option<u64>,
    }
}

/// Decides whether the machine gets `request`. If so, returns whether its id is new to the rows.
/// Otherwise writes the reply.
pub(crate) fn admit(
    rows: &Rows,
    now_ms: u64,
    schema: &Schema,
    request: Identified<'_>,
    reply: &mut BytesMut,
) -> Option<bool> {
    let row = (rows.totals.ids > 0).then(|| rows.get(&Table::Ids.key(request.id))).flatten();
    let mut first_reply = row.as_deref().unwrap_or_default();
    let max = if rows.is_in_store() { IDS_IN_STORE_MAX } else { IDS_IN_MEMORY_MAX };
    match Kept::take(&mut first_reply) {
        Some(kept) if kept.deadline_ms <= now_ms => return Some(false),
        Some(kept) => match is_repetition(schema, request, kept.fingerprint, &mut first_reply) {
            true => reply.extend_from_slice(first_reply),
            false => reply.put_u8(CONFLICT),
        },
        None if rows.totals.ids >= max || rows.is_full() => reply.put_u8(FULL),
        None => return Some(true),
    }
    None
}

/// Keeps the machine's `reply` to an admitted request, and turns it into that of the entry at `index`.
pub(crate) fn record(
    rows: &mut Rows,
    now_ms: u64,
    schema: &Schema,
    (request, is_new): (Identified<'_>, bool),
    index: LogIndex,
    reply: &mut BytesMut,
) {
    let lifetime_ms = request.lifetime_ms.min(ID_LIFETIME_MAX.as_millis() as u64);
    let deadline_ms = now_ms.saturating_add(lifetime_ms);
    rows.write_with(Table::Ids.key(request.id), |row| {
        Kept { deadline_ms, fingerprint: request.fingerprint }.put(row);
        put_original(schema, request.command, row);
        let (start, is_kept) = (row.len(), reply.len() <= ID_REPLY_BYTES_MAX);
        row.push(APPLIED);
        row.extend_from_slice(&index.0.to_le_bytes());
        row.extend_from_slice(reply);
        reply.clear();
        reply.extend_from_slice(&row[start..]);
        if !is_kept {
            row.truncate(start);
            row.push(REPLY_GONE);
        }
    });
    let totals = &mut rows.totals;
    // The slack keeps ids with a short lifetime from starting one sweep after another.
    let sweep_ms = deadline_ms.saturating_add(lifetime_ms / 8);
    totals.sweep_ms = if totals.ids == 0 { sweep_ms } else { totals.sweep_ms.min(sweep_ms) };
    totals.ids += u64::from(is_new);
}

/// Replaces the machine's `reply` to a request that is not kept. A caller could mistake it for the final one.
pub(crate) fn postpone(reply: &mut BytesMut) {
    reply.clear();
    reply.put_u8(POSTPONED);
}

/// Removes the expired ids among the next rows, if a sweep is due.
pub(crate) fn sweep(rows: &mut Rows, now_ms: u64) {
    if rows.totals.ids == 0 || rows.totals.sweep_ms > now_ms {
        return;
    }
    let state_key = Table::IdSweep.key(&[]);
    let mut sweep: Sweep = rows.read(&state_key).unwrap_or_default();
    let (mut expired, mut count, mut bytes, mut next) = (Vec::<Key>::new(), 0, 0, None);
    rows.scan(&Table::Ids.key(&sweep.next), |key, mut row| {
        (count, bytes) = (count + 1, bytes + row.len());
        match Kept::take(&mut row).map_or(0, |it| it.deadline_ms) {
            _ if count > SWEEP_ROWS || bytes > SWEEP_BYTES => next = Some(key[1..].to_vec()),
            deadline_ms if deadline_ms <= now_ms => expired.push(key.into()),
            deadline_ms => {
                sweep.survivors += 1;
                sweep.remaining_ms = sweep.remaining_ms.saturating_add(deadline_ms - now_ms);
                sweep.earliest_ms = sweep.earliest_ms.into_iter().chain([deadline_ms]).min();
            }
        }
        next.is_none()
    });
    rows.totals.ids = rows.totals.ids.saturating_sub(expired.len() as u64);
    expired.into_iter().for_each(|key| rows.set(key, None));
    if let Some(next) = next {
        return rows.write(state_key, &Sweep { next: next.into(), ..sweep });
    }
    rows.set(state_key, None);
    // With a steady load, each row is then read about eight times, and at most a ninth have expired.
    let pause_ms = sweep.remaining_ms / sweep.survivors.max(1) / 4;
    let soonest_ms =
        now_ms.saturating_add(pause_ms.clamp(*SWEEP_PAUSE_MS.start(), *SWEEP_PAUSE_MS.end()));
    // The sweep has not seen the ids that were added behind it.
    let earliest_ms = sweep.earliest_ms.filter(|_| sweep.survivors == rows.totals.ids);
    rows.totals.sweep_ms = soonest_ms.max(earliest_ms.unwrap_or(0));
}
