//! Turns a sample of this node into its health report.

use std::collections::BTreeMap;
use std::time::SystemTime;

use coracle_engine::MemoryLimit;
use coracle_engine::core::{CoreMetrics, MemberStatus, ReplicaGroup, ReplicaState};
use coracle_engine::raft::membership::NodeSet;

use super::sample::Sample;
use crate::health::{Certificate, CoreReport, Link, Observation, Replicas, Report, State, Usage};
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
        lag,
        memory: memory.as_ref().map(usage).unwrap_or_default(),
        certificates: certificates.collect(),
        certificate_flaw: security.tls.objection_of_peers().map(|error| error.to_string()),
        rejected_files: security.rejected_files().iter().map(ToString::to_string).collect(),
    }
}

fn core_report(core: Option<&CoreMetrics>) -> CoreReport {
    let Some(core) = core else { return CoreReport { is_hung: true, ..CoreReport::default() } };
    let unexplained = || core.log_has_failed.then(|| "see the node's log".to_owned());
    CoreReport {
        is_hung: false,
        log_failure: core.log_failure.clone().or_else(unexplained),
        disk_is_stalled: core.disk_is_stalled,
        disk_is_full: core.disk_is_full,
        disk: Usage { used_bytes: core.counters.disk_bytes, limit_bytes: core.disk_limit_bytes },
    }
}

fn replicas(core: &CoreMetrics, group: &ReplicaGroup) -> Replicas {
    let ids = |nodes: &NodeSet| nodes.iter().map(|node| node.0).collect();
    Replicas {
        shards: group.shards.iter().map(|shard| shard.0).collect(),
        state: match group.state {
            ReplicaState::Stopped => State::Stopped,
            ReplicaState::Recovering => State::Recovering,
            ReplicaState::Behind => State::Behind,
            ReplicaState::CaughtUp => State::CaughtUp,
            _ => State::Unknown,
        },
        is_blocked: !core_report(Some(core)).can_store(),
        reason: group.reason.clone(),
        leader: group.leader.map(|leader| leader.0),
        voters: ids(&group.voters),
        outgoing: ids(&group.outgoing),
        learners: ids(&group.learners),
    }
}
