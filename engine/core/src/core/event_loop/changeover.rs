//! The *changeover*: takes the commands of a kind that logs outcomes out of its log, where a later release
//! would run them again with other rules.
//!
//! ```text
//! a command is run -> all nodes allow outcomes, and no command follows -> snapshot -> the log is cut
//! ```
//!
//! A periodic search drives this, so a quiescent replica needs no visit, and a snapshot that fails is tried
//! again. The commands may have made the replicas differ, so a [comparison](super::repairs) follows.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{LogIndex, ShardId};
use coracle_shard::machine::versions::{Rules, schema};

use super::Core;
use crate::core::lifecycle::machines::CheckedOpenError;
use crate::limits::CHANGEOVER_INTERVAL;

#[derive(Default)]
pub(super) struct Changeovers {
    next_search: Duration,
    /// The replicas that the last search has found, each with its last command at that time.
    unfinished: BTreeMap<ShardId, LogIndex>,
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

    /// Advances the changeovers of this core's replicas. Called on each tick.
    pub(super) fn advance_changeovers(&mut self, now: Duration) {
        if now < self.changeovers.next_search {
            return;
        }
        self.changeovers.next_search = now + CHANGEOVER_INTERVAL;
        let found_before = std::mem::take(&mut self.changeovers.unfinished);
        for slot in 0..self.replicas.len() {
            let replica = &self.replicas[slot];
            if !(replica.has_state() && replica.logs_outcomes()) {
                continue;
            }
            if replica.awaits_comparison() {
                self.repairs.doubt(replica.id);
            }
            replica.note_covered_commands();
            let (shard, last) = (replica.id, replica.machine().last_replayed());
            // A damaged replica may have lost the entries that it has run.
            if !replica.has_commands_in_log() || last > replica.raft.commit() {
                continue;
            }
            self.changeovers.unfinished.insert(shard, last);
            self.repairs.doubt(shard);
            // While it catches up, or its leader still logs commands, each snapshot would be in vain.
            if found_before.get(&shard) == Some(&last) {
                self.replace_commands(slot, last, now);
            }
        }
        self.find_differences();
    }

    /// Takes the next step towards a log that begins after `last`.
    fn replace_commands(&mut self, slot: usize, last: LogIndex, now: Duration) {
        let replica = &self.replicas[slot];
        if self.snapshots.is_busy(replica.id) {
            return;
        }
        if replica.raft.snapshot().is_none_or(|(covered, _)| covered < last) {
            if replica.durable.is_none() {
                replica.machine().measure_fields();
            }
            replica.request_flush();
            self.snapshots.scheduler.want(replica.id, now);
        } else if replica.raft.catching_up().next().is_none() {
            // A new replica would otherwise get the commands, and not the snapshot.
            self.replicas.compact(slot, last);
        }
    }
}
