//! [`Findings`]: has a working replica rebuilt after a check has found damage in its files.
//!
//! ```text
//! finding -> lowest priority -> request -> permit -> marked and suspended -> healing
//! ```
//!
//! Until its [permit](super::healing) arrives, the replica serves and its files have no mark, so a
//! restart keeps them. Its priority makes it hand leadership to a replica without damage, if any.
//!
//! A repair of shared files drops each shard that cannot be read. It therefore begins only when all
//! of those have a permit at the same time.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{LogIndex, ShardId};

use super::builder::incarnation;
use super::healing::Healing;
use crate::durable::Extent;
use crate::limits::REBUILD_PERMIT_TIMEOUTS;
use crate::transport::wire::Topic;

/// The working replicas of a core that have known damage.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) shards: BTreeMap<ShardId, Request>,
    next_round: Duration,
    /// No permits for shared files are requested before this time.
    shared_due: Duration,
    has_new_permit: bool,
}

pub(super) struct Request {
    pub(super) due: Duration,
    pub(super) permitted_until: Option<Duration>,
}

impl Findings {
    pub(super) fn on_permit(&mut self, shard: ShardId, until: Duration) {
        if let Some(request) = self.shards.get_mut(&shard) {
            (request.permitted_until, self.has_new_permit) = (Some(until), true);
        }
    }
}

impl<E: Env> Healing<'_, E> {
    /// Uses the permits that have arrived, and requests the missing ones.
    pub(super) fn advance_findings(&mut self, now: Duration) {
        let findings = &mut self.state.findings;
        let is_round = now >= findings.next_round;
        if findings.shards.is_empty() || !(mem::take(&mut findings.has_new_permit) || is_round) {
            return;
        }
        if is_round {
            findings.next_round = now + self.config.election_timeout;
        }
        self.include_neighbours(now);
        self.expire_permits(now);
        let mut shards = mem::take(&mut self.state.findings.shards);
        // Without room for the repair, the replica would stay suspended while its log grows.
        let must_wait = self.log.lacks_space()
            || self.awaits_shared_repair()
            || shards.iter().any(|(shard, request)| {
                request.permitted_until.is_none()
                    && matches!(self.damage_of(*shard), Some((_, Extent::SharedData)))
            });
        shards.retain(|shard, request| {
            let Some((slot, extent)) = self.damage_of(*shard) else { return false };
            let is_own = extent == Extent::Own;
            if let Some(until) = request.permitted_until.filter(|_| is_own || !must_wait) {
                self.begin_rebuild(slot, until);
                return false;
            }
            let replica = &self.replicas[slot];
            let is_due = now >= request.due && (is_own || now >= self.state.findings.shared_due);
            if is_round
                && is_due
                && request.permitted_until.is_none()
                && let Some(leader) = replica.raft.leader().filter(|it| *it != self.config.node)
            {
                self.peers.send_note(leader, replica, Topic::RebuildRequest);
            }
            true
        });
        self.state.findings.shards = shards;
    }

    /// Returns the slot of a working replica with known damage, and the extent of that.
    fn damage_of(&self, shard: ShardId) -> Option<(usize, Extent)> {
        let slot = self.replicas.slot_of(shard)?;
        Some((slot, self.replicas[slot].known_damage()?))
    }

    /// Passes each new finding on to the other shards that need the damaged bytes.
    fn include_neighbours(&mut self, now: Duration) {
        let slots = self.state.findings.shards.keys().filter_map(|it| self.replicas.slot_of(*it));
        let found = slots.filter_map(|slot| self.replicas[slot].worker()?.take_neighbours());
        for (shards, reason) in Vec::from_iter(found) {
            for slot in 0..self.replicas.len() {
                let replica = &self.replicas[slot];
                if shards.contains(&replica.id)
                    && replica.has_state()
                    && replica.applied() > LogIndex(0)
                    && let Some(worker) = replica.worker().filter(|it| it.host().shares_files)
                {
                    worker.share_damage(&reason);
                    self.state.note_finding(replica.id, now);
                    self.replicas.touch(slot);
                }
            }
        }
    }

    /// Two nodes may each hold a permit that the other waits for. If one has expired unused, this
    /// core therefore lets all its permits lapse, and asks again at a random time.
    fn expire_permits(&mut self, now: Duration) {
        let findings = &mut self.state.findings;
        if findings.shards.values().any(|it| it.permitted_until.is_some_and(|until| until <= now)) {
            findings.shards.values_mut().for_each(|it| it.permitted_until = None);
            let reserved = 2 * REBUILD_PERMIT_TIMEOUTS;
            let timeouts = reserved + incarnation(self.env) as u32 % (2 * reserved);
            findings.shared_due = now + self.config.election_timeout * timeouts;
        }
    }
}
