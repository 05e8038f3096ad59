//! Handlers for admin port requests.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use coracle_base::{NodeId, ShardId, join_all};
use coracle_engine::AdminError;
use coracle_engine::core::{PartialStatus, ShardStatus};
use coracle_io::wait::wait_until;
use coracle_raft as raft;
use coracle_raft::membership::{Change, NodeSet, Reconfiguration, Transition};
use coracle_raft::{FollowerStatus, ReconfigureRefusal, TransferRefusal};

use super::AdminOptions;
use super::limits::{CHANGES_MAX, WAIT_DEFAULT, WAIT_MAX};
use super::protocol::{
    Answer, CoreInfo, Envelope, Failure, FailureKind, FollowerInfo, FollowerState, MemberChange,
    NodeStatus, PROTOCOL, ReplicaInfo, Reply, Request, Role,
};
use super::settings::{self, LOG};
use crate::node::config::Member;
use crate::node::{NodeHandle, monitor};

/// The node that an admin port operates on.
pub(super) struct Administered {
    pub(super) handle: NodeHandle,
    pub(super) options: AdminOptions,
    /// Held while a trace is recorded.
    pub(super) tracing: Mutex<()>,
}

impl Administered {
    /// Executes a request and waits a bounded time for the outcome.
    pub(super) fn answer(&self, envelope: Envelope) -> Reply {
        let admitted = self.admit(&envelope);
        let result = admitted.and_then(|deadline| self.carry_out(envelope.request, deadline));
        result.map_or_else(Reply::Error, Reply::Ok)
    }

    /// Checks that a request is meant for this node, and returns its deadline.
    fn admit(&self, envelope: &Envelope) -> Result<Instant, Failure> {
        let wait = envelope.wait_ms.map_or(WAIT_DEFAULT, Duration::from_millis).min(WAIT_MAX);
        let deadline = Instant::now() + wait;
        self.check_recipient(envelope, deadline).map(|()| deadline)
    }

    fn undrain(&self, deadline: Instant) -> Result<(), Failure> {
        match within(deadline, self.handle.undrain())? {
            true => Ok(()),
            false => Err(not_yet(
                "the node is stopping or overloaded, or its log has failed; check its status",
            )),
        }
    }

    fn check_recipient(&self, envelope: &Envelope, deadline: Instant) -> Result<(), Failure> {
        let (own, cluster) = (self.handle.id().0, self.handle.cluster_id());
        let refused = |message| Err(Failure::new(FailureKind::Invalid, message));
        if envelope.protocol != PROTOCOL {
            return refused(format!(
                "this node speaks version {PROTOCOL} of the admin protocol, not {}; use the \
                 coraclectl that came with it",
                envelope.protocol
            ));
        }
        if let Some(meant) = envelope.cluster.as_deref().filter(|meant| *meant != cluster) {
            return refused(format!("this node belongs to cluster {cluster}, not {meant}"));
        }
        if let Some(meant) = &envelope.cluster_uuid {
            let uuid = within(deadline, self.handle.cluster_uuid())?.map(|uuid| uuid.to_string());
            if uuid.as_ref() != Some(meant) {
                let uuid = uuid.unwrap_or_else(|| "none yet".to_owned());
                return refused(format!(
                    "node {own} belongs to another cluster that is also named {cluster}: its UUID \
                     is {uuid}, not {meant}; nothing was done"
                ));
            }
        }
        if let Some(meant) = envelope.node.filter(|meant| *meant != own) {
            return refused(format!("this is node {own}, not node {meant}"));
        }
        Ok(())
    }

    fn carry_out(&self, request: Request, deadline: Instant) -> Result<Answer, Failure> {
        let at_most =
            |ms| Duration::from_millis(ms).min(deadline.saturating_duration_since(Instant::now()));
        let measure = |ms, detail| monitor::measure(&self.handle, at_most(ms), detail, deadline);
        match request {
            Request::Status => Ok(Answer::Status(Box::new(self.status(deadline)?))),
            Request::Members => Ok(Answer::Members(self.members(deadline)?)),
            Request::Shards => Ok(Answer::Shards(self.replicas(None, deadline)?)),
            Request::Replicas(others) => {
                let ids = Vec::from_iter((0..self.handle.shards()).chain(others).map(ShardId));
                Ok(Answer::Replicas(self.replicas(Some(&ids), deadline)?))
            }
            Request::Reconfigure { shard, changes } => self.reconfigure(shard, &changes, deadline),
            Request::Transfer { shard, to } => {
                let done = self.handle.transfer_leadership(ShardId(shard), to.map(NodeId));
                let done = within(deadline, done)?;
                let leader = done.map_err(|error| self.failure(&error, deadline))?;
                Ok(Answer::Transferred { leader: leader.0 })
            }
            Request::Drain => {
                let reports = within(deadline, self.handle.drain())?;
                if reports.len() < self.handle.cores().len() {
                    return Err(not_yet(
                        "a core of the node is overloaded or has stopped, and was not drained",
                    ));
                }
                let handed_over = reports.iter().map(|report| report.handed_over as u64).sum();
                let kept = reports.iter().flat_map(|report| &report.kept);
                Ok(Answer::Drained { handed_over, kept: kept.map(|shard| shard.0).collect() })
            }
            Request::Undrain {} => self.undrain(deadline).map(Answer::Undrain),
            Request::Snapshot { shard } => {
                let taken = within(deadline, self.handle.snapshot(ShardId(shard)))?;
                let index = taken.map_err(|error| self.failure(&error, deadline))?;
                Ok(Answer::Snapshot { index: index.0 })
            }
            Request::Settings => {
                Ok(Answer::Settings(self.settings(&self.cores(Some(&[]), deadline)?)))
            }
            Request::Set { name, value } => self.set(&name, &value, deadline),
            Request::AddMember { member } => {
                let member: Member = member.parse().map_err(|error| refused(&error))?;
                self.add_member(&member, deadline)
            }
            Request::RemoveMember { id } => self.remove_member(NodeId(id), deadline),
            Request::Balancer(request) => {
                Ok(Answer::Balancer(Box::new(self.balance(&request, deadline)?)))
            }
            Request::Catalog(request) => self.use_catalog(request, deadline).map(Answer::Catalog),
            Request::Verify(shards) => self.verify(&shards, deadline).map(Answer::Verify),
            Request::Versions {} => self.versions(deadline).map(Answer::Versions),
            Request::Exclude { shards, version } => {
                self.exclude(shards, version, deadline).map(Answer::Exclude)
            }
            Request::Backup {} => Ok(Answer::Backup(())),
            Request::Overview { ms } => Ok(Answer::Overview(measure(ms, monitor::Detail::Full))),
            Request::Summary { ms } => Ok(Answer::Summary(measure(ms, monitor::Detail::Summary))),
            Request::Trace { ms, min_us } => self.trace(at_most(ms), Duration::from_micros(min_us)),
        }
    }

    /// Returns the status of each running core, with all replicas or `only` those of some shards.
    fn cores(
        &self,
        only: Option<&[ShardId]>,
        deadline: Instant,
    ) -> Result<Vec<PartialStatus>, Failure> {
        let each = self.handle.cores().iter().map(|core| core.status_of(only.map(<[_]>::to_vec)));
        Ok(within(deadline, join_all(each))?.into_iter().flatten().collect())
    }

    fn replicas(
        &self,
        only: Option<&[ShardId]>,
        deadline: Instant,
    ) -> Result<Vec<ReplicaInfo>, Failure> {
        let mut all = Vec::new();
        for PartialStatus { status, .. } in self.cores(only, deadline)? {
            all.extend(status.shards.iter().map(|shard| replica_info(status.core.0, shard)));
        }
        Ok(all)
    }

    fn status(&self, deadline: Instant) -> Result<NodeStatus, Failure> {
        let cores = self.cores(Some(&[]), deadline)?;
        let identity = cores.iter().find_map(|core| core.status.identity);
        let waiting = match identity {
            None => within(deadline, self.handle.waits_for())?,
            Some(_) => None,
        };
        Ok(NodeStatus {
            cluster_uuid: identity.map(|own| own.uuid.to_string()),
            waits_for: waiting.map(|waiting| waiting.to_string()),
            cluster: self.handle.cluster_id().to_owned(),
            node: self.handle.id().0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            shards: self.handle.shards(),
            election_timeout_ms: u64::try_from(self.handle.election_timeout().as_millis())
                .unwrap_or(u64::MAX),
            drained: cores.iter().any(|core| core.status.settings.drained),
            stalled: cores.iter().any(|core| core.status.settings.stalled),
            settings: self.settings(&cores),
            cores: cores.iter().map(core_info).collect(),
        })
    }

    /// Returns the current settings, which are the same on all cores.
    fn settings(&self, cores: &[PartialStatus]) -> BTreeMap<String, String> {
        let first = cores.first().map(|core| settings::by_name(&core.status.settings));
        let mut all = first.unwrap_or_default();
        all.extend(self.options.log.as_ref().map(|log| (LOG.to_owned(), log.get())));
        all
    }

    fn set(&self, name: &str, value: &str, deadline: Instant) -> Result<Answer, Failure> {
        if name == LOG {
            let Some(log) = &self.options.log else {
                return Err(refused(
                    "the admin port does not control the log filter of this process",
                ));
            };
            log.set(value).map_err(refused)?;
            tracing::info!("the log filter is now '{value}'");
            return Ok(Answer::Done);
        }
        let setting = settings::parse(name, value).map_err(refused)?;
        within(deadline, self.handle.set(setting))?.map_err(refused)?;
        Ok(Answer::Done)
    }

    fn reconfigure(
        &self,
        shard: u32,
        changes: &[MemberChange],
        deadline: Instant,
    ) -> Result<Answer, Failure> {
        if changes.len() > CHANGES_MAX {
            return Err(refused(format!("more than {CHANGES_MAX} changes at once")));
        }
        let changes: Vec<Change> = changes.iter().map(|change| change_of(*change)).collect();
        let change = match changes.is_empty() {
            true => Reconfiguration::Leave,
            false => Reconfiguration::Change { changes, transition: Transition::Auto },
        };
        let made = within(deadline, self.handle.reconfigure(ShardId(shard), change))?;
        let position = made.map_err(|error| self.failure(&error, deadline))?;
        Ok(Answer::Reconfigured { term: position.term.0, index: position.index.0 })
    }

    /// Builds the failure for a request that was not executed because this node is not the leader.
    pub(super) fn not_leader(
        &self,
        leader: Option<NodeId>,
        message: String,
        deadline: Instant,
    ) -> Failure {
        let leader = leader.map(|leader| leader.0);
        let members = self.members(deadline).unwrap_or_default();
        let of_leader = members.into_iter().find(|m| Some(m.id) == leader && !m.removed);
        let admin = of_leader.and_then(|member| member.admin);
        Failure { leader, admin, ..Failure::new(FailureKind::NotLeader, message) }
    }

    /// Builds the failure for an administrative call of this node.
    pub(super) fn failure(&self, error: &AdminError, deadline: Instant) -> Failure {
        let message = error.to_string();
        let kind = match error {
            AdminError::NotLeader { leader, .. }
            | AdminError::LeadershipLost { leader, .. }
            | AdminError::ChangeRefused {
                refusal: ReconfigureRefusal::NotLeader { leader }, ..
            } => return self.not_leader(*leader, message, deadline),
            AdminError::OutcomeUnknown { .. } => FailureKind::Unknown,
            AdminError::ChangeRefused { refusal: ReconfigureRefusal::Change(_), .. }
            | AdminError::TransferRefused { reason: TransferRefusal::NotAVoter { .. }, .. } => {
                FailureKind::Refused
            }
            // The other refusals may pass. For example, a member may have just been added through
            // another node, or a target may have restarted since it declined to lead.
            AdminError::ChangeRefused { .. }
            | AdminError::TransferRefused { .. }
            // The member may already have left its shards without this node having seen the change.
            | AdminError::MemberInUse { .. }
            | AdminError::TransferTimedOut { .. }
            | AdminError::SnapshotAbandoned { .. }
            | AdminError::Overloaded(_)
            | AdminError::ShuttingDown => FailureKind::NotYet,
            _ => FailureKind::Refused,
        };
        Failure::new(kind, message)
    }
}

pub(super) fn refused(message: impl ToString) -> Failure {
    Failure::new(FailureKind::Refused, message.to_string())
}

pub(super) fn not_yet(message: impl ToString) -> Failure {
    Failure::new(FailureKind::NotYet, message.to_string())
}

pub(super) fn within<F: Future>(deadline: Instant, future: F) -> Result<F::Output, Failure> {
    let late = "the request timed out but may still complete; check the status again";
    wait_until(deadline, future).ok_or_else(|| Failure::new(FailureKind::Unknown, late))
}

fn change_of(change: MemberChange) -> Change {
    match change {
        MemberChange::AddVoter(id) => Change::AddVoter(NodeId(id)),
        MemberChange::AddLearner(id) => Change::AddLearner(NodeId(id)),
        MemberChange::Remove(id) => Change::Remove(NodeId(id)),
    }
}

fn core_info(partial: &PartialStatus) -> CoreInfo {
    let core = &partial.status;
    CoreInfo {
        core: core.core.0,
        shards: u32::try_from(partial.replicas).unwrap_or(u32::MAX),
        led: u32::try_from(partial.led).unwrap_or(u32::MAX),
        returning: core.counters.shards_returning,
        halted: core.counters.shards_halted,
        proposals: core.counters.proposals,
        log_memory_bytes: core.counters.log_memory_bytes,
        disk_bytes: core.counters.disk_bytes,
        storage_failure: core.storage_failure.clone(),
    }
}

fn ids(nodes: &NodeSet) -> Vec<u64> {
    nodes.iter().map(|node| node.0).collect()
}

fn replica_info(core: u16, status: &ShardStatus) -> ReplicaInfo {
    let configuration = &status.configuration;
    ReplicaInfo {
        shard: status.shard.0,
        core,
        role: match status.role {
            raft::Role::Follower => Role::Follower,
            raft::Role::PreCandidate | raft::Role::Candidate => Role::Candidate,
            raft::Role::Leader => Role::Leader,
        },
        term: status.term.0,
        leader: status.leader.map(|leader| leader.0),
        commit: status.commit.0,
        applied: status.applied.0,
        last: status.last.0,
        voters: ids(configuration.incoming()),
        outgoing: ids(configuration.outgoing()),
        learners: ids(configuration.learners()),
        learners_next: ids(configuration.learners_next()),
        auto_leave: configuration.auto_leave(),
        settled: status.configuration_committed,
        followers: status.followers.iter().map(follower_info).collect(),
        halted: status.halted.clone(),
    }
}

fn follower_info(follower: &FollowerStatus) -> FollowerInfo {
    let state = match follower {
        _ if follower.returning.is_some() => FollowerState::Returning,
        _ if follower.snapshot => FollowerState::Snapshot,
        _ if follower.replicating => FollowerState::Replicating,
        _ => FollowerState::Probing,
    };
    FollowerInfo { node: follower.id.0, matched: follower.matched.0, state }
}
