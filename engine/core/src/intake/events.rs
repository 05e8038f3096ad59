//! Subscriptions to the events of a node's cores.
//!
//! # Ordering and deduplication
//!
//! A core emits an event when a change happens, and only for real changes: leaders and memberships
//! are compared with the values reported last. Events from one core arrive in order. There is no
//! ordering between cores. A subscription covers the changes after
//! [`RemoteCore::subscribe`](crate::core::RemoteCore::subscribe). Request the status afterwards to
//! get the current state, and treat a [`ClusterEvent::Leader`] with an older term as outdated.
//!
//! Cluster membership is the same for all cores, so only core 0 reports it. Each time that core
//! receives a new member table, it reports the differences from the previous one. A node that is
//! removed and added again between two tables counts as unchanged.
//!
//! # Slow subscribers
//!
//! All cores of a node push into one queue of [`EVENTS_QUEUED_MAX`] events and never block. When
//! the queue is full, the event is counted and dropped, as are all later events until the
//! subscriber has drained the queue. The subscriber then receives [`ClusterEvent::Missed`] in their
//! place and should request the status again. Events are therefore never delivered out of order,
//! and a stalled subscriber costs only its queue.
//!
//! A subscription ends when all cores have stopped and all queued events have been received.
//! Dropping it unsubscribes from the cores.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use coracle_base::{CoreId, LogIndex, NodeId, ShardId, Term};
use coracle_raft::membership::Configuration;
use coracle_wal::sometimes;
use crossbeam_queue::ArrayQueue;
use futures_util::task::AtomicWaker;

use crate::limits::EVENTS_QUEUED_MAX;
use crate::transport::members::{MemberRecord, MemberTable};

/// A change in the state of a shard, a core or the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClusterEvent {
    /// The leader of a shard has changed or become unknown, as seen by this node.
    Leader {
        /// The shard.
        shard: ShardId,
        /// The term.
        term: Term,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// A new configuration is in effect, committed or not: the shard's members or their voting
    /// rights have changed.
    Members {
        /// The shard.
        shard: ShardId,
        /// The new configuration.
        configuration: Configuration,
    },
    /// A snapshot of this replica has become durable.
    SnapshotTaken {
        /// The shard.
        shard: ShardId,
        /// Index of the last entry in the snapshot.
        index: LogIndex,
    },
    /// A snapshot from the leader has replaced this replica's state.
    SnapshotInstalled {
        /// The shard.
        shard: ShardId,
        /// Index of the last entry in the snapshot.
        index: LogIndex,
    },
    /// A replica has stopped participating in its shard.
    ReplicaHalted {
        /// The shard.
        shard: ShardId,
        /// The cause and the suggested remedy.
        reason: String,
    },
    /// A core's log has stalled, or has recovered from a stall. A stalled core transfers its
    /// leadership away.
    LogStalled {
        /// The core.
        core: CoreId,
        /// `false` when the stall has ended.
        stalled: bool,
    },
    /// A core's log has failed permanently. The core does no more work until the node is restarted.
    LogFailed {
        /// The core.
        core: CoreId,
        /// The cause of the failure.
        reason: String,
    },
    /// A core has established its first connection to another node, or has lost its last one.
    Peer {
        /// The core of this node.
        core: CoreId,
        /// The other node.
        node: NodeId,
        /// Whether the other node is connected.
        up: bool,
    },
    /// A node was added to the cluster, for the first time or again.
    NodeAdded {
        /// The node's member record, with its addresses.
        record: Box<MemberRecord>,
    },
    /// A node, possibly this one, was removed from the cluster.
    NodeRemoved {
        /// The removed node.
        node: NodeId,
    },
    /// The addresses of a cluster member have changed.
    NodeMoved {
        /// The node's member record, with its new addresses.
        record: Box<MemberRecord>,
    },
    /// A cluster member has a new data directory: its data was lost or replaced. It votes again
    /// once the other nodes have brought it up to date.
    NodeDataLost {
        /// The affected node.
        node: NodeId,
    },
    /// The subscriber was too slow, and this many events were dropped at this point. Request the
    /// status again.
    Missed(u64),
}

/// Returns the membership events implied by a new member table, ordered by node id.
pub(crate) fn changes_of_members(before: &MemberTable, after: &MemberTable) -> Vec<ClusterEvent> {
    let mut events = Vec::new();
    for now in after.records() {
        let (node, record) = (now.id, || Box::new(now.clone()));
        let Some(known) = before.get(node).filter(|known| !known.removed) else {
            if !now.removed {
                events.push(ClusterEvent::NodeAdded { record: record() });
            }
            continue;
        };
        if now.removed {
            events.push(ClusterEvent::NodeRemoved { node });
            continue;
        }
        let addresses = |of: &MemberRecord| {
            let MemberRecord { client_host, client_port, peer_host, peer_port, admin, .. } =
                of.clone();
            (client_host, client_port, peer_host, peer_port, admin)
        };
        if addresses(known) != addresses(now) {
            events.push(ClusterEvent::NodeMoved { record: record() });
        }
        if known.incarnation.zip(now.incarnation).is_some_and(|(old, new)| old != new) {
            events.push(ClusterEvent::NodeDataLost { node });
        }
    }
    events
}

#[derive(Debug)]
struct Feed {
    queue: ArrayQueue<ClusterEvent>,
    /// Number of dropped events not yet reported to the subscriber. Nothing is queued while it is
    /// nonzero.
    missed: AtomicU64,
    /// Number of cores that can still send events.
    sources: AtomicUsize,
    /// Set when the subscriber is dropped.
    closed: AtomicBool,
    waker: AtomicWaker,
}

/// The receiving end of a subscription, usable from any thread and any runtime. `next` is cancel
/// safe.
#[derive(Debug)]
pub struct ClusterEvents(Arc<Feed>, coracle_base::task::origin::Origin);

/// The sending end of a subscription, held by a core.
#[derive(Debug)]
pub(crate) struct Source(Arc<Feed>);

impl ClusterEvents {
    /// Creates a subscription and a sending end for each of `cores` cores.
    pub(crate) fn new(cores: usize) -> (Self, Vec<Source>) {
        let feed = Arc::new(Feed {
            queue: ArrayQueue::new(EVENTS_QUEUED_MAX),
            missed: AtomicU64::new(0),
            sources: AtomicUsize::new(cores),
            closed: AtomicBool::new(false),
            waker: AtomicWaker::new(),
        });
        let sources = (0..cores).map(|_| Source(feed.clone())).collect();
        (Self(feed, coracle_base::task::origin::Origin::current()), sources)
    }

    /// Returns the next event, or `None` once all cores have stopped.
    pub async fn next(&mut self) -> Option<ClusterEvent> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Polls for the next event, for use in stream implementations.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<ClusterEvent>> {
        if self.1.is_inherited() {
            return Poll::Ready(None);
        }
        // Register first, so that any push after the checks below wakes this task.
        self.0.waker.register(cx.waker());
        let ended = self.0.sources.load(Ordering::SeqCst) == 0;
        match self.take() {
            Some(change) => Poll::Ready(Some(change)),
            None if ended => Poll::Ready(None),
            None => Poll::Pending,
        }
    }

    fn take(&mut self) -> Option<ClusterEvent> {
        self.0.queue.pop().or_else(|| match self.0.missed.swap(0, Ordering::SeqCst) {
            0 => None,
            missed => Some(ClusterEvent::Missed(missed)),
        })
    }
}

impl Drop for ClusterEvents {
    fn drop(&mut self) {
        self.0.closed.store(true, Ordering::SeqCst);
    }
}

impl Source {
    /// Returns `true` if the subscriber still exists.
    pub(crate) fn is_open(&self) -> bool {
        !self.0.closed.load(Ordering::SeqCst)
    }

    pub(crate) fn notify(&self, change: ClusterEvent) {
        let one_more = |missed| (missed > 0).then(|| missed + 1);
        let lost = self.0.missed.try_update(Ordering::SeqCst, Ordering::SeqCst, one_more).is_ok();
        if !lost && self.0.queue.push(change).is_err() {
            sometimes!(event_missed);
            self.0.missed.fetch_add(1, Ordering::SeqCst);
        }
        self.0.waker.wake();
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.0.sources.fetch_sub(1, Ordering::SeqCst);
        self.0.waker.wake();
    }
}

/// The subscribers to a core's events.
#[derive(Debug, Default)]
pub(crate) struct Subscribers(Vec<Source>);

impl Subscribers {
    pub(crate) fn add(&mut self, source: Source) {
        self.0.retain(Source::is_open);
        self.0.push(source);
    }

    /// Sends an event to all subscribers. Without subscribers, this costs one comparison.
    pub(crate) fn notify(&mut self, change: impl FnOnce() -> ClusterEvent) {
        if self.0.is_empty() {
            return;
        }
        self.0.retain(Source::is_open);
        let change = change();
        self.0.iter().for_each(|source| source.notify(change.clone()));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use futures_util::FutureExt;

    use super::*;

    fn leader(term: u64) -> ClusterEvent {
        ClusterEvent::Leader { shard: ShardId(3), term: Term(term), leader: Some(NodeId(1)) }
    }

    #[test]
    fn changes_come_in_order_and_end_with_the_last_core() {
        let (mut changes, sources) = ClusterEvents::new(2);
        assert_eq!(changes.next().now_or_never(), None, "nothing yet");
        let (mut one, mut other) = (Subscribers::default(), Subscribers::default());
        for (subscribers, source) in [&mut one, &mut other].into_iter().zip(sources) {
            subscribers.add(source);
        }
        one.notify(|| leader(1));
        drop(one);
        other.notify(|| leader(2));
        assert_eq!(changes.next().now_or_never(), Some(Some(leader(1))));
        drop(other);
        assert_eq!(changes.next().now_or_never(), Some(Some(leader(2))), "queued before the end");
        assert_eq!(changes.next().now_or_never(), Some(None));
    }

    #[test]
    fn what_a_slow_subscriber_missed_is_told_in_its_place() {
        let (mut changes, sources) = ClusterEvents::new(1);
        for term in 0..EVENTS_QUEUED_MAX as u64 + 3 {
            sources[0].notify(leader(term));
        }
        // The queue has room again, but queuing a new event would hide the gap before it.
        assert_eq!(changes.next().now_or_never(), Some(Some(leader(0))));
        sources[0].notify(leader(9_999));
        for term in 1..EVENTS_QUEUED_MAX as u64 {
            assert_eq!(changes.next().now_or_never(), Some(Some(leader(term))));
        }
        assert_eq!(changes.next().now_or_never(), Some(Some(ClusterEvent::Missed(4))));
        sources[0].notify(leader(10_000));
        assert_eq!(changes.next().now_or_never(), Some(Some(leader(10_000))));
        assert_eq!(changes.next().now_or_never(), None);
    }

    #[test]
    fn each_change_of_a_member_is_one_event() {
        let record = |id| MemberRecord::new(NodeId(id), ("client", 1), ("peer", 2));
        let table_of = |records: &[MemberRecord]| {
            let mut table = MemberTable::default();
            table.merge(records.iter().cloned());
            table
        };
        let known = |incarnation| MemberRecord { incarnation: Some(incarnation), ..record(1) };
        let removed = MemberRecord { removed: true, ..record(1) };
        let moved = MemberRecord { peer_port: 9, ..known(8) };
        let (added, moved_to) = (Box::new(record(1)), Box::new(moved.clone()));
        let added = ClusterEvent::NodeAdded { record: added };
        for (before, after, expected) in [
            (vec![], vec![record(1)], vec![added.clone()]),
            (vec![removed.clone()], vec![record(1)], vec![added]),
            (vec![], vec![removed.clone()], vec![]),
            (vec![record(1)], vec![removed], vec![ClusterEvent::NodeRemoved { node: NodeId(1) }]),
            (vec![record(1)], vec![known(7)], vec![]),
            (vec![record(1)], vec![MemberRecord { version: 5, ..record(1) }], vec![]),
            (
                vec![known(7)],
                vec![moved],
                vec![
                    ClusterEvent::NodeMoved { record: moved_to },
                    ClusterEvent::NodeDataLost { node: NodeId(1) },
                ],
            ),
        ] {
            assert_eq!(changes_of_members(&table_of(&before), &table_of(&after)), expected);
        }
    }

    #[test]
    fn whoever_left_is_not_told_any_more() {
        let (changes, sources) = ClusterEvents::new(1);
        let mut subscribers = Subscribers::default();
        sources.into_iter().for_each(|source| subscribers.add(source));
        drop(changes);
        subscribers.notify(|| leader(1));
        assert!(subscribers.0.is_empty());
        subscribers.notify(|| unreachable!("there are no subscribers"));
    }
}
