//! The queue from the cores to the node's membership thread. Unlike a core, that thread may block
//! on disk I/O and DNS.
//!
//! The queue is bounded and lock-free, like a core's [`Mailbox`](crate::core::Mailbox). A full
//! queue rejects events immediately. When the thread exits, the queue is closed: queued events are
//! dropped, and callers get an error.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use coracle_base::task::origin::Origin;
use coracle_base::{CoreId, NodeId};
use crossbeam_queue::ArrayQueue;
use futures_channel::oneshot;
use futures_util::task::AtomicWaker;

use crate::call::pending::Pending;
use crate::error::AdminError;
use crate::limits::MEMBERSHIP_EVENTS_MAX;
use crate::transport::members::{MemberRecord, PeerReport, Waiting};
use crate::transport::wire::MemberList;

/// An event for the membership service.
#[derive(Debug)]
pub enum MembershipEvent {
    /// Another node has reported its cluster identity, and possibly its member table.
    Heard {
        /// The sender.
        from: NodeId,
        /// The sender's peer protocol version.
        protocol: u8,
        /// The sender's cluster and its validated records. There are no records if it only sent a
        /// handshake.
        list: MemberList,
    },
    /// All replicas of a core have finished bootstrapping. From now on, a replica without stored
    /// state indicates data loss.
    Formed(CoreId),
    /// Adds a member or changes its addresses.
    Add {
        /// The member's record. Its `version` and `removed` fields are ignored.
        record: MemberRecord,
        /// Receives the stored record once it is persisted.
        answer: oneshot::Sender<Result<MemberRecord, AdminError>>,
    },
    /// Removes a member.
    Remove {
        /// The member to remove.
        id: NodeId,
        /// Receives the stored record once it is persisted.
        answer: oneshot::Sender<Result<MemberRecord, AdminError>>,
    },
    /// Asks why this node has not found a cluster yet. The reply is `None` if it has.
    AskWaiting(oneshot::Sender<Option<Waiting>>),
    /// The node is shutting down.
    Stop,
}

const FULL: &str = "too many membership changes are waiting";

/// The sending side of the membership queue. It is `Send`, `Sync` and cheap to clone.
#[derive(Clone, Debug)]
pub struct MembershipQueue(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    queue: ArrayQueue<MembershipEvent>,
    reports: ArrayQueue<PeerReport>,
    waker: AtomicWaker,
    closed: AtomicBool,
    defers_handshakes: AtomicBool,
    origin: Origin,
}

impl MembershipQueue {
    /// Creates an empty queue and its only receiver.
    #[must_use]
    pub fn new() -> (Self, MembershipEvents) {
        let queue = Self(Arc::new(Inner {
            queue: ArrayQueue::new(MEMBERSHIP_EVENTS_MAX),
            reports: ArrayQueue::new(MEMBERSHIP_EVENTS_MAX),
            waker: AtomicWaker::new(),
            closed: AtomicBool::new(false),
            defers_handshakes: AtomicBool::new(false),
            origin: Origin::current(),
        }));
        (queue.clone(), MembershipEvents(queue))
    }

    /// Sets whether the cores put off all handshakes with peers.
    pub fn defer_handshakes(&self, defer: bool) {
        self.0.defers_handshakes.store(defer, Ordering::SeqCst);
    }

    pub(crate) fn defers_handshakes(&self) -> bool {
        self.0.defers_handshakes.load(Ordering::SeqCst)
    }

    /// Queues an event. Returns `false` and drops the event if the queue is full.
    #[must_use]
    pub fn post(&self, event: MembershipEvent) -> bool {
        if self.0.origin.is_inherited() {
            return true; // dropped, as in a closed queue
        }
        let posted = self.0.queue.push(event).is_ok();
        if self.0.closed.load(Ordering::SeqCst) {
            // The queue is closed, and the closing thread may have drained it before the push.
            // Drain it again so that the event is not left behind.
            self.drop_all();
        }
        self.0.waker.wake();
        posted
    }

    /// Queues a report. If the queue is full, the oldest report is dropped, since later handshakes
    /// supersede earlier ones.
    pub(crate) fn report(&self, report: PeerReport) {
        self.0.reports.force_push(report);
        self.0.waker.wake();
    }

    /// Adds a member or changes its addresses. Resolves with its record once that is persisted.
    pub fn add(&self, record: MemberRecord) -> Pending<MemberRecord, AdminError> {
        let (answer, added) = oneshot::channel();
        if self.post(MembershipEvent::Add { record, answer }) {
            Pending::waiting(added, AdminError::ShuttingDown)
        } else {
            Pending::ready(Err(AdminError::Overloaded(FULL)))
        }
    }

    /// Removes a member. Resolves with its record once that is persisted.
    pub fn remove(&self, id: NodeId) -> Pending<MemberRecord, AdminError> {
        let (answer, removed) = oneshot::channel();
        if self.post(MembershipEvent::Remove { id, answer }) {
            Pending::waiting(removed, AdminError::ShuttingDown)
        } else {
            Pending::ready(Err(AdminError::Overloaded(FULL)))
        }
    }

    /// Returns why the node has not found a cluster yet. Returns `None` if it has, or if the
    /// membership service is unavailable.
    pub async fn waits_for(&self) -> Option<Waiting> {
        let (answer, waiting) = oneshot::channel();
        if !self.post(MembershipEvent::AskWaiting(answer)) {
            return None;
        }
        self.0.origin.receive(waiting).await.flatten()
    }

    fn drop_all(&self) {
        while self.0.queue.pop().is_some() {}
    }
}

/// The membership service's end of the queue. Dropping it closes the queue.
#[derive(Debug)]
pub struct MembershipEvents(MembershipQueue);

impl MembershipEvents {
    /// Returns the next handshake report. A new report wakes the waker of
    /// [`MembershipEvents::poll_next`]. Take all reports before handling an event, because the
    /// reports may be older than the event.
    #[must_use]
    pub fn next_report(&self) -> Option<PeerReport> {
        self.0.0.reports.pop()
    }

    /// Polls for the next event. If there is none, the next event wakes `cx`.
    pub fn poll_next(&self, cx: &Context<'_>) -> Poll<MembershipEvent> {
        let inner = &self.0.0;
        if let Some(event) = inner.queue.pop() {
            return Poll::Ready(event);
        }
        inner.waker.register(cx.waker());
        inner.queue.pop().map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for MembershipEvents {
    fn drop(&mut self) {
        self.0.0.closed.store(true, Ordering::SeqCst);
        self.0.drop_all();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn events_arrive_in_order_and_a_full_queue_refuses() {
        let (queue, receiver) = MembershipQueue::new();
        let mut waiting = Vec::new();
        for id in 0..MEMBERSHIP_EVENTS_MAX as u64 {
            waiting.push(queue.remove(NodeId(id)));
        }
        assert!(!queue.post(MembershipEvent::Stop));
        let refused = queue.remove(NodeId(1)).now_or_never();
        assert_eq!(refused, Some(Err(AdminError::Overloaded(FULL))));
        let cx = Context::from_waker(std::task::Waker::noop());
        for expected in 0..MEMBERSHIP_EVENTS_MAX as u64 {
            let event = receiver.poll_next(&cx);
            assert!(
                matches!(event, Poll::Ready(MembershipEvent::Remove { id, .. }) if id.0 == expected)
            );
        }
        assert!(receiver.poll_next(&cx).is_pending());
        assert!(queue.post(MembershipEvent::Stop));
    }

    #[test]
    fn requests_do_not_wait_for_a_stopped_service() {
        let (queue, receiver) = MembershipQueue::new();
        let before = queue.remove(NodeId(1));
        drop(receiver);
        let after = queue.remove(NodeId(2));
        for pending in [before, after] {
            assert_eq!(pending.now_or_never(), Some(Err(AdminError::ShuttingDown)));
        }
    }
}
