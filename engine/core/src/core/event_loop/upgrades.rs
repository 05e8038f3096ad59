//! Connects the parts of a [`Core`] that take shards to a new [machine version](coracle_shard::machine::versions).
//!
//! | part | job |
//! |---|---|
//! | `replica/upgrade.rs` | rehearses, and appends steps and the switch |
//! | `replica/pacer.rs` | leaves most of the core's time to clients |
//! | `cluster/surveys.rs` | decides when a shard switches |
//! | `cluster/barrier.rs` | finds out whether the whole cluster has rehearsed |

use coracle_base::ShardId;
use coracle_base::env::Env;
use futures_channel::oneshot;

use super::Core;
use crate::core::cluster::stages::machine_id;
use crate::core::cluster::surveys::{Surveys, UNREHEARSED};
use crate::error::AdminError;
use crate::intake::metrics::{CoreMetrics, MachineIssue};
use crate::limits::{MACHINE_ISSUES_MAX, REHEARSALS_MAX};
use crate::transport::wire::{Note, Stage, Stages, Topic};

impl<E: Env> Core<E> {
    pub(super) fn surveys(&mut self) -> Surveys<'_, E> {
        let Self { surveys: state, env, config, replicas, peers, .. } = self;
        Surveys { state, replicas, peers, config, shards: &self.lifecycle.shards, now: env.now() }
    }

    /// Asks for the members' machine versions, if this replica leads and has a newer one.
    pub(super) fn survey_versions(&mut self, slot: usize) {
        if self.replicas[slot].wants_switch() {
            self.surveys().begin(slot);
            self.peers.flush_notes();
        }
    }

    /// Returns a replica's reply in this `round` of a survey.
    pub(super) fn survey_reply(&self, slot: usize, round: u64) -> Note {
        let (replica, mut topic) = (&self.replicas[slot], Topic::VersionReply { round });
        let (shard, version) = (replica.id, replica.machine().supported_version());
        let version = match replica.stage() {
            _ if replica.is_unused() => version,
            Some(Stage::Failed) => UNREHEARSED,
            // The barrier does not wait for it.
            Some(Stage::Rehearsing) if self.stages.exclusions.contains(shard, Some(version)) => {
                UNREHEARSED
            }
            Some(Stage::Passed) if !replica.has_untried_steps() => version,
            // Steps can fail on one replica alone, which only its next trial shows.
            Some(Stage::Rehearsing | Stage::Stale | Stage::Passed) => {
                topic = Topic::RehearsingReply { round };
                version
            }
            _ => version,
        };
        Note { shard, version, topic }
    }

    fn has_stopped_upgrades(&self) -> bool {
        self.log.failed || self.commands.stop.is_cancelled()
    }

    /// Continues the upgrade of a replica that is being visited.
    #[cold]
    pub(super) fn advance_upgrade(&mut self, slot: usize) {
        if self.has_stopped_upgrades() {
            return;
        }
        let (room, now) = (self.room_for(slot), self.env.now());
        self.replicas.pacer().note_work(self.counters.applied + self.counters.queries, now);
        let needs = self.replicas[slot].advance_upgrade(room);
        let replica = &self.replicas[slot];
        let version = Some(replica.machine().supported_version());
        let is_excluded = self.stages.exclusions.contains(replica.id, version);
        replica.machine().set_left_behind(is_excluded && replica.rehearsal_failure().is_some());
        if needs.snapshot {
            replica.request_flush();
            self.snapshots.scheduler.want(replica.id, now);
        }
        if needs.report
            && let Some(leader) = replica.raft.leader().filter(|it| *it != self.config.node)
        {
            self.peers.send_note(leader, replica, Topic::StepApplied(replica.applied()));
            self.peers.flush_notes();
        }
        if needs.release {
            self.note_final(slot, replica.machine().supported_version());
        }
        if needs.visit {
            self.replicas.touch(slot);
        }
    }

    /// Records that a replica can no longer go back from `version`.
    pub(super) fn note_final(&mut self, slot: usize, version: u32) {
        let kind = machine_id(&self.lifecycle.shards, &self.replicas[slot]);
        self.surveys.barrier.note_final((kind, version));
    }

    /// Continues the surveys and the replicas whose wait is over. Called after each turn.
    #[cold]
    pub(super) fn resume_upgrades(&mut self) {
        if self.has_stopped_upgrades() {
            return;
        }
        let Self { env, config, peers, events, .. } = self;
        let now = env.now();
        self.replicas.pacer().note_work(self.counters.applied + self.counters.queries, now);
        if self.surveys.barrier.advance(env, config, peers, events) {
            self.surveys.reconsider_all();
        }
        self.surveys().resume();
        for _ in 0..REHEARSALS_MAX {
            let due = std::iter::from_fn(|| self.replicas.pacer().next_due(now))
                .find_map(|shard| self.replicas.running(shard));
            let Some(slot) = due else { break };
            self.replicas.touch(slot);
        }
        if let Some(pause) = self.replicas.pacer().take_wakeup(now) {
            self.wake_after(pause);
        }
    }

    pub(super) fn report_stages(&mut self, repeats_trials: bool) -> Stages {
        let Self { env, config, stages, replicas, lifecycle, leader_hints, .. } = self;
        if repeats_trials {
            stages.repeat_trials(config, replicas, env.now());
        }
        let mut facts = stages.report(config, replicas, (lifecycle, leader_hints), env.now());
        self.surveys.barrier.add_finals(&mut facts);
        facts
    }

    pub(super) fn exclude(
        &self,
        shards: Vec<ShardId>,
        version: Option<u32>,
        answer: oneshot::Sender<Result<(), AdminError>>,
    ) {
        let directory = &self.lifecycle.shards.directory;
        let exists = |shard| self.replicas.hosts(shard) || directory.get(shard).is_some();
        let stored = self.stages.exclusions.set(shards, version, exists);
        self.env.spawn(async move { drop(answer.send(stored.await)) });
    }

    pub(super) fn add_upgrade_metrics(&self, metrics: &mut CoreMetrics) {
        metrics.upgrade_wait = self.surveys.wait(&self.replicas);
        let mut failures = Vec::new();
        for it in metrics.shards.iter_mut().filter(|it| it.machine_version > it.version_in_effect) {
            it.is_excluded = self.stages.exclusions.contains(it.shard, Some(it.machine_version));
            let slot = self.replicas.slot_of(it.shard);
            let reason = slot.and_then(|slot| self.replicas[slot].rehearsal_failure());
            failures.extend(reason.map(|why| (it.is_excluded, it.shard, it.machine_version, why)));
        }
        // Excluded shards must not hide those that still hold up the others.
        failures.sort_unstable();
        for (is_excluded, shard, version, reason) in failures.into_iter().take(MACHINE_ISSUES_MAX) {
            let reason = reason.to_owned();
            metrics.machine_issues.push(MachineIssue::RehearsalFailed {
                shard,
                version,
                reason,
                is_excluded,
            });
        }
    }
}
