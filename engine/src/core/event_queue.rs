//! The queue of events from the other tasks of a core to its loop, and its limits.

use std::cell::{Cell, RefCell};
use std::collections::{VecDeque, vec_deque};
use std::iter::MapWhile;
use std::rc::Rc;
use std::task::{Context, Poll};

use crate::ShardId;
use crate::limits::Limits;
use crate::log::fetcher::ColdRead;
use crate::on_demand::give_back;
use crate::raft::cost_of;
use crate::report::Report;
use crate::signal::Signal;
use crate::snapshot::installer::{Pulled, Restored};
use crate::snapshot::scheduler::Taken;
use crate::transport::connection::{Inbound, PeerEvent};

/// Everything that can happen to a core from its own tasks. The set is closed: what the loop does is
/// a function of these, of the log's durable position, of the requests and of its mailbox.
#[derive(Debug)]
pub(crate) enum Event {
    /// From a connection.
    Peer(PeerEvent),
    /// The tick timer.
    Tick,
    /// Entries were read back from the log.
    ColdRead(Box<ColdRead>),
    /// A snapshot that held up the entries of its shard has made progress.
    SnapshotProgress(Box<ShardId>),
    /// A snapshot of an own shard is durable, or was given up.
    SnapshotTaken(Box<Taken>),
    /// A leader's snapshot is durable here, or could not be had.
    SnapshotPulled(Box<Pulled>),
    /// A state machine has taken over a snapshot, or could not.
    SnapshotRestored(Box<Restored>),
}

type NextShards<'a> = MapWhile<vec_deque::Iter<'a, Event>, fn(&Event) -> Option<ShardId>>;

/// Shared by the tasks of one core; never leaves its thread.
#[derive(Debug)]
pub(crate) struct EventQueue {
    limits: Limits,
    events: RefCell<VecDeque<Event>>,
    frames_queued: Cell<usize>,
    /// The cost of all entries in the queued frames.
    frame_bytes_queued: Cell<usize>,
    /// Set when there is an event.
    pub(crate) arrived: Rc<Signal>,
    /// Set when frames were taken out.
    taken: Signal,
}

impl EventQueue {
    pub(crate) fn new(limits: Limits, arrived: Rc<Signal>) -> Self {
        Self {
            limits,
            events: RefCell::default(),
            frames_queued: Cell::new(0),
            frame_bytes_queued: Cell::new(0),
            arrived,
            taken: Signal::default(),
        }
    }

    fn is_full_of_frames(&self) -> bool {
        self.frames_queued.get() >= self.limits.frames_queued_max
            || self.frame_bytes_queued.get() >= self.limits.frame_bytes_queued_max
    }

    /// Queues an event that no limit applies to: there are only as many as connections, ticks, and tasks that
    /// the loop itself has started.
    pub(crate) fn push(&self, event: Event) {
        self.events.borrow_mut().push_back(event);
        self.arrived.set();
    }

    /// Where a task puts a result that comes back as an event.
    pub(crate) fn report<T: 'static>(self: &Rc<Self>, event: fn(Box<T>) -> Event) -> Report<T> {
        let inbox = self.clone();
        Report::new(move |found| inbox.push(event(Box::new(found))))
    }

    /// The next event, in the order of arrival.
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

    /// Calls `look` with the shards of the next messages, up to the first other event.
    pub(crate) fn with_next_shards(&self, look: impl FnOnce(NextShards<'_>)) {
        look(self.events.borrow().iter().map_while(|event| match event {
            Event::Peer(PeerEvent::Message { shard, .. }) => Some(*shard),
            _ => None,
        }));
    }

    /// Messages of peers that wait, and the cost of their entries.
    pub(crate) fn frames(&self) -> (usize, usize) {
        (self.frames_queued.get(), self.frame_bytes_queued.get())
    }

    /// Gives back the memory of a queue that was long and is empty now.
    pub(crate) fn give_back(&self) {
        give_back(&mut self.events.borrow_mut());
    }

    /// Whether no event waits.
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
