//! The links of a sender that was restored or recovered, and the decisions of operators.
//!
//! A message is *doubtful* if the target may have applied it. An operator returns or discards exactly
//! those, and the others are delivered.
//!
//! | the link has stopped because | the doubtful messages are |
//! |---|---|
//! | the target has gone back | the bound ones |
//! | the sender has gone back | also those from before the restore that the target's position covers |
//! | the sender is a copy | all |
//!
//! After a restore, a [`review`] gives each idle link a turn, so that a courier compares it with its
//! target. If the two disagree, the link stops until [`decide`] resumes it in a new epoch.

use super::outbox::{self, begin_turn, end_turn};
use super::{Breach, Decision, Link, Position, Stop};
use crate::limits::MAIL_PAGE;
use crate::machine::versions::{Rules, scope};
use crate::machine::wire::wire;
use crate::services::effects;
use crate::services::rows::{Rows, Table, Totals};

wire! {
    /// The end of a link at a restore. Later messages get numbers that the target may have seen before,
    /// but they are new.
    #[derive(Copy)]
    struct Restored {
        /// The history that began with the restore.
        history: u64,
        /// The number of the link's newest message at that time.
        last: u64,
    }
}

/// Records the end of `link` if the shard has just been restored. The review does so for all links, and a
/// message that is sent before it does so for its own.
#[inline]
pub(super) fn note_restored(rows: &mut Rows, link: &Link) {
    if !rows.totals.needs_review || scope::rules() < Rules::V05 {
        return;
    }
    let key = Table::RestoredLinks.at([link.stage.link]);
    let history = effects::history().0;
    let known: Option<Restored> = rows.read(&key);
    // Only the first call after a restore counts, because the link then grows by new messages.
    if known.is_none_or(|known| known.history != history) {
        rows.write(key, &Restored { history, last: link.last });
    }
}

/// Returns the number of the last doubtful message of a link that has this `stop`.
fn last_doubtful(rows: &Rows, link: &Link, stop: Stop) -> u64 {
    let Stop { breach, position } = stop;
    match breach {
        Breach::Copy => link.last,
        Breach::Gap => link.bound,
        Breach::Undone => {
            let restored = rows.read::<Restored>(&Table::RestoredLinks.at([link.stage.link]));
            let restored_last = restored.map_or(0, |restored| restored.last);
            // The position of a later epoch does not show what the target has had in this one.
            let had = if position.epoch > link.stage.epoch { u64::MAX } else { position.last };
            link.bound.max(restored_last.min(had))
        }
    }
}

/// Carries out an operator's decision. Returns false if it does not apply to the link.
pub(crate) fn decide(rows: &mut Rows, name: &str, decision: Decision) -> bool {
    let Some(mut link) = outbox::link(rows, name) else { return false };
    if let Some(stop) = link.stop.take() {
        resume(rows, &mut link, stop, decision);
    } else if decision == Decision::Return && link.stage.settled < link.last {
        // The message stays in the link, because only its target knows whether it was applied.
        link.withdrawn = link.stage.settled + 1;
    } else {
        return false;
    }
    begin_turn(rows, name, &mut link);
    outbox::save(rows, name, &link);
    true
}

/// Applies a `decision` to the doubtful messages of a link that had this `stop`.
fn resume(rows: &mut Rows, link: &mut Link, stop: Stop, decision: Decision) {
    note_restored(rows, link);
    link.abandoned = match decision {
        Decision::Resend => 0,
        Decision::Return | Decision::Discard => last_doubtful(rows, link, stop),
    };
    link.discards = decision == Decision::Discard;
    // The target starts afresh only in an epoch that is later than its own.
    link.stage.epoch = link.stage.epoch.max(stop.position.epoch).saturating_add(1);
    link.confirmed = 0;
    // A copy looks the name up again, because the id may be one of another cluster.
    if link.generation != rows.totals.generation {
        link.generation = rows.totals.generation;
        link.stage.target = None;
        link.former = None;
    }
}

/// Stops a link of an earlier generation, unless it is empty. Its target may be one of another cluster.
pub(super) fn stop_copy(link: &mut Link) {
    link.stage.target = None;
    link.former = None;
    let stop = Stop { breach: Breach::Copy, position: Position::default() };
    link.stop = if link.stage.settled < link.last { Some(stop) } else { None };
}

/// Reviews a page of links from the name `from` on. Returns the next name.
pub(crate) fn review(rows: &mut Rows, from: &str) -> Option<String> {
    let mut links = outbox::links(rows, from, MAIL_PAGE + 1);
    let next = if links.len() > MAIL_PAGE { links.pop() } else { None };
    for (name, link) in links {
        review_link(rows, &name, link);
    }
    let Some((next_name, _)) = next else {
        rows.totals.needs_review = false;
        return None;
    };
    Some(next_name)
}

/// Has a courier compare an idle link with its target. Stops or drops a link of an earlier generation.
fn review_link(rows: &mut Rows, name: &str, mut link: Link) {
    note_restored(rows, &link);
    let Totals { generation, adopted, earlier_turns, .. } = rows.totals;
    let is_adopted = adopted == generation;
    let is_begun_by_copy = link.stage.link > earlier_turns;
    // The original knows nothing of a link that its copy has begun, so it has delivered none of it.
    if link.generation != generation && is_adopted && is_begun_by_copy {
        link.generation = generation;
        link.stop = None;
        end_turn(rows, &mut link);
    }
    if link.generation != generation {
        stop_copy(&mut link);
        if link.stop.is_none() {
            end_turn(rows, &mut link);
            outbox::remove(rows, name, &link);
            return;
        }
    } else if link.turn != 0 {
        // The link already waits for a courier or an operator.
        return;
    }
    begin_turn(rows, name, &mut link);
    outbox::save(rows, name, &link);
}

/// Lets a copy send messages, including those that it has been given since its restore.
pub(crate) fn adopt(rows: &mut Rows) {
    let totals = &mut rows.totals;
    totals.adopted = totals.generation;
    totals.needs_review = true;
    totals.turns += 1;
}
