//! The bounded queue of events from a core's other tasks to its loop.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll};

use coracle_base::ShardId;
use coracle_base::collections::on_demand::give_back;
use coracle_base::task::report::Report;
use coracle_base::task::signal::Signal;
use coracle_wal::sometimes;

use crate::core::lifecycle::kind_check::Admitted;
use crate::core::storage::checks::Check;
use crate::limits::Limits;
use crate::log::fetcher::LogRead;
use crate::replica::durable::JobDone;
use crate::snapshot::fold::EntriesWanted;
use crate::snapshot::installer::{Pulled, Restored};
use crate::snapshot::scheduler::Taken;
use crate::transport::connection::{Inbound, Messages, PeerEvent};
use crate::transport::wire::Stages;

/// An event from one of the core's own tasks. The loop's behavior depends only on these events, the
/// log's durable position, the requests and the mailbox.
#[derive(Debug)]
pub(crate) enum Event {
    /// An event from a connection.
    Peer(PeerEvent),
    /// The tick timer fired.
    Tick,
    /// The pause after an announcement of commit indexes is over.
    MayAnnounce,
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
    /// A step of a check of stored data has ended.
    Checked(Box<Check>),
    /// The durable state machine of a new replica is open, or could not be opened.
    MachineOpened(Box<(ShardId, Result<Admitted, String>)>),
    /// The durable state machine that replaces a failed one is open, or has failed too.
    MachineReopened(Box<ShardId>),
    /// This node's cores have answered the poll of the upgrade barrier with this number.
    NodeStages(Box<(u32, Stages)>),
    /// The files of dropped replicas are all deleted, or some remain.
    FilesDeleted(Box<bool>),
}

/// The event queue, shared by the tasks of one core. It never leaves its thread.
#[derive(Debug, Default)]
pub(crate) struct EventQueue {
    limits: Limits,
    events: RefCell<VecDeque<Event>>,
    frames_queued: Cell<usize>,
    messages_queued: Cell<usize>,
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
        self.messages_queued.get().max(self.frames_queued.get()) >= self.limits.frames_queued_max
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
        if let Event::Peer(PeerEvent::Messages(frame)) = &event {
            self.frames_queued.set(self.frames_queued.get() - 1);
            self.frame_bytes_queued.set(self.frame_bytes_queued.get() - frame.bytes);
            self.messages_queued.update(|count| count - frame.len());
            if !self.is_full_of_frames() {
                self.taken.set();
            }
        }
        Some(event)
    }

    /// Makes the rest of a frame the oldest event again.
    pub(crate) fn put_back(&self, frame: Messages) {
        self.count(&frame);
        self.events.borrow_mut().push_front(Event::Peer(PeerEvent::Messages(frame)));
    }

    fn count(&self, frame: &Messages) {
        self.frames_queued.update(|count| count + 1);
        self.messages_queued.update(|count| count + frame.len());
        self.frame_bytes_queued.update(|bytes| bytes + frame.bytes);
    }

    /// Returns the number of queued frames, and the size of their entries including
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
        if let PeerEvent::Messages(frame) = &event {
            self.count(frame);
        }
        self.push(Event::Peer(event));
    }
}
