//! Turns a sample of this node into its health report.

use std::collections::BTreeMap;
use std::time::SystemTime;

use coracle_base::ShardId;
use coracle_engine::core::{
    ClockProblem, CoreMetrics, MachineIssue, MemberStatus, ReplicaGroup, ReplicaState,
    ShardMetrics, UpgradeState, UpgradeWait,
};
use coracle_engine::limits::TOP_SHARDS_MAX;
use coracle_health::limits::HEALTH_MACHINE_ITEMS_MAX;
use coracle_health::{
    Certificate, CoreReport, Divergence, FailedRehearsal, Link, MachineVersion, Observation,
    Replicas, Report, ShardLoad, Skips, State, Top, Upgrade, Usage, Wait, text,
};
use coracle_raft::membership::NodeSet;
use coracle_shard::MemoryLimit;

use super::sample::Sample;
use crate::limits::HEALTH_REASON_BYTES_MAX;
use crate::node::NodeHandle;
use crate::node::security::Security;

/// The parts of a node, other than its cores, that its health report covers.
#[derive(Clone, Debug)]
pub(crate) struct Vitals {
    pub(in crate::node) security: Security,
    pub(crate) memory: Option<MemoryLimit>,
    /// The address at which other machines find the live page.
    pub(crate) page: Option<String>,
}

/// Returns an observation that has only this node's report.
pub(super) fn observe_locally(node: &NodeHandle, sample: &Sample) -> Observation {
    let address = |member: &MemberStatus| {
        let record = &member.record;
        (record.id.0, format!("{}:{}", record.peer_host, record.peer_port))
    };
    Observation {
        shards: node.shards(),
        members: sample.members.iter().map(address).collect(),
        reports: [(sample.node.0, Ok(report(node, sample)))].into(),
        unix_s: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
    }
}

fn report(node: &NodeHandle, sample: &Sample) -> Report {
    let Vitals { security, memory, page } = node.vitals();
    let link = |member: &MemberStatus| {
        let id = member.record.id;
        let has_failed = sample.cores().any(|core| core.failed_links.contains(&id));
        let link = if member.up { Link::Up } else { Link::Down };
        (id.0, if has_failed { Link::Failed } else { link })
    };
    let (mut flapping, mut lag) = (BTreeMap::<_, u32>::new(), BTreeMap::<_, u64>::new());
    for core in sample.cores() {
        for (member, failures) in &core.flapping {
            let most = flapping.entry(member.0).or_default();
            *most = (*failures).max(*most);
        }
        for (follower, entries) in &core.follower_lag {
            let sum = lag.entry(follower.0).or_default();
            *sum = sum.saturating_add(*entries);
        }
    }
    let replicas =
        sample.cores().flat_map(|core| core.replica_groups.iter().map(|it| replicas(core, it)));
    let certificates = security.tls.expiries().into_iter().map(|expiry| Certificate {
        role: expiry.role.to_owned(),
        file: expiry.file.display().to_string(),
        expires_unix_s: expiry.unix_s,
    });
    let usage = |it: &MemoryLimit| Usage { used_bytes: it.used_bytes(), limit_bytes: it.bytes() };
    let kinds = sample.cores().flat_map(|core| core.kinds.values());
    let unlimited = || Usage { used_bytes: kinds.map(|it| it.memory_bytes).sum(), limit_bytes: 0 };
    Report {
        node: sample.node.0,
        cluster_uuid: sample.cores().find_map(|core| core.cluster_uuid).map(|it| it.to_string()),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        page: page.clone(),
        is_removed: sample.is_removed,
        is_drained: sample.cores().any(|core| core.is_drained),
        waits_for: sample.waiting.as_ref().map(ToString::to_string),
        cores: sample.answers.iter().map(|core| core_report(core.as_ref())).collect(),
        links: sample.members.iter().filter(|it| it.record.id != sample.node).map(link).collect(),
        flapping,
        replicas: replicas.collect(),
        absent_shards: Some(
            sample.cores().flat_map(|core| &core.absent_shards).map(|it| it.0).collect(),
        ),
        unfinished_shards: sample.unfinished.clone(),
        lag,
        memory: memory.as_ref().map_or_else(unlimited, usage),
        full_feeds: issues(sample, |issue| match issue {
            MachineIssue::FeedFull { shard, .. } => Some(shard.0),
            _ => None,
        }),
        commands_in_log: issues(sample, |issue| match issue {
            MachineIssue::CommandsInLog { shard, .. } => Some(shard.0),
            _ => None,
        }),
        large_fields: issues(sample, |issue| {
            let MachineIssue::LargeFields { shard, machine, bytes, .. } = issue else {
                return None;
            };
            Some((shard.0, format!("`{}` has {} KiB", shorten(machine), bytes.div_ceil(1024))))
        }),
        holding_readers: issues(sample, |issue| {
            let MachineIssue::ReaderBehind { shard, reader, bytes, .. } = issue else {
                return None;
            };
            Some((shard.0, shorten(&format!("the reader {reader:?} holds {} MiB", bytes >> 20))))
        }),
        refusing: issues(sample, |issue| {
            let MachineIssue::WritesRefused { shard, reason, .. } = issue else { return None };
            Some((shard.0, shorten(reason)))
        }),
        late_timers: issues(sample, |issue| {
            let MachineIssue::TimersLate { shard, delay, .. } = issue else { return None };
            Some((shard.0, delay.as_secs()))
        }),
        stuck_messages: issues(sample, |issue| {
            let MachineIssue::MessagesStuck { shard, reason, .. } = issue else { return None };
            Some((shard.0, shorten(reason)))
        }),
        top_shards: top_shards(sample),
        clock_ahead_ms: sample.cores().find_map(|core| match core.clock_problem {
            Some(ClockProblem::Wrong { ahead_ms }) => Some(ahead_ms),
            _ => None,
        }),
        disputes_time_with: sample.cores().find_map(|core| match core.clock_problem {
            Some(ClockProblem::Disputed { other }) => Some(other.0),
            _ => None,
        }),
        certificates: certificates.collect(),
        certificate_flaw: security.tls.objection_of_peers().map(|error| error.to_string()),
        rejected_files: security.rejected_files().iter().map(ToString::to_string).collect(),
        machines: machine_versions(sample),
        upgrade: upgrade(sample),
        diverged: issues(sample, |issue| {
            let MachineIssue::Diverged { shard, index, odd, .. } = issue else { return None };
            let odd = odd.iter().map(|node| node.0).collect();
            Some(Divergence { shard: shard.0, index: index.0, odd })
        }),
        failing_snapshots: issues(sample, |issue| {
            let MachineIssue::SnapshotFails { shard, reason, .. } = issue else { return None };
            Some((shard.0, shorten(reason)))
        }),
        unreadable: issues(sample, |issue| {
            let MachineIssue::Unreadable { shard, reason, .. } = issue else { return None };
            Some((shard.0, shorten(reason)))
        }),
        skipped: issues(sample, |issue| {
            let MachineIssue::Skipped { shard, count, first, last, reason, .. } = issue else {
                return None;
            };
            let reason = shorten(reason);
            Some((shard.0, Skips { count: *count, first: first.0, last: last.0, reason }))
        }),
    }
}

fn top_shards(sample: &Sample) -> Vec<ShardLoad> {
    let loads = sample.cores().flat_map(|core| &core.top_shards).map(|(it, kind)| ShardLoad {
        shard: it.shard.0,
        kind: kind.clone(),
        calls_per_minute: it.calls_per_minute,
        busy_us_per_minute: it.busy_per_minute.as_micros() as u64,
        bytes: it.state_bytes,
    });
    Top::among(&Vec::from_iter(loads), TOP_SHARDS_MAX).shards()
}

fn upgrade(sample: &Sample) -> Upgrade {
    let first = |is_wanted: fn(&&ShardMetrics) -> bool| {
        sample
            .shards()
            .filter(is_wanted)
            .map(|it| it.shard.0)
            .take(HEALTH_MACHINE_ITEMS_MAX)
            .collect()
    };
    let issues = sample.cores().flat_map(|core| &core.machine_issues);
    let mut failed = Vec::from_iter(issues.filter_map(|issue| match *issue {
        MachineIssue::RehearsalFailed { shard, version, ref reason, is_excluded, .. } => {
            Some((shard.0, FailedRehearsal { version, reason: shorten(reason), is_excluded }))
        }
        _ => None,
    }));
    failed.sort_by_key(|(shard, it)| (it.is_excluded, *shard));
    Upgrade {
        rehearsing: sample.shards().filter(|it| it.upgrade == UpgradeState::Rehearsing).count(),
        failed: failed.into_iter().take(HEALTH_MACHINE_ITEMS_MAX).collect(),
        excluded: first(|it| it.is_excluded),
        working: first(|it| it.upgrade == UpgradeState::Working),
        wait: sample.cores().filter_map(|core| core.upgrade_wait).min().map(|wait| match wait {
            UpgradeWait::Failed(node, shard) => Wait::Failed { node: node.0, shard: shard.0 },
            UpgradeWait::Unusable(node, shard) => Wait::Unusable { node: node.0, shard: shard.0 },
            UpgradeWait::Silent(node) => Wait::Silent { node: node.0 },
            UpgradeWait::OldProgram(node) => Wait::OldProgram { node: node.0 },
            UpgradeWait::OtherBuild(node, other) => {
                Wait::OtherBuild { node: node.0, other: other.0 }
            }
            UpgradeWait::Rehearsal(node, shard) => Wait::Rehearsal { node: node.0, shard: shard.0 },
            _ => Wait::Unknown,
        }),
    }
}

fn issues<T, C: FromIterator<T>>(sample: &Sample, pick: fn(&MachineIssue) -> Option<T>) -> C {
    let all = sample.cores().flat_map(|core| &core.machine_issues);
    all.filter_map(pick).take(HEALTH_MACHINE_ITEMS_MAX).collect()
}

fn shorten(reason: &str) -> String {
    reason[..reason.floor_char_boundary(HEALTH_REASON_BYTES_MAX)].to_owned()
}

/// Groups the replicas of the program's own machines by their versions, newest first.
fn machine_versions(sample: &Sample) -> Vec<MachineVersion> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for it in sample.shards().filter(|it| it.shard != ShardId::CATALOG) {
        groups.entry((it.machine_version, it.version_in_effect)).or_default().push(it.shard.0);
    }
    let groups = groups.into_iter().rev().map(|((supported, in_effect), mut shards)| {
        shards.sort_unstable();
        MachineVersion {
            supported,
            in_effect,
            replicas: shards.len(),
            shards: text::ranges(shards),
        }
    });
    groups.take(HEALTH_MACHINE_ITEMS_MAX).collect()
}

fn core_report(core: Option<&CoreMetrics>) -> CoreReport {
    let Some(core) = core else { return CoreReport { is_hung: true, ..CoreReport::default() } };
    let unexplained = || core.log_has_failed.then(|| "see the node's log".to_owned());
    CoreReport {
        is_hung: false,
        log_failure: core.log_failure.clone().or_else(unexplained),
        disk_is_stalled: core.disk_is_stalled,
        disk_is_full: core.disk_is_full,
        scrubbed_unix_s: core.scrub_finished_unix_ms.map(|ms| ms / 1000),
        unreleased_replicas: core.unreleased_replicas,
        needed_nodes: core.needed_nodes.iter().map(|(node, it)| (node.0, *it)).collect(),
        disk: Usage { used_bytes: core.counters.disk_bytes, limit_bytes: core.disk_limit_bytes },
    }
}

fn replicas(core: &CoreMetrics, group: &ReplicaGroup) -> Replicas {
    let ids = |nodes: &NodeSet| nodes.iter().map(|node| node.0).collect();
    Replicas {
        shards: group.shards.iter().map(|shard| shard.0).collect(),
        state: match group.state {
            ReplicaState::Stopped => State::Stopped,
            ReplicaState::Suspended => State::Suspended,
            ReplicaState::Recovering => State::Recovering,
            ReplicaState::Behind => State::Behind,
            ReplicaState::CaughtUp => State::CaughtUp,
            _ => State::Unknown,
        },
        is_blocked: group.is_full || !core_report(Some(core)).can_store(),
        is_on_disk: group.is_on_disk,
        reason: group.reason.clone(),
        leader: group.leader.map(|leader| leader.0),
        voters: ids(&group.voters),
        outgoing: ids(&group.outgoing),
        learners: ids(&group.learners),
    }
}
