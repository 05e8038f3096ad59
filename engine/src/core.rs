//! One core of a node: its shards, its log and its connections to the cores of its peers.
//!
//! # The loop
//! A core has three queues: commands from other threads ([`Mailbox`]), commands from its own tasks
//! ([`CoreHandle`]), and events from its connections and its disk. Its loop ([`Core::run`]) works
//! in *turns*. Safety depends on the order of these steps:
//!
//! 1. Writes that became durable since the last turn are reported to Raft. Messages that waited for
//!    them are sent.
//! 2. Commands and events are processed in order. Each goes to its replica, whose Raft core records
//!    the resulting work in its [`Ready`](raft::Ready).
//! 3. Each touched shard is visited once. Its proposals and reads from this turn enter Raft
//!    together, and its messages go to the connections. Its hard state and entries are appended to
//!    the log as one group, and messages that depend on them are held until that group is durable.
//!    Then its committed entries are applied, and their clients get replies.
//! 4. After the turn, each connection sends its queued messages in one write.
//!
//! Nothing calls back into the loop. The log, the connections and the clients are other tasks;
//! their results arrive as events in a later turn.
//!
//! # When the log is full
//! The log can refuse a group that Raft has already accepted, because its backlog or the disk is
//! full. Refused groups are kept in order and retried each turn. Until they are in the log, the
//! core appends nothing newer and accepts neither proposals nor entries from peers, so it keeps at
//! most one turn's worth. Votes and acknowledgements queue after them, up to a limit at which the
//! core stops reading from its peers.
//!
//! If the log has *failed*, the core reports the failure to all clients, closes its connections,
//! steps down as leader of its shards and does nothing more.

pub(crate) mod catch_up;
pub(crate) mod commands;
pub(crate) mod decommission;
pub(crate) mod drain;
pub(crate) mod event_queue;
pub(crate) mod hooks;
pub(crate) mod leader_balancer;
pub(crate) mod leader_hints;
pub(crate) mod log_maintenance;
pub(crate) mod machines;
pub(crate) mod membership;
pub(crate) mod memory_guard;
pub(crate) mod metrics;
pub(crate) mod observe;
pub(crate) mod old_entries;
pub(crate) mod open;
pub(crate) mod other_cores;
pub(crate) mod peers;
pub(crate) mod replicas;
pub(crate) mod snapshots;
pub(crate) mod stall_detector;
pub(crate) mod status;
pub mod testing;

pub use crate::client::command::{Committed, Consistency, Position};
pub use crate::client::events::{ClusterEvent, ClusterEvents};
pub use crate::client::handle::CoreHandle;
pub use crate::client::mailbox::{Mailbox, RemoteCore};
pub use crate::client::metrics::{CoreMetrics, Histogram, ShardMetrics};
pub use crate::client::settings::{Setting, SettingError, Settings};
pub use crate::client::status::{CoreCounters, CoreStatus, DrainReport, ShardStatus};
pub use crate::client::trace::{Span, Trace};
pub use crate::log::config::{DISK_SEGMENTS_MIN, TRANSFER_BYTES_PER_S_MIN, TierConfig};
pub use crate::pending::{CorePending, Pending};
pub use crate::state_machine::machine::{contain_panic, is_panic_contained, is_request_panic};
pub use crate::transport::detector::{Detection, DetectorFactory, FailureDetector, Fixed, Phi};
#[allow(deprecated)]
pub use crate::transport::membership_queue::{MemberNews, NewsQueue, NewsReceiver};
pub use crate::transport::membership_queue::{MembershipEvent, MembershipEvents, MembershipQueue};
pub use crate::transport::view::{ClusterView, MemberView, Replicas};
pub use crate::transport::view::{MemberStatus, MemberUpdate};
pub use machines::{CheckedOpenError, CoreLayers, TryMachine};
pub use observe::{CoreView, Observer, Queues, ShardView};
pub use open::{CoreConfig, OpenError};

pub use crate::log::{LogRecord, ReplayError, decode_record, decode_records};

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use coracle_wal::{AlignedBuf, Recovery};

use crate::answer::Answer;
use crate::client::command_queue::{CommandQueue, Request};
use crate::client::events::Subscribers;
use crate::client::mailbox::MailboxReceiver;
use crate::core::decommission::Decommission;
use crate::core::drain::Drain;
use crate::core::event_queue::{Event, EventQueue};
use crate::core::leader_balancer::LeaderBalancer;
use crate::core::leader_hints::LeaderHints;
use crate::core::memory_guard::MemoryGuard;
use crate::core::metrics::Meter;
use crate::core::other_cores::MissedUpdates;
use crate::core::snapshots::Snapshots;
use crate::core::stall_detector::StallDetector;
use crate::env::Env;
use crate::limits::{
    APPLY_TURN_MAX, EVENTS_PER_SHARD_OF_TURN, PREFETCHED_SHARDS, SILENCE_TIMEOUTS,
};
use crate::log::disk_share::DiskShare;
use crate::log::fetcher::LogFetcher;
use crate::log::maintenance::LogMaintenance;
use crate::log::{RUN_RECORDS_SINCE, Storage};
use crate::replica::Replica;
use crate::replica::hook::Hooks;
use crate::transport::cluster::Cluster;
use crate::transport::connection::PeerEvent;
use crate::transport::liveness::{Connections, Liveness};
use crate::transport::manager::ConnectionManager;
use crate::{ProposeError, ShardId, batch, raft};

/// A core, ready to run.
pub struct Core<E: Env> {
    pub(crate) env: E,
    pub(crate) config: CoreConfig,
    pub(crate) events: Rc<EventQueue>,
    pub(crate) commands: Rc<CommandQueue>,
    pub(crate) cluster: Rc<Cluster>,
    pub(crate) manager: Rc<ConnectionManager>,
    pub(crate) mailbox: MailboxReceiver,
    pub(crate) storage: Storage<E::Disk>,
    /// Reads evicted entries from the log.
    pub(crate) fetcher: Rc<LogFetcher<E::Disk>>,
    /// The division of disk space between the log and the snapshots.
    pub(crate) disk_share: DiskShare<E::Disk>,
    pub(crate) snapshots: Snapshots<E::Disk>,
    pub(crate) maintenance: LogMaintenance,
    pub(crate) memory: MemoryGuard,
    /// The shards of this core, ordered by id.
    pub(crate) shards: Vec<Replica>,
    /// Replicas that failed to start, with the reason. They do not participate in their shards.
    pub(crate) lost: BTreeMap<ShardId, String>,
    /// The subset of `lost` that failed only because the state machine rejected the snapshot.
    pub(crate) refused: BTreeSet<ShardId>,
    /// Status of each replica that failed to start.
    pub(crate) lost_statuses: Vec<ShardStatus>,
    /// Indices into `shards` of the replicas to process in this turn.
    pub(crate) touched: Vec<usize>,
    /// Replicas that changed in this turn without a visit. Only recorded for an observer.
    pub(crate) unvisited: Vec<usize>,
    /// Replicas that are not quiescent, and so receive ticks.
    pub(crate) active: Vec<usize>,
    /// Entries evicted since the last tick because their shards are quiescent.
    pub(crate) resting_entries: u64,
    pub(crate) connections: Connections,
    pub(crate) liveness: Liveness,
    pub(crate) leader_hints: LeaderHints,
    /// Replaces the configured kind of failure detector.
    pub(crate) detectors: Option<DetectorFactory>,
    pub(crate) hooks: Hooks,
    pub(crate) counters: CoreCounters,
    pub(crate) meter: Meter,
    pub(crate) recovery: Recovery,
    /// Updates that did not fit into the mailboxes of other cores.
    pub(crate) missed_updates: MissedUpdates,
    /// Whether the member table must be resent at the next tick because a connection's queue was
    /// full.
    pub(crate) member_table_unsent: bool,
    /// Whether the membership thread has been notified that no replica of this core is blank.
    pub(crate) formed: bool,
    pub(crate) decommission: Decommission,
    pub(crate) failed: bool,
    /// The drain in progress, if any.
    pub(crate) drain: Option<Drain>,
    /// Whether a drain was requested. If so, the core never leads a shard again.
    pub(crate) drained: bool,
    pub(crate) stall: StallDetector,
    pub(crate) balancer: LeaderBalancer,
    pub(crate) subscribers: Subscribers,
    /// `None` outside of tests.
    pub(crate) observer: Option<Box<dyn Observer>>,
}

impl<E: Env> Core<E> {
    /// Returns a handle for other tasks on this core.
    #[must_use]
    pub fn handle(&self) -> CoreHandle {
        CoreHandle::new(self.commands.clone())
    }

    /// Calls `observer` with the state of the core now and after each turn.
    pub fn observe(&mut self, mut observer: Box<dyn Observer>) {
        observer.after_turn(&self.look(None));
        self.observer = Some(observer);
    }

    /// Monitors each peer connection with a detector from `detectors` instead of the configured
    /// kind.
    pub fn detect_failures_with(&mut self, detectors: DetectorFactory) {
        self.detectors = Some(detectors);
    }

    /// Returns the result of log recovery.
    #[must_use]
    pub fn recovery(&self) -> &Recovery {
        &self.recovery
    }

    /// Runs until the core is asked to stop. Then waits a bounded time for in-flight work and makes
    /// the log durable.
    pub async fn run(mut self) {
        let ticks = tick(self.env.clone(), self.events.clone(), self.config.heartbeat_interval / 2);
        self.env.spawn(ticks);
        // A shard with one voter is elected at once; the others start their timers.
        self.events.push(Event::Tick);
        let mut stop_by: Option<Duration> = None;
        loop {
            poll_fn(|cx| self.poll_work(cx)).await;
            self.take_turns();
            if self.commands.stop.is_cancelled() {
                let deadline = self.env.now() + self.config.election_timeout;
                let deadline = *stop_by.get_or_insert(deadline);
                let idle = !self.has_pending_work()
                    && !self.storage.is_busy()
                    && !self.shards.iter().any(Replica::is_busy);
                if idle || self.failed || self.env.now() >= deadline {
                    break;
                }
            }
            if self.has_pending_work() {
                // Yield for pending commands too, because other threads may send them continuously.
                self.env.yield_now().await;
            }
        }
        self.commands.refuse_all();
        self.commands.local_reads.close_all();
        self.snapshots.cancel.cancel();
        self.manager.close();
        self.storage.wal().close().await;
    }

    /// Returns true if commands, events or committed entries are pending.
    fn has_pending_work(&self) -> bool {
        let asked = !(self.commands.is_empty() && self.mailbox.0.is_empty());
        asked || !(self.events.is_empty() && self.touched.is_empty())
    }

    /// Returns `Ready` when there is work for a turn.
    fn poll_work(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut ready = self.has_pending_work() || self.mailbox.0.poll_ready(cx);
        // Register the waker even if other work is ready. This is cheap and avoids lost wakeups.
        ready |= self.events.arrived.poll_take(cx).is_ready();
        if !self.failed && self.storage.is_busy() {
            ready |= self.storage.poll_progress(cx);
        }
        if ready { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Processes the queued commands and events. Events of many shards are split over several short
    /// turns. The other tasks wait meanwhile, so that these turns share their writes to the log and
    /// the connections.
    fn take_turns(&mut self) {
        let began = self.env.now();
        let mut intake = Intake { commands: true, few_shards: true };
        while self.turn(intake) {
            let few_shards = self.env.now().saturating_sub(began) < APPLY_TURN_MAX;
            intake = Intake { commands: false, few_shards };
        }
    }

    /// Runs one turn; see the module documentation. Returns true if it left events for a next turn
    /// that follows at once.
    fn turn(&mut self, intake: Intake) -> bool {
        // Shards that are left from the last turn have slow state machines. Each short turn would
        // visit them again.
        let may_be_short = intake.few_shards && self.touched.is_empty();
        self.counters.turns += 1;
        self.check_storage();
        self.release_synced();
        self.storage.retry();
        if intake.commands {
            self.take_commands();
        }
        let is_short = self.take_events(may_be_short);
        sometimes!(events_left_over, !self.events.is_empty());
        self.finish_turn();
        self.warn_of_full_disk();
        self.check_drain();
        self.publish_counters();
        self.check_local_reads();
        is_short
    }

    fn check_storage(&mut self) {
        let Some(failure) = self.storage.wal().failure() else { return };
        let reason = failure.to_string();
        if !self.failed {
            tracing::error!(core = %self.config.core, "the log failed, this core stops serving: {reason}");
            self.failed = true;
            self.commands.local_reads.close_all();
            let core = self.config.core;
            self.subscribers.tell(|| ClusterEvent::LogFailed { core, reason: reason.clone() });
            self.manager.close();
            self.disown_shards();
        }
        self.shards.iter_mut().for_each(|shard| shard.fail(&reason));
    }

    /// Reports to Raft which writes are durable, and sends the messages that waited for them.
    fn release_synced(&mut self) {
        for count in 0_usize.. {
            if count.is_multiple_of(PREFETCHED_SHARDS) {
                self.prefetch(self.storage.synced_shards(), false);
            }
            let Some(mut promise) = self.storage.next_synced() else { break };
            let at = self.position_of(promise.shard);
            let Some(at) = at.filter(|at| self.shards[*at].halted().is_none()) else { continue };
            if let Some(mark) = promise.mark {
                self.acknowledge(at, |shard| shard.step(raft::Event::Durable(mark)));
            } else if self.shards[at].wants_log_read().is_some() {
                self.touch(at); // the rewritten entries are now readable
            }
            for (to, message) in promise.messages.drain(..) {
                self.send(at, to, message);
            }
            self.storage.recycle(promise);
        }
    }

    /// Handles commands from other threads, then commands from this core's tasks.
    fn take_commands(&mut self) {
        for _ in 0..self.config.limits.events_per_turn_max {
            let Some(command) = self.mailbox.0.take() else { break };
            self.on_command(command);
        }
        for _ in 0..self.config.limits.events_per_turn_max {
            match self.commands.pop() {
                Some(Request::Command(command)) => self.on_command(command),
                Some(Request::Propose { shard, payload, answer }) => {
                    self.on_propose(shard, payload, None, Answer::Pooled(answer));
                }
                Some(Request::ReadInOrder { shard, payload, answer }) => {
                    self.on_read_in_order(shard, payload, Answer::Pooled(answer));
                }
                Some(Request::Query { shard, payload, consistency, answer }) => {
                    self.on_query(shard, payload, consistency, Answer::Pooled(answer));
                }
                None => break,
            }
        }
    }

    /// Returns true if it stopped early, which it does only if `may_be_short`.
    fn take_events(&mut self, mut may_be_short: bool) -> bool {
        let events_max = self.config.limits.events_per_turn_max;
        let touched_max = self.touched.len() + (events_max / EVENTS_PER_SHARD_OF_TURN).max(2);
        for count in 0..events_max {
            if may_be_short && self.touched.len() >= touched_max && !self.events.is_empty() {
                sometimes!(turn_short);
                return true;
            }
            if count.is_multiple_of(PREFETCHED_SHARDS) {
                self.events.with_next_shards(|shards| self.prefetch(shards, true));
            }
            match self.events.pop() {
                Some(Event::Peer(PeerEvent::Message { connection, shard, envelope })) => {
                    self.on_message(&connection, shard, envelope);
                }
                Some(Event::Peer(PeerEvent::Connected(connection))) => {
                    self.on_connected(connection)
                }
                Some(Event::Peer(PeerEvent::Disconnected(connection))) => {
                    self.on_disconnected(&connection);
                }
                Some(Event::Tick) => {
                    self.on_tick();
                    // This turn visits all active shards, so later events cost no further visit.
                    may_be_short = false;
                }
                Some(Event::LogRead(read)) => self.on_log_read(*read),
                Some(Event::SnapshotProgress(shard)) => self.resume_applying(*shard),
                Some(Event::SnapshotTaken(taken)) => self.on_snapshot_taken(&taken),
                Some(Event::SnapshotPulled(pulled)) => self.on_snapshot_pulled(*pulled),
                Some(Event::SnapshotRestored(restored)) => self.on_snapshot_restored(*restored),
                None => break,
            }
        }
        false
    }

    fn on_tick(&mut self) {
        let now = self.env.now();
        if self.failed {
            return;
        }
        self.storage.wal().retry_space();
        self.look_at_disk(now);
        self.maintain_log(now);
        self.restore_again(now);
        self.watch_peers(now);
        self.exchange_leader_hints(now);
        self.tick_shards(now);
        self.call_hooks(now);
        self.watch_log(now);
        if self.drain.is_some() {
            self.hand_over_all();
        }
        self.spread_leaders(now);
        self.maintain_members();
        self.watch_founding();
        self.give_back();
        self.resend_updates();
    }

    /// Shrinks queues that grew in a burst and are now empty. Runs once per tick, because once per
    /// turn would cost too much under load.
    fn give_back(&mut self) {
        self.events.give_back();
        self.commands.give_back();
        self.storage.give_back();
        self.connections.values().for_each(|connection| connection.give_back());
        self.give_back_active();
        AlignedBuf::give_back();
        batch::release_unused();
    }

    /// Performs the pending work of the shards touched in this turn.
    fn finish_turn(&mut self) {
        let refusal = self.write_refusal();
        let accepts_space_freeing =
            refusal.as_ref().is_some_and(|error| self.accepts_space_freeing(error));
        let any_peer_full = self.is_any_peer_full();
        // Read the clock after all of this turn's input, because lease reads are evaluated at this
        // time.
        let now = self.env.now();
        self.collect_memory_rooms(now);
        self.storage.allow_run_records(self.cluster.view.borrow().all_support(RUN_RECORDS_SINCE));
        // Shards that are touched from here on wait for the next turn.
        let done = self.touched.len();
        // Split the time budget so that slow state machines delay neither heartbeats nor other
        // shards.
        let share = APPLY_TURN_MAX / u32::try_from(done).unwrap_or(u32::MAX).max(1);
        let is_busy = self.is_collecting();
        // The shards of a short turn are cached, and most visits after a tick use little memory.
        let prefetches = (2 * PREFETCHED_SHARDS + 1..self.active.len()).contains(&done);
        let applied = self.counters.applied;
        let mut clock = ApplyClock { now, spent: Duration::ZERO };
        for i in 0..done {
            if prefetches && i.is_multiple_of(PREFETCHED_SHARDS) {
                let first = self.shards[0].id.0;
                let next = self.touched[i..done].iter().map(|at| ShardId(first + *at as u32));
                self.prefetch(next, true);
            }
            let at = self.touched[i];
            self.shards[at].touched = false;
            if let Some(error) = &refusal {
                self.shards[at].refuse_incoming(error, accepts_space_freeing, &mut self.counters);
            } else if any_peer_full && self.shards[at].has_incoming() && self.is_majority_full(at) {
                self.shards[at].refuse_incoming(&ProposeError::NoSpace, true, &mut self.counters);
            }
            let before = self.counters.proposals;
            if is_busy && self.shards[at].may_collect() {
                sometimes!(proposals_collected);
                self.shards[at].submit_reads(now);
            } else {
                self.submit_within_memory(at, now);
            }
            self.meter.proposed(&self.shards[at], self.counters.proposals - before, now);
            self.send_messages(at);
            if i == 0 {
                // Wakes the connections before the log: the followers' writes are on the critical
                // path, and ours is not.
                self.connections.values().for_each(|connection| connection.flush());
            }
            self.store(at);
            self.apply(at, share, &mut clock);
            self.measure_memory(at);
            self.halt_stopped(at);
            self.meter.applied(&self.shards[at], clock.now, &self.commands.tracer);
            self.read_evicted(at);
            self.shards[at].return_outputs();
        }
        self.connections.values().for_each(|connection| connection.flush());
        let (appended, durable) = (self.storage.appended(), self.storage.wal().durable());
        self.meter.logged(appended, durable, now, &self.commands.tracer);
        if self.counters.applied > applied {
            self.commands.tracer.record("apply", None, clock.now - clock.spent, clock.now);
            self.meter.apply.record(clock.spent, 1);
        }
        self.maintain_after_turn();
        self.show(done);
        for i in 0..done {
            self.account(self.touched[i]);
            self.account_hook(self.touched[i], now);
            self.open_for_reads(self.touched[i]);
        }
        self.touched.drain(..done);
        self.settle_memory(now);
    }

    /// Applies a shard's committed entries for at most about `share`, and answers its reads.
    fn apply(&mut self, at: usize, share: Duration, clock: &mut ApplyClock) {
        let shard = &mut self.shards[at];
        let began = (shard.applied() < shard.raft.commit()).then(|| self.env.now());
        let has_more = shard.apply(&mut self.counters, || self.env.now(), share);
        if let Some(began) = began {
            clock.now = self.env.now();
            clock.spent += clock.now.saturating_sub(began);
        }
        if has_more {
            self.touch(at);
        }
    }

    /// Requests the evicted entries that a shard's followers or state machine need.
    fn read_evicted(&mut self, at: usize) {
        if !self.failed && self.shards[at].halted().is_none() {
            self.keep_offered(at);
            self.read_for_followers(at);
            self.read_for_machine(at);
        }
    }

    /// Evicts entries to meet the memory budget, and starts pending log reads and the next
    /// snapshot.
    fn maintain_after_turn(&mut self) {
        if self.failed {
            return;
        }
        self.evict();
        self.storage.summarize();
        self.maintain_log_early();
        self.take_up_offers();
        self.fetcher.start(&self.env);
        self.begin_snapshot();
    }

    /// Passes a shard's pending writes, and the messages that depend on them, to the log. Publishes
    /// leadership changes.
    fn store(&mut self, at: usize) {
        let shard = &mut self.shards[at];
        if self.failed || shard.halted().is_some() {
            return shard.discard_ready();
        }
        let runs = shard.take_unstored();
        self.storage.take_with_runs(shard.id, runs, &mut shard.ready);
        let offered = shard.ready.offered.take();
        let leadership_changed = shard.ready.soft_state.take().is_some();
        self.meter.elections_won +=
            u64::from(leadership_changed && shard.raft.role() == raft::Role::Leader);
        shard.end_transfers();
        // Until the new leader is known, clients should keep sending requests here, where they
        // wait.
        let wait = shard.raft.leader().is_none() && shard.raft.holds_clients();
        let leadership_changed = (leadership_changed || shard.unpublished) && !wait;
        shard.unpublished = wait;
        let fault = shard.ready.fault.take();
        if shard.ready.configuration.take().is_some() {
            self.publish_replicas(at);
        }
        if leadership_changed {
            self.publish_leadership(at);
        }
        if let Some(offered) = offered {
            self.on_offer(at, offered);
        }
        if let Some(fault) = fault {
            self.counters.faults += 1;
            let reason = format!(
                "a peer violated a Raft invariant: {fault}; either acknowledged data was lost, or \
                 two processes have the same node id"
            );
            self.halt(at, &reason);
        }
    }

    pub(crate) fn failure_text(&self) -> String {
        self.storage.wal().failure().map_or_else(String::new, |failure| failure.to_string())
    }
}

/// The input of a turn.
#[derive(Clone, Copy)]
struct Intake {
    commands: bool,
    /// Stop taking events once they concern enough shards.
    few_shards: bool,
}

/// The time that a turn has spent in state machines.
struct ApplyClock {
    /// The latest reading of the clock.
    now: Duration,
    spent: Duration,
}

/// Returns how long a connection may be silent before it counts as dead. Both sides send something
/// every heartbeat interval.
pub(crate) fn silence_max(config: &CoreConfig) -> Duration {
    SILENCE_TIMEOUTS * config.election_timeout
}

/// Queues a tick at each interval, for as long as the core's tasks live.
async fn tick<E: Env>(env: E, events: Rc<EventQueue>, interval: Duration) {
    loop {
        env.sleep(interval).await;
        events.push(Event::Tick);
    }
}
