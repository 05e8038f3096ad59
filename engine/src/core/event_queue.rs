//! The bounded queue of events from a core's other tasks to its loop.

use std::cell::{Cell, RefCell};
use std::collections::{VecDeque, vec_deque};
use std::iter::MapWhile;
use std::rc::Rc;
use std::task::{Context, Poll};

use crate::ShardId;
use crate::limits::Limits;
use crate::log::fetcher::LogRead;
use crate::on_demand::give_back;
use crate::raft::{Message, cost_of};
use crate::replica::durable::JobDone;
use crate::report::Report;
use crate::signal::Signal;
use crate::snapshot::fold::EntriesWanted;
use crate::snapshot::installer::{Pulled, Restored};
use crate::snapshot::scheduler::Taken;
use crate::transport::connection::{Inbound, PeerEvent};

/// An event from one of the core's own tasks. The loop's behavior depends only on these events, the
/// log's durable position, the requests and the mailbox.
#[derive(Debug)]
pub(crate) enum Event {
    /// An event from a connection.
    Peer(PeerEvent),
    /// The tick timer fired.
    Tick,
    /// Entries were read back from the log.
    LogRead(Box<LogRead>),
    /// A snapshot that was blocking its shard from applying entries has made progress.
    SnapshotProgress(Box<ShardId>),
    /// A small snapshot is complete in memory, and is being stored.
    SnapshotCollected(Box<ShardId>),
    /// A local snapshot is durable, or was abandoned.
    SnapshotTaken(Box<Taken>),
    /// A snapshot pulled from the leader is durable, or the pull failed.
    SnapshotPulled(Box<Pulled>),
    /// A state machine finished restoring a snapshot, or failed to.
    SnapshotRestored(Box<Restored>),
    /// A fold snapshot needs its next entries.
    EntriesWanted(Box<EntriesWanted>),
    /// A job of a durable state machine has ended.
    JobDone(Box<JobDone>),
    /// The state of a durable machine was read for an export or a digest, or could not be read.
    StateRead(Box<ShardId>),
    /// The durable state machine of a new replica is open, or could not be opened.
    MachineOpened(Box<(ShardId, Result<(), String>)>),
    /// The files of dropped replicas are all deleted, or some remain.
    FilesDeleted(Box<bool>),
}

type NextShards<'a> = MapWhile<vec_deque::Iter<'a, Event>, fn(&Event) -> Option<ShardId>>;

/// The event queue, shared by the tasks of one core. It never leaves its thread.
#[derive(Debug, Default)]
pub(crate) struct EventQueue {
    limits: Limits,
    events: RefCell<VecDeque<Event>>,
    frames_queued: Cell<usize>,
    /// The total size of the entries in the queued frames, including per-entry overhead.
    frame_bytes_queued: Cell<usize>,
    /// Set when there is an event.
    pub(crate) arrived: Rc<Signal>,
    /// Set when frames are dequeued.
    taken: Signal,
}

impl EventQueue {
    pub(crate) fn new(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    fn is_full_of_frames(&self) -> bool {
        self.frames_queued.get() >= self.limits.frames_queued_max
            || self.frame_bytes_queued.get() >= self.limits.frame_bytes_queued_max
    }

    /// Queues an event without checking limits. The number of such events is bounded by the
    /// connections, ticks and tasks that the loop has started.
    pub(crate) fn push(&self, event: Event) {
        self.events.borrow_mut().push_back(event);
        self.arrived.set();
    }

    /// Returns a callback that queues a task's result as an event.
    pub(crate) fn report<T: 'static>(self: &Rc<Self>, event: fn(Box<T>) -> Event) -> Report<T> {
        let inbox = self.clone();
        Report::new(move |found| inbox.push(event(Box::new(found))))
    }

    /// Removes and returns the oldest event.
    pub(crate) fn pop(&self) -> Option<Event> {
        let event = self.events.borrow_mut().pop_front()?;
        if let Event::Peer(PeerEvent::Message { envelope, .. }) = &event {
            self.frames_queued.set(self.frames_queued.get() - 1);
            self.frame_bytes_queued.set(self.frame_bytes_queued.get() - cost_of(&envelope.runs));
            if !self.is_full_of_frames() {
                self.taken.set();
            }
        }
        Some(event)
    }

    /// Calls `visit` with the shard ids of the appends and their replies at the front of the queue,
    /// up to the first event of another kind. Other messages access too little memory to prefetch.
    pub(crate) fn with_next_shards(&self, visit: impl FnOnce(NextShards<'_>)) {
        visit(self.events.borrow().iter().map_while(|event| {
            match event {
                Event::Peer(PeerEvent::Message { shard, envelope, .. }) => {
                    matches!(envelope.message, Message::Append(_) | Message::AppendReply(_))
                        .then_some(*shard)
                }
                _ => None,
            }
        }));
    }

    /// Returns the number of queued peer messages, and the size of their entries including
    /// overhead.
    pub(crate) fn frames(&self) -> (usize, usize) {
        (self.frames_queued.get(), self.frame_bytes_queued.get())
    }

    /// Frees excess capacity if the queue is empty.
    pub(crate) fn shrink(&self) {
        give_back(&mut self.events.borrow_mut());
    }

    /// Returns true if no event is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.events.borrow().is_empty()
    }
}

impl Inbound for EventQueue {
    fn poll_room(&self, cx: &Context<'_>) -> Poll<()> {
        while self.is_full_of_frames() {
            if self.taken.poll_take(cx).is_pending() {
                sometimes!(frames_full);
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }

    fn put(&self, event: PeerEvent) {
        if let PeerEvent::Message { envelope, .. } = &event {
            self.frames_queued.set(self.frames_queued.get() + 1);
            self.frame_bytes_queued.set(self.frame_bytes_queued.get() + cost_of(&envelope.runs));
        }
        self.push(Event::Peer(event));
    }
}
