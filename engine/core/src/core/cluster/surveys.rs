//! [`Surveys`]: leaders ask their members which machine version they support, and decide when to
//! switch.
//!
//! A shard with data switches to its program's version once all members support it, its leader has
//! passed its rehearsal, and the [barrier](super::barrier) is open.
//!
//! Only the replies of one round count together, so a member that has gone back to an older program
//! or is down prevents the switch. One that goes back just after its reply is suspended at the
//! switch, which loses nothing. Surveys do not wake quiescent shards.
//!
//! An unused shard does not wait for the barrier or a silent member to reach the version that its kind
//! had when it was created. Other shards have closed the way back to older programs already.
//!
//! A replica takes part only after it has applied its old log. Otherwise a program that cannot read
//! that log would switch, and so lock out the previous program too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{NodeId, ShardId};
use coracle_shard::directory::Definition;
use coracle_shard::machine::versions::schema;
use smallvec::SmallVec;

use crate::core::cluster::barrier::{Barrier, KindVersion, Verdict};
use crate::core::cluster::peers::Peers;
use crate::core::cluster::stages::machine_id;
use crate::core::config::CoreConfig;
use crate::core::lifecycle::kinds::CreatedShards;
use crate::core::replicas::ReplicaSet;
use crate::intake::metrics::UpgradeWait;
use crate::limits::{STARTUP_TIMEOUTS, SURVEYS_PER_TICK_MAX};
use crate::replica::Replica;
use crate::transport::wire::{Note, Stage, Topic};

/// The reply of a member that has not passed its rehearsal. The leader's own result cannot stand in
/// for it, because a corrected program may have the same version as a faulty one.
pub(crate) const UNREHEARSED: u32 = 0;

/// The shards led here whose program has a version that is not in effect.
#[derive(Default)]
pub(crate) struct SurveyState {
    rounds: BTreeMap<ShardId, Round>,
    /// The shards of `rounds`, by [`Round::due`].
    schedule: BTreeSet<(Duration, ShardId)>,
    last_id: u64,
    /// The shards to decide on again, once the core has room for another switch.
    undecided: BTreeSet<ShardId>,
    /// The end of the time in which the core counts as just started.
    starting_until: Duration,
    pub(crate) barrier: Barrier,
}

impl SurveyState {
    pub(crate) fn new(now: Duration, config: &CoreConfig) -> Self {
        Self { starting_until: now + config.election_timeout * STARTUP_TIMEOUTS, ..Self::default() }
    }

    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        !self.rounds.is_empty()
    }

    /// Decides on the shards again for which the barrier's new verdict may end a wait.
    pub(crate) fn reconsider_all(&mut self) {
        let waiting = self.rounds.iter().filter(|(_, round)| round.awaits_barrier);
        self.undecided.extend(waiting.map(|(shard, _)| *shard));
    }

    /// Returns the most serious reason why a shard does not switch.
    pub(crate) fn wait(&self, replicas: &ReplicaSet<impl Env>) -> Option<UpgradeWait> {
        let wants = |shard| replicas.slot_of(shard).is_some_and(|it| replicas[it].wants_switch());
        self.rounds.iter().filter_map(|(shard, round)| round.wait.filter(|_| wants(*shard))).min()
    }
}

/// The result of a survey.
enum Decision {
    /// Proposals that wait for the first survey go on waiting.
    Hold,
    Stay,
    /// An unused shard switches to this version.
    Start(u32),
    Switch,
}

struct Round {
    id: u64,
    wait: Option<UpgradeWait>,
    awaits_barrier: bool,
    /// When proposals stop waiting for rehearsals.
    patient_until: Option<Duration>,
    ends: Duration,
    /// When to ask again.
    due: Duration,
    replies: SmallVec<(NodeId, u32), 3>,
    /// A member that was still rehearsing when it replied.
    rehearsing: Option<NodeId>,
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
    pub(crate) config: &'a CoreConfig,
    pub(crate) shards: &'a CreatedShards,
    pub(crate) now: Duration,
}

impl<E: Env> Surveys<'_, E> {
    /// Starts a round for a replica that [wants a switch](crate::replica::Replica::wants_switch).
    pub(crate) fn begin(&mut self, slot: usize) {
        let replica = &self.replicas[slot];
        let config = replica.raft.config();
        self.state.last_id += 1;
        let old = self.state.rounds.get(&replica.id);
        let round = Round {
            id: self.state.last_id,
            wait: old.and_then(|it| it.wait),
            patient_until: old.and_then(|it| it.patient_until),
            awaits_barrier: false,
            rehearsing: None,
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
        let is_urgent = !replica.has_surveyed();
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
            if matches!(note.topic, Topic::RehearsingReply { .. }) {
                round.rehearsing = Some(from);
            }
            self.decide(slot);
        }
    }

    /// Starts a switch if one is due, and releases the proposals that wait for the first round once
    /// no more replies are expected.
    fn decide(&mut self, slot: usize) {
        let (decision, replica) = (self.decision(slot), &self.replicas[slot]);
        let switch = match decision {
            Decision::Hold => return,
            Decision::Stay => None,
            Decision::Start(version) => Some((version, None)),
            Decision::Switch if self.has_room() => Some((
                replica.machine().supported_version(),
                self.replicas.pacer().switches.try_take(),
            )),
            Decision::Switch => {
                self.state.undecided.insert(replica.id);
                None
            }
        };
        if switch.is_some() || !replica.has_surveyed() {
            self.replicas.touch(slot);
            self.replicas[slot].end_survey();
        }
        if let Some((version, permit)) = switch.filter(|_| self.replicas[slot].wants_switch()) {
            self.replicas[slot].begin_switch(version, permit);
        }
    }

    fn decision(&mut self, slot: usize) -> Decision {
        let (replica, now) = (&self.replicas[slot], self.now);
        let (stage, timeout) = (replica.stage(), self.config.election_timeout);
        let is_unused = stage == Some(Stage::Unused);
        let (assumed, version @ (_, newest)) = (self.assumed(replica), self.kind_version(replica));
        let SurveyState { rounds, barrier, starting_until, .. } = &mut *self.state;
        let Some(round) = rounds.get_mut(&replica.id) else { return Decision::Hold };
        let (members, is_over) = (replica.raft.configuration().members(), now >= round.ends);
        let is_awaited =
            |node| !is_over && round.reply_of(node).is_none() && self.peers.reaches(node);
        let is_ready =
            replica.hook_term().is_some() && !(replica.is_switching() || replica.lacks_label());
        if !replica.wants_switch() || !is_ready || members.iter().any(is_awaited) {
            return Decision::Hold;
        }
        let lowest = members.iter().map(|node| round.reply_of(node).unwrap_or(assumed)).min();
        let lowest = lowest.unwrap_or(1).min(if is_over { assumed } else { newest }).min(newest);
        // The version that a new shard can reach without ending the way back.
        let harmless = match assumed {
            _ if is_unused && lowest < newest && barrier.is_final((version.0, lowest)) => lowest,
            Definition::ANY_VERSION => 1,
            assumed => assumed.min(lowest),
        };
        let (is_final, verdict) = (barrier.is_final(version), barrier.verdict(now));
        // A silent node may hold all the data of the kind, or run the old program. Only a new shard cannot
        // wait for it, unless its node knows that program.
        let schema = replica.machine().schema();
        let is_alone = |it: Verdict| {
            let is_silent = matches!(it.wait, Some(UpgradeWait::Silent(_)));
            !it.is_rollout
                && (!is_silent || replica.is_new() && !schema::follows_older_program(&schema))
        };
        let is_open = is_final || verdict.is_some_and(|it| it.is_open || is_unused && is_alone(it));
        // The barrier vouches for the members' rehearsals only until the version is final.
        let rehearsing = round.rehearsing.filter(|_| is_final && !is_unused);
        let is_supported = lowest == newest && rehearsing.is_none();
        let has_passed = is_unused || stage == Some(Stage::Passed);
        if !is_final && harmless < newest {
            barrier.want(is_supported && has_passed, now + 2 * timeout);
        }
        round.awaits_barrier = is_supported && !is_open;
        let missing = members.iter().filter_map(|node| match round.reply_of(node) {
            None => Some(UpgradeWait::Silent(node)),
            Some(UNREHEARSED) => has_passed.then_some(UpgradeWait::Rehearsal(node, replica.id)),
            Some(_) if has_passed && rehearsing == Some(node) => {
                Some(UpgradeWait::Rehearsal(node, replica.id))
            }
            Some(version) => (version < newest).then_some(UpgradeWait::OldProgram(node)),
        });
        round.wait = missing.chain(verdict.and_then(|it| it.wait).filter(|_| !is_open)).min();

        if is_over && members.iter().all(|node| round.reply_of(node).is_some()) {
            // The replies have grown old. The next round renews them.
            return Decision::Hold;
        } else if replica.has_steps() || stage == Some(Stage::Failed) {
            return Decision::Stay;
        } else if is_supported && is_open && has_passed {
            return if is_unused { Decision::Start(newest) } else { Decision::Switch };
        }
        // A short wait lets the first commands of a new shard, or of a small cluster that has just
        // restarted, run at the new version.
        let is_patient = (is_unused || now < *starting_until)
            && now < *round.patient_until.get_or_insert(now + timeout);
        let may_open = match verdict {
            None => is_patient || is_unused,
            Some(verdict) => is_patient && !verdict.is_blocked(),
        };
        if is_supported && may_open && harmless < newest {
            return Decision::Hold;
        }
        // Without the old program's types, the first command could store what that cannot read.
        let is_typed = self.shards.borrows_types(replica.id);
        let seems_blank = is_typed && replica.seems_blank();
        // A shard whose definition has a version is younger than Coracle 0.2.
        let definition = self.shards.directory.get(replica.id).filter(|it| !it.is_restored());
        let is_blank =
            is_unused || seems_blank && definition.is_some_and(|it| it.version.is_some());
        let needs_types = is_typed && is_blank || seems_blank && replica.is_new();
        let offered = members.iter().filter_map(|node| round.reply_of(node)).min().unwrap_or(1);
        let least = harmless.max(schema::oldest_version(&schema).min(offered));
        let first =
            if needs_types { schema::first_version(&schema, least, offered) } else { Some(least) };
        match first.map(|first| if is_blank { first } else { harmless }) {
            None => Decision::Hold,
            Some(first) if first > replica.machine().version_in_effect() => Decision::Start(first),
            Some(_) => Decision::Stay,
        }
    }

    /// Returns the version that a member is taken to support if it does not reply.
    fn assumed(&self, replica: &Replica) -> u32 {
        let definition = self.shards.directory.get(replica.id).filter(|it| !it.is_restored());
        let first = definition.map_or(1, |it| it.first_version(self.config.instance));
        if replica.is_unused() || first != Definition::ANY_VERSION && replica.seems_unused() {
            first
        } else {
            1
        }
    }

    fn kind_version(&self, replica: &Replica) -> KindVersion {
        (machine_id(self.shards, replica), replica.machine().supported_version())
    }

    /// Returns true if the writes of another shard may wait for its switch.
    fn has_room(&self) -> bool {
        let pacer = self.replicas.pacer();
        pacer.switches.has_room() && pacer.has_time(self.now)
    }

    /// Decides on some of the shards that have waited for room or for the barrier.
    pub(crate) fn resume(&mut self) {
        for _ in 0..SURVEYS_PER_TICK_MAX {
            let next = self.has_room().then(|| self.state.undecided.pop_first());
            let Some(shard) = next.flatten() else { break };
            self.replicas.slot_of(shard).into_iter().for_each(|slot| self.decide(slot));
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
