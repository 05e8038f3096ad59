//! The sender's side: a link for each target, its messages, and the returned messages that are held.

use bytes::Bytes;

use super::{
    ActiveLink, Breach, Cause, Decision, Link, Message, Outbox, Position, Report, Returned, Stage,
    Stop, Summary, Target, queue,
};
use crate::ShardId;
use crate::limits::{
    LINK_UNITS_MAX, MAIL_BATCH_BYTES, MAIL_BATCH_MESSAGES, MAIL_PAGE, MESSAGE_UNIT_BYTES,
    OUTBOX_UNITS_MAX,
};
use crate::services::rows::{Rows, Table, Totals, number_in};

fn units_of(bytes: usize) -> u64 {
    1 + (bytes / MESSAGE_UNIT_BYTES) as u64
}

pub(crate) fn link(rows: &Rows, name: &str) -> Option<Link> {
    rows.read(&Table::Outgoing.key(name.as_bytes()))
}

fn save(rows: &mut Rows, name: &str, link: &Link) {
    rows.write(Table::Outgoing.key(name.as_bytes()), link);
}

fn remove(rows: &mut Rows, name: &str, link: &Link) {
    rows.set(Table::TargetMachines.at([link.stage.link]), None);
    rows.set(Table::Outgoing.key(name.as_bytes()), None);
}

/// Makes a new courier look at the link.
fn begin_turn(rows: &mut Rows, name: &str, link: &mut Link) {
    end_turn(rows, link);
    rows.totals_mut().turns += 1;
    link.turn = rows.totals.turns;
    rows.set(Table::Turns.at([link.turn]), Some(name.as_bytes()));
}

fn end_turn(rows: &mut Rows, link: &mut Link) {
    if link.turn != 0 {
        rows.set(Table::Turns.at([std::mem::take(&mut link.turn)]), None);
    }
}

/// Adds a message. Returns false if there is no room. `machine` is a hash of the target's machine, and a
/// function that describes it.
pub(crate) fn send(
    rows: &mut Rows,
    name: &str,
    machine: (u64, &dyn Fn() -> Bytes),
    command: &[u8],
) -> bool {
    let (mut link, units) = (link(rows, name).unwrap_or_default(), units_of(command.len()));
    if link.units + units > LINK_UNITS_MAX || rows.totals.message_units + units > OUTBOX_UNITS_MAX {
        return false;
    }
    if link.turn == 0 {
        if link.stage.link != 0 && link.generation != rows.totals.generation {
            remove(rows, name, &std::mem::take(&mut link));
        }
        begin_turn(rows, name, &mut link);
        if link.stage.link == 0 {
            (link.stage.link, link.generation) = (link.turn, rows.totals.adopted);
        }
    }
    if link.last == 0 || link.machine_hash != machine.0 {
        let (mut all, described) = (machines(rows, &link), machine.1());
        let place = all.iter().position(|it| *it == described).unwrap_or(all.len());
        all.extend((place == all.len()).then_some(described));
        rows.write(Table::TargetMachines.at([link.stage.link]), &all);
        (link.machine_hash, link.machine) = (machine.0, place as u64);
    }
    queue::push(rows, link.stage.link, link.last, link.machine, command);
    (link.last, link.units) = (link.last + 1, link.units + units);
    save(rows, name, &link);
    let totals = rows.totals_mut();
    totals.sent += 1;
    (totals.messages, totals.message_units) = (totals.messages + 1, totals.message_units + units);
    true
}

/// Returns the machines that the messages of `link` have been for.
pub(crate) fn machines(rows: &Rows, link: &Link) -> Vec<Bytes> {
    rows.read(&Table::TargetMachines.at([link.stage.link])).unwrap_or_default()
}

/// Removes the messages up to the number `until`.
fn remove_until(rows: &mut Rows, link: &mut Link, until: u64) {
    let (counts, mut units) = (link.stage.settled..until, 0);
    let count = until - counts.start;
    queue::remove(rows, link.stage.link, counts, link.last, |bytes| units += units_of(bytes));
    (link.stage.settled, link.bound) = (until, link.bound.max(until));
    link.units = link.units.saturating_sub(units);
    uncount(&mut rows.totals, count, units);
}

/// Removes the first message, and returns its command.
fn pop(rows: &mut Rows, link: &mut Link) -> Bytes {
    let (Stage { settled, .. }, mut first) = (link.stage, Bytes::new());
    queue::read(rows, link.stage.link, settled..settled + 1, |_, command| {
        first = Bytes::copy_from_slice(command);
        false
    });
    remove_until(rows, link, settled + 1);
    first
}

fn uncount(totals: &mut Totals, messages: u64, units: u64) {
    totals.messages = totals.messages.saturating_sub(messages);
    totals.message_units = totals.message_units.saturating_sub(units);
    if messages > 0 {
        totals.resume_timers();
    }
}

/// Returns why the messages of `link` cannot be applied exactly once by a target at `position`.
fn breach(link: &Link, position: Option<Position>) -> Option<Breach> {
    let Stage { epoch, settled, .. } = link.stage;
    let at = position.filter(|it| it.epoch >= epoch).unwrap_or_default();
    if at.epoch > epoch || at.last > link.bound || at.acknowledged > settled {
        Some(Breach::Undone)
    } else {
        (at.last < link.confirmed).then_some(Breach::Gap)
    }
}

/// Applies a courier's `report`, unless it is outdated. Returns the message that this returns, if any.
pub(crate) fn settle(
    rows: &mut Rows,
    (name, stage): (&str, Stage),
    report: Report,
) -> Option<Option<Returned>> {
    let mut link =
        link(rows, name).filter(|it| it.stage == stage && it.turn != 0 && it.stop.is_none())?;
    let returned = match report {
        // The original may have delivered any of them.
        _ if link.generation != rows.totals.generation => {
            stop_copy(&mut link);
            None
        }
        Report::Inherited(epoch) => {
            (link.bound == 0).then_some(())?;
            link.stage.epoch = stage.epoch.max(epoch).saturating_add(1);
            None
        }
        Report::Reached(target, position, until, refusal) => {
            stage.target.is_none_or(|it| it == target).then_some(())?;
            (stage.settled >= link.abandoned).then_some(())?;
            // A successor that knows this sender was restored from a backup of its predecessor.
            if stage.target.is_none() && position.is_none_or(|it| it.epoch < stage.epoch) {
                link.confirmed = 0;
            }
            (link.stage.target, link.former) = (Some(target), None);
            let stop = |breach| Stop { breach, position: position.unwrap_or_default() };
            link.stop = breach(&link, position).map(stop);
            let at = position.filter(|it| it.epoch == stage.epoch).unwrap_or_default();
            let until = until.min(at.last).min(link.bound);
            let mut command = None;
            if link.stop.is_none() && link.stage.settled < until {
                remove_until(rows, &mut link, until - 1);
                (command, link.confirmed) = (Some(pop(rows, &mut link)), until);
            }
            if link.stop.is_none() && refusal.is_none() {
                link.bound = link.last;
            }
            let refusal = refusal.filter(|it| it.number == until);
            command.zip(refusal).map(|(command, it)| (command, it.cause, it.reply))
        }
        Report::Undeliverable(cause) => {
            give_up(rows, &mut link, cause)?.map(|command| (command, cause, Bytes::new()))
        }
    };
    rows.totals.traffic += 1;
    if link.stage.settled == link.last && link.stop.is_none() {
        end_turn(rows, &mut link);
        // The target may yet be restored without some of the messages that it has had.
        link.stage.target = link.stage.target.or(link.former.take().filter(|_| link.confirmed > 0));
    }
    if link.turn == 0 && link.stage.target.is_none() {
        remove(rows, name, &link);
    } else {
        save(rows, name, &link);
    }
    Some(returned.map(|(command, cause, reply)| Returned {
        target: name.into(),
        command,
        cause,
        reply,
    }))
}

/// Stops a link of an earlier generation, unless it is empty. Its target may be one of another cluster.
fn stop_copy(link: &mut Link) {
    let stop = Stop { breach: Breach::Copy, position: Position::default() };
    (link.stage.target, link.former) = (None, None);
    link.stop = (link.stage.settled < link.last).then_some(stop);
}

/// Takes the next message out of the link, if `cause` can be true of it. Returns its command, unless
/// there is none to return.
fn give_up(rows: &mut Rows, link: &mut Link, cause: Cause) -> Option<Option<Bytes>> {
    let Stage { target, settled, .. } = link.stage;
    Some(match cause {
        Cause::Stopped if settled >= link.abandoned => return None,
        Cause::Stopped if link.discards => {
            let until = link.abandoned.min(settled + MAIL_BATCH_MESSAGES as u64);
            remove_until(rows, link, until);
            None
        }
        Cause::Stopped => Some(pop(rows, link)),
        _ if settled < link.abandoned => return None,
        Cause::Deleted if target.is_some() => {
            let command = (settled < link.bound).then(|| pop(rows, link));
            link.stage.target = target.filter(|_| link.stage.settled < link.bound);
            link.former = target;
            command
        }
        Cause::NoSuchShard | Cause::WrongKind if target.is_none() => {
            (settled < link.last).then(|| pop(rows, link))
        }
        _ => return None,
    })
}

/// Returns the next messages to deliver.
pub(crate) fn batch(rows: &Rows, link: &Link) -> Vec<Message> {
    let (Stage { settled, .. }, mut messages, mut bytes) = (link.stage, Vec::new(), 0);
    let end =
        if link.stop.is_some() { 0 } else { link.bound.min(settled + MAIL_BATCH_MESSAGES as u64) };
    queue::read(rows, link.stage.link, settled..end, |machine, command| {
        messages.push(Message { machine, command: Bytes::copy_from_slice(command) });
        bytes += command.len();
        bytes < MAIL_BATCH_BYTES
    });
    messages
}

/// Carries out an operator's decision. Returns false if it does not apply to the link.
pub(crate) fn decide(rows: &mut Rows, name: &str, decision: Decision) -> bool {
    let Some(mut link) = link(rows, name) else { return false };
    match link.stop.take() {
        Some(Stop { breach, position }) => {
            let doubtful = if breach == Breach::Copy { link.last } else { link.bound };
            link.stage.epoch = link.stage.epoch.max(position.epoch).saturating_add(1);
            if link.generation != rows.totals.generation {
                (link.stage.target, link.former) = (None, None);
            }
            (link.generation, link.confirmed) = (rows.totals.generation, 0);
            link.abandoned = if decision == Decision::Resend { 0 } else { doubtful };
            link.discards = decision == Decision::Discard;
        }
        None if decision == Decision::Return && link.stage.settled < link.last => {
            link.withdrawn = link.stage.settled + 1;
        }
        None => return false,
    }
    begin_turn(rows, name, &mut link);
    save(rows, name, &link);
    true
}

/// Returns up to `count` links, from the name `from` on.
fn links(rows: &Rows, from: &str, count: usize) -> Vec<(String, Link)> {
    let mut links = Vec::new();
    rows.scan(&Table::Outgoing.key(from.as_bytes()), |key, value| {
        links.extend(rows.decode(value).map(|it| (String::from_utf8_lossy(&key[1..]).into(), it)));
        links.len() < count
    });
    links
}

pub(crate) fn targets(rows: &Rows, from: &str) -> Vec<Target> {
    let describe = |(name, link): (_, Link)| Target {
        name,
        idle: link.stage.target.filter(|_| link.turn == 0),
    };
    links(rows, from, MAIL_PAGE).into_iter().map(describe).collect()
}

pub(crate) fn unlink(rows: &mut Rows, name: &str, target: ShardId) {
    if let Some(link) =
        link(rows, name).filter(|it| it.turn == 0 && it.stage.target == Some(target))
    {
        remove(rows, name, &link);
    }
}

/// Returns the number of messages. If there are none, refuses new ones until the outbox is reopened.
pub(crate) fn close(Rows { totals, .. }: &mut Rows) -> u64 {
    if totals.messages == 0 {
        totals.turns += 1;
        totals.closed = totals.turns;
    }
    totals.messages
}

/// Takes messages again, unless another deletion has begun since `turn`.
pub(crate) fn reopen(Rows { totals, .. }: &mut Rows, turn: u64) {
    if totals.closed == turn {
        totals.closed = 0;
        totals.resume_timers();
    }
}

/// Gives some idle links from the name `from` on a turn, and stops or drops those of an earlier
/// generation. Returns the next name.
pub(crate) fn review(rows: &mut Rows, from: &str) -> Option<String> {
    let mut links = links(rows, from, MAIL_PAGE + 1);
    let next = links.drain(MAIL_PAGE.min(links.len())..).next().map(|(name, _)| name);
    for (name, mut link) in links {
        let Totals { generation, adopted, earlier_turns, .. } = rows.totals;
        // The original knows nothing of a link that its copy has begun.
        if link.generation != generation && adopted == generation && link.stage.link > earlier_turns
        {
            (link.generation, link.stop) = (generation, None);
            end_turn(rows, &mut link);
        }
        let is_foreign = link.generation != generation;
        if is_foreign {
            stop_copy(&mut link);
        }
        if is_foreign && link.stop.is_none() {
            end_turn(rows, &mut link);
            remove(rows, &name, &link);
        } else if is_foreign || link.turn == 0 {
            begin_turn(rows, &name, &mut link);
            save(rows, &name, &link);
        }
    }
    rows.totals.needs_review &= next.is_some();
    next
}

/// Lets a copy send messages, including those that it has been given since its restore.
pub(crate) fn adopt(Rows { totals, .. }: &mut Rows) {
    (totals.adopted, totals.needs_review, totals.turns) =
        (totals.generation, true, totals.turns + 1);
}

/// Keeps a returned message that the machine has refused.
pub(crate) fn hold(rows: &mut Rows, message: &Returned) {
    let totals = &mut rows.totals;
    (totals.turns, totals.held, totals.messages) =
        (totals.turns + 1, totals.held + 1, totals.messages + 1);
    totals.message_units += units_of(message.command.len());
    rows.write(Table::Held.at([rows.totals.turns]), message);
}

/// Returns the first held message from this number on, with its number.
pub(crate) fn held(rows: &Rows, from: u64) -> Option<(u64, Returned)> {
    let (key, value) = (rows.totals.held > 0).then(|| rows.first(&Table::Held.at([from])))??;
    Some((number_in(&key, 0), rows.decode(&value)?))
}

pub(crate) fn release(rows: &mut Rows, number: u64, message: &Returned) {
    rows.set(Table::Held.at([number]), None);
    rows.totals.held -= 1;
    uncount(&mut rows.totals, 1, units_of(message.command.len()));
}

/// Drops some held messages.
pub(crate) fn discard_held(rows: &mut Rows) {
    let mut next = 0;
    for _ in 0..MAIL_PAGE {
        let Some((number, message)) = held(rows, next) else { return };
        release(rows, number, &message);
        next = number;
    }
}

pub(crate) fn summary(totals: &Totals) -> Summary {
    let is_copy = totals.adopted != totals.generation;
    let Totals { messages, held, turns, needs_review, senders, traffic, closed, .. } = *totals;
    Summary { messages, held, turns, needs_review, senders, traffic, is_copy, closed }
}

pub(crate) fn list(rows: &Rows, after: u64) -> Outbox {
    let mut names = Vec::<String>::new();
    if after < rows.totals.turns {
        rows.scan(&Table::Turns.at([after + 1]), |_, name| {
            names.push(String::from_utf8_lossy(name).into());
            names.len() < MAIL_PAGE
        });
    }
    let describe = |name: String| Some(ActiveLink { link: link(rows, &name)?, name });
    let links = names.into_iter().filter_map(describe).collect();
    Outbox { summary: summary(&rows.totals), links }
}
