//! [`Core`]: the event loop. It owns the components of a core, and calls them in the order that the
//! [module documentation](super) describes. This file has the path of a command.

mod changeover;
mod control;
mod metrics;
mod repairs;
mod setup;
mod upgrades;

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use coracle_base::ShardId;
use coracle_base::env::Env;
use coracle_raft::Envelope;
use coracle_wal::{Recovery, often};

use self::metrics::MetricsRequests;
use crate::call::answer::Answer;
use crate::core::admission::Admission;
use crate::core::cluster::comparisons::Comparisons;
use crate::core::cluster::membership::Membership;
use crate::core::cluster::peers::Peers;
use crate::core::cluster::publisher::Publisher;
use crate::core::cluster::stages::Reporter;
use crate::core::cluster::surveys::SurveyState;
use crate::core::commit_announcer::CommitAnnouncer;
use crate::core::config::CoreConfig;
use crate::core::event_queue::{Event, EventQueue};
use crate::core::inspect::metrics::Meter;
use crate::core::inspect::observe::Observer;
use crate::core::inspect::status;
use crate::core::job_pacer::JobPacer;
use crate::core::leadership::balancer::LeaderBalancer;
use crate::core::leadership::clock_guard::ClockGuard;
use crate::core::leadership::drain::Drain;
use crate::core::leadership::hang_detector::HangDetector;
use crate::core::leadership::hints::LeaderHints;
use crate::core::leadership::stall_detector::StallDetector;
use crate::core::lifecycle::created::LifecycleState;
use crate::core::lifecycle::healing::HealingState;
use crate::core::lifecycle::removals::{RemovalState, is_about_removal};
use crate::core::memory_guard::MemoryGuard;
use crate::core::receipts::{Receipt, Receipts};
use crate::core::replicas::ReplicaSet;
use crate::core::storage::log::CoreLog;
use crate::core::storage::scrub::Scrub;
use crate::core::storage::snapshots::Snapshots;
use crate::core::wake_gate::{WakeGate, Waking};
use crate::error::ProposeError;
use crate::intake::command::Command;
use crate::intake::command_queue::{CommandQueue, Request};
use crate::intake::mailbox::MailboxReceiver;
use crate::intake::status::CoreCounters;
use crate::limits::{APPLY_TURN_MAX, EVENTS_PER_SHARD_OF_TURN, QUICK_APPLY_MAX};
use crate::replica::hook::Room;
use crate::replica::round::Round;
use crate::replica::{Replica, Spared};
use crate::transport::acks::Expected;
use crate::transport::clocks::OwnClocks;
use crate::transport::cluster::Cluster;
use crate::transport::connection::{Messages, PeerConnection, PeerEvent};
use crate::transport::manager::ConnectionManager;
use coracle_shard::apply::lookahead::{DiskRoom, Pause};

/// A core, ready to run.
pub struct Core<E: Env> {
    env: E,
    config: CoreConfig,
    events: Rc<EventQueue>,
    commands: Rc<CommandQueue>,
    cluster: Rc<Cluster>,
    manager: Rc<ConnectionManager>,
    mailbox: MailboxReceiver,
    gate: WakeGate,
    log: CoreLog<E>,
    snapshots: Snapshots<E>,
    memory: MemoryGuard,
    replicas: ReplicaSet<E>,
    peers: Peers<E>,
    receipts: Receipts,
    announcer: CommitAnnouncer,
    membership: Membership<E>,
    leader_hints: LeaderHints,
    removals: RemovalState,
    healing: HealingState,
    /// `None` if it is off.
    scrub: Option<Scrub>,
    lifecycle: LifecycleState,
    surveys: SurveyState,
    stages: Reporter<E>,
    comparisons: Comparisons,
    changeovers: changeover::Changeovers,
    repairs: repairs::Repairs,
    drain: Drain,
    stall: StallDetector,
    clock: ClockGuard,
    hangs: HangDetector,
    jobs: JobPacer,
    last_tick: Option<Duration>,
    balancer: LeaderBalancer,
    publisher: Publisher,
    counters: CoreCounters,
    meter: Meter,
    metrics: MetricsRequests,
    recovery: Recovery,
    /// Inspects the core after each turn. `None` outside of tests.
    observer: Option<Box<dyn Observer>>,
}

impl<E: Env> Core<E> {
    /// Runs until the core is asked to stop. Then waits a bounded time for in-flight work and makes
    /// the log durable.
    pub async fn run(mut self) {
        let catalog = CatalogGuard(self.commands.clone());
        self.commands.is_starting.set(false);
        self.cluster.clock.begin(self.peers.company(), OwnClocks::read(&self.env));
        let ticks = tick(self.env.clone(), self.events.clone(), self.config.heartbeat_interval / 2);
        self.env.spawn(ticks);
        // The first tick elects the replicas that are sole voters, and starts the others' timers.
        self.events.push(Event::Tick);
        let mut stop_by: Option<Duration> = None;
        loop {
            poll_fn(|cx| self.poll_work(cx)).await;
            self.take_turns();
            if self.commands.stop.is_cancelled() {
                self.removals().on_stop();
                let deadline = self.env.now() + self.config.election_timeout;
                let deadline = *stop_by.get_or_insert(deadline);
                let idle = !self.has_pending_work()
                    && !self.log.storage.is_busy()
                    && !self.replicas.iter().any(Replica::is_busy);
                if idle || self.log.failed || self.env.now() >= deadline {
                    break;
                }
            }
            if self.has_pending_work() {
                // Yield for pending commands too, because other threads may send them continuously.
                self.env.yield_now().await;
            }
        }
        self.gate.refuse_all();
        self.commands.refuse_all();
        self.commands.local_reads.close_all();
        drop(catalog);
        self.snapshots.cancel.cancel();
        self.manager.close();
        self.log.storage.wal().close().await;
    }

    /// Returns true if commands, events or committed entries are pending.
    fn has_pending_work(&self) -> bool {
        let asked = !(self.commands.is_empty() && self.mailbox.0.is_empty());
        asked
            || self.gate.next().is_some()
            || !self.metrics.is_empty()
            || !(self.events.is_empty() && self.replicas.touched().is_empty())
    }

    /// Returns `Ready` when there is work for a turn.
    fn poll_work(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut ready = self.has_pending_work() || self.mailbox.0.poll_ready(cx);
        // Register the waker even if other work is ready. This is cheap and avoids lost wakeups.
        ready |= self.events.arrived.poll_take(cx).is_ready();
        if !self.log.failed && self.log.storage.is_busy() {
            ready |= self.log.storage.poll_progress(cx);
        }
        if ready { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Processes the queued commands and events. Events of many shards are split over several short
    /// turns. The other tasks wait meanwhile, so that these turns share their writes to the log and
    /// the connections.
    fn take_turns(&mut self) {
        let began = self.env.now();
        self.commands.calls.turn_began.set(began);
        let mut intake = Intake { commands: true, few_shards: true };
        while self.turn(intake) {
            let few_shards = self.env.now().saturating_sub(began) < APPLY_TURN_MAX;
            intake = Intake { commands: false, few_shards };
        }
        if !self.metrics.is_empty() {
            self.advance_metrics();
        }
        let (now, replicas) = (self.env.now(), &self.replicas);
        self.gate.settle(now, |shard| {
            let replica = &replicas[replicas.running(shard)?];
            replica.is_busy().then(|| replica.raft.commit())
        });
        self.meter.turn.record(now.saturating_sub(began), 1);
    }

    /// Runs one turn; see the module documentation. Returns true if the turn ended early with
    /// events still queued, so that another turn must follow at once.
    fn turn(&mut self, intake: Intake) -> bool {
        // Shards that are still scheduled from the last turn have slow state machines. Avoid short
        // turns then, because each would visit those shards again.
        let may_be_short = intake.few_shards && self.replicas.touched().is_empty();
        self.counters.turns += 1;
        self.check_storage();
        self.release_synced();
        self.log.storage.retry();
        if intake.commands {
            self.replicas.begin_turn();
            self.take_commands();
        }
        let is_short = self.take_events(may_be_short);
        often!(events_left_over, !self.events.is_empty());
        self.finish_turn();
        if self.surveys.is_active() || self.replicas.pacer().has_waiting() {
            self.resume_upgrades();
        }
        if let Some(pause) = self.replicas.resume_after_overruns() {
            self.wake_after(pause);
        }
        let log_failed = self.log.failed;
        let space = (self.log.lacks_space(), self.log.has_room_for_messages());
        self.peers.report_disk_space(space, log_failed);
        if self.drain.check(&self.env, self.config.core, &self.replicas, log_failed) {
            self.commands.stop.cancel();
        }
        status::publish_counters(&mut self.counters, &self.commands, &self.log, &self.replicas);
        if self.observer.is_some() {
            self.replicas.check_local_reads(log_failed);
        }
        is_short
    }

    /// Makes sure that a turn follows `pause`.
    fn wake_after(&self, pause: Duration) {
        let (env, arrived) = (self.env.clone(), self.events.arrived.clone());
        self.env.spawn(async move {
            env.sleep(pause).await;
            arrived.set();
        });
    }

    /// Reports to Raft which writes are durable, and sends the messages that waited for them.
    fn release_synced(&mut self) {
        while let Some(promise) = self.log.storage.next_synced() {
            let Some(slot) = self.replicas.running(promise.shard) else { continue };
            if let Some(mark) = promise.mark {
                self.replicas.on_durable(slot, mark);
            } else if self.replicas[slot].wants_log_read().is_some() {
                self.replicas.touch(slot); // the rewritten entries are now readable
            }
            for (to, message) in promise.messages {
                self.peers.send(slot, to, message, &mut self.replicas, &mut self.counters);
            }
        }
        self.receipts.release(self.log.storage.wal().durable(), &mut self.counters);
    }

    /// Handles the requests that were held, then those from other threads and from this core's tasks.
    fn take_commands(&mut self) {
        for _ in 0..self.config.limits.events_per_turn_max {
            let Some(shard) = self.gate.next() else { break };
            let requests = self.gate.release(self.waking(shard));
            requests.into_iter().for_each(|request| self.serve(request));
        }
        for _ in 0..self.config.limits.events_per_turn_max {
            let Some(command) = self.mailbox.0.take() else { break };
            self.on_request(Request::Command(command));
        }
        for _ in 0..self.config.limits.events_per_turn_max {
            let Some(request) = self.commands.pop() else { break };
            self.on_request(request);
        }
    }

    #[inline]
    fn on_request(&mut self, request: Request) {
        let Some(shard) = request.shard_to_wake().filter(|shard| *shard > ShardId::CATALOG) else {
            return self.serve(request);
        };
        if let Some(request) = self.gate.pass(shard, self.waking(shard), request) {
            self.serve(request);
        }
    }

    /// Returns `Some` if a request would wake `shard`, because its leader is here and quiescent.
    fn waking(&self, shard: ShardId) -> Option<Waking> {
        let replica = &self.replicas[self.replicas.slot_of(shard)?];
        (replica.raft.is_asleep() && replica.is_led_here()).then(|| Waking {
            commit: replica.raft.commit(),
            until: self.env.now() + self.config.election_timeout,
        })
    }

    #[inline]
    fn serve(&mut self, request: Request) {
        match request {
            Request::Command(command) => self.on_command(command),
            Request::Propose { shard, payload, answer } => {
                self.admission().propose(shard, payload, None, Answer::Pooled(answer));
            }
            Request::Round { shard, commands, shares_header, pass, responder } => {
                let round = Round { commands, shares_header, pass, responder };
                self.admission().propose_round(shard, round);
            }
            Request::Gate { shard, revoked, answer } => {
                let gate = self.admission().gate(shard, revoked);
                let _ = Answer::Pooled(answer).send(Ok(gate.encode()));
            }
            Request::ReadInOrder { shard, payload, answer } => {
                self.admission().read_in_order(shard, payload, Answer::Pooled(answer));
            }
            Request::Query { shard, payload, consistency, answer } => {
                self.admission().query(shard, payload, consistency, Answer::Pooled(answer));
            }
            Request::LeadingQuery { shard, payload, consistency, then } => {
                self.admission().leading_query(shard, payload, consistency, then);
            }
            Request::Feed { shard, read, answer } => {
                drop(answer.send(self.admission().remote_reader(shard, &read)));
            }
        }
    }

    #[inline]
    fn on_command(&mut self, command: Command) {
        match command {
            Command::Propose { shard, payload, answer } => {
                self.admission().propose(shard, payload, None, answer.into());
            }
            Command::ProposeRound { shard, calls, responder } => {
                let round =
                    Round { commands: calls.close(), shares_header: false, pass: None, responder };
                self.admission().propose_round(shard, round);
            }
            Command::ProposeBatch { shard, batch, pass, answer } => {
                self.admission().propose_batch(shard, batch, answer, pass);
            }
            Command::Query { shard, payload, consistency, answer } => {
                self.admission().query(shard, payload, consistency, answer.into());
            }
            other => self.on_control(other),
        }
    }

    #[inline]
    fn admission(&mut self) -> Admission<'_, E> {
        let Self { env, replicas, log, membership, meter, config, lifecycle, .. } = self;
        let (calls, created) = (&*self.commands.calls, &lifecycle.shards);
        Admission { env, replicas, log, membership, meter, calls, config, created }
    }

    /// Handles the queued events. With `may_be_short`, stops early once enough shards are scheduled
    /// for a visit. Returns true if it stopped early.
    fn take_events(&mut self, may_be_short: bool) -> bool {
        let mut left = self.config.limits.events_per_turn_max;
        let visits = (left / EVENTS_PER_SHARD_OF_TURN).max(2);
        let mut touched_max =
            if may_be_short { self.replicas.touched().len() + visits } else { usize::MAX };
        while left > 0 && !self.events.is_empty() {
            if self.replicas.touched().len() >= touched_max {
                often!(turn_short);
                return true;
            }
            match self.events.pop() {
                Some(Event::Peer(PeerEvent::Messages(frame))) => {
                    left -= self.on_messages(frame, left, touched_max);
                    continue;
                }
                Some(Event::Tick) => {
                    self.on_tick();
                    // A tick schedules all active leaders, so the remaining events add few visits
                    // to this turn.
                    touched_max = usize::MAX;
                }
                Some(event) => self.on_event(event),
                None => break,
            }
            left -= 1;
        }
        false
    }

    /// Handles at least one and at most `count_max` messages of a frame, until `touched_max` replicas
    /// wait for a visit. Returns their number, and queues the rest again.
    fn on_messages(&mut self, mut frame: Messages, count_max: usize, touched_max: usize) -> usize {
        let mut count = 1;
        while frame.handle_next(|connection, shard, envelope, number| {
            self.on_message(connection, shard, envelope, number)
        }) {
            if count == count_max || self.replicas.touched().len() >= touched_max {
                break;
            }
            count += 1;
            self.replicas.prefetch_for_messages(|later| frame.upcoming(later));
        }
        if frame.len() > 0 {
            self.events.put_back(frame);
        }
        count
    }

    /// Passes a peer's message to its replica. An append may have a `number` to acknowledge it by.
    #[inline]
    fn on_message(
        &mut self,
        connection: &Rc<PeerConnection>,
        shard: ShardId,
        envelope: &mut Envelope,
        number: Option<u64>,
    ) {
        let (from, message) = (connection.peer.node, &envelope.message);
        let Some(slot) = self.replicas.running(shard) else {
            return self.on_stray_message(connection, shard, message.clone());
        };
        if is_about_removal(message) {
            self.removals().on_message(slot, from, message);
            return self.lifecycle.ending.extend(self.removals.freed_created.drain(..));
        }
        // Track lag even for dropped messages, because a replica with a full disk falls behind.
        if let Some(request) = self.replicas[slot].observe_leader(message) {
            self.peers.send(slot, from, request, &mut self.replicas, &mut self.counters);
        }
        let is_behind = !envelope.runs.is_empty() && self.replicas[slot].refuses_entries();
        if is_behind || !self.log.accepts_message(&self.replicas[slot], &envelope.runs) {
            self.counters.messages_dropped += 1;
            return;
        }
        let numbered =
            number.and_then(|number| Some((number, Expected::of(message, &envelope.runs)?)));
        let Self { replicas, peers, counters, .. } = self;
        replicas.receive(slot, from, envelope, |shard| peers.send_messages(shard, counters));
        if let Some((number, reply)) = numbered
            && replicas[slot].take_reply(from, reply)
        {
            self.receipts.push(Receipt { connection: connection.clone(), number, shard, reply });
        }
    }

    /// Performs the pending work of the shards touched in this turn.
    fn finish_turn(&mut self) {
        let is_stopping = self.commands.stop.is_cancelled();
        let refusal = self.log.write_refusal(is_stopping);
        let accepts_space_freeing = refusal
            .as_ref()
            .is_some_and(|error| self.log.accepts_space_freeing(error, is_stopping));
        let any_peer_full = self.peers.is_any_full();
        // Read the clock after all of this turn's input, because lease reads are evaluated at this
        // time.
        let now = self.env.now();
        self.memory.collect_rooms(now, &self.config, &self.cluster, &self.peers);
        self.replicas.allow_rules(&self.cluster.view.borrow());
        // Shards that are touched from here on wait for the next turn.
        let done = self.replicas.touched().len();
        // Split the time budget so that slow state machines delay neither heartbeats nor other
        // shards.
        let share = self.replicas.share_turn(now);
        let is_collecting = self.meter.is_collecting();
        self.meter.note_turn(now, self.config.heartbeat_interval);
        let applied = self.counters.applied;
        let mut clock = ApplyClock { now, spent: Duration::ZERO, has_run_ahead: false };
        let mut held_workers = None;
        for i in 0..done {
            let slot = self.replicas.begin_visit(i);
            if self.replicas[slot].has_due_timers() {
                self.fire_timers(slot, now);
            }
            let (shard, counters) = (&mut self.replicas[slot], &mut self.counters);
            let on_full_disk = |shard: &Replica| match self.log.has_room_for_messages()
                && self.peers.have_room_for_messages(shard)
            {
                true => Spared::Messages,
                false => Spared::SpaceFreeing,
            };
            if shard.has_requests() {
                if let Some(error) = &refusal
                    && (is_stopping || !self.log.spares(shard, shard.incoming_bytes()))
                {
                    let spared =
                        if accepts_space_freeing { on_full_disk(shard) } else { Spared::Nothing };
                    shard.refuse_incoming(error, spared, counters);
                } else if any_peer_full
                    && shard.has_incoming()
                    && self.peers.is_majority_full(shard)
                {
                    shard.refuse_incoming(&ProposeError::NoSpace, on_full_disk(shard), counters);
                } else if shard.raft.needs_full_follower() {
                    let what = "a suspended replica of this shard has used up its share of the \
                        disk, and too few others are available";
                    shard.refuse_incoming(
                        &ProposeError::Overloaded(what),
                        Spared::Nothing,
                        counters,
                    );
                } else {
                    shard.note_disk_room(DiskRoom::Enough);
                }
                if shard.reads_want_marker()
                    && refusal.is_none()
                    && !self.peers.is_majority_full(shard)
                {
                    shard.mark_for_reads();
                }
                let before = counters.proposals;
                if is_collecting && shard.may_collect() {
                    often!(proposals_collected);
                    shard.submit_except_proposals(now);
                } else {
                    self.memory.submit(slot, shard, now, counters);
                }
                self.meter.proposed(shard, counters.proposals - before, now);
            }
            // Small commands can have large outcomes, so the disks may have filled since they were admitted.
            if shard.raft.first_held().is_some()
                && (self.log.is_full() || any_peer_full && self.peers.is_majority_full(shard))
            {
                shard.note_disk_room(on_full_disk(shard).disk_room());
            }
            if shard.durable.is_none() && shard.may_run_held() {
                self.run_held(slot, share, &mut clock);
            }
            let (shard, counters) = (&mut self.replicas[slot], &mut self.counters);
            if let Some(durable) = &shard.durable {
                if held_workers.is_none() {
                    held_workers.insert(durable.worker.host().workers.clone()).hold(true);
                }
                self.snapshots.exports.visit(shard);
            }
            shard.raft.send_noops(&mut shard.ready);
            self.peers.send_messages(shard, counters);
            if i == 0 {
                // Wake the connection tasks before the log task: the followers' writes are on the
                // critical path of a commit, and the leader's write is not.
                self.peers.flush();
            }
            self.store(slot);
            self.apply(slot, share, &mut clock);
            self.memory.measure(slot, &self.replicas[slot]);
            self.replicas[slot].note_limit();
            self.check_machine(slot, now);
            self.meter.applied(&mut self.replicas[slot], clock.now, &self.commands.calls.tracer);
            self.read_evicted(slot);
            self.announcer.note(&mut self.replicas[slot], now);
            self.replicas[slot].return_outputs();
        }
        held_workers.inspect(|workers| workers.hold(false));
        let Self { env, replicas, peers, log, counters, .. } = self;
        self.receipts
            .seal(&mut log.storage, |shard| !log.failed && replicas.running(shard).is_some());
        self.announcer.announce(env, (now, self.meter.is_busy(now)), (replicas, peers), counters);
        self.peers.flush();
        let (appended, durable) = (self.log.storage.appended(), self.log.storage.wal().durable());
        self.meter.logged(appended, durable, now, &self.commands.calls.tracer);
        // A leader also spends this time on the commands that it runs ahead of the commit.
        if self.counters.applied > applied || clock.has_run_ahead {
            self.commands.calls.tracer.record("apply", None, clock.now - clock.spent, clock.now);
            self.meter.apply.record(clock.spent, 1);
        }
        self.maintain_after_turn();
        self.end_visits(done, now);
    }

    /// Fires a group of a shard's due timers. They may use the same reserves as messages.
    fn fire_timers(&mut self, slot: usize, now: Duration) {
        let (mut room, mut refuses_data) = (self.room_for(slot), false);
        let Self { replicas, log, peers, memory, .. } = self;
        let (shards, shard) = (replicas.len(), &mut replicas[slot]);
        if room == Room::Short {
            let in_memory = shard.durable.is_none();
            let lacks_disk = log.is_full() || peers.is_majority_full(shard);
            refuses_data = lacks_disk || in_memory && memory.is_full_of_data(shard);
            let has_disk = !lacks_disk
                || log.has_room_for_timers(shard, shards) && peers.have_room_for_messages(shard);
            if has_disk && (!in_memory || memory.has_reserve(shard)) {
                room = Room::Enough;
            }
        }
        shard.fire_timers(room, refuses_data, now);
    }

    /// Returns the room for the entries that a shard appends by itself.
    fn room_for(&self, slot: usize) -> Room {
        let (shard, is_stopping) = (&self.replicas[slot], self.commands.stop.is_cancelled());
        let lacks_memory = shard.durable.is_none() && self.memory.is_full(shard);
        let is_full = lacks_memory || self.peers.is_majority_full(shard);
        match self.log.write_refusal(is_stopping) {
            _ if shard.raft.needs_full_follower() => Room::None,
            Some(error) if !self.log.accepts_space_freeing(&error, is_stopping) => Room::None,
            None if !is_full => Room::Enough,
            _ => Room::Short,
        }
    }

    /// Ends a turn that has visited the first `done` touched replicas.
    fn end_visits(&mut self, done: usize, now: Duration) {
        if let Some(mut observer) = self.observer.take() {
            let changed = self.replicas.take_changed(done);
            observer.after_turn(&self.inspect().view(Some(&changed)));
            self.observer = Some(observer);
        }
        let log_failed = self.log.failed;
        for i in 0..done {
            let slot = self.replicas.touched()[i];
            self.update_schedules(slot, now);
            if !log_failed {
                self.replicas.open_for_reads(slot);
            }
        }
        self.replicas.end_visits(done);
        let room = self.memory.settle(now, self.config.core, &self.replicas);
        self.peers.report_memory_room(room, now, log_failed);
        self.memory.retry_deferred(now, &self.counters, &mut self.replicas);
    }

    /// Updates the tick schedule, quiescence digests and hook schedule for a replica that may have
    /// changed.
    #[inline]
    fn update_schedules(&mut self, slot: usize, now: Duration) {
        if !self.replicas[slot].ticking {
            self.replicas.shrink_inactive(slot, &mut self.log.storage);
        }
        self.peers.update_digests(&mut self.replicas[slot]);
        if self.replicas[slot].hook.is_some() {
            self.replicas.reschedule_hook(slot, now);
        }
    }

    /// Gives the entries that a leader in memory holds their outcomes, for at most about `share`.
    fn run_held(&mut self, slot: usize, share: Duration, clock: &mut ApplyClock) {
        let shard = &mut self.replicas[slot];
        let (room, began) = (self.memory.room_for_outcomes(slot, shard), self.env.now());
        let before = (shard.raft.first_held(), shard.raft.last_index());
        let ran = shard.run_held(room, &mut self.counters, || self.env.now(), (began, share));
        clock.now = self.env.now();
        let spent = clock.now.saturating_sub(began);
        clock.spent += spent;
        clock.has_run_ahead = true;
        shard.charge(began, clock.now, share);
        shard.runs_quickly = spent <= QUICK_APPLY_MAX && !shard.has_overrun();
        self.memory.note_outcomes(slot, shard, &ran, clock.now);
        // After a withdrawal, no commit may be left that would cause a visit for the later requests.
        let is_obstructed = matches!(ran.pause, Some(Pause::Obstructed(..) | Pause::Futile(_)));
        let has_advanced = before != (shard.raft.first_held(), shard.raft.last_index());
        if is_obstructed || has_advanced && shard.may_run_held() {
            self.replicas.touch(slot);
        }
    }

    /// Passes a shard's pending writes, and the messages that depend on them, to the log.
    fn store(&mut self, slot: usize) {
        let shard = &mut self.replicas[slot];
        if self.log.failed || shard.halted().is_some() {
            return shard.discard_ready();
        }
        let runs = shard.take_unstored();
        self.log.storage.take_with_runs((shard.id, &mut shard.log_slots), runs, &mut shard.ready);
        if shard.has_changes() {
            self.publish_changes(slot);
        }
    }

    /// Applies a shard's committed entries, and answers its reads, each for at most about `share`.
    fn apply(&mut self, slot: usize, share: Duration, clock: &mut ApplyClock) {
        let shard = &mut self.replicas[slot];
        let before = shard.applied();
        let has_calls = before < shard.raft.commit() || shard.queries() > 0;
        let began = if has_calls { self.env.now() } else { clock.now };
        let mut has_more = shard.apply(&mut self.counters, || self.env.now(), (began, share));
        if has_calls {
            clock.now = self.env.now();
            shard.charge(began, clock.now, share);
        }
        if shard.applied() > before {
            let spent = clock.now.saturating_sub(began);
            clock.spent += spent;
            shard.applies_quickly = spent <= QUICK_APPLY_MAX && !shard.has_overrun();
            has_more |= shard.may_run_held();
            shard.trim_lookahead();
        }
        shard.tend_lookahead();
        if shard.is_upgrading() {
            self.advance_upgrade(slot);
        }
        let shard = &mut self.replicas[slot];
        if shard.durable.is_some()
            && self.jobs.admit(shard)
            && let Some(job) = shard.start_job(&|| self.cluster.clock.read(&self.env))
        {
            self.hangs.watch(shard.id);
            self.jobs.note_start();
            let done = self.events.report(Event::JobDone);
            self.env.spawn(async move { done.send(job.await) });
        }
        if has_more {
            self.replicas.touch(slot);
        }
    }

    /// Requests the evicted entries that a shard's followers or state machine need.
    fn read_evicted(&mut self, slot: usize) {
        if !self.log.failed && self.replicas[slot].halted().is_none() {
            self.snapshots.pin_offered(&mut self.replicas[slot]);
            if !self.replicas[slot].ready.fetches.is_empty() {
                self.old_entries().read_for_followers(slot);
            }
            if self.replicas[slot].wants_log_read().is_some() {
                let result = self.old_entries().read_for_machine(slot);
                self.halt_on(result);
            }
        }
    }

    /// Evicts entries to meet the memory budget, and starts pending log reads and the next
    /// snapshot.
    fn maintain_after_turn(&mut self) {
        if self.log.failed {
            return;
        }
        self.replicas.evict(&mut self.log.storage);
        self.log.storage.summarize();
        if self.log.expedite_maintenance() {
            self.maintain_log(self.env.now());
        }
        self.snapshots.start_queued_pulls(&self.replicas);
        self.log.fetcher.start(&self.env);
        let now = self.env.now();
        for _ in 0..self.snapshots.scheduler.count() {
            let Some(shard) = self.snapshots.scheduler.next() else { break };
            let result = self.snapshots.begin(shard, now, &mut self.replicas, &mut self.counters);
            self.halt_on(result);
        }
    }
}

/// Closes the catalog's port, even if a running core is dropped. The port and the queue refer to each other.
struct CatalogGuard(Rc<CommandQueue>);

impl Drop for CatalogGuard {
    fn drop(&mut self) {
        self.0.catalog.take();
    }
}

/// Selects which commands and events a turn processes.
#[derive(Clone, Copy)]
struct Intake {
    commands: bool,
    /// Whether the turn stops taking events once enough shards are scheduled for a visit.
    few_shards: bool,
}

/// The time that a turn has spent in state machines.
struct ApplyClock {
    /// The latest reading of the clock.
    now: Duration,
    spent: Duration,
    has_run_ahead: bool,
}

/// Queues a tick at each interval, for as long as the core's tasks live.
async fn tick<E: Env>(env: E, events: Rc<EventQueue>, interval: Duration) {
    loop {
        env.sleep(interval).await;
        events.push(Event::Tick);
    }
}
