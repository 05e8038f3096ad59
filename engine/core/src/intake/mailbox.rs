//! A bounded, lock-free queue for messages from other threads to a core.
//!
//! Cores never read each other's memory. Other threads reach a core only through its mailbox, which
//! carries requests from embedding programs, leadership changes on other cores and the stop
//! command. A full mailbox rejects messages immediately, so callers never block. When the core
//! stops, it closes the mailbox and rejects all queued and future messages, so no caller waits
//! forever.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Context;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::task::origin::Origin;
use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_raft::membership::Reconfiguration;
use coracle_shard::directory::Update;
use coracle_shard::machine::digests::Verification;
use coracle_wal::sometimes;
use crossbeam_queue::ArrayQueue;
use futures_channel::{mpsc, oneshot};
use futures_util::task::AtomicWaker;

use crate::call::batch::{Batch, BatchError, CommittedBatch, seal};
use crate::call::pending;
use crate::call::pending::Pending;
use crate::error::{AdminError, ProposeError, QueryError};
use crate::intake::backup::{Import, Part};
use crate::intake::balancer::{BalancerCall, CorePlacement};
use crate::intake::command::{
    Command, Committed, Consistency, CreatedCommand, Position, Refused, check_size,
};
use crate::intake::created::{Capacity, Presence};
use crate::intake::events::ClusterEvents;
use crate::intake::gather::{Lanes, Place};
use crate::intake::metrics::CoreMetrics;
use crate::intake::settings::Setting;
use crate::intake::status::{CoreStatus, DrainReport, PartialStatus, ShardLocation, ShardStatus};
use crate::intake::trace::Trace;
use crate::limits::{Limits, MAILBOX_COMMANDS_MAX, REQUEST_BYTES_PER_CORE_MAX};
use crate::placement::{Change, Settings, Status};
use crate::transport::view::{MemberStatus, MemberUpdate};
use crate::transport::wire::Stages;

/// The sending side of a core's mailbox. It is `Send`, `Sync` and cheap to clone.
#[derive(Clone, Debug)]
pub struct Mailbox(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    commands: ArrayQueue<Command>,
    /// Total payload bytes of the queued commands.
    bytes: AtomicUsize,
    bytes_max: usize,
    waker: AtomicWaker,
    rounds: Lanes,
    /// Set when the core has stopped and no longer receives commands.
    closed: AtomicBool,
    origin: Origin,
}

impl Default for Mailbox {
    fn default() -> Self {
        Self::new()
    }
}

impl Mailbox {
    /// Creates an empty mailbox for one core.
    #[must_use]
    pub fn new() -> Self {
        Self::with_capacity(MAILBOX_COMMANDS_MAX)
    }

    /// Creates an empty mailbox with capacity for `commands` commands, at least one. The memory is
    /// allocated immediately: 64 Ki commands take about 6 MB.
    #[must_use]
    pub fn with_capacity(commands: usize) -> Self {
        Self::with_room(commands, REQUEST_BYTES_PER_CORE_MAX)
    }

    /// Creates an empty mailbox for a core that has these `limits`.
    #[must_use]
    pub fn within(limits: &Limits) -> Self {
        Self::with_room(MAILBOX_COMMANDS_MAX, limits.request_bytes_per_core_max)
    }

    fn with_room(commands: usize, bytes_max: usize) -> Self {
        Self(Arc::new(Inner {
            commands: ArrayQueue::new(commands.max(1)),
            bytes: AtomicUsize::new(0),
            bytes_max,
            waker: AtomicWaker::new(),
            rounds: Lanes::new(),
            closed: AtomicBool::new(false),
            origin: Origin::current(),
        }))
    }

    /// Queues a command, or returns it if the mailbox is full. A closed mailbox replies to the
    /// command with a shutdown error.
    pub(crate) fn post(&self, command: Command) -> Result<(), Command> {
        if self.0.origin.is_inherited() {
            command.refuse(Refused::Stopping);
            return Ok(());
        }
        let bytes = command.payload_bytes();
        if self.0.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > self.0.bytes_max {
            self.0.bytes.fetch_sub(bytes, Ordering::Relaxed);
            sometimes!(mailbox_full);
            return Err(command);
        }
        let passes = match command {
            Command::Propose { shard, .. }
            | Command::ProposeBatch { shard, .. }
            | Command::Reconfigure { shard, .. }
            | Command::Transfer { shard, .. } => Some(shard),
            _ => None,
        };
        self.0.commands.push(command).inspect_err(|_| {
            sometimes!(mailbox_full);
            self.0.bytes.fetch_sub(bytes, Ordering::Relaxed);
        })?;
        if let Some(shard) = passes {
            self.0.rounds.note_posted(shard);
        }
        if self.0.closed.load(Ordering::SeqCst) {
            // Either this thread sees the closed flag, or the closing thread sees the command.
            self.refuse_all();
        }
        self.0.waker.wake();
        Ok(())
    }

    /// Notifies the core that the member table has changed. Returns `false` if the mailbox is full,
    /// in which case the caller should retry.
    #[must_use]
    pub fn update_members(&self, update: Arc<MemberUpdate>) -> bool {
        self.post(Command::UpdateMembers(update)).is_ok()
    }

    /// Asks the core to stop. Returns `false` if the mailbox is full, in which case the caller
    /// should retry.
    #[must_use]
    pub fn stop(&self) -> bool {
        self.post(Command::Stop).is_ok()
    }

    /// Asks the core to transfer its leadership away, within a time limit, and then stop. Returns
    /// `false` if the mailbox is full, in which case the caller should retry.
    #[must_use]
    pub fn drain_and_stop(&self) -> bool {
        self.post(Command::Drain(None)).is_ok()
    }

    fn refuse_all(&self) {
        while let Some(command) = self.take() {
            command.refuse(Refused::Stopping);
        }
    }

    /// Returns the number of queued commands.
    pub(crate) fn len(&self) -> usize {
        self.0.commands.len()
    }

    /// Returns `true` if no command is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.commands.is_empty()
    }

    pub(crate) fn take(&self) -> Option<Command> {
        let Some(command) = self.0.commands.pop() else {
            self.0.rounds.note_drained();
            return None;
        };
        self.0.bytes.fetch_sub(command.payload_bytes(), Ordering::Relaxed);
        Some(command)
    }

    /// Returns `true` if commands are queued. Otherwise, the next command wakes `cx`.
    pub(crate) fn poll_ready(&self, cx: &Context<'_>) -> bool {
        if !self.is_empty() {
            return true;
        }
        self.0.waker.register(cx.waker());
        !self.is_empty()
    }
}

/// The receiving end of a core's mailbox; closes the mailbox when it is dropped.
#[derive(Debug)]
pub(crate) struct MailboxReceiver(pub(crate) Mailbox);

impl Drop for MailboxReceiver {
    fn drop(&mut self) {
        self.0.0.closed.store(true, Ordering::SeqCst);
        self.0.refuse_all();
    }
}

/// A handle to a core, usable from any thread and any runtime. Cheap to clone.
#[derive(Clone, Debug)]
pub struct RemoteCore(Mailbox);

const FULL: Refused = Refused::Overloaded("the mailbox of the core is full");

impl RemoteCore {
    /// Creates a handle that sends its commands to `mailbox`.
    #[must_use]
    pub fn new(mailbox: Mailbox) -> Self {
        Self(mailbox)
    }

    /// Like [`CoreHandle::propose`](crate::core::CoreHandle::propose).
    #[inline(always)]
    pub fn propose(&self, shard: ShardId, payload: Bytes) -> Pending<Committed, ProposeError> {
        match self.gather(shard, &payload) {
            Some((round, at)) => pending::in_round(round, at),
            None => self.propose_alone(shard, payload),
        }
    }

    fn gather(&self, shard: ShardId, payload: &[u8]) -> Option<Place> {
        // A round counts as if it were full, so rounds must leave room for single proposals.
        let is_crowded = self.0.0.bytes.load(Ordering::Relaxed) > self.0.0.bytes_max / 4;
        if is_crowded || self.0.0.origin.is_inherited() {
            return None;
        }
        self.0.0.rounds.gather(shard, payload, &|calls, responder| {
            let round = Command::ProposeRound { shard, calls, responder };
            self.0.post(round).unwrap_or_else(|round| round.refuse(FULL));
        })
    }

    fn propose_alone(&self, shard: ShardId, payload: Bytes) -> Pending<Committed, ProposeError> {
        if let Err(error) = check_size(&payload) {
            return Pending::ready(Err(error));
        }
        let gone = ProposeError::OutcomeUnknown { shard };
        self.call(gone, |answer| Command::Propose { shard, payload, answer })
    }

    /// Like [`CoreHandle::propose_batch`](crate::core::CoreHandle::propose_batch).
    pub fn propose_batch(
        &self,
        shard: ShardId,
        batch: Batch,
    ) -> Pending<CommittedBatch, BatchError> {
        let gone = BatchError::Failed(ProposeError::OutcomeUnknown { shard });
        match seal(batch) {
            Ok(batch) => {
                self.call(gone, |answer| Command::ProposeBatch { shard, batch, pass: None, answer })
            }
            Err(error) => Pending::ready(Err(error)),
        }
    }

    /// Like [`CoreHandle::query`](crate::core::CoreHandle::query).
    pub fn query(
        &self,
        shard: ShardId,
        payload: Bytes,
        consistency: Consistency,
    ) -> Pending<Bytes, QueryError> {
        let query = |answer| Command::Query { shard, payload, consistency, answer };
        self.call(QueryError::ShuttingDown, query)
    }

    /// Like [`CoreHandle::shard_status`](crate::core::CoreHandle::shard_status).
    pub fn shard_status(&self, shard: ShardId) -> Pending<ShardStatus, QueryError> {
        self.call(QueryError::ShuttingDown, |answer| Command::Status { shard, answer })
    }

    /// Like [`CoreHandle::reconfigure`](crate::core::CoreHandle::reconfigure).
    pub fn reconfigure(
        &self,
        shard: ShardId,
        change: Reconfiguration,
    ) -> Pending<Position, AdminError> {
        let gone = AdminError::OutcomeUnknown { shard };
        self.call(gone, |answer| Command::Reconfigure { shard, change, answer })
    }

    /// Like [`CoreHandle::snapshot`](crate::core::CoreHandle::snapshot).
    pub fn snapshot(&self, shard: ShardId) -> Pending<LogIndex, AdminError> {
        self.call(AdminError::ShuttingDown, |answer| Command::Snapshot { shard, answer })
    }

    /// Like [`CoreHandle::verify`](crate::core::CoreHandle::verify).
    pub fn verify(&self, shard: ShardId, timeout: Duration) -> Pending<Verification, AdminError> {
        self.call(AdminError::ShuttingDown, |answer| Command::Verify { shard, timeout, answer })
    }

    /// Like [`CoreHandle::transfer_leadership`](crate::core::CoreHandle::transfer_leadership).
    pub fn transfer_leadership(
        &self,
        shard: ShardId,
        to: Option<NodeId>,
    ) -> Pending<NodeId, AdminError> {
        self.call(AdminError::ShuttingDown, |answer| Command::Transfer { shard, to, answer })
    }

    /// Transfers away the leadership of all shards that the core leads, within a time limit. The
    /// core then declines leadership until the drain is undone or its node restarts.
    ///
    /// Returns `None` if the core has stopped, its mailbox is full, or
    /// [`DRAIN_ANSWERS_MAX`](crate::limits::DRAIN_ANSWERS_MAX) other callers are already waiting
    /// for the report.
    pub async fn drain(&self) -> Option<DrainReport> {
        self.ask(|answer| Command::Drain(Some(answer))).await
    }

    /// Lets a drained core lead again. Returns `false` if it is stopping or its mailbox is full.
    pub async fn undrain(&self) -> bool {
        self.ask(Command::Undrain).await.unwrap_or(false)
    }

    /// Changes a setting of the core until its node stops.
    ///
    /// # Errors
    ///
    /// Returns a [`AdminError`] and leaves the setting unchanged.
    pub fn set(&self, setting: Setting) -> Pending<(), AdminError> {
        self.call(AdminError::ShuttingDown, |answer| Command::Set { setting, answer })
    }

    /// Lets other shards switch without waiting for this core's replicas of `shards`, while their
    /// program has this [machine version](coracle_shard::machine::versions). `None` undoes that. The core stores
    /// the choice, and ignores the shards of other cores.
    ///
    /// # Errors
    ///
    /// Returns a [`AdminError`] if the choice may not be stored. The call can be repeated.
    pub fn exclude_from_upgrade(
        &self,
        shards: Vec<ShardId>,
        version: Option<u32>,
    ) -> Pending<(), AdminError> {
        self.call(AdminError::ShuttingDown, |answer| Command::Exclude { shards, version, answer })
    }

    pub(crate) async fn stages(&self, repeats_trials: bool) -> Option<Stages> {
        self.ask(|answer| Command::Stages { repeats_trials, answer }).await
    }

    /// Subscribes to the events of `cores`. Returns `None` if one of them has stopped or its
    /// mailbox is full.
    #[must_use]
    pub fn subscribe(cores: &[Self]) -> Option<ClusterEvents> {
        let (events, sources) = ClusterEvents::new(cores.len());
        for (core, source) in cores.iter().zip(sources) {
            core.0.post(Command::Subscribe(source)).ok()?;
        }
        Some(events)
    }

    /// Returns the core's status, or `None` if the core has stopped or its mailbox is full.
    pub async fn status(&self) -> Option<CoreStatus> {
        Some(self.status_of(None).await?.status)
    }

    /// Like [`status`](Self::status), optionally with `only` the replicas of some shards. This takes
    /// much less of the core's time if it has thousands.
    pub async fn status_of(&self, mut only: Option<Vec<ShardId>>) -> Option<PartialStatus> {
        only.iter_mut().for_each(|shards| shards.sort_unstable());
        self.ask(|answer| Command::CoreStatus { only, answer }).await
    }

    /// Returns the core's metrics, including shard sizes if `with_sizes` is set. Returns `None` if
    /// the core has stopped or its mailbox is full.
    pub async fn metrics(&self, with_sizes: bool) -> Option<CoreMetrics> {
        self.ask(|answer| Command::Metrics { with_sizes, answer }).await
    }

    /// Returns the spans recorded since the last call. The core then records spans that last at
    /// least `shortest`, or stops recording if that is `None`. Returns `None` if the core has
    /// stopped or its mailbox is full.
    pub async fn trace(&self, shortest: Option<Duration>) -> Option<Trace> {
        self.ask(|answer| Command::Trace { shortest, answer }).await
    }

    /// Returns the core's view of the member table and of each member's liveness, or `None` if the
    /// core has stopped or its mailbox is full.
    pub async fn members(&self) -> Option<Vec<MemberStatus>> {
        self.ask(Command::Members).await
    }

    /// Returns the leaders and members of those of `shards` that the core hosts, whether or not its
    /// node is a member of them. Returns `None` if the core has stopped or its mailbox is full.
    pub async fn locate(&self, shards: Range<u32>) -> Option<Vec<ShardLocation>> {
        self.ask(|answer| Command::Locate { shards, answer }).await
    }

    /// Starts and drops replicas as the node's [directory](coracle_shard::directory) has changed. The new
    /// shards in `update` must be on the node's disk, and updates must arrive in order. Returns
    /// `None` if the core is overloaded or has stopped.
    pub async fn update_directory(&self, update: Arc<Update>) -> Option<()> {
        self.ask(|answer| Command::Created(CreatedCommand::Update(update, answer))).await
    }

    /// Begins the catalog on this core, with this node as its only voter. The caller must make sure
    /// that the cluster has none, and that no other node begins one.
    pub async fn found_catalog(&self) -> Option<()> {
        self.ask(|answer| Command::Created(CreatedCommand::FoundCatalog(answer))).await
    }

    /// Returns the state of this core's replica of a shard that is not fixed.
    pub async fn presence(&self, shard: ShardId) -> Option<Presence> {
        self.ask(|answer| Command::Created(CreatedCommand::Presence(shard, answer))).await
    }

    /// Returns this core's shards that are not fixed, with or without a replica on this node, and the
    /// highest replication factor that any of them has of its own.
    pub(crate) async fn known_created(&self) -> Option<(Vec<ShardId>, Option<usize>)> {
        self.ask(|answer| Command::Created(CreatedCommand::Known(answer))).await
    }

    /// Streams the state that the replica of `shard` has applied, or a later one.
    pub fn copy(&self, shard: ShardId) -> mpsc::Receiver<Part> {
        let (parts, receiver) = mpsc::channel(0);
        let _ = self.0.post(Command::Copy { shard, parts }); // a refusal ends the stream
        receiver
    }

    /// Begins to found a replica with a given state; [`Self::presence`] reports the outcome. Returns
    /// false if nothing was done, and the call should be repeated.
    pub async fn import(&self, import: Import) -> Result<bool, String> {
        let command = |answer| Command::Created(CreatedCommand::Import(Box::new(import), answer));
        self.ask(command).await.unwrap_or(Ok(false))
    }

    /// Returns whether this core can take new shards.
    pub async fn capacity(&self) -> Option<Capacity> {
        self.ask(|answer| Command::Created(CreatedCommand::Capacity(answer))).await
    }

    /// Returns whether any replica of this core has sent or received a message, or cannot tell yet.
    pub async fn has_used_mail(&self) -> Option<bool> {
        self.ask(|answer| Command::Created(CreatedCommand::HasUsedMail(answer))).await
    }

    /// Posts the command that `make` builds from a reply channel. The future fails with `gone` if
    /// the core drops the channel without replying.
    fn call<T, E: From<Refused>>(
        &self,
        gone: E,
        make: impl FnOnce(oneshot::Sender<Result<T, E>>) -> Command,
    ) -> Pending<T, E> {
        let (answer, pending) = pending::channel(gone);
        let Err(command) = self.0.post(make(answer)) else { return pending };
        command.refuse(FULL); // a proposal may have a second reply channel
        Pending::ready(Err(FULL.into()))
    }

    /// Returns what the balancer needs to know about the core.
    pub(crate) async fn placement(&self) -> Option<CorePlacement> {
        self.ask(Command::Placement).await
    }

    /// Changes the settings of the balancer, which must run on this core, for the whole cluster.
    pub fn change_balancer(&self, change: Change) -> Pending<Settings, AdminError> {
        self.call_balancer(|answer| BalancerCall::Change(change, answer))
    }

    /// Returns the status of the balancer as it would be after `change`, which is not made.
    pub fn preview_balancer(&self, change: Change) -> Pending<Status, AdminError> {
        self.call_balancer(|answer| BalancerCall::Preview(change, answer))
    }

    /// Returns the status of the balancer after about a round, and without a forecast. Shards that
    /// are created during the call never count as unreported.
    pub fn poll_balancer(&self) -> Pending<Status, AdminError> {
        self.call_balancer(BalancerCall::Poll)
    }

    fn call_balancer<T>(
        &self,
        call: impl FnOnce(oneshot::Sender<Result<T, AdminError>>) -> BalancerCall,
    ) -> Pending<T, AdminError> {
        self.call(AdminError::ShuttingDown, |answer| Command::Balancer(Box::new(call(answer))))
    }

    /// Like `call`, for a command whose reply has no error type.
    async fn ask<T>(&self, make: impl FnOnce(oneshot::Sender<T>) -> Command) -> Option<T> {
        let (answer, reply) = oneshot::channel();
        self.0.post(make(answer)).ok()?;
        self.0.0.origin.receive(reply).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle_base::limits::PAYLOAD_BYTES_MAX;
    use futures_util::FutureExt;

    use super::*;

    /// Commands must not stay in the mailbox of a stopped core, or their senders would wait
    /// forever.
    #[test]
    fn a_core_that_has_ended_refuses_what_is_sent_to_it() {
        let commands = MailboxReceiver(Mailbox::new());
        let core = RemoteCore::new(commands.0.clone());
        let mailbox = commands.0.clone();
        let before = core.propose(ShardId(0), Bytes::from_static(b"before"));
        drop(commands);
        let after = core.propose(ShardId(0), Bytes::from_static(b"after"));
        for pending in [before, after] {
            assert_eq!(pending.now_or_never(), Some(Err(ProposeError::ShuttingDown)));
        }
        let query = core.query(ShardId(0), Bytes::new(), Consistency::Stale);
        assert_eq!(query.now_or_never(), Some(Err(QueryError::ShuttingDown)));
        let snapshot = core.snapshot(ShardId(0));
        assert_eq!(snapshot.now_or_never(), Some(Err(AdminError::ShuttingDown)));
        assert!(core.status().now_or_never().unwrap().is_none());
        for _ in 0..2 * MAILBOX_COMMANDS_MAX {
            assert!(mailbox.stop(), "a closed mailbox never fills up");
        }
    }

    /// Takes all commands, and returns the payloads of each.
    fn take_all(mailbox: &Mailbox) -> Vec<Vec<Bytes>> {
        let payloads = |command| match command {
            Command::Propose { payload, .. } => vec![payload],
            Command::ProposeRound { calls, .. } => calls.close().iter_shared().collect(),
            other => panic!("{other:?}"),
        };
        std::iter::from_fn(|| mailbox.take()).map(payloads).collect()
    }

    #[test]
    fn waiting_proposals_share_rounds_and_do_not_overtake_a_large_one() {
        let mailbox = Mailbox::new();
        let core = RemoteCore::new(mailbox.clone());
        let sizes = (0..20).chain([5000]).chain(0..20);
        let payloads =
            Vec::from_iter(sizes.map(|size| Bytes::from_iter((1..=255).cycle().take(size))));
        payloads.iter().for_each(|payload| drop(core.propose(ShardId(0), payload.clone())));
        let commands = take_all(&mailbox);
        assert_eq!(commands.concat(), payloads);
        assert_eq!(Vec::from_iter(commands.iter().map(Vec::len)), [1, 1, 1, 1, 16, 1, 20]);
    }

    #[test]
    fn threads_keep_their_order_while_the_core_closes_rounds() {
        const CALLS: u16 = 10_000;
        let (mailbox, mut next) = (Mailbox::new(), [0_u16; 3]);
        std::thread::scope(|scope| {
            let threads = [0, 1, 2].map(|thread| {
                let core = RemoteCore::new(mailbox.clone());
                scope.spawn(move || {
                    for [low, high] in (0..CALLS).map(u16::to_le_bytes) {
                        drop(core.propose(ShardId(0), vec![thread, low, high].into()));
                    }
                })
            });
            while threads.iter().any(|thread| !thread.is_finished()) || !mailbox.is_empty() {
                for payload in take_all(&mailbox).concat() {
                    let next = &mut next[usize::from(payload[0])];
                    assert_eq!(payload[1..], next.to_le_bytes());
                    *next += 1;
                }
            }
        });
        assert_eq!(next, [CALLS; 3]);
    }

    #[test]
    fn large_requests_are_bounded_by_their_bytes_and_the_room_comes_back() {
        let mailbox = Mailbox::new();
        let payload = Bytes::from(vec![0; PAYLOAD_BYTES_MAX]);
        let post = || {
            let (shard, payload, answer) = (ShardId(0), payload.clone(), oneshot::channel().0);
            mailbox.post(Command::Propose { shard, payload, answer }).is_ok()
        };
        let room = REQUEST_BYTES_PER_CORE_MAX / PAYLOAD_BYTES_MAX;
        assert_eq!((0..room + 3).filter(|_| post()).count(), room);
        assert!(mailbox.stop(), "an order without payload always fits");
        mailbox.take().unwrap();
        assert!(post() && !post());
    }
}
