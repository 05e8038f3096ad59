//! [`Surveys`]: leaders ask their members which machine version they support, and switch to the
//! lowest.
//!
//! Only the replies of one round count together, so a member that has gone back to an older program
//! or is down prevents the switch. One that goes back just after its reply is suspended at the
//! switch, which loses nothing. Surveys do not wake quiescent shards.
//!
//! An unused shard does not wait for a silent member to reach the version that its kind had when it
//! was created. Other shards have closed the way back to older programs already.
//!
//! A replica takes part only after it has applied its old log. Otherwise a program that cannot read
//! that log would switch, and so lock out the previous program too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use smallvec::SmallVec;

use crate::core::cluster::peers::Peers;
use crate::core::replicas::ReplicaSet;
use crate::directory::Directory;
use crate::env::Env;
use crate::limits::SURVEYS_PER_TICK_MAX;
use crate::raft::EntryKind;
use crate::transport::wire::{Note, Topic};
use crate::{NodeId, ShardId};

/// The shards led here whose program has a version that is not in effect.
#[derive(Default)]
pub(crate) struct SurveyState {
    rounds: BTreeMap<ShardId, Round>,
    /// The shards of `rounds`, by [`Round::due`].
    schedule: BTreeSet<(Duration, ShardId)>,
    last_id: u64,
}

struct Round {
    id: u64,
    /// The version that a member is taken to support if it does not reply.
    assumed: u32,
    ends: Duration,
    /// When to ask again.
    due: Duration,
    replies: SmallVec<[(NodeId, u32); 3]>,
}

impl Round {
    fn reply_of(&self, node: NodeId) -> Option<u32> {
        self.replies.iter().find(|(from, _)| *from == node).map(|(_, version)| *version)
    }
}

/// Borrows the components that surveys use.
pub(crate) struct Surveys<'a, E: Env> {
    pub(crate) state: &'a mut SurveyState,
    pub(crate) replicas: &'a mut ReplicaSet<E>,
    pub(crate) peers: &'a Peers<E>,
    pub(crate) directory: &'a Directory,
    /// This [process](crate::core::CoreConfig::instance).
    pub(crate) instance: u128,
    pub(crate) now: Duration,
    pub(crate) log_has_room: bool,
}

impl<E: Env> Surveys<'_, E> {
    /// Starts a round for a replica that [wants a switch](crate::replica::Replica::wants_switch).
    pub(crate) fn begin(&mut self, slot: usize) {
        let replica = &self.replicas[slot];
        let config = replica.raft.config();
        let log = replica.raft.log();
        // Each election adds at most one entry. That must do for the entries that are only on disk.
        let is_unused = log.first_in_memory().0 <= replica.raft.term().0 + 1
            && log
                .runs(log.first_in_memory(), log.last_index())
                .all(|run| run.kind() != EntryKind::Normal);
        let definition = self.directory.get(replica.id).filter(|_| is_unused);
        self.state.last_id += 1;
        let round = Round {
            id: self.state.last_id,
            assumed: definition.map_or(1, |it| it.first_version(self.instance)),
            ends: self.now + config.election_timeout,
            due: self.now,
            replies: [(config.id, replica.machine().supported_version())].into_iter().collect(),
        };
        if let Some(old) = self.state.rounds.insert(replica.id, round) {
            self.state.schedule.remove(&(old.due, replica.id));
        }
        self.ask(slot);
    }

    /// Asks the members that have not replied in this round, and schedules the next attempt.
    fn ask(&mut self, slot: usize) {
        let replica = &self.replicas[slot];
        let Some(round) = self.state.rounds.get_mut(&replica.id) else { return };
        let members = replica.raft.configuration().members();
        for node in members.iter().filter(|node| round.reply_of(*node).is_none()) {
            self.peers.send_note(node, replica, Topic::VersionQuery { round: round.id });
        }
        // Proposals wait for the first round, in which new replicas may not have started yet.
        let is_urgent = replica.allows_markers() && !replica.has_surveyed();
        let soon = self.now + replica.raft.config().heartbeat_interval / 4;
        round.due = if is_urgent { soon } else { round.ends };
        self.state.schedule.insert((round.due, replica.id));
        self.decide(slot);
    }

    pub(crate) fn on_reply(&mut self, slot: usize, from: NodeId, note: Note, id: u64) {
        if let Some(round) = self.state.rounds.get_mut(&note.shard)
            && round.id == id
            && round.reply_of(from).is_none()
        {
            round.replies.push((from, note.version));
            self.decide(slot);
        }
    }

    /// Switches if all members support a higher version, and releases the proposals that wait for
    /// the first round once no more replies are expected.
    fn decide(&mut self, slot: usize) {
        let replica = &self.replicas[slot];
        let Some(round) = self.state.rounds.get(&replica.id) else { return };
        let (members, is_over) = (replica.raft.configuration().members(), self.now >= round.ends);
        let is_awaited =
            |node| !is_over && round.reply_of(node).is_none() && self.peers.reaches(node);
        let is_ready = replica.allows_markers() && replica.hook_term().is_some();
        if !replica.wants_switch() || !is_ready || members.iter().any(is_awaited) {
            return;
        }
        let lowest = members.iter().map(|node| round.reply_of(node).unwrap_or(round.assumed)).min();
        let lowest = lowest.filter(|_| self.log_has_room).unwrap_or(1);
        let lowest = if is_over { lowest.min(round.assumed) } else { lowest };
        if lowest > replica.machine().version_in_effect() || !replica.has_surveyed() {
            self.replicas.touch(slot);
            self.replicas[slot].end_survey(lowest);
        }
    }

    pub(crate) fn on_tick(&mut self) {
        for _ in 0..SURVEYS_PER_TICK_MAX {
            let next = self.state.schedule.first().filter(|(due, _)| *due <= self.now);
            let Some(&(_, shard)) = next else { break };
            self.state.schedule.pop_first();
            match self.replicas.slot_of(shard).filter(|slot| self.replicas[*slot].wants_switch()) {
                None => drop(self.state.rounds.remove(&shard)),
                Some(slot) if self.now < self.state.rounds[&shard].ends => self.ask(slot),
                Some(slot) => {
                    self.decide(slot);
                    self.begin(slot);
                }
            }
        }
    }
}
