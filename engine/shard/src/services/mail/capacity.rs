//! Decides whether a link, and the outbox as a whole, have room for another message.
//!
//! Their budgets are in *units*, which follow the size of the messages. That size can differ between the
//! releases of a program, so it must not decide what a replica accepts. Replicas therefore only count
//! messages, and compare the count with a *capacity* from the log:
//!
//! 1. Each replica adds up the units of its own copies. Once those use up a budget, it notes how many
//!    such messages fit. Once there is room again, it notes the default.
//! 2. The leader proposes what it has noted at once, with [`Entry::Resize`].
//!
//! | situation | result |
//! |---|---|
//! | all messages are small | no entry is needed, because the default is one message for each unit |
//! | commands in flight send more before the entry is applied | their messages exceed the budget. Like rows, they are paced by the limits on memory and disk |
//! | the link or the outbox becomes empty | it has the default capacity again |
//! | the leader changes or restarts before it proposes | the next message is noted again |
//! | the entry is from Coracle 0.4 | units decide, as they did then |

use bytes::Bytes;

use super::outbox::{self, Obstacle};
use super::{Entry, Link};
use crate::limits::{CAPACITY_SLACK_PARTS, LINK_UNITS_MAX, MAIL_PAGE, OUTBOX_UNITS_MAX};
use crate::machine::versions::{Rules, scope};
use crate::services::rows::{Rows, Table};

/// Stands for the whole outbox among the numbers of links, which start at 1.
const OUTBOX: u64 = 0;

/// The messages that wait in a link, or in the whole outbox.
#[derive(Clone, Copy)]
struct Load {
    /// The number of the link, or [`OUTBOX`].
    owner: u64,
    messages: u64,
    /// The size of the messages, which depends on this replica's program.
    units: u64,
    budget: u64,
}

impl Load {
    fn of_link(rows: &Rows, link: &Link) -> Self {
        Self {
            owner: link.stage.link,
            messages: link.last - link.stage.settled,
            units: link.units,
            budget: link_budget(rows),
        }
    }

    fn of_outbox(rows: &Rows) -> Self {
        Self {
            owner: OUTBOX,
            messages: rows.totals.messages,
            units: rows.totals.message_units,
            budget: OUTBOX_UNITS_MAX,
        }
    }

    /// Returns the number of messages that may wait.
    fn capacity(self, rows: &Rows) -> u64 {
        if !rows.has_capacities() {
            return self.budget;
        }
        rows.read(&Table::Capacities.at([self.owner])).unwrap_or(self.budget)
    }

    /// Returns true if a message with these `units` must wait.
    fn is_full(self, rows: &Rows, units: u64) -> bool {
        match scope::rules() {
            Rules::V04 => self.units + units > self.budget,
            Rules::V05 => self.messages > 0 && self.messages >= self.capacity(rows),
        }
    }

    /// Returns the capacity that fits this replica's messages, unless the current one does.
    fn better_capacity(self, rows: &Rows) -> Option<u64> {
        if self.messages == 0 {
            return None;
        }
        let current = self.capacity(rows);
        if self.units >= self.budget {
            let fitting = self.budget * self.messages / self.units;
            return if fitting < current { Some(fitting) } else { None };
        }
        // The margin keeps a link that stays nearly full from needing an entry for each message.
        let has_room = self.units <= self.budget - self.budget / CAPACITY_SLACK_PARTS;
        if has_room && current < self.budget {
            return Some(self.budget);
        }
        None
    }
}

/// Returns the budget of each link, which [`Entry::LinkBudget`] may have lowered.
fn link_budget(rows: &Rows) -> u64 {
    if !rows.has_capacities() {
        return LINK_UNITS_MAX;
    }
    rows.read(&Table::Capacities.key(&[])).unwrap_or(LINK_UNITS_MAX)
}

/// Fails if `link` or the outbox cannot take a message with these `units`.
pub(super) fn check(rows: &Rows, link: &Link, units: u64) -> Result<(), Obstacle> {
    if Load::of_link(rows, link).is_full(rows, units) {
        return Err(Obstacle::FullLink);
    }
    // Even an outbox above its capacity must let a held message be passed on, or it would stay full.
    let has_lent_room = rows.lent_up_to.is_some_and(|messages| rows.totals.messages < messages);
    if !has_lent_room && Load::of_outbox(rows).is_full(rows, units) {
        return Err(Obstacle::FullOutbox);
    }
    Ok(())
}

/// Notes whether the link with this `name`, or the outbox, needs a new capacity. Called after each message
/// that it has taken or refused.
pub(crate) fn review(rows: &mut Rows, name: &str, link: &Link) {
    if scope::rules() >= Rules::V05 {
        note(rows, Some(name), Load::of_link(rows, link));
        note(rows, None, Load::of_outbox(rows));
    }
}

/// Updates the capacity that a leader would propose for the link with this `name`, or else for the
/// outbox.
fn note(rows: &mut Rows, name: Option<&str>, load: Load) {
    if let Some(capacity) = load.better_capacity(rows) {
        // A link that finds the list full is noted with its next message.
        if rows.misfits.len() < MAIL_PAGE {
            rows.misfits.insert(name.map(str::to_owned), capacity);
        }
    } else if !rows.misfits.is_empty() {
        // The list is usually empty, and a message then need not copy the name.
        rows.misfits.remove(&name.map(str::to_owned));
    }
}

/// Returns the load of the link with this `name`, or else of the outbox, unless it is empty.
fn load_of(rows: &Rows, name: Option<&str>) -> Option<Load> {
    let load = match name {
        Some(name) => Load::of_link(rows, &outbox::link(rows, name)?),
        None => Load::of_outbox(rows),
    };
    if load.messages == 0 { None } else { Some(load) }
}

/// Returns the entries with which a leader corrects the capacities that it has noted.
pub(crate) fn corrections(rows: &mut Rows) -> Vec<Bytes> {
    let misfits = std::mem::take(&mut rows.misfits);
    misfits.into_iter().map(|(name, capacity)| Entry::Resize(name, capacity).to_payload()).collect()
}

/// Applies [`Entry::Resize`].
pub(crate) fn resize(rows: &mut Rows, name: Option<String>, capacity: u64) {
    // A follower has noted the same, and must not propose it once it leads.
    rows.misfits.remove(&name);
    let Some(load) = load_of(rows, name.as_deref()) else { return };
    if capacity < load.budget {
        rows.write(Table::Capacities.at([load.owner]), &capacity);
    } else {
        reset(rows, load.owner);
    }
}

/// Applies [`Entry::LinkBudget`].
pub(crate) fn set_link_budget(rows: &mut Rows, units: u64) {
    rows.write(Table::Capacities.key(&[]), &units.clamp(1, LINK_UNITS_MAX));
}

/// Gives `link` the default capacity again, if it has become empty.
pub(super) fn reset_empty_link(rows: &mut Rows, link: &Link) {
    if link.stage.settled == link.last {
        reset(rows, link.stage.link);
    }
}

/// Gives the outbox the default capacity again, if it has become empty.
pub(super) fn reset_empty_outbox(rows: &mut Rows) {
    if rows.totals.messages == 0 {
        reset(rows, OUTBOX);
    }
}

fn reset(rows: &mut Rows, owner: u64) {
    let key = Table::Capacities.at([owner]);
    if rows.has_capacities() && rows.get(&key).is_some() {
        rows.set(key, None);
    }
}
