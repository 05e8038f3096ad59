//! Applies a courier's [`Report`] to a link. This decides that a message is applied exactly once: it
//! leaves the link only if the target has had it, or if it returns to the machine.

use bytes::Bytes;

use super::outbox::{self, pop, remove_until};
use super::{Breach, Cause, Link, Position, Refusal, Report, Returned, Stage, Stop, restore};
use crate::ShardId;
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
    if link.stage != stage || link.turn == 0 || link.stop.is_some() {
        return Settled::Ignored;
    }
    let mut target_has_refusals = false;
    let settled = match report {
        // The original may have delivered any of the messages.
        _ if link.generation != rows.totals.generation => {
            restore::stop_copy(&mut link);
            Settled::Accepted
        }
        Report::Inherited(_) if link.bound > 0 => Settled::Ignored,
        Report::Inherited(epoch) => {
            link.stage.epoch = stage.epoch.max(epoch).saturating_add(1);
            Settled::Accepted
        }
        Report::Reached(target, position, until, refusal) => {
            target_has_refusals = position.is_some_and(|position| position.refusals > 0);
            reach(rows, (name, &mut link), (target, position), until, refusal)
        }
        Report::Undeliverable(cause) => give_up(rows, (name, &mut link), cause),
    };
    if settled == Settled::Ignored {
        return settled;
    }
    rows.totals.traffic += 1;
    // The turn lasts until a courier has acknowledged the refusals, or the target would keep them.
    let owes_acknowledgement = target_has_refusals && scope::rules() >= Rules::V05;
    if link.stage.settled == link.last && link.stop.is_none() && !owes_acknowledgement {
        rest(rows, &mut link);
    }
    if link.turn == 0 && link.stage.target.is_none() {
        outbox::remove(rows, name, &link);
    } else {
        outbox::save(rows, name, &link);
    }
    settled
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
    (name, link): (&str, &mut Link),
    (target, position): (ShardId, Option<Position>),
    until: u64,
    refusal: Option<Refusal>,
) -> Settled {
    let stage = link.stage;
    let is_bound_elsewhere = stage.target.is_some_and(|bound| bound != target);
    if is_bound_elsewhere || stage.settled < link.abandoned {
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
    let until = until.min(current.last).min(link.bound);
    let mut last_command = None;
    if stage.settled < until {
        remove_until(rows, link, until - 1);
        last_command = Some(pop(rows, link));
        link.confirmed = until;
    }
    match (refusal, last_command) {
        (Some(Refusal { number, cause, reply }), Some(command)) if number == until => {
            Settled::Returns(Returned { target: name.into(), command, cause, reply })
        }
        (Some(_), _) => Settled::Accepted,
        // This is the last report on the receipt, so the courier delivers next.
        (None, _) => {
            link.bound = link.last;
            Settled::Accepted
        }
    }
}

/// Returns why the messages of `link` cannot be applied exactly once by a target at `position`.
fn breach(link: &Link, position: Position) -> Option<Breach> {
    let Stage { epoch, settled, .. } = link.stage;
    if position.epoch > epoch || position.last > link.bound || position.acknowledged > settled {
        Some(Breach::Undone)
    } else if position.last < link.confirmed {
        Some(Breach::Gap)
    } else {
        None
    }
}

/// Takes the next message out of the link, if `cause` can be true of it.
fn give_up(rows: &mut Rows, (name, link): (&str, &mut Link), cause: Cause) -> Settled {
    let Stage { target, settled, .. } = link.stage;
    let return_next = |rows: &mut Rows, link: &mut Link| {
        let command = pop(rows, link);
        Settled::Returns(Returned { target: name.into(), command, cause, reply: Bytes::new() })
    };
    let is_abandoned = settled < link.abandoned;
    match cause {
        Cause::Stopped if is_abandoned && link.discards => {
            let until = link.abandoned.min(settled + MAIL_BATCH_MESSAGES as u64);
            remove_until(rows, link, until);
            Settled::Accepted
        }
        Cause::Stopped if is_abandoned => return_next(rows, link),
        // The operator's decision comes first.
        _ if is_abandoned => Settled::Ignored,
        Cause::Deleted if target.is_some() => {
            let outcome =
                if settled < link.bound { return_next(rows, link) } else { Settled::Accepted };
            // The other messages never were on their way, so a successor may have them.
            if link.stage.settled >= link.bound {
                link.stage.target = None;
            }
            link.former = target;
            outcome
        }
        Cause::NoSuchShard | Cause::WrongKind if target.is_none() => {
            if settled < link.last {
                return_next(rows, link)
            } else {
                Settled::Accepted
            }
        }
        _ => Settled::Ignored,
    }
}
