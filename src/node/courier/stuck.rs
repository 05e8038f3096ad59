//! [`StuckLinks`]: makes health report why the links of a shard do not move.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use coracle_engine::ShardId;
use coracle_engine::core::CoreHandle;
use coracle_engine::mail::ActiveLink;

use crate::limits::STUCK_LINKS_MAX;

/// Why a link does not move.
#[derive(Clone, Copy)]
pub(super) enum Hindrance<'a> {
    /// It waits for an operator.
    Stopped(&'a str),
    /// The target cannot read the next message.
    Unreadable(&'a str),
    /// A failure that is worth a report only if it lasts. The link has not moved since this time.
    Passing(&'a str, Duration),
}

struct Stuck {
    since: Duration,
    is_reported: bool,
}

/// A few of a shard's waiting links. Health names only one, and others take the place of those that move.
pub(super) struct StuckLinks {
    core: CoreHandle,
    shard: ShardId,
    /// How long a passing failure must last.
    grace: Duration,
    by_turn: BTreeMap<u64, Stuck>,
}

impl StuckLinks {
    pub(super) fn new(core: CoreHandle, shard: ShardId, grace: Duration) -> Self {
        Self { core, shard, grace, by_turn: BTreeMap::new() }
    }

    /// Records that the link with this `turn` and `name` waits.
    pub(super) fn note(&mut self, turn: u64, name: &str, hindrance: Hindrance<'_>, now: Duration) {
        let (since, needs_grace) = match hindrance {
            Hindrance::Passing(_, since) => (since, true),
            Hindrance::Stopped(_) | Hindrance::Unreadable(_) => (now, false),
        };
        if !self.by_turn.contains_key(&turn) && self.by_turn.len() >= STUCK_LINKS_MAX {
            // A link that can be reported at once replaces one that cannot be reported yet.
            match self.by_turn.iter().find(|(_, stuck)| !stuck.is_reported) {
                Some((&other, _)) if !needs_grace => self.clear(other),
                _ => return,
            }
        }
        let stuck = self.by_turn.entry(turn).or_insert(Stuck { since, is_reported: false });
        if needs_grace && now < stuck.since + self.grace {
            return;
        }
        stuck.is_reported = true;
        let text = match hindrance {
            Hindrance::Stopped(why) => format!("the link to {name:?} is stopped: {why}"),
            Hindrance::Unreadable(why) => {
                format!("the messages to {name:?} are waiting: it cannot read the first one: {why}")
            }
            Hindrance::Passing(why, _) => format!("the messages to {name:?} are waiting: {why}"),
        };
        self.core.report_trouble(self.shard, turn, Some(text));
    }

    /// Records that the link with this `turn` has moved or ended.
    pub(super) fn clear(&mut self, turn: u64) {
        if self.by_turn.remove(&turn).is_some() {
            self.core.report_trouble(self.shard, turn, None);
        }
    }

    /// Forgets those of the `turns` that have ended without a courier. `links` has all others.
    pub(super) fn clear_ended(&mut self, turns: RangeInclusive<u64>, links: &[ActiveLink]) {
        let known: Vec<u64> = self.by_turn.keys().copied().collect();
        for turn in known {
            if turns.contains(&turn) && links.iter().all(|active| active.link.turn != turn) {
                self.clear(turn);
            }
        }
    }
}

impl Drop for StuckLinks {
    fn drop(&mut self) {
        for turn in self.by_turn.keys() {
            self.core.report_trouble(self.shard, *turn, None);
        }
    }
}
