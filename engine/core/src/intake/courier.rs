//! The line between a core and its couriers, the tasks that carry [messages](coracle_shard::services::mail) to other shards.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use coracle_base::task::signal::Signal;
use coracle_base::{ShardId, Term};

use crate::intake::command::Command;
use crate::intake::command_queue::Request;
use crate::intake::handle::CoreHandle;
use crate::limits::URGENT_MESSAGES_MS;

/// The work that the leader of a shard has for a courier.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Errand {
    /// The leader's term.
    pub term: Term,
    /// The number of the outbox's newest turn.
    pub turns: u64,
    /// Whether it has positions of senders, which may have been deleted.
    pub has_senders: bool,
    /// Whether its machine waits for the shard's name.
    pub lacks_name: bool,
    /// The last time that a timer waited for the outbox while its shard took no new data.
    pub(crate) blocked_ms: Option<u64>,
}

impl Errand {
    /// Returns true if the shard's messages hold up its timers, while a later timer may be what frees its
    /// room. They may then use the last reserve of their targets, which could be waiting for this shard in turn.
    #[must_use]
    pub fn is_urgent(&self, unix_ms: u64) -> bool {
        self.blocked_ms.is_some_and(|at| at.abs_diff(unix_ms) < URGENT_MESSAGES_MS)
    }
}

/// The errands of the shards that a core leads.
#[derive(Debug, Default)]
pub(crate) struct Errands {
    all: RefCell<BTreeMap<ShardId, Errand>>,
    changed: RefCell<BTreeSet<ShardId>>,
    signal: Signal,
    /// Why messages do not get through, by shard and turn.
    troubles: RefCell<BTreeMap<(ShardId, u64), String>>,
}

impl Errands {
    #[inline]
    pub(crate) fn update(&self, shard: ShardId, errand: Option<Errand>) {
        let mut all = self.all.borrow_mut();
        let old = match &errand {
            Some(errand) => all.insert(shard, errand.clone()),
            None if all.is_empty() => return,
            None => all.remove(&shard),
        };
        if old != errand {
            self.changed.borrow_mut().insert(shard);
            self.signal.set();
        }
    }

    /// Describes the first trouble of `shard`.
    pub(crate) fn trouble(&self, shard: ShardId) -> Option<String> {
        let troubles = self.troubles.borrow();
        let mut own = troubles.range((shard, 0)..=(shard, u64::MAX));
        let (_, first) = own.next()?;
        Some(if own.next().is_some() {
            format!("{first}; others are stuck too")
        } else {
            first.clone()
        })
    }
}

/// Waits until the errand of a shard has changed or ended, and returns it. Only one task may call this.
pub async fn next_errand(core: &CoreHandle) -> (ShardId, Option<Errand>) {
    let errands = &core.commands().errands;
    loop {
        if let Some(shard) = errands.changed.borrow_mut().pop_first() {
            return (shard, errand_of(core, shard));
        }
        errands.signal.wait().await;
    }
}

/// Returns the current errand of `shard`.
#[must_use]
pub fn errand_of(core: &CoreHandle, shard: ShardId) -> Option<Errand> {
    core.commands().errands.all.borrow().get(&shard).cloned()
}

/// Says why the messages of a turn do not get through, or that they do.
pub fn report_trouble(core: &CoreHandle, shard: ShardId, turn: u64, trouble: Option<String>) {
    let mut troubles = core.commands().errands.troubles.borrow_mut();
    match trouble {
        Some(trouble) => troubles.insert((shard, turn), trouble),
        None => troubles.remove(&(shard, turn)),
    };
}

/// Tells the leader of `shard` its name. The errand changes if that has worked.
pub fn label(core: &CoreHandle, shard: ShardId, name: String) {
    let _ = core.commands().submit(Request::Command(Command::Label { shard, name }));
}
