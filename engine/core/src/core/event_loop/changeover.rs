//! The *changeover*: takes the commands of a kind that logs outcomes out of its log, where a later release
//! would run them again with other rules.
//!
//! ```text
//! a command is run -> all nodes allow outcomes, and no command follows -> snapshot -> the log is cut
//! ```
//!
//! A periodic search drives this, so a quiescent replica needs no visit, and a snapshot that fails is tried
//! again. Nothing is stored: a restart that runs the commands again also begins the changeover again.
//!
//! The leader also compares the replicas once, because the commands may have made them differ, and outcomes
//! would hide that. A difference is reported, and not repaired: the leader may be the odd one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{LogIndex, ShardId};
use coracle_shard::machine::versions::{Rules, schema};

use super::Core;
use crate::core::lifecycle::machines::CheckedOpenError;
use crate::limits::{CHANGEOVER_COMPARISON_TIMEOUT, CHANGEOVER_INTERVAL};

#[derive(Default)]
pub(super) struct Changeovers {
    next_search: Duration,
    /// The replicas that the last search has found, each with its last command at that time.
    unfinished: BTreeMap<ShardId, LogIndex>,
    /// The shards that have changed over here, and are to be compared if they are led here.
    uncompared: BTreeSet<ShardId>,
}

impl<E: Env> Core<E> {
    /// Fails if a shard would begin to log outcomes with large fields, while the previous release can still
    /// open this node's data. A machine on disk gets its entries later, so it is judged by its files.
    pub(super) async fn check_fields(&mut self) -> Result<(), CheckedOpenError> {
        // After that, the marker of the new rules may be among the entries that are not applied yet.
        if !self.cluster.defers_handshakes() {
            return Ok(());
        }
        for replica in self.replicas.iter_mut() {
            if !(replica.has_state() && schema::logs_outcomes(&replica.machine().schema())) {
                continue;
            }
            if replica.durable.is_none() {
                replica.apply_committed(&mut self.counters);
                replica.machine().measure_fields();
            }
            if replica.machine().rules() < Rules::V05
                && let Some((machine, bytes)) = replica.machine().large_fields()
            {
                return Err(CheckedOpenError::LargeFields { shard: replica.id, machine, bytes });
            }
            self.env.yield_now().await;
        }
        Ok(())
    }

    /// Begins the changeover of replicas whose stored state is from before outcomes. Its commands are not run
    /// again here, but a new replica could still get them from the log.
    pub(super) fn note_covered_commands(&mut self) {
        for replica in self.replicas.iter_mut() {
            let machine = replica.machine();
            if let Some((covered, _)) = replica.raft.snapshot()
                && schema::logs_outcomes(&machine.schema())
                && machine.rules() < Rules::V05
            {
                machine.presume_replayed(covered);
            }
        }
    }

    /// Advances the changeovers of this core's replicas. Called on each tick.
    pub(super) fn advance_changeovers(&mut self, now: Duration) {
        self.compare_next_shard(now);
        if now < self.changeovers.next_search {
            return;
        }
        self.changeovers.next_search = now + CHANGEOVER_INTERVAL;
        let found_before = std::mem::take(&mut self.changeovers.unfinished);
        for slot in 0..self.replicas.len() {
            let replica = &self.replicas[slot];
            let (shard, last) = (replica.id, replica.machine().last_replayed());
            // A damaged replica may have lost the entries that it has run.
            let has_commands =
                last > replica.raft.log().base_index() && last <= replica.raft.commit();
            if !(has_commands && replica.has_state() && replica.logs_outcomes()) {
                continue;
            }
            self.changeovers.unfinished.insert(shard, last);
            // While it catches up, or its leader still logs commands, each snapshot would be in vain.
            if found_before.get(&shard) == Some(&last) {
                self.replace_commands(slot, last, now);
            }
        }
    }

    /// Takes the next step towards a log that begins after `last`.
    fn replace_commands(&mut self, slot: usize, last: LogIndex, now: Duration) {
        let replica = &self.replicas[slot];
        if self.snapshots.is_busy(replica.id) {
            return;
        }
        if replica.has_commands_in_log() {
            if replica.durable.is_none() {
                replica.machine().measure_fields();
            }
            replica.request_flush();
            self.snapshots.scheduler.want(replica.id, now);
        } else if replica.raft.catching_up().next().is_none() {
            self.changeovers.uncompared.insert(replica.id);
            // A new replica would otherwise get the commands, and not the snapshot.
            self.replicas.compact(slot, last);
        }
    }

    /// Begins a comparison, unless one is running. Each reads a whole state, so they take turns.
    fn compare_next_shard(&mut self, now: Duration) {
        let mut uncompared = std::mem::take(&mut self.changeovers.uncompared);
        uncompared
            .retain(|shard| !self.comparisons.is_idle() || self.must_compare_later(*shard, now));
        self.changeovers.uncompared = uncompared;
    }

    /// Begins the comparison of a shard that is led here. Returns true if it lacks a leader or a member for that.
    fn must_compare_later(&mut self, shard: ShardId, now: Duration) -> bool {
        let Some(slot) = self.replicas.in_service(shard) else { return false };
        let replica = &self.replicas[slot];
        if !replica.is_led_here() {
            return replica.raft.leader().is_none();
        }
        let is_present = |node| node == self.config.node || self.peers.reaches(node);
        let has_all_members = replica.raft.configuration().members().iter().all(is_present);
        if !has_all_members || self.admission().admit_own_entry(shard).is_err() {
            return true;
        }
        self.replicas.touch(slot);
        let deadline = now + CHANGEOVER_COMPARISON_TIMEOUT;
        self.comparisons.verify_unasked(&mut self.replicas[slot], deadline);
        false
    }
}
