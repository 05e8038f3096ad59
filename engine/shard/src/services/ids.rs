//! Request ids: a command that carries one is applied once, whichever client repeats it.
//!
//! One entry takes all of these steps, so an id is stored together with the effect of its command:
//!
//! 1. [`admit`] looks the id up, and answers a repetition with the first reply.
//! 2. The machine applies the command.
//! 3. [`record`] stores the id with the reply. If the command is [postponed](postpone), the id stays
//!    unused instead.
//!
//! An id is a reserved row, which counts until its deadline. The leader has the rows swept in order of
//! their keys, so an id needs no index of deadlines. [`id_periods`] decides when.

#[cfg(test)]
mod tests;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_base::LogIndex;

use super::id_periods;
use super::pages::Key;
use super::repetition::{is_repetition, put_original};
use super::rows::{Rows, Table};
use crate::limits::{
    ID_LIFETIME_MAX, ID_REPLY_BYTES_MAX, IDS_IN_MEMORY_MAX, IDS_MAX, SWEEP_BYTES, SWEEP_PAUSE_MS,
    SWEEP_ROWS,
};
use crate::machine::identified::{APPLIED, CONFLICT, FULL, Identified, POSTPONED, REPLY_GONE};
use crate::machine::outcome;
use crate::machine::versions::{Rules, Schema, schema, scope};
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
        /// Under the rules of 0.4, the number of ids that the sweep has kept, and the sum of their
        /// remaining lifetimes.
        survivors: u64,
        remaining_ms: u64,
        /// Their earliest deadline.
        earliest_ms: Option<u64>,
    }
}

/// The verdict on a request with an id.
#[must_use]
pub(crate) enum Admission {
    /// The machine gets the command.
    Admitted(IdRow),
    /// The machine must not get the command. The reply is the first one, or a refusal.
    Answered,
}

/// The row that the id of an admitted request gets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IdRow {
    New,
    /// The row of an earlier use, which has expired. It still counts among the shard's ids.
    Expired,
}

/// Decides whether the machine gets `request`. If not, writes the `reply`.
pub(crate) fn admit(
    rows: &Rows,
    now_ms: u64,
    schema: &Schema,
    request: Identified<'_>,
    reply: &mut BytesMut,
) -> Admission {
    let row = if rows.totals.ids > 0 { rows.get(&Table::Ids.key(request.id)) } else { None };
    let mut rest = row.as_deref().unwrap_or_default();
    let Some(kept) = Kept::take(&mut rest) else {
        // A command whose id cannot be stored could be applied again.
        if is_full(rows) {
            scope::report_limit("the limit of request ids is reached");
            reply.put_u8(FULL);
            return Admission::Answered;
        }
        return Admission::Admitted(IdRow::New);
    };
    // The deadline ends an id, whether or not a sweep has reached its row.
    if kept.deadline_ms <= now_ms {
        return Admission::Admitted(IdRow::Expired);
    }
    // The id is in use, so the command is not applied. The comparison only chooses the reply.
    if is_repetition(schema, request, kept.fingerprint, &mut rest) {
        // After the original command, the row has only the first reply.
        reply.extend_from_slice(rest);
    } else {
        reply.put_u8(CONFLICT);
    }
    Admission::Answered
}

/// Returns true if the shard refuses new ids. Since 0.5, the memory limit refuses their commands long before.
fn is_full(rows: &Rows) -> bool {
    let exceeds_old_limit =
        rows.totals.ids >= IDS_IN_MEMORY_MAX && !rows.is_in_store() && scope::rules() < Rules::V05;
    exceeds_old_limit || rows.totals.ids >= IDS_MAX || rows.is_full()
}

/// Returns true if a request with this `id` would not be applied again at `now_ms`.
pub(crate) fn is_kept(rows: &Rows, now_ms: u64, id: &[u8]) -> bool {
    let Some(row) = rows.get(&Table::Ids.key(id)) else { return false };
    let kept = Kept::take(&mut &row[..]);
    kept.is_some_and(|kept| kept.deadline_ms > now_ms)
}

/// Keeps the machine's `reply` to an admitted request, and turns it into that of the entry at `index`.
pub(crate) fn record(
    rows: &mut Rows,
    now_ms: u64,
    schema: &Schema,
    request: Identified<'_>,
    id_row: IdRow,
    index: LogIndex,
    reply: &mut BytesMut,
) {
    let lifetime_ms = request.lifetime_ms.min(ID_LIFETIME_MAX.as_millis() as u64);
    let deadline_ms = now_ms.saturating_add(lifetime_ms);
    let keeps_reply = reply.len() <= ID_REPLY_BYTES_MAX && rows.has_room_for_reply();
    rows.write_with(Table::Ids.key(request.id), |row| {
        Kept { deadline_ms, fingerprint: request.fingerprint }.put(row);
        match outcome::split_original(request.command).filter(|_| schema::is_typed(schema)) {
            Some((note, _)) => row.extend_from_slice(note),
            None => put_original(schema, request.command, row),
        }
        let reply_start = row.len();
        row.push(APPLIED);
        row.extend_from_slice(&index.0.to_le_bytes());
        row.extend_from_slice(reply);
        reply.clear();
        reply.extend_from_slice(&row[reply_start..]);
        // The id is stored even without its reply, so that a repetition is not applied.
        if !keeps_reply {
            row.truncate(reply_start);
            row.push(REPLY_GONE);
        }
    });
    let sweep_ms = if scope::rules() >= Rules::V05 {
        let end_ms = id_periods::end_of(now_ms, deadline_ms);
        if !is_ahead_of_sweep(rows, now_ms, request.id) {
            id_periods::add(rows, end_ms, 1);
        }
        end_ms
    } else {
        // The slack keeps ids with a short lifetime from starting one sweep after another.
        deadline_ms.saturating_add(lifetime_ms / 8)
    };
    let totals = &mut rows.totals;
    totals.sweep_ms = if totals.ids == 0 { sweep_ms } else { totals.sweep_ms.min(sweep_ms) };
    if id_row == IdRow::New {
        totals.ids += 1;
    }
}

/// Returns true if an unfinished sweep has yet to read `id`, and so will count it.
fn is_ahead_of_sweep(rows: &Rows, now_ms: u64, id: &[u8]) -> bool {
    if rows.totals.sweep_ms > now_ms {
        return false;
    }
    let unfinished: Option<Sweep> = rows.read(&Table::IdSweep.key(&[]));
    unfinished.is_some_and(|sweep| sweep.next[..] <= *id)
}

/// Replaces the machine's `reply` to a request that is not kept. A caller could mistake it for the final one.
pub(crate) fn postpone(reply: &mut BytesMut) {
    reply.clear();
    reply.put_u8(POSTPONED);
}

/// Turns the `reply` to a command that has failed into that of the entry at `index`. The id stays unused, so
/// that a corrected release can run the command.
pub(crate) fn pass_on_failure(index: LogIndex, reply: &mut BytesMut) {
    let failure = reply.split();
    reply.put_u8(APPLIED);
    reply.put_u64_le(index.0);
    reply.put_slice(&failure);
}

/// Removes the expired ids among the next rows, if a sweep is due.
pub(crate) fn sweep(rows: &mut Rows, now_ms: u64) {
    if rows.totals.ids == 0 || rows.totals.sweep_ms > now_ms {
        return;
    }
    let has_periods = scope::rules() >= Rules::V05;
    let state_key = Table::IdSweep.key(&[]);
    let unfinished: Option<Sweep> = rows.read(&state_key);
    if has_periods && unfinished.is_none() {
        rows.totals.sweep_ms = id_periods::next_sweep_ms(rows, now_ms);
        if rows.totals.sweep_ms > now_ms {
            return;
        }
        // The sweep counts the ids that it leaves.
        id_periods::remove_until(rows, u64::MAX);
    }
    let mut sweep = unfinished.unwrap_or_default();
    // The size of a reply may differ between releases, so it must not decide where a step ends.
    let bytes_max = if has_periods { usize::MAX } else { SWEEP_BYTES };
    let Step { deadlines_ms, next } = remove_expired(rows, now_ms, &sweep.next, bytes_max);
    if has_periods {
        id_periods::add_all(rows, now_ms, &deadlines_ms);
    } else {
        sweep.note_survivors(now_ms, &deadlines_ms);
    }
    if let Some(next) = next {
        rows.write(state_key, &Sweep { next, ..sweep });
        return;
    }
    rows.set(state_key, None);
    rows.totals.sweep_ms = if has_periods {
        id_periods::next_sweep_ms(rows, now_ms)
    } else {
        sweep.next_sweep_ms(now_ms, rows.totals.ids)
    };
}

/// The result of one step of a sweep.
struct Step {
    /// The deadlines of the ids that it has read and kept.
    deadlines_ms: Vec<u64>,
    /// The first id that it has not read.
    next: Option<Bytes>,
}

/// Removes the expired ids among those from `first` on, as far as one entry may read.
fn remove_expired(rows: &mut Rows, now_ms: u64, first: &[u8], bytes_max: usize) -> Step {
    let mut step = Step { deadlines_ms: Vec::new(), next: None };
    let mut expired: Vec<Key> = Vec::new();
    let mut count = 0;
    let mut bytes = 0;
    rows.scan(&Table::Ids.key(first), |key, mut row| {
        count += 1;
        bytes += row.len();
        if count > SWEEP_ROWS || bytes > bytes_max {
            step.next = Some(Bytes::copy_from_slice(&key[1..]));
            return false;
        }
        match Kept::take(&mut row) {
            Some(kept) if kept.deadline_ms > now_ms => step.deadlines_ms.push(kept.deadline_ms),
            _ => expired.push(key.into()),
        }
        true
    });
    rows.totals.ids = rows.totals.ids.saturating_sub(expired.len() as u64);
    for key in expired {
        rows.set(key, None);
    }
    step
}

/// The schedule of sweeps under the rules of 0.4.
impl Sweep {
    fn note_survivors(&mut self, now_ms: u64, deadlines_ms: &[u64]) {
        for &deadline_ms in deadlines_ms {
            self.survivors += 1;
            self.remaining_ms = self.remaining_ms.saturating_add(deadline_ms - now_ms);
            let earliest_ms = self.earliest_ms.unwrap_or(deadline_ms);
            self.earliest_ms = Some(earliest_ms.min(deadline_ms));
        }
    }

    /// Returns the time of the sweep after this finished one, in a shard that now has `ids`.
    fn next_sweep_ms(&self, now_ms: u64, ids: u64) -> u64 {
        // With a steady load, each row is then read about eight times, and at most a ninth have expired.
        let pause_ms = self.remaining_ms / self.survivors.max(1) / 4;
        let pause_ms = pause_ms.clamp(*SWEEP_PAUSE_MS.start(), *SWEEP_PAUSE_MS.end());
        let soonest_ms = now_ms.saturating_add(pause_ms);
        // The sweep has not seen the ids that were added behind it, and those may expire earlier.
        let has_seen_all = self.survivors == ids;
        match self.earliest_ms {
            Some(earliest_ms) if has_seen_all => soonest_ms.max(earliest_ms),
            _ => soonest_ms,
        }
    }
}
