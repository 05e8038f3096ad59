//! The sender's side: a link for each target, and its messages.
//!
//! [`send`] gives a message the next number of its link. Messages leave a link only from the front,
//! when a report [settles](super::settle) them, and only bound ones are delivered in a [`batch`].
//!
//! A link that needs a courier or an operator has a *turn*, under which [`list`] finds it. An idle
//! link has none, but keeps its numbers, because its target keeps the position.
//!
//! Unless it is forced, the deletion of a kind that sends first has to [`close`] the outbox, which
//! succeeds only if that is empty.

use bytes::Bytes;
use coracle_base::ShardId;

use super::{ActiveLink, Link, Message, Outbox, Summary, Target, capacity, queue, restore};
use crate::limits::{MAIL_BATCH_BYTES, MAIL_BATCH_MESSAGES, MAIL_PAGE, MESSAGE_UNIT_BYTES};
use crate::services::rows::{Rows, Table, Totals};

/// Why the outbox takes no message for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The link to this target is full.
    FullLink,
    /// All links and the held messages together are at their limit.
    FullOutbox,
    /// A deletion has closed it.
    Closed,
}

/// Returns what a message of this size counts towards the [budgets](capacity).
pub(super) fn units_of(bytes: usize) -> u64 {
    1 + (bytes / MESSAGE_UNIT_BYTES) as u64
}

pub(crate) fn link(rows: &Rows, name: &str) -> Option<Link> {
    rows.read(&Table::Outgoing.key(name.as_bytes()))
}

pub(super) fn save(rows: &mut Rows, name: &str, link: &Link) {
    rows.write(Table::Outgoing.key(name.as_bytes()), link);
}

/// Removes a link that has neither messages nor a turn.
pub(super) fn remove(rows: &mut Rows, name: &str, link: &Link) {
    rows.set(Table::TargetMachines.at([link.stage.link]), None);
    rows.set(Table::RestoredLinks.at([link.stage.link]), None);
    rows.set(Table::Outgoing.key(name.as_bytes()), None);
}

/// Makes a new courier look at the link.
pub(super) fn begin_turn(rows: &mut Rows, name: &str, link: &mut Link) {
    end_turn(rows, link);
    rows.totals_mut().turns += 1;
    link.turn = rows.totals.turns;
    rows.set(Table::Turns.at([link.turn]), Some(name.as_bytes()));
}

pub(super) fn end_turn(rows: &mut Rows, link: &mut Link) {
    if link.turn != 0 {
        rows.set(Table::Turns.at([link.turn]), None);
        link.turn = 0;
    }
}

/// Adds a message. `machine` is a hash of the target's machine, and a function that describes it.
pub(crate) fn send(
    rows: &mut Rows,
    name: &str,
    machine: (u64, &dyn Fn() -> Bytes),
    command: &[u8],
) -> Result<(), Obstacle> {
    if rows.totals.closed > 0 {
        return Err(Obstacle::Closed);
    }
    let (machine_hash, describe_machine) = machine;
    let mut link = link(rows, name).unwrap_or_default();
    let units = units_of(command.len());
    if let Err(obstacle) = capacity::check(rows, &link, units) {
        capacity::review(rows, name, &link);
        return Err(obstacle);
    }
    if link.turn == 0 {
        wake(rows, name, &mut link);
    }
    // This comes before the push, so that the new message does not count as a restored one.
    restore::note_restored(rows, &link);
    if link.last == 0 || link.machine_hash != machine_hash {
        link.machine_hash = machine_hash;
        link.machine = add_machine(rows, &link, describe_machine());
    }
    queue::push(rows, link.stage.link, link.last, link.machine, command);
    link.last += 1;
    link.units += units;
    save(rows, name, &link);
    let totals = rows.totals_mut();
    totals.sent += 1;
    totals.messages += 1;
    totals.message_units += units;
    capacity::review(rows, name, &link);
    Ok(())
}

/// Gives an idle or a new link a turn.
fn wake(rows: &mut Rows, name: &str, link: &mut Link) {
    // A copy from a backup does not continue the links of its original.
    if link.stage.link != 0 && link.generation != rows.totals.generation {
        remove(rows, name, link);
        *link = Link::default();
    }
    begin_turn(rows, name, link);
    // A new link is numbered by its first turn, so reports on an earlier link cannot match it.
    if link.stage.link == 0 {
        link.stage.link = link.turn;
        link.generation = rows.totals.adopted;
    }
}

/// Returns the machines that the messages of `link` have been for.
pub(crate) fn machines(rows: &Rows, link: &Link) -> Vec<Bytes> {
    rows.read(&Table::TargetMachines.at([link.stage.link])).unwrap_or_default()
}

/// Returns the place of `machine` among the [`machines`] of `link`, after adding it if necessary.
fn add_machine(rows: &mut Rows, link: &Link, machine: Bytes) -> u64 {
    let mut all = machines(rows, link);
    if let Some(place) = all.iter().position(|known| *known == machine) {
        return place as u64;
    }
    all.push(machine);
    rows.write(Table::TargetMachines.at([link.stage.link]), &all);
    all.len() as u64 - 1
}

/// Removes the messages up to the number `until`.
pub(super) fn remove_until(rows: &mut Rows, link: &mut Link, until: u64) {
    let settled = link.stage.settled;
    let mut units = 0;
    queue::remove(rows, link.stage.link, settled..until, link.last, |bytes| {
        units += units_of(bytes);
    });
    link.stage.settled = until;
    link.bound = link.bound.max(until);
    link.units = link.units.saturating_sub(units);
    capacity::reset_empty_link(rows, link);
    uncount(rows, until - settled, units);
}

/// Removes the first message, and returns its command.
pub(super) fn pop(rows: &mut Rows, link: &mut Link) -> Bytes {
    let settled = link.stage.settled;
    let mut first = Bytes::new();
    queue::read(rows, link.stage.link, settled..settled + 1, |_, command| {
        first = Bytes::copy_from_slice(command);
        false
    });
    remove_until(rows, link, settled + 1);
    first
}

/// Records that `messages` with these `units` have left the outbox.
pub(super) fn uncount(rows: &mut Rows, messages: u64, units: u64) {
    let totals = &mut rows.totals;
    totals.messages = totals.messages.saturating_sub(messages);
    totals.message_units = totals.message_units.saturating_sub(units);
    if messages > 0 {
        totals.resume_timers();
    }
    capacity::reset_empty_outbox(rows);
}

/// Returns the next messages to deliver.
pub(crate) fn batch(rows: &Rows, link: &Link) -> Vec<Message> {
    let mut messages = Vec::new();
    if link.stop.is_some() {
        return messages;
    }
    let settled = link.stage.settled;
    // A message that is not bound may yet go to another shard, so this target must not get it.
    let end = link.bound.min(settled + MAIL_BATCH_MESSAGES as u64);
    let mut bytes = 0;
    queue::read(rows, link.stage.link, settled..end, |machine, command| {
        messages.push(Message { machine, command: Bytes::copy_from_slice(command) });
        bytes += command.len();
        bytes < MAIL_BATCH_BYTES
    });
    messages
}

/// Returns up to `count` links, from the name `from` on.
pub(super) fn links(rows: &Rows, from: &str, count: usize) -> Vec<(String, Link)> {
    let mut links = Vec::new();
    rows.scan(&Table::Outgoing.key(from.as_bytes()), |key, value| {
        if let Some(link) = rows.decode(value) {
            links.push((String::from_utf8_lossy(&key[1..]).into(), link));
        }
        links.len() < count
    });
    links
}

/// Returns a page of the targets, from the name `from` on.
pub(crate) fn targets(rows: &Rows, from: &str) -> Vec<Target> {
    let page = links(rows, from, MAIL_PAGE);
    page.into_iter()
        .map(|(name, link)| {
            let idle = if link.turn == 0 { link.stage.target } else { None };
            Target { name, idle }
        })
        .collect()
}

/// Removes the link to a deleted `target`.
pub(crate) fn unlink(rows: &mut Rows, name: &str, target: ShardId) {
    let Some(link) = link(rows, name) else { return };
    // Since this entry was proposed, the link may have taken a message or found a successor.
    if link.turn == 0 && link.stage.target == Some(target) {
        remove(rows, name, &link);
    }
}

/// Returns the number of messages. If there are none, refuses new ones until the outbox is reopened.
pub(crate) fn close(rows: &mut Rows) -> u64 {
    let totals = &mut rows.totals;
    if totals.messages == 0 {
        totals.turns += 1;
        totals.closed = totals.turns;
    }
    totals.messages
}

/// Takes messages again, unless another deletion has begun since `turn`.
pub(crate) fn reopen(rows: &mut Rows, turn: u64) {
    let totals = &mut rows.totals;
    if totals.closed == turn {
        totals.closed = 0;
        totals.resume_timers();
    }
}

pub(crate) fn summary(totals: &Totals) -> Summary {
    let is_copy = totals.adopted != totals.generation;
    let Totals { messages, held, turns, needs_review, senders, traffic, closed, .. } = *totals;
    Summary { messages, held, turns, needs_review, senders, traffic, is_copy, closed }
}

/// Returns the counters, and a page of the links whose turns are `after` this one.
pub(crate) fn list(rows: &Rows, after: u64) -> Outbox {
    let mut names = Vec::<String>::new();
    if after < rows.totals.turns {
        rows.scan(&Table::Turns.at([after + 1]), |_, name| {
            names.push(String::from_utf8_lossy(name).into());
            names.len() < MAIL_PAGE
        });
    }
    let mut links = Vec::new();
    for name in names {
        if let Some(link) = link(rows, &name) {
            links.push(ActiveLink { name, link });
        }
    }
    Outbox { summary: summary(&rows.totals), links }
}
