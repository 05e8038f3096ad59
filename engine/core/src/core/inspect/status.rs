//! Status, metrics and runtime settings of a core.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::ShardId;
use coracle_base::env::Env;
use coracle_raft::Role;
use coracle_raft::limits::PRIORITY_MAX;

use crate::core::cluster::peers::Peers;
use crate::core::config::CoreConfig;
use crate::core::event_queue::EventQueue;
use crate::core::inspect::metrics::Meter;
use crate::core::inspect::observe::{CoreView, Queues};
use crate::core::leadership::hints::LeaderHints;
use crate::core::leadership::stall_detector::StallDetector;
use crate::core::lifecycle::created::LifecycleState;
use crate::core::replicas::ReplicaSet;
use crate::core::storage::log::CoreLog;
use crate::core::storage::snapshots::Snapshots;
use crate::error::AdminError;
use crate::intake::command_queue::CommandQueue;
use crate::intake::mailbox::Mailbox;
use crate::intake::metrics::{CoreMetrics, MachineIssue};
use crate::intake::settings::{Setting, Settings};
use crate::intake::status::{CoreCounters, CoreStatus, PartialStatus};
use crate::limits::MACHINE_ISSUES_MAX;
use crate::replica::Replica;

/// Borrows the components of a core to report on them.
pub(crate) struct Inspector<'a, E: Env> {
    pub(crate) config: &'a CoreConfig,
    pub(crate) commands: &'a CommandQueue,
    pub(crate) mailbox: &'a Mailbox,
    pub(crate) events: &'a EventQueue,
    pub(crate) log: &'a CoreLog<E>,
    pub(crate) snapshots: &'a Snapshots<E>,
    pub(crate) replicas: &'a ReplicaSet<E>,
    pub(crate) peers: &'a Peers<E>,
    pub(crate) counters: &'a CoreCounters,
}

impl<'a, E: Env> Inspector<'a, E> {
    fn queues(&self) -> Queues {
        let Self { commands, mailbox, events, peers, log, .. } = *self;
        let (requests, request_bytes) = commands.waiting();
        let (frames, frame_bytes) = events.frames();
        let (groups_refused, promises) = log.storage.waiting();
        Queues {
            requests,
            request_bytes,
            frames,
            frame_bytes,
            letters: mailbox.len(),
            link_bytes_max: peers.connections().map(|link| link.buffered()).max().unwrap_or(0),
            links: peers.connections().len(),
            groups_refused,
            promises,
            backlog_bytes: log.storage.wal().backlog_bytes(),
        }
    }

    /// Returns the view for an observer. `touched` holds slots, or is `None` for all shards.
    pub(crate) fn view(&self, touched: Option<&'a [usize]>) -> CoreView<'a> {
        let Self { config, log, snapshots, replicas, .. } = *self;
        let wal = log.storage.wal();
        CoreView {
            node: config.node,
            core: config.core,
            failed: log.failed,
            faults: self.counters.faults,
            limits: &config.limits,
            queues: self.queues(),
            durable: wal.durable(),
            appended: log.storage.appended(),
            memory: (log.storage.memory_bytes(), config.tiers.log_memory_bytes),
            disk: (wal.disk_bytes() + snapshots.store.disk_bytes(), log.disk_share.most()),
            lost: &replicas.failed.reasons,
            shards: replicas,
            touched,
        }
    }

    /// Returns the core's status, which includes the replicas that failed to start.
    pub(crate) fn status(
        &self,
        only: Option<&[ShardId]>,
        drained: bool,
        stalled: bool,
    ) -> PartialStatus {
        let Self { config, commands, log, snapshots, replicas, .. } = *self;
        let is_wanted = |shard| only.is_none_or(|only| only.binary_search(&shard).is_ok());
        let live = replicas.iter().filter(|it| is_wanted(it.id)).map(|shard| {
            let mut status = shard.status();
            let refusal = || snapshots.installer.refusal(shard.id).map(str::to_owned);
            status.halted = status.halted.or_else(refusal);
            status
        });
        let failed = replicas.failed.statuses.iter().filter(|it| is_wanted(it.shard));
        let mut shards: Vec<_> = live.chain(failed.cloned()).collect();
        shards.sort_by_key(|status| status.shard);
        let tiers = &config.tiers;
        let settings = Settings {
            priority: config.priority,
            spread_leaders: config.spread_leaders,
            snapshot_interval: tiers.snapshot_interval,
            keep_log_time: tiers.keep_log_time,
            transfer_bytes_per_s: tiers.transfer_bytes_per_s,
            replica_read_staleness: commands.replica_read_staleness.get(),
            drained,
            stalled,
        };
        let storage_failure = log.storage.wal().failure().map(|failure| failure.to_string());
        let (core, identity) = (config.core, commands.cluster.identity.get());
        let leads = |it: &&Replica| it.raft.role() == Role::Leader && it.out_of_service().is_none();
        let counters = *self.counters;
        PartialStatus {
            status: CoreStatus { core, identity, shards, counters, settings, storage_failure },
            replicas: replicas.len() + replicas.failed.statuses.len(),
            led: replicas.iter().filter(leads).count(),
        }
    }

    /// Returns the metrics of the core, without those of its replicas.
    pub(crate) fn metrics(
        &self,
        meter: &Meter,
        (stall, hints, lifecycle): (&StallDetector, &LeaderHints, &LifecycleState),
        now: Duration,
        is_drained: bool,
    ) -> CoreMetrics {
        let Self { config, log, replicas, .. } = *self;
        let queues = self.queues();
        let failures = self.snapshots.scheduler.failures();
        let failures = failures
            .map(|(shard, it)| MachineIssue::SnapshotFails { shard, reason: it.to_owned() });
        let (query, service) =
            (*self.commands.calls.query_latency.borrow(), *self.commands.request_latency.borrow());
        CoreMetrics {
            query,
            top_shards: Vec::new(),
            kinds: BTreeMap::new(),
            core: config.core,
            cluster_uuid: self.commands.cluster.identity.get().map(|identity| identity.uuid),
            counters: *self.counters,
            commit: meter.commit,
            flush: meter.flush,
            apply: meter.apply,
            turn: meter.turn,
            request: if service.count() > 0 {
                service
            } else {
                [meter.commit, query].into_iter().sum()
            },
            elections_won: meter.elections_won,
            proposals_in_flight: meter.proposals_in_flight(),
            requests_queued: (queues.requests + queues.letters) as u64,
            log_backlog_bytes: queues.backlog_bytes as u64,
            peer_backlog_bytes: self.peers.connections().map(|peer| peer.buffered() as u64).sum(),
            disk_limit_bytes: log.disk_share.disk_bytes_max(),
            disk_is_full: log.lacks_space(),
            disk_is_stalled: stall.is_stalled(),
            log_has_failed: log.failed,
            failed_links: hints.failed_links(),
            shards: Vec::with_capacity(replicas.len()),
            replica_groups: Vec::new(),
            absent_shards: lifecycle.absent(config.core, replicas),
            follower_lag: BTreeMap::new(),
            flapping: self.peers.flapping(now),
            machine_issues: failures.take(MACHINE_ISSUES_MAX).collect(),
            upgrade_wait: None,
            scrubbed_bytes: 0,
            scrub_finished_unix_ms: None,
            needed_nodes: BTreeMap::new(),
            unreleased_replicas: 0,
            is_drained,
            clock_problem: None,
            balancer: self.commands.balancer().map(|balancer| balancer.activity()),
            log_failure: log.storage.wal().failure().map(|failure| failure.to_string()),
        }
    }
}

/// Updates the counters, and makes them visible to the core's handles.
pub(crate) fn publish_counters<E: Env>(
    counters: &mut CoreCounters,
    commands: &CommandQueue,
    log: &CoreLog<E>,
    replicas: &ReplicaSet<E>,
) {
    let stats = log.storage.wal().stats();
    counters.wal_batches = stats.batches;
    counters.wal_durable_writes = stats.durable_writes;
    counters.wal_bytes = stats.written_bytes;
    counters.log_memory_bytes = log.storage.memory_bytes();
    counters.queries += commands.local_reads.take_answered() + commands.calls.answered.take();
    counters.refused += commands.calls.refused.take();
    counters.shards_awake = replicas.active_count() as u64;
    commands.counters.set(*counters);
}

/// Validates and applies a setting.
pub(crate) fn apply_setting<E: Env>(
    setting: Setting,
    config: &mut CoreConfig,
    commands: &CommandQueue,
    replicas: &mut ReplicaSet<E>,
    snapshots: &Snapshots<E>,
) -> Result<(), AdminError> {
    let mut tiers = config.tiers.clone();
    match setting {
        Setting::Priority(priority) => {
            if priority.unsigned_abs() > PRIORITY_MAX.unsigned_abs() {
                let range = format!("-{PRIORITY_MAX} to {PRIORITY_MAX} are allowed");
                return Err(AdminError::Invalid(format!("priority {priority}: {range}")));
            }
            config.priority = priority;
            replicas.iter_mut().for_each(|shard| shard.raft.set_priority_silently(priority));
            replicas.wake_all();
        }
        Setting::SpreadLeaders(spread) => config.spread_leaders = spread,
        Setting::SnapshotInterval(interval) => tiers.snapshot_interval = interval,
        Setting::KeepLogTime(time) => tiers.keep_log_time = time,
        Setting::TransferBytesPerS(rate) => tiers.transfer_bytes_per_s = rate,
        Setting::ReplicaReadStaleness(bound) => commands.replica_read_staleness.set(bound),
    }
    if let Some(flaw) = tiers.flaw(&config.wal) {
        return Err(AdminError::Invalid(flaw));
    }
    if tiers.transfer_bytes_per_s != config.tiers.transfer_bytes_per_s {
        snapshots.set_transfer_rate(tiers.transfer_bytes_per_s);
    }
    config.tiers = tiers;
    tracing::info!(core = %config.core, ?setting, "a setting was changed");
    Ok(())
}
