//! Collects the health reports of all nodes.
//!
//! Each node passes on the reports of the others, so one reachable admin port is enough. Earlier
//! releases have no reports; theirs are derived from their status.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use coracle::admin::protocol::{Answer, FollowerState, ReplicaInfo, Request};
use coracle::limits::{HEALTH_REPORT_TIMEOUT, MONITOR_ANSWER_TIMEOUT};
use coracle::{NodeId, ShardId};
use coracle_health::{CoreReport, Link, Observation, Replicas, Report, State};
use serde_json::Value;

use super::CtlError;
use super::client::{CallError, unexpected};
use super::cluster::{Cluster, Heard};
use super::session::{Listing, Session};

/// The overview of each node, or the reason it is unavailable.
pub(super) type Overviews = BTreeMap<NodeId, Result<Value, String>>;

/// Polls the cluster, and returns by the deadline. Only the observation has the shards.
pub(super) fn now(session: &mut Session) -> Result<(Cluster, Observation), CtlError> {
    let cluster = session.poll_in_time(Listing::Nothing)?;
    let observation = of(session, &cluster)?;
    Ok((cluster, observation))
}

/// Collects the reports of the nodes of `cluster`, and returns by the deadline.
pub(super) fn of(session: &mut Session, cluster: &Cluster) -> Result<Observation, CtlError> {
    let (_, observation) = during(session, cluster, Duration::ZERO, false);
    if session.left().is_zero() && observation.reports.values().all(Result::is_err) {
        return Err(session.timed_out("no node has sent its health report"));
    }
    Ok(observation)
}

/// Measures a node for `time`. Unless it `lists_all`, the overview may omit created shards.
fn overview(
    session: &Session,
    node: NodeId,
    time: Duration,
    lists_all: bool,
) -> Result<Value, CallError> {
    let (ms, left) = (time.as_millis() as u64, || time + session.left());
    let wait = left().min(time + 2 * (MONITOR_ANSWER_TIMEOUT + HEALTH_REPORT_TIMEOUT));
    let request = if lists_all { Request::Overview { ms } } else { Request::Summary { ms } };
    match session.connect_for(node, left())?.call(request, wait)? {
        Answer::Overview(overview) | Answer::Summary(overview) => Ok(overview),
        _ => Err(unexpected("the node")),
    }
}

/// Measures the nodes of `cluster` for `time`, and returns their state at the end. The timeout
/// restarts after a measurement.
pub(super) fn during(
    session: &mut Session,
    cluster: &Cluster,
    time: Duration,
    lists_all: bool,
) -> (Overviews, Observation) {
    let mut overviews = Session::call_all(cluster, |id| overview(session, id, time, lists_all));
    if !time.is_zero() {
        session.renew();
    }
    let mut reports = BTreeMap::new();
    for (from, overview) in &mut overviews {
        let sent = overview.as_mut().ok().and_then(|it| it.as_object_mut()?.remove("reports"));
        let sent: Option<Vec<Report>> = sent.and_then(|it| serde_json::from_value(it).ok());
        for report in sent.into_iter().flatten() {
            // Prefer what a node says itself to what another has passed on.
            if report.node == from.0 || !reports.contains_key(&report.node) {
                reports.insert(report.node, report);
            }
        }
    }
    let lacks_report = |id: &NodeId| cluster.silence(*id).is_none() && !reports.contains_key(&id.0);
    let derived = cluster.nodes.keys().any(lacks_report).then(|| {
        let earlier = session.poll_in_time(Listing::All)?;
        session.pause(cluster.election_timeout);
        session.poll_in_time(Listing::All).map(|later| derive(&later, Some(&earlier)))
    });
    let mut observation = match derived {
        Some(Ok(observation)) => observation,
        Some(Err(error)) => {
            let silent = cluster.nodes.keys().map(|id| (id.0, Err(error.to_string())));
            Observation { reports: silent.collect(), ..from_status(cluster) }
        }
        None => from_status(cluster),
    };
    reports.retain(|id, _| observation.members.contains_key(id));
    observation.reports.extend(reports.into_iter().map(|(id, report)| (id, Ok(report))));
    (overviews, observation)
}

/// Derives the reports of all nodes from one poll of their status.
pub(super) fn from_status(cluster: &Cluster) -> Observation {
    derive(cluster, None)
}

/// Derives the reports of all nodes from their status. A replica has caught up if it has applied
/// what was committed at the `earlier` poll.
fn derive(cluster: &Cluster, earlier: Option<&Cluster>) -> Observation {
    let reports = cluster.nodes.iter().map(|(id, node)| {
        let report = node.heard.as_ref().map(|heard| report(heard, cluster, earlier));
        (id.0, report.map_err(String::clone))
    });
    Observation {
        shards: cluster.shard_count,
        members: cluster.nodes.iter().map(|(id, it)| (id.0, it.member.peer.clone())).collect(),
        reports: reports.collect(),
        unix_s: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
    }
}

fn report(heard: &Heard, cluster: &Cluster, earlier: Option<&Cluster>) -> Report {
    let Heard { status, replicas, members } = heard;
    let node = NodeId(status.node);
    let cores = status.cores.iter().map(|core| CoreReport {
        log_failure: core.storage_failure.clone(),
        disk_is_stalled: status.stalled,
        ..CoreReport::default()
    });
    let cores: Vec<_> = cores.collect();
    let others = members.iter().filter(|member| member.id != node.0 && !member.removed);
    let mut lag = BTreeMap::<_, u64>::new();
    for replica in replicas {
        for follower in &replica.followers {
            *lag.entry(follower.node).or_default() +=
                replica.commit.saturating_sub(follower.matched);
        }
    }
    let replicas = replicas.iter().filter_map(|replica| {
        let core = usize::from(replica.core);
        let has_recovering = status.cores.get(core).is_some_and(|core| core.returning > 0);
        Some(Replicas {
            shards: vec![replica.shard],
            state: state(node, replica, has_recovering, cluster, earlier)?,
            is_blocked: cores.get(core).is_some_and(|core| !core.can_store()),
            is_on_disk: false,
            reason: replica.halted.clone(),
            leader: replica.leader,
            voters: replica.voters.clone(),
            outgoing: replica.outgoing.clone(),
            learners: replica.learners.clone(),
        })
    });
    Report {
        node: node.0,
        cluster_uuid: status.cluster_uuid.clone(),
        version: status.version.clone(),
        is_drained: status.drained,
        waits_for: status.waits_for.clone(),
        links: others.map(|it| (it.id, if it.up { Link::Up } else { Link::Down })).collect(),
        replicas: replicas.collect(),
        lag,
        cores,
        ..Report::default()
    }
}

/// Returns the state of a replica on `node`, or `None` if the node is not part of that shard.
fn state(
    node: NodeId,
    replica: &ReplicaInfo,
    core_has_recovering: bool,
    cluster: &Cluster,
    earlier: Option<&Cluster>,
) -> Option<State> {
    let id = ShardId(replica.shard);
    let shard = cluster.shards.get(&id)?;
    let goal = earlier.and_then(|earlier| earlier.shards.get(&id)).map(|shard| shard.commit);
    let has_applied = goal.is_none_or(|goal| replica.applied >= goal);
    Some(match shard.followers.get(&node).map(|follower| follower.state) {
        _ if replica.halted.is_some() => State::Stopped,
        _ if !shard.has(node) && !shard.voters.is_empty() => return None,
        Some(FollowerState::Returning) => State::Recovering,
        None if core_has_recovering && replica.leader.is_none() => State::Recovering,
        _ if replica.leader.is_none() || !has_applied => State::Behind,
        Some(FollowerState::Replicating) => State::CaughtUp,
        Some(FollowerState::Probing | FollowerState::Snapshot) => State::Behind,
        None if shard.leader == Some(node) => State::CaughtUp,
        // Only the leader knows what is committed, and it did not answer.
        None => State::Unknown,
    })
}
