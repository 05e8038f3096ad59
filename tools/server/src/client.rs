//! The state of one client, and its queue of replies in request order.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use coracle::error::{ProposeError, QueryError};
use coracle::service::CorePending;
use coracle::{Committed, ShardId};

use super::acl::Login;
use super::limits::{
    PAYLOADS_WAITING_BYTES_MAX, PIPELINE_MAX, REPLIES_PER_CORE_BYTES_MAX, REPLIES_WAITING_BYTES_MAX,
};
use super::order::{Lanes, Path};
use super::resp::Protocol;
use super::waiter::Waiter;
use super::watch::Watching;

/// Metadata of a command that a connection has accepted.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RequestInfo {
    /// Index in the command table, or `None` if the request is not a known command.
    pub(super) command: Option<u8>,
    pub(super) since: Duration,
    /// Whether the client has suppressed the reply.
    pub(super) is_silent: bool,
    /// Whether the reply is handed to the connection's reading half instead of being sent. `EXEC`
    /// uses this to add the replies of locally answered commands.
    pub(super) is_held: bool,
}

/// A query that is in flight.
pub(super) type Query = InFlight<CorePending<Bytes, QueryError>>;

/// A request in flight through the log.
pub(super) type Proposal = InFlight<CorePending<Committed, ProposeError>>;

/// A reply that has not been written yet, or the request that will produce it.
pub(super) enum Reply {
    /// A reply that the server produced without a shard.
    Ready(Bytes),
    /// A reply that the shard returned immediately.
    Answered(Bytes),
    /// A query is in flight.
    Read(Query),
    /// A read that goes through the log after the connection's own writes.
    LoggedRead(Proposal),
    /// A proposal is in flight.
    Write(Proposal),
    /// A proposal to a shard's session layer is in flight.
    InSession(Proposal),
}

impl Reply {
    /// Returns an upper bound on the reply size.
    fn reply_bytes_max(&self) -> usize {
        match self {
            Self::Ready(reply) | Self::Answered(reply) => reply.len(),
            Self::Read(request) => request.reply_bytes_max,
            Self::LoggedRead(request) | Self::Write(request) | Self::InSession(request) => {
                request.reply_bytes_max
            }
        }
    }
}

/// A request that was sent to a shard.
pub(super) struct InFlight<P> {
    pub(super) pending: P,
    pub(super) shard: ShardId,
    pub(super) slot: u16,
    pub(super) stale: bool,
    /// The retry [round](Lanes::round) in which `pending` was sent.
    pub(super) round: u32,
    /// Whether the request may give a key a new deadline.
    pub(super) sets_expiry: bool,
    /// The payload, kept for reads that may have to be repeated.
    pub(super) payload: Bytes,
    /// Payload size. A `u32` keeps queued replies small: they are moved often, and larger ones
    /// would need `memcpy` calls.
    pub(super) bytes: u32,
    /// Upper bound on the reply size. If the reply is longer, a query returns only its length.
    pub(super) reply_bytes_max: usize,
}

/// The replies that a client has suppressed with `CLIENT REPLY`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Mute {
    /// No reply is suppressed.
    #[default]
    No,
    /// The next reply is suppressed.
    Next,
    /// All replies are suppressed.
    All,
}

/// Connection state shared by the connection's reading and writing halves, and by housekeeping.
#[derive(Default)]
pub(super) struct Client {
    pub(super) id: u64,
    pub(super) address: String,
    pub(super) created: Duration,
    pub(super) last_active: Cell<Duration>,
    pub(super) login: Login,
    pub(super) name: RefCell<String>,
    pub(super) library: RefCell<(String, String)>,
    pub(super) protocol: Cell<Protocol>,
    pub(super) readonly: Cell<bool>,
    pub(super) no_evict: Cell<bool>,
    /// Names of the last command and its subcommand.
    pub(super) last_command: Cell<(&'static str, Option<&'static str>)>,
    pub(super) commands: Cell<u64>,
    /// Number of commands queued since `MULTI`.
    pub(super) queued: Cell<Option<usize>>,
    pub(super) watching: RefCell<Watching>,
    /// The reply to the last command whose reply is [held back](RequestInfo::is_held).
    pub(super) held_reply: Cell<Bytes>,
    /// The command that is being processed.
    pub(super) request: Cell<RequestInfo>,
    pub(super) mute: Cell<Mute>,
    replies: RefCell<VecDeque<(Reply, RequestInfo)>>,
    /// Size bound of the reply that the writer has dequeued and is working on.
    current_bytes_max: Cell<Option<usize>>,
    pub(super) lanes: Lanes,
    waiting_bytes: Cell<usize>,
    /// Size of unsent replies, plus the upper bounds for unfinished commands.
    reply_bytes: Cell<usize>,
    /// The sum of `reply_bytes` over all clients of the core.
    reply_bytes_of_core: Rc<Cell<usize>>,
    /// The connection must end now.
    killed: Cell<bool>,
    /// No more requests are to be read.
    draining: Cell<bool>,
    /// No more replies will be pushed.
    input_ended: Cell<bool>,
    /// Set while the connection is closing after an error and discarding input.
    pub(super) lingering_since: Cell<Option<Duration>>,
    /// Start time of the write in progress.
    pub(super) writing_since: Cell<Option<Duration>>,
    /// Whether the connection's reading half is being polled.
    pub(super) is_reading: Cell<bool>,
    /// Wakes the connection's reading half while it waits for input.
    pub(super) reader: Waiter,
    /// Wakes the connection's reading half while it waits for pending replies to be sent.
    pub(super) room: Waiter,
    pub(super) writer: Waiter,
}

impl Client {
    pub(super) fn new(
        id: u64,
        address: String,
        now: Duration,
        reply_bytes_of_core: Rc<Cell<usize>>,
    ) -> Self {
        let (created, last_active) = (now, Cell::new(now));
        Self { id, address, created, last_active, reply_bytes_of_core, ..Self::default() }
    }

    /// Returns whether another command may be accepted.
    pub(super) fn has_room(&self) -> bool {
        let bytes = self.reply_bytes.get();
        self.replies.borrow().len() < PIPELINE_MAX
            && self.waiting_bytes.get() < PAYLOADS_WAITING_BYTES_MAX
            && (bytes == 0
                || bytes < REPLIES_WAITING_BYTES_MAX
                    && self.reply_bytes_of_core.get() < REPLIES_PER_CORE_BYTES_MAX)
    }

    /// Replaces `before` bytes with `now` bytes in the reply memory totals.
    fn replace_reply_bytes(&self, before: usize, now: usize) {
        for sum in [&self.reply_bytes, &*self.reply_bytes_of_core] {
            sum.set(sum.get() + now - before);
        }
    }

    /// Reserves memory for the current reply, which is long. Returns `false` if the core's limit
    /// does not allow it.
    pub(super) fn expect_long_reply(&self, bytes: usize) -> bool {
        let before = self.current_bytes_max.get().unwrap_or(0);
        let fits = self.reply_bytes_of_core.get() - before + bytes <= REPLIES_PER_CORE_BYTES_MAX;
        if fits {
            self.replace_reply_bytes(before, bytes);
            self.current_bytes_max.set(Some(bytes));
        }
        fits
    }

    /// Records that `bytes` bytes of replies were sent.
    pub(super) fn sent(&self, bytes: usize) {
        self.replace_reply_bytes(bytes, 0);
        self.room.notify();
    }

    /// Returns the memory used or reserved for this client's replies.
    pub(super) fn reply_bytes(&self) -> usize {
        self.reply_bytes.get()
    }

    /// Drops all pending replies after the connection has ended.
    pub(super) fn drop_replies(&self) {
        self.replies.take();
        self.replace_reply_bytes(self.reply_bytes.get(), 0);
    }

    /// Returns whether every reply has been handed to the output.
    pub(super) fn is_idle(&self) -> bool {
        self.current_bytes_max.get().is_none() && self.replies.borrow().is_empty()
    }

    /// Returns the size of the requests that have no final result yet.
    pub(super) fn payload_bytes_waiting(&self) -> usize {
        self.waiting_bytes.get()
    }

    /// Returns the number of commands that await a reply.
    pub(super) fn waiting(&self) -> usize {
        self.replies.borrow().len()
    }

    pub(super) fn push(&self, reply: Reply) {
        self.replace_reply_bytes(0, reply.reply_bytes_max());
        let mut replies = self.replies.borrow_mut();
        replies.push_back((reply, self.request.get()));
        if replies.len() == 1 {
            drop(replies);
            self.notify_writer();
        }
    }

    pub(super) fn pop(&self) -> Option<(Reply, RequestInfo)> {
        let mut replies = self.replies.borrow_mut();
        let next = replies.pop_front();
        if replies.is_empty() {
            replies.clear(); // restart at the front of the buffer, which is in the CPU cache
        }
        self.current_bytes_max.set(next.as_ref().map(|(reply, _)| reply.reply_bytes_max()));
        next
    }

    /// Records that the writer has produced the current reply, of `bytes` bytes.
    pub(super) fn replied(&self, bytes: usize) {
        self.replace_reply_bytes(self.current_bytes_max.take().unwrap_or(0), bytes);
        self.room.notify();
    }

    /// Records that a request of `bytes` was sent to `shard`, before its reply is queued.
    pub(super) fn begin(&self, shard: ShardId, bytes: usize, path: Path, is_write: bool) {
        self.waiting_bytes.set(self.waiting_bytes.get() + bytes);
        self.lanes.enter(shard, path, is_write);
    }

    /// Records that a request has its final result.
    pub(super) fn finished<P>(&self, request: &InFlight<P>, is_write: bool) {
        self.waiting_bytes.set(self.waiting_bytes.get() - request.bytes as usize);
        self.lanes.leave(request.shard, is_write);
    }

    /// Calls `visit` in order with the queries to `shard` among the next `count` replies.
    pub(super) fn next_queries(&self, shard: ShardId, count: usize, visit: impl Fn(&mut Query)) {
        for (reply, _) in self.replies.borrow_mut().iter_mut().take(count) {
            match reply {
                Reply::Read(request) if request.shard == shard => visit(request),
                _ => {}
            }
        }
    }

    pub(super) fn is_killed(&self) -> bool {
        self.killed.get()
    }

    /// Closes the connection immediately, dropping unwritten replies.
    pub(super) fn kill(&self) {
        self.killed.set(true);
        self.reader.notify();
        self.room.notify();
        self.notify_writer();
    }

    /// Closes the connection after replying to the requests already read.
    pub(super) fn drain(&self) {
        self.draining.set(true);
        self.reader.notify();
    }

    pub(super) fn stops_reading(&self) -> bool {
        self.killed.get() || self.draining.get()
    }

    pub(super) fn end_input(&self) {
        self.input_ended.set(true);
        self.notify_writer();
    }

    pub(super) fn input_ended(&self) -> bool {
        self.input_ended.get()
    }

    fn notify_writer(&self) {
        if !self.is_reading.get() {
            self.writer.notify();
        }
    }

    /// Returns whether the writer has work to do.
    pub(super) fn wakes_writer(&self) -> bool {
        self.killed.get() || self.input_ended.get() || !self.replies.borrow().is_empty()
    }
}
