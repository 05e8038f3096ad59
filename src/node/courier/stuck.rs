//! [`StuckLinks`]: makes health report why the links of a shard do not move.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use coracle_base::ShardId;
use coracle_engine::core::CoreHandle;
use coracle_engine::intake::courier::report_trouble;
use coracle_shard::services::mail::ActiveLink;

use crate::limits::STUCK_LINKS_MAX;

/// Why a link does not move.
#[derive(Clone, Copy)]
pub(super) enum Hindrance<'a> {
    /// The link waits for an operator.
    Stopped(&'a str),
    /// The target cannot read the next message.
    Unreadable(&'a str),
    /// A failure that is worth a report only if it lasts.
    Passing {
        why: &'a str,
        /// The link has not moved since this time.
        since: Duration,
    },
}

impl Hindrance<'_> {
    /// Returns the text that health shows for the link to `name`.
    fn describe(self, name: &str) -> String {
        match self {
            Self::Stopped(why) => format!("the link to {name:?} is stopped: {why}"),
            Self::Unreadable(why) => {
                format!("the messages to {name:?} are waiting: it cannot read the first one: {why}")
            }
            Self::Passing { why, .. } => format!("the messages to {name:?} are waiting: {why}"),
        }
    }
}

/// The record of a link that does not move.
struct Stuck {
    /// The start of the grace period. Later failures do not change it.
    since: Duration,
    is_reported: bool,
}

/// A few of a shard's waiting links. Health names only one, and others take the place of those that
/// move.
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
        let needs_grace = matches!(hindrance, Hindrance::Passing { .. });
        let has_room = self.by_turn.contains_key(&turn) || self.by_turn.len() < STUCK_LINKS_MAX;
        if !has_room {
            // Only a link that can be reported at once replaces one that cannot be reported yet.
            if needs_grace {
                return;
            }
            let Some(unreported) = self.first_unreported() else { return };
            self.clear(unreported);
        }

        let since = match hindrance {
            Hindrance::Passing { since, .. } => since,
            Hindrance::Stopped(_) | Hindrance::Unreadable(_) => now,
        };
        let stuck = self.by_turn.entry(turn).or_insert(Stuck { since, is_reported: false });
        if needs_grace && now < stuck.since + self.grace {
            return;
        }
        stuck.is_reported = true;
        report_trouble(&self.core, self.shard, turn, Some(hindrance.describe(name)));
    }

    /// Returns the oldest turn whose link is recorded, but not yet reported.
    fn first_unreported(&self) -> Option<u64> {
        let (turn, _) = self.by_turn.iter().find(|(_, stuck)| !stuck.is_reported)?;
        Some(*turn)
    }

    /// Records that the link with this `turn` has moved or ended.
    pub(super) fn clear(&mut self, turn: u64) {
        if self.by_turn.remove(&turn).is_some() {
            report_trouble(&self.core, self.shard, turn, None);
        }
    }

    /// Forgets the `turns` that have ended without a courier. `links` must have all links that are
    /// still active in that range.
    pub(super) fn clear_ended(&mut self, turns: RangeInclusive<u64>, links: &[ActiveLink]) {
        let known: Vec<u64> = self.by_turn.keys().copied().collect();
        for turn in known {
            let is_active = links.iter().any(|active| active.link.turn == turn);
            if turns.contains(&turn) && !is_active {
                self.clear(turn);
            }
        }
    }
}

impl Drop for StuckLinks {
    fn drop(&mut self) {
        // The core outlives this leader, and would keep the reports.
        for turn in self.by_turn.keys() {
            report_trouble(&self.core, self.shard, *turn, None);
        }
    }
}
