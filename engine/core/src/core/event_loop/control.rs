//! The work of a [`Core`] besides replication: operators' commands, ticks, the results of background
//! tasks, and failures. Each goes to the component that owns it.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::ShardId;
use coracle_base::env::Env;
use coracle_raft as raft;
use coracle_raft::Message;
use coracle_wal::AlignedBuf;

use super::Core;
use crate::core::event_queue::Event;
use crate::core::inspect::status::{self, Inspector};
use crate::core::lifecycle::created::Lifecycle;
use crate::core::lifecycle::healing::Healing;
use crate::core::lifecycle::removals::Removals;
use crate::core::replicas::Halt;
use crate::core::storage::checks::{Check, Checker, Purpose};
use crate::core::storage::old_entries::OldEntries;
use crate::error::AdminError;
use crate::intake::command::{Command, CreatedCommand};
use crate::intake::events::ClusterEvent;
use crate::replica::Replica;
use crate::replica::durable::JobDone;
use crate::transport::clocks::OwnClocks;
use crate::transport::connection::{PeerConnection, PeerEvent};
use crate::transport::view::MemberUpdate;
use crate::transport::wire::Topic;

impl<E: Env> Core<E> {
    /// Stops serving if the log has failed.
    pub(super) fn check_storage(&mut self) {
        let Some(failure) = self.log.storage.wal().failure() else { return };
        let reason = failure.to_string();
        if !std::mem::replace(&mut self.log.failed, true) {
            let core = self.config.core;
            coracle_wal::log_error!(%core, "the log failed, this core stops serving: {reason}");
            self.commands.local_reads.close_all();
            self.publisher.notify(|| ClusterEvent::LogFailed { core, reason: reason.clone() });
            self.manager.close();
            self.publisher.clear_leaders(&self.replicas);
            // The core gets no more ticks, so its leaders would never notice that they are alone.
            for slot in 0..self.replicas.len() {
                let replica = &mut self.replicas[slot];
                if replica.halted().is_none() {
                    replica.raft.resign(&mut replica.ready);
                    self.replicas.touch(slot);
                }
            }
        }
        self.replicas.iter_mut().for_each(|shard| shard.fail(&reason));
    }

    pub(super) fn on_control(&mut self, command: Command) {
        match command {
            Command::Propose { .. }
            | Command::ProposeRound { .. }
            | Command::ProposeBatch { .. }
            | Command::Query { .. } => unreachable!("the turn handles these itself"),
            Command::Reconfigure { shard, change, answer } => {
                self.admission().reconfigure(shard, change, answer);
            }
            Command::Transfer { shard, to, answer } => self.admission().transfer(shard, to, answer),
            Command::Status { shard, answer } => self.admission().confirm_status(shard, answer),
            Command::Snapshot { shard, answer } => {
                let log_failure = self.log.failed.then(|| self.log.failure_text());
                self.snapshots.on_request(shard, answer, log_failure, &self.replicas);
            }
            Command::Verify { shard, timeout, answer } => {
                match self.admission().admit_own_entry(shard) {
                    Ok(slot) => {
                        self.replicas.touch(slot);
                        let deadline = self.env.now().saturating_add(timeout);
                        self.comparisons.verify(&mut self.replicas[slot], deadline, answer);
                    }
                    Err(error) => drop(answer.send(Err(AdminError::of_comparison(error)))),
                }
            }
            Command::Copy { .. } if self.log.failed => {}
            Command::Copy { shard, parts } => self.snapshots.copy(shard, parts, &mut self.replicas),
            Command::Label { shard, name } => {
                if let Ok(slot) = self.admission().admit_own_entry(shard) {
                    self.replicas.touch(slot);
                    self.replicas[slot].label(&name);
                }
            }
            Command::CheckMachines => self.healing().check_machines(),
            Command::CoreStatus { only, answer } => {
                let (drained, stalled) = (self.drain.is_requested(), self.stall.is_stalled());
                let _ = answer.send(self.inspect().status(only.as_deref(), drained, stalled));
            }
            Command::Metrics { with_sizes, answer } => self.metrics.push(with_sizes, answer),
            Command::Stages { .. } if self.log.failed => {}
            Command::Stages { repeats_trials, answer } => {
                drop(answer.send(self.report_stages(repeats_trials)));
            }
            Command::Exclude { shards, version, answer } => self.exclude(shards, version, answer),
            Command::Trace { shortest, answer } => {
                drop(answer.send(self.commands.calls.tracer.restart(shortest, self.env.now())));
            }
            Command::Members(answer) => drop(answer.send(self.membership.member_statuses())),
            Command::Placement(answer) => {
                let placement = self.inspect().placement(&self.lifecycle.shards, self.declines());
                drop(answer.send(placement));
            }
            Command::Created(command) => self.on_created_command(command),
            Command::Balancer(call) => match self.commands.balancer() {
                Some(balancer) => balancer.call(*call),
                None => call.refuse(AdminError::ShuttingDown),
            },
            Command::Locate { shards, answer } => drop(answer.send(self.membership.locate(shards))),
            Command::Subscribe(source) => self.publisher.subscribers.add(source),
            Command::Set { setting, answer } => {
                let Self { config, commands, replicas, snapshots, .. } = self;
                let result = status::apply_setting(setting, config, commands, replicas, snapshots);
                let _ = answer.send(result);
            }
            Command::Drain(answer) => {
                self.drain.begin(answer, self.env.now(), &self.config, &mut self.replicas);
                if !self.log.failed {
                    self.replicas.transfer_leaders();
                }
            }
            Command::Undrain(answer) => drop(answer.send(self.undrain())),
            Command::Stop => self.commands.stop.cancel(),
            Command::NoteLeader { shard, term, leader } => {
                self.cluster.view.borrow_mut().replace_leader(shard, term, leader);
            }
            Command::NoteReplicas { shard, nodes } => {
                self.cluster.view.borrow_mut().replicas.note(shard, nodes);
            }
            Command::UpdateMembers(update) => self.on_members(update),
        }
    }

    fn on_created_command(&mut self, command: CreatedCommand) {
        match command {
            CreatedCommand::Update(update, answer) => {
                self.lifecycle().on_update(&update);
                self.commands.created_shards.set(self.lifecycle.shards.count(self.config.core));
                let _ = answer.send(());
            }
            CreatedCommand::FoundCatalog(answer) => {
                // A fence has halted only the replicas that existed at the time.
                if !self.membership.is_fenced() {
                    self.lifecycle().found_catalog();
                }
                let _ = answer.send(());
            }
            CreatedCommand::Import(..) if self.membership.is_fenced() => {}
            CreatedCommand::Import(import, answer) => {
                drop(answer.send(self.lifecycle().import(*import)));
            }
            CreatedCommand::Presence(shard, answer) => {
                drop(answer.send(self.lifecycle().presence(shard)));
            }
            CreatedCommand::Known(answer) => {
                let shards = &self.lifecycle.shards;
                drop(
                    answer.send((shards.ids(self.config.core), shards.directory.highest_factor())),
                );
            }
            CreatedCommand::HasUsedMail(answer) => {
                let _ = answer.send(self.replicas.iter().any(Replica::may_have_used_mail));
            }
            CreatedCommand::Capacity(answer) => {
                let versions = self.lifecycle.shards.versions.clone();
                let _ = answer.send(self.inspect().capacity(self.declines(), versions));
            }
        }
    }

    fn on_members(&mut self, update: Arc<MemberUpdate>) {
        let Self { membership, snapshots, replicas, publisher, .. } = self;
        let updated = membership.update(update, &snapshots.store, replicas, publisher);
        if let Some(reason) = &updated.fence {
            (0..self.replicas.len()).for_each(|slot| self.halt(slot, reason));
        }
        self.membership.reconnect(&updated.moved, &self.peers);
    }

    /// Handles an event of one of the core's other tasks.
    pub(super) fn on_event(&mut self, event: Event) {
        let Self { config, replicas, log, snapshots, peers, publisher, counters, .. } = self;
        match event {
            Event::Peer(PeerEvent::Messages(_)) | Event::Tick => {
                unreachable!("the turn handles these itself")
            }
            Event::MayAnnounce => self.announcer.resume(),
            Event::Peer(PeerEvent::Connected(connection)) if log.failed => {
                connection.close();
            }
            Event::Peer(PeerEvent::Connected(connection)) => {
                self.membership.send_member_table(&connection);
                self.leader_hints.on_connected(&connection, &self.cluster, replicas, publisher);
                let node = connection.peer.node;
                peers.on_connected(connection, config, replicas, publisher);
                self.comparisons.remind(node, replicas, peers);
            }
            Event::Peer(PeerEvent::Disconnected(connection)) => {
                peers.on_disconnected(&connection, replicas, publisher);
            }
            Event::Peer(PeerEvent::Notes(connection)) => self.on_notes(&connection),
            Event::Peer(PeerEvent::Room(connection)) => {
                peers.on_room(&connection, replicas, counters)
            }
            Event::LogRead(read) => {
                let result = self.old_entries().on_log_read(*read);
                self.halt_on(result);
            }
            Event::SnapshotProgress(shard) => replicas.resume_applying(*shard),
            Event::SnapshotCollected(shard) => snapshots.scheduler.release(*shard),
            Event::SnapshotTaken(taken) => {
                snapshots.on_taken(&taken, replicas, log.storage.wal(), publisher, counters);
                if taken.result.is_ok() {
                    log.note_snapshot(taken.id.shard);
                    if snapshots.scheduler.count() == 0 {
                        log.note_last_snapshot();
                    }
                }
            }
            Event::SnapshotPulled(pulled) => {
                snapshots.on_pulled(*pulled, replicas, log.storage.wal());
            }
            Event::SnapshotRestored(restored) => {
                let shard = restored.manifest.id.shard;
                if snapshots.on_restored(*restored, replicas, &log.fetcher, publisher, counters) {
                    log.note_snapshot(shard);
                }
            }
            Event::EntriesWanted(wanted) => self.old_entries().read_for_fold(*wanted),
            Event::JobDone(done) => self.on_job_done(*done),
            Event::StateRead(shard) => {
                replicas.running(*shard).into_iter().for_each(|slot| replicas.touch(slot));
            }
            Event::Checked(_) if log.failed => {}
            Event::Checked(check) => self.advance_checks(Some(*check)),
            Event::MachineOpened(opened) => self.lifecycle().on_opened(*opened),
            Event::MachineReopened(shard) => self.healing().on_reopened(*shard),
            Event::NodeStages(reply) => self.surveys.barrier.on_reply(config.node, *reply),
            Event::FilesDeleted(is_done) => {
                self.lifecycle().on_files_deleted(*is_done);
                self.healing().state.note_deletion(*is_done);
            }
        }
    }

    /// Continues the check whose step has `ended`, or else starts those that are due.
    fn advance_checks(&mut self, ended: Option<Check>) {
        let Self { env, events, replicas, snapshots, .. } = self;
        let checker = &mut Checker { env, events, replicas, snapshots };
        let last_copies = &mut self.removals.last_copies;
        match (ended, &mut self.scrub) {
            (Some(check), Some(scrub)) if check.purpose == Purpose::Scrub => {
                scrub.on_step(check, checker, last_copies);
            }
            (Some(check), _) => last_copies.on_step(check, checker),
            (None, scrub) => {
                last_copies.advance(checker);
                scrub.iter_mut().for_each(|scrub| scrub.advance(checker));
            }
        }
    }

    /// Handles what a peer has sent about its state machines.
    fn on_notes(&mut self, connection: &Rc<PeerConnection>) {
        let (from, now) = (connection.peer.node, self.env.now());
        let mut has_replies = false;
        for note in connection.notes_in.take() {
            if self.surveys.barrier.on_note(&self.env, &self.config, connection, note) {
                continue;
            }
            let Some(slot) = self.replicas.slot_of(note.shard) else { continue };
            let replica = &self.replicas[slot];
            match note.topic {
                // A program that cannot run the shard must remain free to go back.
                Topic::VersionQuery { .. } if !replica.has_replayed() => {}
                Topic::State(index, Some(_)) if replica.out_of_service().is_some() => {
                    self.peers.send_note(from, replica, Topic::State(index, None));
                }
                Topic::VersionQuery { round } => {
                    connection.send_note(self.survey_reply(slot, round));
                    has_replies = true;
                }
                Topic::VersionReply { round } | Topic::RehearsingReply { round } => {
                    self.surveys().on_reply(slot, from, note, round);
                }
                Topic::StepApplied(index) => {
                    if self.replicas[slot].on_step_report(from, index) {
                        self.replicas.touch(slot);
                    }
                }
                Topic::RebuildRequest => self.healing().on_request(slot, from),
                Topic::RebuildPermit => self.healing().on_permit(slot, from),
                topic @ Topic::State(..) => {
                    self.comparisons.receive(replica, (from, note.version), topic, now);
                    self.comparisons.advance(self.config.node, &self.replicas, &self.peers, now);
                    self.peers.flush_notes();
                }
                topic @ Topic::Verified(_) => {
                    self.comparisons.receive(replica, (from, note.version), topic, now);
                    self.repairs.note_verified(note.shard);
                    // The visit restores the priority of a replica that was outvoted.
                    if replica.raft.has_bad_files() {
                        self.replicas.touch(slot);
                    }
                }
                topic => self.comparisons.receive(replica, (from, note.version), topic, now),
            }
        }
        if has_replies {
            connection.flush_notes();
        }
    }

    fn on_job_done(&mut self, mut done: JobDone) {
        self.jobs.note_end();
        let Some(slot) = self.replicas.slot_of(done.shard) else { return };
        self.replicas.touch(slot);
        if let Some(time) = done.apply_time() {
            let now = self.env.now();
            self.meter.apply.record(time, 1);
            self.commands.calls.tracer.record(
                "apply",
                Some(done.shard),
                now.saturating_sub(time),
                now,
            );
        }
        let shard = &mut self.replicas[slot];
        if let Some(digest) = shard.start_digest(&mut done) {
            let (id, read) = (shard.id, self.events.report(Event::StateRead));
            self.env.spawn(async move {
                digest.await;
                read.send(id);
            });
        }
        if let Some(view) = shard.end_job(done, &mut self.counters) {
            self.snapshots.exports.on_view(shard, view, self.snapshots.store.cluster());
        }
        if let Some(durable) = &shard.durable {
            self.snapshots.note_shared_bytes(shard.id, durable.worker.status().disk.shared_bytes);
        }
        // Under load the next job starts before any tick, so this is the hook's only chance.
        let is_urgent = shard.is_firing() || shard.mail_usage().has_misfits;
        let is_wanted = shard.take_missed_hook() || is_urgent && !self.commands.stop.is_cancelled();
        if is_wanted && shard.call_hook(self.env.now(), shard.unix_ms()) {
            self.counters.hook_calls += 1;
        }
    }

    /// Handles a message for a shard that has no running replica on this core.
    #[cold]
    pub(super) fn on_stray_message(
        &mut self,
        connection: &PeerConnection,
        shard: ShardId,
        message: Message,
    ) {
        let from = connection.peer.node;
        if !shard.is_fixed() {
            self.lifecycle().on_stray_message(shard, from, message);
        } else if !self.replicas.hosts(shard) {
            tracing::debug!(peer = %connection.peer, %shard, "message for a shard that is not on this core");
        } else if let Message::Append(_) | Message::Heartbeat(_) = message {
            // The replica does not run, but its clients can still be redirected.
            self.publisher.publish_leader(shard, message.term(), Some(from));
        }
    }

    /// Lets a drained core lead again, unless it declines for another reason. Returns false if it is stopping.
    fn undrain(&mut self) -> bool {
        if self.commands.stop.is_cancelled() || self.drain.precedes_stop() || self.log.failed {
            return false;
        }
        if self.drain.undo(self.config.core, &self.replicas) && !self.declines() {
            self.replicas.stop_declining();
        }
        true
    }

    pub(super) fn on_tick(&mut self) {
        let now = self.env.now();
        if self.log.failed {
            return;
        }
        // Ticks are due twice per heartbeat interval.
        let gap = now.saturating_sub(self.last_tick.replace(now).unwrap_or(now));
        let lateness = gap.saturating_sub(self.config.heartbeat_interval);
        let timeout = self.config.election_timeout;
        self.replicas.adapt_pace(!lateness.is_zero(), timeout, |grace| {
            self.peers.adapt_grace(grace, lateness, timeout);
        });
        self.stall.excuse(lateness);
        self.lifecycle().advance();
        self.healing().on_tick();
        self.log.storage.wal().retry_space();
        self.log.check_free_space(now, self.config.cores, &self.snapshots);
        self.maintain_log(now);
        for shard in self.snapshots.installer.due_again(now) {
            let result = self.snapshots.retry_restore(shard, &mut self.replicas);
            self.halt_on(result);
        }
        let Self { env, config, log, replicas, peers, publisher, counters, .. } = self;
        peers.check_liveness(now, config, replicas);
        // Announcements need room on a link, whereas queries for the time may use its reserve. In the other
        // order, those could take that room in every tick.
        self.leader_hints.exchange(now, config, peers, replicas, publisher);
        let is_drained = self.drain.is_requested();
        let declines_anyway = is_drained || self.stall.is_stalled();
        self.clock.check(OwnClocks::read(env), config, declines_anyway, peers, replicas);
        let send = |shard: &mut Replica| peers.send_messages(shard, counters);
        replicas.tick((now, timeout), self.meter.is_busy(now), send);
        replicas.call_hooks(now, counters);
        self.hangs.check(gap - lateness, replicas);
        self.jobs.on_tick(gap, replicas);
        let declines_anyway = is_drained || self.clock.declines();
        self.stall.check(now, config, &log.storage, declines_anyway, replicas, publisher);
        if self.drain.is_in_progress() && !replicas.transfer_leaders() {
            self.drain.extend(now, config, replicas);
        }
        let may_balance = config.spread_leaders && !declines_anyway && !self.stall.is_stalled();
        if may_balance && self.balancer.begin_round(env, now, config, replicas) {
            self.balancer.run_round(peers, replicas, counters);
        }
        self.membership.maintain(config, &log.storage, peers, replicas);
        self.membership.check_formed(&log.storage, replicas);
        self.removals().on_tick(now);
        self.memory.correct_estimates(now, &self.replicas);
        self.advance_checks(None);
        self.surveys().on_tick();
        self.advance_changeovers(now);
        self.advance_repairs(now);
        self.comparisons.advance(self.config.node, &self.replicas, &self.peers, now);
        self.peers.flush_notes();
        // Shrink the queues that grew in a burst. Doing this every turn would cost too much under
        // load.
        self.events.shrink();
        self.commands.shrink();
        self.log.storage.give_back();
        self.receipts.give_back();
        self.peers.connections().for_each(PeerConnection::give_back);
        self.replicas.shrink();
        AlignedBuf::give_back();
        coracle_base::collections::buffer::release_unused();
        self.commands.feed_lanes.cache.on_tick(now);
        self.publisher.resend_updates(self.replicas.fixed());
    }

    pub(super) fn maintain_log(&mut self, now: Duration) {
        let Self { config, replicas, snapshots, counters, .. } = self;
        self.log.maintain(now, config, replicas, snapshots, counters);
    }

    /// Acts on a change of a shard's leader or members, on a snapshot offer, and on a fault.
    #[cold]
    pub(super) fn publish_changes(&mut self, slot: usize) {
        let shard = &mut self.replicas[slot];
        let offered = shard.ready.offered.take();
        let leadership_changed = shard.ready.soft_state.take().is_some();
        self.meter.elections_won +=
            u64::from(leadership_changed && shard.raft.role() == raft::Role::Leader);
        shard.end_transfers();
        // During a leadership transfer, do not publish "no leader". Clients then keep sending
        // requests to this replica, which holds them until the new leader is known.
        let wait = shard.raft.leader().is_none() && shard.raft.holds_clients();
        let leadership_changed = (leadership_changed || shard.unpublished) && !wait;
        shard.unpublished = wait;
        let fault = shard.ready.fault.take();
        if shard.ready.configuration.take().is_some() {
            self.leader_hints.on_members(shard, &self.cluster, &mut self.publisher);
            self.publisher.publish_members(shard);
            self.removals.last_copies.on_members(shard);
        }
        if leadership_changed {
            shard.interrupt_readers();
            self.leader_hints.on_leadership(shard, &self.cluster, &mut self.publisher);
        }
        if let Some(offered) = offered {
            self.snapshots.on_offer(shard, offered);
        }
        if leadership_changed {
            self.survey_versions(slot);
        }
        if let Some(fault) = fault {
            self.counters.faults += 1;
            let reason = format!(
                "a peer violated a Raft invariant: {fault}; either acknowledged data was lost, or \
                 two processes have the same node id"
            );
            self.halt(slot, &reason);
        }
    }

    /// Halts one replica. Another replica may take over as leader.
    pub(super) fn halt(&mut self, slot: usize, reason: &str) {
        self.replicas[slot].halt(reason);
        self.commands.local_reads.close(self.replicas[slot].id);
        self.snapshots.exports.end(self.replicas[slot].id);
        self.update_schedules(slot, self.env.now());
        self.publisher.publish_halt(&self.replicas[slot], reason);
        self.leader_hints.on_halt(&self.replicas[slot], &self.cluster, &mut self.publisher);
    }

    /// Halts a replica if a component has asked for it.
    pub(super) fn halt_on(&mut self, result: Result<(), Halt>) {
        if let Err(Halt { slot, reason }) = result {
            self.halt(slot, &reason);
        }
    }

    /// Publishes the digests of a replica's state machine. Halts or suspends the replica if the
    /// machine has panicked or met unreadable data. The machine is not called after either, so no
    /// result of the failed entry or request reaches a client.
    ///
    /// Call this after passing the turn's writes to the log. After a start, the log index already
    /// assumes that they are stored.
    pub(super) fn check_machine(&mut self, slot: usize, now: Duration) {
        if let Some(version) = self.replicas[slot].take_new_version() {
            self.lifecycle.shards.note_version(&self.config, self.replicas[slot].id, version);
            self.note_final(slot, version);
        }
        let replica = &self.replicas[slot];
        let (shard, machine) = (replica.id, replica.machine());
        if replica.halted().is_some() {
            return;
        }
        if machine.has_findings() && self.comparisons.publish(replica, &self.peers, now) {
            self.comparisons.advance(self.config.node, &self.replicas, &self.peers, now);
            self.peers.flush_notes();
        }
        if let Some(reason) = machine.stopped().map(str::to_owned) {
            // Its node still responds, so the followers of a crowded core would wait for long.
            let replica = &mut self.replicas[slot];
            replica.raft.abdicate(&mut replica.ready);
            self.peers.send_messages(replica, &mut self.counters);
            return self.halt(slot, &reason);
        }
        if let Some(failure) = replica.failure() {
            self.healing.note(shard, failure, now);
            self.snapshots.exports.end(shard);
        }
        let is_ready =
            || if replica.durable.is_some() { replica.has_replayed() } else { replica.has_state() };
        match (machine.suspended(), replica.suspended()) {
            (Some(reason), None) => {
                let reason = reason.to_string();
                self.replicas.touch(slot);
                self.replicas[slot].suspend(&reason);
                self.removals.last_copies.distrust(shard);
                self.snapshots.exports.end(shard);
                self.publisher.notify(|| ClusterEvent::ReplicaHalted { shard, reason });
            }
            (None, Some(_)) if is_ready() => {
                self.replicas.touch(slot);
                self.replicas[slot].end_suspension();
                self.survey_versions(slot);
            }
            _ => {}
        }
        let has_damage = self.replicas[slot].known_damage().is_some();
        if has_damage {
            self.healing.note_finding(shard, now);
            self.removals.last_copies.distrust(shard);
        }
        let keeps_lead = self.replicas[slot].has_only_sound_state();
        self.replicas[slot].raft.set_keeps_lead(keeps_lead);
        let is_unfit = has_damage || self.comparisons.is_outvoted(&self.replicas[slot]);
        if is_unfit != self.replicas[slot].raft.has_bad_files() {
            self.replicas.touch(slot);
            let replica = &mut self.replicas[slot];
            replica.raft.set_bad_files(is_unfit, &mut replica.ready);
        }
    }

    fn lifecycle(&mut self) -> Lifecycle<'_, E> {
        let declines = self.declines();
        let Self { env, config, events, replicas, log, snapshots, peers, memory, meter, .. } = self;
        let state = &mut self.lifecycle;
        Lifecycle {
            state,
            env,
            config,
            events,
            replicas,
            log,
            snapshots,
            peers,
            memory,
            meter,
            declines,
        }
    }

    /// Returns true if the core is drained or stalled or has a wrong clock, and so declines to lead.
    fn declines(&self) -> bool {
        self.drain.is_requested() || self.stall.is_stalled() || self.clock.declines()
    }

    pub(super) fn old_entries(&mut self) -> OldEntries<'_, E> {
        let Self { env, config, replicas, log, receipts, snapshots, .. } = self;
        OldEntries { env, config, replicas, log, receipts, snapshots }
    }

    pub(super) fn removals(&mut self) -> Removals<'_, E> {
        let Self { removals: state, env, config, replicas, log, snapshots, .. } = self;
        let (peers, counters) = (&self.peers, &mut self.counters);
        Removals { state, env, config, replicas, log, snapshots, peers, counters }
    }

    fn healing(&mut self) -> Healing<'_, E> {
        let Self { healing: state, env, config, events, replicas, log, snapshots, peers, .. } =
            self;
        let receipts = &mut self.receipts;
        Healing { state, env, config, events, replicas, log, receipts, snapshots, peers }
    }

    pub(super) fn inspect(&self) -> Inspector<'_, E> {
        let Self { config, commands, events, log, snapshots, replicas, peers, counters, .. } = self;
        let mailbox = &self.mailbox.0;
        Inspector { config, commands, mailbox, events, log, snapshots, replicas, peers, counters }
    }
}
