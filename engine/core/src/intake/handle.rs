//! Access to a core from its own tasks: proposals and queries as futures.

use std::cell::Ref;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::env::Env;
use coracle_base::{LogIndex, NodeId, Payloads, ShardId};
use coracle_raft::membership::Reconfiguration;
use coracle_shard::feed::Read;
use coracle_shard::machine::digests::Verification;
use futures_channel::oneshot;

use crate::call::answer::Sender;
use crate::call::batch::{Batch, BatchError, CommittedBatch, SealedBatch, seal};
use crate::call::gate::Pass;
use crate::call::pending;
use crate::call::pending::{CorePending, Pending};
use crate::call::round::Responder;
use crate::durable::FeedSource;
use crate::error::{AdminError, ProposeError, QueryError};
use crate::intake::command::{Command, Committed, Consistency, Position, Refused, check_size};
use crate::intake::command_queue::{CommandQueue, Request};
use crate::intake::status::{CoreCounters, ShardStatus};
use crate::limits::Limits;
use crate::transport::cluster::Cluster;
use crate::transport::view::ClusterView;

/// A handle to a core, for tasks that run on that core. Cheap to clone.
#[derive(Clone)]
pub struct CoreHandle(Rc<CommandQueue>);

impl CoreHandle {
    pub(crate) fn new(requests: Rc<CommandQueue>) -> Self {
        Self(requests)
    }

    pub(crate) fn commands(&self) -> &CommandQueue {
        &self.0
    }

    /// Queues the command that `make` builds from a reply channel. The future fails with `gone` if
    /// the core drops the channel without replying.
    fn call<T, E: From<Refused>>(
        &self,
        gone: E,
        make: impl FnOnce(oneshot::Sender<Result<T, E>>) -> Command,
    ) -> Pending<T, E> {
        let (answer, pending) = pending::channel(gone);
        match self.0.submit(Request::Command(make(answer))) {
            Ok(()) => pending,
            Err(refused) => Pending::ready(Err(refused.into())),
        }
    }

    /// Creates a handle that has a cluster view but no core, for testing protocols built on
    /// handles. Every request stays pending until the handle is dropped.
    pub fn detached(view: ClusterView) -> Self {
        let cluster = Rc::new(Cluster::new(view, None));
        Self::new(Rc::new(CommandQueue::new(cluster, Limits::default(), Rc::default())))
    }

    /// Proposes `payload` to `shard`. Resolves when the entry is durably committed and applied on
    /// this node, or with an error. Fails immediately if a limit is exceeded.
    pub fn propose(&self, shard: ShardId, payload: Bytes) -> Pending<Committed, ProposeError> {
        if let Err(error) = check_size(&payload) {
            return Pending::ready(Err(error));
        }
        let gone = ProposeError::OutcomeUnknown { shard };
        self.call(gone, |answer| Command::Propose { shard, payload, answer })
    }

    /// Proposes all commands of `batch` to `shard`, at consecutive indexes. Resolves when the last
    /// one is durably committed and applied on this node.
    ///
    /// # Errors
    ///
    /// Returns a [`BatchError`], which describes what is known about the outcome of each command.
    pub fn propose_batch(
        &self,
        shard: ShardId,
        batch: Batch,
    ) -> Pending<CommittedBatch, BatchError> {
        match seal(batch) {
            Ok(batch) => self.propose_sealed(shard, batch, None),
            Err(error) => Pending::ready(Err(error)),
        }
    }

    pub(crate) fn propose_sealed(
        &self,
        shard: ShardId,
        batch: SealedBatch,
        pass: Option<Pass>,
    ) -> Pending<CommittedBatch, BatchError> {
        let gone = BatchError::Failed(ProposeError::OutcomeUnknown { shard });
        self.call(gone, |answer| Command::ProposeBatch { shard, batch, pass, answer })
    }

    /// Proposes a [round](crate::call::round). All its results go to `responder`.
    pub(crate) fn propose_round(
        &self,
        shard: ShardId,
        commands: Payloads,
        shares_header: bool,
        pass: Option<Pass>,
        responder: Responder<ProposeError>,
    ) {
        self.0.submit_or_refuse(Request::Round { shard, commands, shares_header, pass, responder });
    }

    /// Returns the encoded [gate](crate::call::gate) of `shard`, and revokes the pass of a holder.
    pub(crate) fn gate(
        &self,
        shard: ShardId,
        revoked: Option<u64>,
    ) -> CorePending<Bytes, QueryError> {
        let (answer, outcome) = self.0.asked.place();
        match self.0.submit(Request::Gate { shard, revoked, answer }) {
            Ok(()) => CorePending::waiting(outcome, shard, |_| QueryError::ShuttingDown),
            Err(refused) => CorePending::ready(Err(refused.into())),
        }
    }

    /// Queries the state machine of `shard`.
    pub fn query(
        &self,
        shard: ShardId,
        payload: Bytes,
        consistency: Consistency,
    ) -> Pending<Bytes, QueryError> {
        let query = |answer| Command::Query { shard, payload, consistency, answer };
        self.call(QueryError::ShuttingDown, query)
    }

    /// Like [`CoreHandle::propose`], for a result that is consumed on this core.
    pub fn propose_here(
        &self,
        shard: ShardId,
        payload: Bytes,
    ) -> CorePending<Committed, ProposeError> {
        self.submit_entry(shard, payload, |payload, answer| Request::Propose {
            shard,
            payload,
            answer,
        })
    }

    /// Evaluates a read-only command in log order, for example to read a value that was just
    /// written through this core.
    ///
    /// The command sees everything proposed on this core before it, and nothing proposed after it.
    /// On its own, it costs as much as any proposal. If other proposals are appended at the same
    /// time, the command is not written to the log, and the state machine's
    /// [read](coracle_shard::StateMachine::read) is called directly after them. The result then has the
    /// position of the entry that the read was attached to.
    pub fn read_in_order_here(
        &self,
        shard: ShardId,
        payload: Bytes,
    ) -> CorePending<Committed, ProposeError> {
        let request = |payload, answer| Request::ReadInOrder { shard, payload, answer };
        self.submit_entry(shard, payload, request)
    }

    fn submit_entry(
        &self,
        shard: ShardId,
        payload: Bytes,
        request: impl FnOnce(Bytes, Sender<Result<Committed, ProposeError>>) -> Request,
    ) -> CorePending<Committed, ProposeError> {
        if let Err(error) = check_size(&payload) {
            return CorePending::ready(Err(error));
        }
        let (answer, outcome) = self.0.proposed.place();
        match self.0.submit(request(payload, answer)) {
            Ok(()) => {
                CorePending::waiting(outcome, shard, |shard| ProposeError::OutcomeUnknown { shard })
            }
            Err(refused) => CorePending::ready(Err(refused.into())),
        }
    }

    /// Like [`CoreHandle::query`], for a result that is consumed on this core.
    pub fn query_here(
        &self,
        shard: ShardId,
        payload: Bytes,
        consistency: Consistency,
    ) -> CorePending<Bytes, QueryError> {
        let (answer, outcome) = self.0.asked.place();
        match self.0.submit(Request::Query { shard, payload, consistency, answer }) {
            Ok(()) => CorePending::waiting(outcome, shard, |_| QueryError::ShuttingDown),
            Err(refused) => CorePending::ready(Err(refused.into())),
        }
    }

    /// Returns the feed of `shard`, unless a remote client should send `read` elsewhere.
    pub(crate) fn feed(&self, shard: ShardId, read: Read) -> Pending<FeedSource, QueryError> {
        let (answer, pending) = pending::channel(QueryError::ShuttingDown);
        match self.0.submit(Request::Feed { shard, read, answer }) {
            Ok(()) => pending,
            Err(refused) => Pending::ready(Err(refused.into())),
        }
    }

    /// Answers a linearizable query immediately, if possible.
    ///
    /// This requires that the core leads `shard` as the only voter or under a lease, and has
    /// applied all committed entries. Returns `None` if a regular [query](CoreHandle::query_here)
    /// is needed. `now` is a reading of the core's clock taken no earlier than the request was
    /// issued.
    ///
    /// Earlier queries that are still pending complete after this one and may see newer state.
    #[must_use]
    pub fn answer_now(&self, shard: ShardId, payload: &Bytes, now: Duration) -> Option<Bytes> {
        (!self.0.stop.is_cancelled()).then(|| self.0.local_reads.answer(shard, payload, now))?
    }

    /// Returns `true` if [`CoreHandle::answer_now`] would query the state machine of `shard`.
    #[must_use]
    pub fn can_answer_now(&self, shard: ShardId, now: Duration) -> bool {
        !self.0.stop.is_cancelled() && now < self.0.local_reads.open_until(shard)
    }

    /// Returns the status of `shard` at some moment between the call and its response: leader,
    /// term, commit index and membership. This node must lead the shard.
    ///
    /// Resolves once a quorum has confirmed this replica's leadership after the call. The status
    /// reflects everything committed before the call as applied. Use
    /// [`RemoteCore::status`](crate::core::RemoteCore::status) for a replica's local, possibly
    /// stale view.
    pub fn shard_status(&self, shard: ShardId) -> Pending<ShardStatus, QueryError> {
        self.call(QueryError::ShuttingDown, |answer| Command::Status { shard, answer })
    }

    /// Requests a snapshot of this replica of `shard`, whether or not one is due. Resolves with the
    /// index of the snapshot's last entry once the snapshot is durable. A snapshot already in
    /// progress is used if it includes everything applied here before this call. Otherwise, another
    /// one is taken after it.
    pub fn snapshot(&self, shard: ShardId) -> Pending<LogIndex, AdminError> {
        self.call(AdminError::ShuttingDown, |answer| Command::Snapshot { shard, answer })
    }

    /// Compares the whole states of the replicas of `shard`, which this core must lead, at one log
    /// index. Members that have not replied after `timeout` are reported as missing.
    pub fn verify(&self, shard: ShardId, timeout: Duration) -> Pending<Verification, AdminError> {
        self.call(AdminError::ShuttingDown, |answer| Command::Verify { shard, timeout, answer })
    }

    /// Changes the membership of `shard`, which this node must lead. Resolves with the position of
    /// the entry once it is committed and applied on this node. A change that uses a joint
    /// configuration is not complete at that point: the leader leaves the joint configuration
    /// automatically unless the request disables that, and [`ShardStatus::configuration`] shows
    /// when it has.
    ///
    /// Only safe changes are accepted: a new voter must be a learner that is caught up, and the
    /// responsive voters must form a majority afterwards. Otherwise the change is rejected with the
    /// reason and has no effect. If that majority has no voter to spare, the leader may first wait
    /// up to an election timeout for its replies to a heartbeat.
    ///
    /// An accepted change that cannot be committed because the majority is lost fails with
    /// [`AdminError::OutcomeUnknown`] after a few election timeouts. If the previous majority
    /// still responds, the leader rolls the change back, and the shard continues.
    ///
    /// The nodes must be cluster members, because their addresses come from [the member
    /// table](crate::transport::members).
    ///
    /// [`ShardStatus::configuration`]: crate::core::ShardStatus::configuration
    pub fn reconfigure(
        &self,
        shard: ShardId,
        change: Reconfiguration,
    ) -> Pending<Position, AdminError> {
        let gone = AdminError::OutcomeUnknown { shard };
        self.call(gone, |answer| Command::Reconfigure { shard, change, answer })
    }

    /// Transfers leadership of `shard` to node `to`, or to the node that can take over soonest if
    /// `to` is `None`. Resolves with the new leader within about one election timeout.
    pub fn transfer_leadership(
        &self,
        shard: ShardId,
        to: Option<NodeId>,
    ) -> Pending<NodeId, AdminError> {
        self.call(AdminError::ShuttingDown, |answer| Command::Transfer { shard, to, answer })
    }

    /// Returns this core's current view of the cluster. Do not hold it across an await.
    pub fn view(&self) -> Ref<'_, ClusterView> {
        self.0.cluster.view.borrow()
    }

    /// Returns the cluster's time in milliseconds since the Unix epoch. That is the wall clock of `env`,
    /// unless the other nodes' clocks show it to be wrong. Use it for every time that enters a command.
    ///
    /// Returns `None` while this node cannot tell the time: until it has compared its clock after a
    /// start, or while nodes disagree and no majority decides.
    #[must_use]
    pub fn unix_ms(&self, env: &impl Env) -> Option<u64> {
        let clock = &self.0.cluster.clock;
        clock.has_time().then(|| clock.read(env))
    }

    /// Returns the configured consistency of reads that any replica may serve:
    /// [`Consistency::Bounded`] if
    /// [`Settings::replica_read_staleness`](crate::core::Settings::replica_read_staleness) is set,
    /// and [`Consistency::Stale`] otherwise.
    pub fn replica_reads(&self) -> Consistency {
        let bound = self.0.replica_read_staleness.get();
        bound.map_or(Consistency::Stale, |staleness| Consistency::Bounded { staleness })
    }

    /// Records the latency of a service request in this core's metrics.
    #[inline]
    pub fn record_request(&self, latency: Duration) {
        self.0.request_latency.borrow_mut().record(latency, 1);
    }

    /// Adds a service request to this core's trace, if one is being recorded.
    #[inline]
    pub fn trace_request(&self, name: &'static str, began: Duration, ended: Duration) {
        self.0.calls.tracer.record(name, None, began, ended);
    }

    /// Returns the memory limit of the node, if it was started with one.
    #[must_use]
    pub fn memory_limit(&self) -> Option<coracle_shard::MemoryLimit> {
        self.commands().memory_limit.borrow().clone()
    }

    /// Returns this core's counters as of its last event loop turn.
    pub fn counters(&self) -> CoreCounters {
        self.0.counters.get()
    }

    /// Resolves when the core begins to shut down. A service should then stop accepting work,
    /// complete in-flight requests and exit.
    pub async fn stopping(&self) {
        self.0.stop.cancelled().await;
    }

    /// Returns `true` if the core is shutting down. In-flight requests still complete, but new ones
    /// are rejected.
    pub fn is_stopping(&self) -> bool {
        self.0.stop.is_cancelled()
    }
}
