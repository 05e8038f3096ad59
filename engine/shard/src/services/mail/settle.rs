//! Applies a courier's [`Report`] to a link. This decides that a message is applied exactly once: it
//! leaves the link only if the target has had it, or if it returns to the machine.
//!
//! A report names the [`Stage`] that its courier has seen, and counts only while the link is still
//! at that stage. Each message that leaves changes the stage, so no message returns twice.
//!
//! | report | effect |
//! |---|---|
//! | `Reached`, and the two sides disagree | the link stops |
//! | `Reached`, with a refusal | the messages that the target has had leave, and the refused one returns |
//! | `Reached`, without one | the messages that the target has had leave, and all others are bound |
//! | `Undeliverable` | the first message returns, unless an operator has discarded it, or it can still go to the successor of a deleted target |
//! | `Inherited` | a link that has never bound a message starts a later epoch |
//! | any, on a link that a copy has from its original | the link stops, unless it is empty |

use bytes::Bytes;
use coracle_base::ShardId;

use super::outbox::{self, pop, remove_until};
use super::{Breach, Cause, Link, Position, Refusal, Report, Returned, Stage, Stop, restore};
use crate::limits::MAIL_BATCH_MESSAGES;
use crate::machine::versions::{Rules, scope};
use crate::services::rows::Rows;

/// The effect of a report.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Settled {
    /// The report is outdated or cannot be true, and has changed nothing.
    Ignored,
    Accepted,
    /// It has also taken this message out of the link. The caller must give it to the machine.
    Returns(Returned),
}

/// Applies a `report` on the link with this `name`, if that is still at this `stage`.
pub(crate) fn settle(rows: &mut Rows, name: &str, stage: Stage, report: Report) -> Settled {
    let Some(mut link) = outbox::link(rows, name) else { return Settled::Ignored };
    // Another report or an operator's decision has come first.
    if link.stage != stage {
        return Settled::Ignored;
    }
    // An idle link has nothing to settle, and a stopped one waits for an operator.
    if link.turn == 0 || link.stop.is_some() {
        return Settled::Ignored;
    }

    let target_has_refusals = match &report {
        Report::Reached(_, Some(position), ..) => position.refusals > 0,
        _ => false,
    };
    let is_copy = link.generation != rows.totals.generation;
    let settled = if is_copy {
        // The original may have delivered any of the messages.
        restore::stop_copy(&mut link);
        Settled::Accepted
    } else {
        match report {
            Report::Inherited(epoch) => start_after_epoch(&mut link, epoch),
            Report::Reached(target, position, until, refusal) => {
                reach(rows, name, &mut link, target, position, until, refusal)
            }
            Report::Undeliverable(cause) => give_up(rows, name, &mut link, cause),
        }
    };
    if settled == Settled::Ignored {
        return settled;
    }

    rows.totals.traffic += 1;
    // The turn lasts until a courier has acknowledged the refusals, or the target would keep them.
    let owes_acknowledgement = !is_copy && target_has_refusals && scope::rules() >= Rules::V05;
    if link.stage.settled == link.last && link.stop.is_none() && !owes_acknowledgement {
        rest(rows, &mut link);
    }
    // An idle link with a target must stay, because its numbers continue the target's position.
    if link.turn == 0 && link.stage.target.is_none() {
        outbox::remove(rows, name, &link);
    } else {
        outbox::save(rows, name, &link);
    }
    settled
}

/// Moves `link` to an epoch after the one that its target has inherited.
fn start_after_epoch(link: &mut Link, inherited: u64) -> Settled {
    // The target starts afresh in a new epoch, and could then apply a bound message again.
    if link.bound > 0 {
        return Settled::Ignored;
    }
    link.stage.epoch = link.stage.epoch.max(inherited).saturating_add(1);
    Settled::Accepted
}

/// Ends the turn of an empty link.
fn rest(rows: &mut Rows, link: &mut Link) {
    outbox::end_turn(rows, link);
    let former = link.former.take();
    // The target may yet be restored without some of the messages that it has had.
    if link.stage.target.is_none() && link.confirmed > 0 {
        link.stage.target = former;
    }
}

/// Removes the messages up to `until` that `target` has had, or stops the link if the two disagree.
fn reach(
    rows: &mut Rows,
    name: &str,
    link: &mut Link,
    target: ShardId,
    position: Option<Position>,
    until: u64,
    refusal: Option<Refusal>,
) -> Settled {
    let stage = link.stage;
    // The shard that the messages are bound to may have applied them, so no other may get them.
    if stage.target.is_some_and(|bound_to| bound_to != target) {
        return Settled::Ignored;
    }
    // The messages that an operator has given up must leave first, or they would be delivered.
    if stage.settled < link.abandoned {
        return Settled::Ignored;
    }

    // A position of an earlier epoch says nothing about the messages of this one.
    let current = position.filter(|position| position.epoch >= stage.epoch);
    // A successor that knows this sender was restored from a backup of its predecessor. Any other
    // starts afresh.
    if stage.target.is_none() && current.is_none() {
        link.confirmed = 0;
    }
    link.stage.target = Some(target);
    link.former = None;
    let current = current.unwrap_or_default();
    if let Some(breach) = breach(link, current) {
        link.stop = Some(Stop { breach, position: position.unwrap_or_default() });
        return Settled::Accepted;
    }

    // A message leaves only if it was bound, and the target's position covers it.
    let until = until.min(current.last).min(link.bound);
    let mut last_command = None;
    if stage.settled < until {
        // Only the last message can be the refused one, so only its command is read.
        remove_until(rows, link, until - 1);
        last_command = Some(pop(rows, link));
        link.confirmed = until;
    }

    let Some(Refusal { number, cause, reply }) = refusal else {
        // This is the last report on the receipt, so the courier delivers next.
        link.bound = link.last;
        return Settled::Accepted;
    };
    // A refused message returns only in the entry that removes it, and therefore once.
    if let Some(command) = last_command
        && number == until
    {
        return Settled::Returns(Returned { target: name.into(), command, cause, reply });
    }
    Settled::Accepted
}

/// Returns why the messages of `link` cannot be applied exactly once by a target at `position`.
fn breach(link: &Link, position: Position) -> Option<Breach> {
    let Stage { epoch, settled, .. } = link.stage;
    // The target has seen an epoch, a message or a settlement that the sender no longer knows.
    if position.epoch > epoch || position.last > link.bound || position.acknowledged > settled {
        return Some(Breach::Undone);
    }
    // The target has lost messages that have left the link.
    if position.last < link.confirmed {
        return Some(Breach::Gap);
    }
    None
}

/// Takes the next message out of the link, if `cause` can be true of it.
fn give_up(rows: &mut Rows, name: &str, link: &mut Link, cause: Cause) -> Settled {
    let Stage { target, settled, .. } = link.stage;
    // The operator's decision comes first.
    if settled < link.abandoned {
        if cause != Cause::Stopped {
            return Settled::Ignored;
        }
        if !link.discards {
            return return_first(rows, name, link, cause);
        }
        let until = link.abandoned.min(settled + MAIL_BATCH_MESSAGES as u64);
        remove_until(rows, link, until);
        return Settled::Accepted;
    }
    match cause {
        Cause::Deleted if target.is_some() => {
            // The target may have applied a bound message, so a successor must not get it.
            let outcome = if settled < link.bound {
                return_first(rows, name, link, cause)
            } else {
                Settled::Accepted
            };
            // The other messages never were on their way, so a successor may have them.
            if link.stage.settled >= link.bound {
                link.stage.target = None;
            }
            link.former = target;
            outcome
        }
        // These causes promise that the message was not applied, which needs a link without a target.
        Cause::NoSuchShard | Cause::WrongKind if target.is_none() => {
            if settled < link.last {
                return_first(rows, name, link, cause)
            } else {
                Settled::Accepted
            }
        }
        _ => Settled::Ignored,
    }
}

/// Takes the first message out of the link, to return it without a reply from its target.
fn return_first(rows: &mut Rows, name: &str, link: &mut Link, cause: Cause) -> Settled {
    let command = pop(rows, link);
    Settled::Returns(Returned { target: name.into(), command, cause, reply: Bytes::new() })
}
