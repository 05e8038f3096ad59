//! Subscriptions: what changes on the cores of a node, told as it happens to whoever wants to know.
//!
//! # Order, and each once
//! A core tells a change when it happens, and only if it is one: leaders and members are compared with what was told
//! before. What one core tells arrives in that order; between cores there is none. A subscription begins
//! with what changes after [`RemoteCore::subscribe`](crate::core::RemoteCore::subscribe): ask for the status afterwards to
//! know where things stand, and take a [`ClusterEvent::Leader`] of an older term for what it is.
//!
//! Who belongs to the cluster is the same for all cores, and told by core 0 alone: each time it gets another address book,
//! what differs from the one before. A node that is removed and added again in between has not changed.
//!
//! # Slow subscribers
//! All cores of a node push into one queue of [`EVENTS_QUEUED_MAX`] without ever waiting. What finds it full is counted
//! and lost, and so is everything after it until the subscriber has taken all that was queued; then it is told
//! [`ClusterEvent::Missed`] in that place, and should ask for the status again. So nothing is told out of order, and a
//! subscriber that sleeps costs its queue and no more.
//!
//! It ends when all cores have ended, after everything queued was taken. Dropping it ends it for the cores.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use crossbeam_queue::ArrayQueue;
use futures_util::task::AtomicWaker;

use crate::limits::EVENTS_QUEUED_MAX;
use crate::raft::membership::Configuration;
use crate::transport::members::{MemberRecord, MemberTable};
use crate::{CoreId, LogIndex, NodeId, ShardId, Term};

/// Something that is not as it was before.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClusterEvent {
    /// Somebody else leads a shard, as far as this node knows; or it is not known who does.
    Leader {
        /// The shard.
        shard: ShardId,
        /// In which term.
        term: Term,
        /// Who.
        leader: Option<NodeId>,
    },
    /// Another configuration is in force, committed or not: others belong to the shard, or with other votes.
    Members {
        /// The shard.
        shard: ShardId,
        /// Who belongs to it now.
        configuration: Configuration,
    },
    /// A snapshot of this replica is durable.
    SnapshotTaken {
        /// The shard.
        shard: ShardId,
        /// Its last entry.
        index: LogIndex,
    },
    /// A snapshot of the leader has taken the place of this replica's state.
    SnapshotInstalled {
        /// The shard.
        shard: ShardId,
        /// Its last entry.
        index: LogIndex,
    },
    /// A replica takes no part any more.
    ReplicaHalted {
        /// The shard.
        shard: ShardId,
        /// What happened, and what to do.
        reason: String,
    },
    /// The log of a core makes no progress: it hands over what it leads. Or it does again.
    LogStalled {
        /// Which core.
        core: CoreId,
        /// False when it is over.
        stalled: bool,
    },
    /// The log of a core has failed for good: it does nothing more until the node is started again.
    LogFailed {
        /// Which core.
        core: CoreId,
        /// What happened.
        reason: String,
    },
    /// A core has its first connection to another node, or has lost the last.
    Peer {
        /// The core of this node.
        core: CoreId,
        /// The other node.
        node: NodeId,
        /// Whether it is connected.
        up: bool,
    },
    /// A node was added to the cluster, for the first time or again.
    NodeAdded {
        /// How it is reached.
        record: Box<MemberRecord>,
    },
    /// A node was removed from the cluster; it may be this one.
    NodeRemoved {
        /// Which.
        node: NodeId,
    },
    /// A member of the cluster is reached at other addresses.
    NodeMoved {
        /// How it is reached now.
        record: Box<MemberRecord>,
    },
    /// A member of the cluster has another data directory than before: what it stored was lost or replaced. It votes again
    /// when the others have brought it up to date.
    NodeDataLost {
        /// Which.
        node: NodeId,
    },
    /// The subscriber was too slow, and so many changes were lost here: ask for the status.
    Missed(u64),
}

/// What another address book means for the members of the cluster, in the order of their ids.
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
    /// ClusterEvents lost since the subscriber was told last. Nothing is queued while there are any.
    missed: AtomicU64,
    /// Cores that still tell.
    sources: AtomicUsize,
    /// The subscriber is gone.
    closed: AtomicBool,
    waker: AtomicWaker,
}

/// The subscriber's end. Taken from any thread and any runtime; `next` never loses a change when it is dropped.
#[derive(Debug)]
pub struct ClusterEvents(Arc<Feed>, crate::origin::Origin);

/// A core's end.
#[derive(Debug)]
pub(crate) struct Source(Arc<Feed>);

impl ClusterEvents {
    /// A subscription to so many cores, and the end of each.
    pub(crate) fn new(cores: usize) -> (Self, Vec<Source>) {
        let feed = Arc::new(Feed {
            queue: ArrayQueue::new(EVENTS_QUEUED_MAX),
            missed: AtomicU64::new(0),
            sources: AtomicUsize::new(cores),
            closed: AtomicBool::new(false),
            waker: AtomicWaker::new(),
        });
        let sources = (0..cores).map(|_| Source(feed.clone())).collect();
        (Self(feed, crate::origin::Origin::current()), sources)
    }

    /// The next change; `None` when all cores have ended.
    pub async fn next(&mut self) -> Option<ClusterEvent> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// The same, for implementations of streams.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<ClusterEvent>> {
        if self.1.is_inherited() {
            return Poll::Ready(None);
        }
        // Whoever pushes after this looks wakes us.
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
    /// Whether anybody still listens.
    pub(crate) fn is_open(&self) -> bool {
        !self.0.closed.load(Ordering::SeqCst)
    }

    pub(crate) fn tell(&self, change: ClusterEvent) {
        let one_more = |missed| (missed > 0).then(|| missed + 1);
        let lost = self.0.missed.fetch_update(Ordering::SeqCst, Ordering::SeqCst, one_more).is_ok();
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

/// Who wants to know what changes on a core.
#[derive(Debug, Default)]
pub(crate) struct Subscribers(Vec<Source>);

impl Subscribers {
    pub(crate) fn add(&mut self, source: Source) {
        self.0.retain(Source::is_open);
        self.0.push(source);
    }

    /// Tells everybody. Without subscribers this costs a comparison.
    pub(crate) fn tell(&mut self, change: impl FnOnce() -> ClusterEvent) {
        if self.0.is_empty() {
            return;
        }
        self.0.retain(Source::is_open);
        let change = change();
        self.0.iter().for_each(|source| source.tell(change.clone()));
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
        one.tell(|| leader(1));
        drop(one);
        other.tell(|| leader(2));
        assert_eq!(changes.next().now_or_never(), Some(Some(leader(1))));
        drop(other);
        assert_eq!(changes.next().now_or_never(), Some(Some(leader(2))), "queued before the end");
        assert_eq!(changes.next().now_or_never(), Some(None));
    }

    #[test]
    fn what_a_slow_subscriber_missed_is_told_in_its_place() {
        let (mut changes, sources) = ClusterEvents::new(1);
        for term in 0..EVENTS_QUEUED_MAX as u64 + 3 {
            sources[0].tell(leader(term));
        }
        // There is room again, but what comes now would hide what was lost before it.
        assert_eq!(changes.next().now_or_never(), Some(Some(leader(0))));
        sources[0].tell(leader(9_999));
        for term in 1..EVENTS_QUEUED_MAX as u64 {
            assert_eq!(changes.next().now_or_never(), Some(Some(leader(term))));
        }
        assert_eq!(changes.next().now_or_never(), Some(Some(ClusterEvent::Missed(4))));
        sources[0].tell(leader(10_000));
        assert_eq!(changes.next().now_or_never(), Some(Some(leader(10_000))));
        assert_eq!(changes.next().now_or_never(), None);
    }

    #[test]
    fn each_change_of_a_member_is_one_event() {
        let record = |id| MemberRecord::new(NodeId(id), ("client", 1), ("peer", 2));
        let book = |records: &[MemberRecord]| {
            let mut book = MemberTable::default();
            book.merge(records.iter().cloned());
            book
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
            assert_eq!(changes_of_members(&book(&before), &book(&after)), expected);
        }
    }

    #[test]
    fn whoever_left_is_not_told_any_more() {
        let (changes, sources) = ClusterEvents::new(1);
        let mut subscribers = Subscribers::default();
        sources.into_iter().for_each(|source| subscribers.add(source));
        drop(changes);
        subscribers.tell(|| leader(1));
        assert!(subscribers.0.is_empty());
        subscribers.tell(|| unreachable!("nobody is there to be told"));
    }
}
