//! Messages from other threads to a core: a bounded queue without locks.
//!
//! Cores never read each other's memory. Everything that another thread has for a core goes through its mailbox: requests
//! of embedding programs, changes of leadership on other cores, the order to stop. A full mailbox refuses at once; no caller
//! blocks. When the core ends it closes the mailbox and refuses everything in it, now and later, so no caller waits for ever.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Context;
use std::time::Duration;

use bytes::Bytes;
use crossbeam_queue::ArrayQueue;
use futures_channel::oneshot;
use futures_util::task::AtomicWaker;

use crate::client::command::{self, Command, Committed, Consistency, Position};
use crate::client::events::ClusterEvents;
use crate::client::metrics::CoreMetrics;
use crate::client::settings::{Setting, SettingError};
use crate::client::status::{CoreStatus, DrainReport, ShardStatus};
use crate::client::trace::Trace;
use crate::limits::{MAILBOX_COMMANDS_MAX, REQUEST_BYTES_PER_CORE_MAX};
use crate::origin::Origin;
use crate::pending::Pending;
use crate::raft::membership::Reconfiguration;
use crate::snapshot::SnapshotId;
use crate::transport::view::{MemberStatus, MemberUpdate};
use crate::{
    Batch, BatchError, CommittedBatch, LogIndex, NodeId, ProposeError, QueryError,
    ReconfigureError, ShardId, SnapshotRequestError, TransferError,
};

/// The sending side; `Send`, `Sync`, cheap to clone.
#[derive(Clone, Debug)]
pub struct Mailbox(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    commands: ArrayQueue<Command>,
    /// Payload bytes of the requests among them.
    bytes: AtomicUsize,
    waker: AtomicWaker,
    /// Set when the core has ended: nobody takes commands out any more.
    closed: AtomicBool,
    origin: Origin,
}

impl Default for Mailbox {
    fn default() -> Self {
        Self::new()
    }
}

impl Mailbox {
    /// An empty mailbox for one core.
    #[must_use]
    pub fn new() -> Self {
        Self::with_capacity(MAILBOX_COMMANDS_MAX)
    }

    /// An empty mailbox with room for so many commands, at least one. The room is taken at once: 64 Ki
    /// commands are some 6 MB.
    #[must_use]
    pub fn with_capacity(commands: usize) -> Self {
        Self(Arc::new(Inner {
            commands: ArrayQueue::new(commands.max(1)),
            bytes: AtomicUsize::new(0),
            waker: AtomicWaker::new(),
            closed: AtomicBool::new(false),
            origin: Origin::current(),
        }))
    }

    /// Puts a command in, or gives it back when the box is full. In a closed box it is refused.
    pub(crate) fn post(&self, command: Command) -> Result<(), Command> {
        if self.0.origin.is_inherited() {
            command.refuse_stopping();
            return Ok(());
        }
        let bytes = command.payload_bytes();
        if self.0.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > REQUEST_BYTES_PER_CORE_MAX {
            self.0.bytes.fetch_sub(bytes, Ordering::Relaxed);
            sometimes!(mailbox_full);
            return Err(command);
        }
        self.0.commands.push(command).inspect_err(|_| {
            sometimes!(mailbox_full);
            self.0.bytes.fetch_sub(bytes, Ordering::Relaxed);
        })?;
        if self.0.closed.load(Ordering::SeqCst) {
            // Either we see that the box is closed, or whoever closed it sees our command.
            self.refuse_all();
        }
        self.0.waker.wake();
        Ok(())
    }

    /// Tells the core that the address book has changed. Returns false if its mailbox is full: tell it again.
    #[must_use]
    pub fn update_members(&self, update: Arc<MemberUpdate>) -> bool {
        self.post(Command::UpdateMembers(update)).is_ok()
    }

    /// Asks the core to stop. Returns false if its mailbox is full: ask again.
    #[must_use]
    pub fn stop(&self) -> bool {
        self.post(Command::Stop).is_ok()
    }

    /// Asks the core to hand over what it leads, for a bounded time, and to stop then. Returns false if its mailbox
    /// is full: ask again.
    #[must_use]
    pub fn drain_and_stop(&self) -> bool {
        self.post(Command::Drain(None)).is_ok()
    }

    /// The core has ended: refuses what is in the box and what will come.
    fn close(&self) {
        self.0.closed.store(true, Ordering::SeqCst);
        self.refuse_all();
    }

    fn refuse_all(&self) {
        while let Some(command) = self.take() {
            command.refuse_stopping();
        }
    }

    /// Commands that wait to be taken out.
    pub(crate) fn len(&self) -> usize {
        self.0.commands.len()
    }

    /// Whether nothing waits to be taken out.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.commands.is_empty()
    }

    pub(crate) fn take(&self) -> Option<Command> {
        let command = self.0.commands.pop()?;
        self.0.bytes.fetch_sub(command.payload_bytes(), Ordering::Relaxed);
        Some(command)
    }

    /// Whether commands wait; if not, `cx` is woken by the next.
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
        self.0.close();
    }
}

/// The way into a core from any thread and any runtime. Cheap to clone.
#[derive(Clone, Debug)]
pub struct RemoteCore(Mailbox);

const FULL: &str = "the mailbox of the core is full";

impl RemoteCore {
    /// A way in through `mailbox`.
    #[must_use]
    pub fn new(mailbox: Mailbox) -> Self {
        Self(mailbox)
    }

    /// Like [`CoreHandle::propose`](crate::core::CoreHandle::propose).
    pub fn propose(&self, shard: ShardId, payload: Bytes) -> Pending<Committed, ProposeError> {
        match command::propose(shard, payload, None) {
            Ok((command, pending)) => self.post_proposal(command, pending),
            Err(error) => Pending::ready(Err(error)),
        }
    }

    /// Like [`CoreHandle::propose_batch`](crate::core::CoreHandle::propose_batch).
    pub fn propose_batch(
        &self,
        shard: ShardId,
        batch: Batch,
    ) -> Pending<CommittedBatch, BatchError> {
        let (command, pending) = match batch.seal() {
            Ok(batch) => command::propose_batch(shard, batch),
            Err(error) => return Pending::ready(Err(error)),
        };
        match self.0.post(command) {
            Ok(()) => pending,
            Err(_) => Pending::ready(Err(BatchError::Failed(ProposeError::Overloaded(FULL)))),
        }
    }

    /// Like [`RemoteCore::propose`], in two steps: the first answer comes when the entry has its place
    /// in the leader's log, the second when it is committed and applied.
    pub fn propose_in_steps(
        &self,
        shard: ShardId,
        payload: Bytes,
    ) -> (Pending<Position, ProposeError>, Pending<Committed, ProposeError>) {
        let (accepted, position) = oneshot::channel();
        match command::propose(shard, payload, Some(accepted)) {
            Ok((command, pending)) => {
                let gone = ProposeError::OutcomeUnknown { shard };
                (Pending::waiting(position, gone), self.post_proposal(command, pending))
            }
            Err(error) => (Pending::ready(Err(error.clone())), Pending::ready(Err(error))),
        }
    }

    /// Like [`CoreHandle::query`](crate::core::CoreHandle::query).
    pub fn query(
        &self,
        shard: ShardId,
        payload: Bytes,
        consistency: Consistency,
    ) -> Pending<Bytes, QueryError> {
        let (command, pending) = command::query(shard, payload, consistency);
        match self.0.post(command) {
            Ok(()) => pending,
            Err(_) => Pending::ready(Err(QueryError::Overloaded(FULL))),
        }
    }

    /// Like [`CoreHandle::shard_status`](crate::core::CoreHandle::shard_status).
    pub fn shard_status(&self, shard: ShardId) -> Pending<ShardStatus, QueryError> {
        let (command, pending) = command::shard_status(shard);
        match self.0.post(command) {
            Ok(()) => pending,
            Err(_) => Pending::ready(Err(QueryError::Overloaded(FULL))),
        }
    }

    /// Like [`CoreHandle::reconfigure`](crate::core::CoreHandle::reconfigure).
    pub fn reconfigure(
        &self,
        shard: ShardId,
        change: Reconfiguration,
    ) -> Pending<Position, ReconfigureError> {
        let (command, pending) = command::reconfigure(shard, change);
        match self.0.post(command) {
            Ok(()) => pending,
            Err(_) => Pending::ready(Err(ReconfigureError::Overloaded(FULL))),
        }
    }

    /// Like [`CoreHandle::snapshot`](crate::core::CoreHandle::snapshot).
    pub fn snapshot(&self, shard: ShardId) -> Pending<LogIndex, SnapshotRequestError> {
        let (command, pending) = command::snapshot(shard);
        match self.0.post(command) {
            Ok(()) => pending,
            Err(_) => Pending::ready(Err(SnapshotRequestError::Overloaded(FULL))),
        }
    }

    /// Reports that the files of a snapshot are damaged, so that the core replaces it with a new one. The report is
    /// dropped if the mailbox is full.
    pub fn report_damaged_snapshot(&self, id: SnapshotId) {
        drop(self.0.post(Command::SnapshotDamaged(id)));
    }

    /// Like [`CoreHandle::transfer_leadership`](crate::core::CoreHandle::transfer_leadership).
    pub fn transfer_leadership(
        &self,
        shard: ShardId,
        to: Option<NodeId>,
    ) -> Pending<NodeId, TransferError> {
        let (command, pending) = command::transfer(shard, to);
        match self.0.post(command) {
            Ok(()) => pending,
            Err(_) => Pending::ready(Err(TransferError::Overloaded(FULL))),
        }
    }

    /// Hands over all shards that the core leads, for a bounded time. From then on the core declines to lead until
    /// its node is started again. `None` when it has ended, its mailbox is full, or
    /// [`DRAIN_ANSWERS_MAX`](crate::limits::DRAIN_ANSWERS_MAX) others wait for its report.
    pub async fn drain(&self) -> Option<DrainReport> {
        let (answer, report) = oneshot::channel();
        self.0.post(Command::Drain(Some(answer))).ok()?;
        self.0.0.origin.receive(report).await
    }

    /// Changes a setting of the core, until its node ends.
    ///
    /// # Errors
    /// [`SettingError`]; the setting is what it was.
    pub fn set(&self, setting: Setting) -> Pending<(), SettingError> {
        let (answer, pending) = oneshot::channel();
        match self.0.post(Command::Set { setting, answer }) {
            Ok(()) => Pending::waiting(pending, SettingError::ShuttingDown),
            Err(_) => Pending::ready(Err(SettingError::Overloaded(FULL))),
        }
    }

    /// Begins a subscription to what changes on these cores. `None` when one of them has ended or its mailbox is full.
    #[must_use]
    pub fn subscribe(cores: &[Self]) -> Option<ClusterEvents> {
        let (events, sources) = ClusterEvents::new(cores.len());
        for (core, source) in cores.iter().zip(sources) {
            core.0.post(Command::Subscribe(source)).ok()?;
        }
        Some(events)
    }

    /// How the core is. `None` when it has ended or its mailbox is full.
    pub async fn status(&self) -> Option<CoreStatus> {
        let (answer, status) = oneshot::channel();
        self.0.post(Command::CoreStatus(answer)).ok()?;
        self.0.0.origin.receive(status).await
    }

    /// The measurements of the core, with the sizes of its shards or without. `None` when it has ended or its mailbox is
    /// full.
    pub async fn metrics(&self, with_sizes: bool) -> Option<CoreMetrics> {
        let (answer, metrics) = oneshot::channel();
        self.0.post(Command::Metrics { with_sizes, answer }).ok()?;
        self.0.0.origin.receive(metrics).await
    }

    /// Returns the spans that were recorded since the last call. From now on the core records those that take at least
    /// `shortest`, or none. `None` when it has ended or its mailbox is full.
    pub async fn trace(&self, shortest: Option<Duration>) -> Option<Trace> {
        let (answer, trace) = oneshot::channel();
        self.0.post(Command::Trace { shortest, answer }).ok()?;
        self.0.0.origin.receive(trace).await
    }

    /// The address book and who is up, as the core sees it. `None` when it has ended or its mailbox is full.
    pub async fn members(&self) -> Option<Vec<MemberStatus>> {
        let (answer, members) = oneshot::channel();
        self.0.post(Command::Members(answer)).ok()?;
        self.0.0.origin.receive(members).await
    }

    fn post_proposal(
        &self,
        command: Command,
        pending: Pending<Committed, ProposeError>,
    ) -> Pending<Committed, ProposeError> {
        match self.0.post(command) {
            Ok(()) => pending,
            Err(Command::Propose { accepted: Some(accepted), .. }) => {
                let _ = accepted.send(Err(ProposeError::Overloaded(FULL)));
                Pending::ready(Err(ProposeError::Overloaded(FULL)))
            }
            Err(_) => Pending::ready(Err(ProposeError::Overloaded(FULL))),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use futures_util::FutureExt;

    use super::*;
    use crate::limits::PAYLOAD_BYTES_MAX;

    /// The commands of a core that had ended stayed in its mailbox: who had sent them waited for ever.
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
        let (position, committed) = core.propose_in_steps(ShardId(0), Bytes::new());
        assert_eq!(position.now_or_never(), Some(Err(ProposeError::ShuttingDown)));
        assert_eq!(committed.now_or_never(), Some(Err(ProposeError::ShuttingDown)));
        let query = core.query(ShardId(0), Bytes::new(), Consistency::Stale);
        assert_eq!(query.now_or_never(), Some(Err(QueryError::ShuttingDown)));
        let snapshot = core.snapshot(ShardId(0));
        assert_eq!(snapshot.now_or_never(), Some(Err(SnapshotRequestError::ShuttingDown)));
        assert!(core.status().now_or_never().unwrap().is_none());
        for _ in 0..2 * MAILBOX_COMMANDS_MAX {
            assert!(mailbox.stop(), "a closed mailbox never fills up");
        }
    }

    #[test]
    fn large_requests_are_bounded_by_their_bytes_and_the_room_comes_back() {
        let mailbox = Mailbox::new();
        let payload = Bytes::from(vec![0; PAYLOAD_BYTES_MAX]);
        let post = || {
            let (command, _) = command::propose(ShardId(0), payload.clone(), None).unwrap();
            mailbox.post(command).is_ok()
        };
        let room = REQUEST_BYTES_PER_CORE_MAX / PAYLOAD_BYTES_MAX;
        assert_eq!((0..room + 3).filter(|_| post()).count(), room);
        assert!(mailbox.stop(), "an order without payload always fits");
        mailbox.take().unwrap();
        assert!(post() && !post());
    }
}
