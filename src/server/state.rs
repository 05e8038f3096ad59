//! State shared by the tasks of one core's server: settings, counters and clients.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_engine::ShardId;
use coracle_engine::core::{Committed, Consistency, CoreHandle, CorePending};
use coracle_engine::env::Env;
use coracle_engine::{ProposeError, QueryError};

use super::acl::{Directory, Login, Users};
use super::clock::Clocks;
use super::cluster::Topology;
use super::expiry::ExpiryPlan;
use super::kv::op::{Encoder, Head};
use super::leadership::Leaderships;
use super::limits::{
    FIND_LEADERS_MAX, PAYLOADS_WAITING_BYTES_MAX, PIPELINE_MAX, READ_REFUSED_PAUSE,
    REPLIES_PER_CORE_BYTES_MAX, REPLIES_WAITING_BYTES_MAX, SLOTS,
};
use super::listen::ServerOptions;
use super::order::{Lanes, Path};
use super::record::{Record, Taken};
use super::resp::Protocol;
use super::settings::Settings;
use super::signal::Signal;
use super::watch::{Watches, Watching};

/// Counters for `INFO`, since the server was started or `CONFIG RESETSTAT`.
#[derive(Debug, Default)]
pub(super) struct Stats {
    pub(super) connections: Cell<u64>,
    pub(super) rejected: Cell<u64>,
    pub(super) commands: Cell<u64>,
    pub(super) input_bytes: Cell<u64>,
    pub(super) output_bytes: Cell<u64>,
    pub(super) errors: Cell<u64>,
}

pub(super) fn add(counter: &Cell<u64>, number: u64) {
    counter.set(counter.get().wrapping_add(number));
}

impl Stats {
    pub(super) fn reset(&self) {
        let Self { connections, rejected, commands, input_bytes, output_bytes, errors } = self;
        for counter in [connections, rejected, commands, input_bytes, output_bytes, errors] {
            counter.set(0);
        }
    }
}

/// The shared state of one core's server.
pub(super) struct Shared<E: Env> {
    pub(super) env: E,
    pub(super) core: CoreHandle,
    /// The client address of this core.
    pub(super) address: String,
    pub(super) stats: Stats,
    pub(super) record: Record,
    pub(super) settings: Settings,
    pub(super) directory: Directory,
    /// The users currently in effect for this core's connections.
    pub(super) users: RefCell<Users>,
    /// Random ID that changes with every start.
    pub(super) run_id: String,
    pub(super) clocks: Clocks,
    pub(super) clients: RefCell<BTreeMap<u64, Rc<Client>>>,
    /// Notified when a client leaves.
    pub(super) client_left: Signal,
    pub(super) next_client: Cell<u64>,
    pub(super) expiry: ExpiryPlan,
    /// Receive buffer memory beyond the buffers' initial size.
    pub(super) read_bytes: Cell<usize>,
    /// An empty receive buffer. Idle connections on io_uring without TLS hold none of their own.
    pub(super) spare_input: Cell<BytesMut>,
    /// Payload bytes of unanswered proposals and queries.
    pub(super) payload_bytes: Cell<usize>,
    /// Memory used or reserved for the unsent replies of all clients.
    pub(super) reply_bytes: Rc<Cell<usize>>,
    /// Memory of the commands that all clients have queued since `MULTI`.
    pub(super) queued_bytes: Rc<Cell<usize>>,
    /// When the log last rejected a read.
    pub(super) read_refused: Cell<Option<Duration>>,
    /// Number of payloads that were proposed in parts.
    pub(super) long_entries: Cell<u64>,
    pub(super) watches: Watches,
    pub(super) leaderships: Leaderships,
    pub(super) started: Duration,
    /// Whether all leaders have been known at some point since startup, or the wait for them has
    /// timed out.
    knew_leaders: Cell<bool>,
    /// Set to stop housekeeping.
    pub(super) stopping: Cell<bool>,
    encoder: RefCell<Encoder>,
}

impl<E: Env> Shared<E> {
    pub(super) fn new(
        env: E,
        core: CoreHandle,
        options: &ServerOptions,
        address: String,
        directory: Directory,
    ) -> Self {
        let started = env.now();
        let settings = Settings::new(options.clients_max, core.memory_limit());
        let run_id = [0; 3].map(|_| format!("{:016x}", env.random())).concat()[..40].to_owned();
        Self {
            env,
            core,
            address,
            stats: Stats::default(),
            record: Record::default(),
            settings,
            users: directory.users().into(),
            directory,
            run_id,
            clocks: Clocks::default(),
            clients: RefCell::default(),
            client_left: Signal::default(),
            next_client: Cell::new(1),
            expiry: ExpiryPlan::default(),
            read_bytes: Cell::new(0),
            spare_input: Cell::default(),
            payload_bytes: Cell::new(0),
            reply_bytes: Rc::default(),
            queued_bytes: Rc::default(),
            read_refused: Cell::new(None),
            long_entries: Cell::default(),
            watches: Watches::default(),
            leaderships: Leaderships::default(),
            started,
            knew_leaders: Cell::new(false),
            stopping: Cell::new(false),
            encoder: RefCell::default(),
        }
    }

    /// Returns whether this core is still discovering the leaders after startup.
    pub(super) fn is_finding_leaders(&self) -> bool {
        if !self.knew_leaders.get() {
            let is_late = self.env.now().saturating_sub(self.started) > FIND_LEADERS_MAX;
            let served = Topology::of(&self.core.view()).slots_served;
            self.knew_leaders.set(is_late || served == SLOTS);
        }
        !self.knew_leaders.get()
    }

    /// Returns the timestamp for entries of a shard that this core leads.
    pub(super) fn now_ms(&self, shard: ShardId) -> u64 {
        self.clocks.now_ms(shard, self.env.unix_ms(), self.env.now())
    }

    /// Returns whether reads that could be queries may go through the log. This is disabled for a
    /// while after the log rejects a read, for example on a full disk.
    pub(super) fn log_takes_reads(&self) -> bool {
        let refused = self.read_refused.get();
        refused.is_none_or(|at| self.env.now().saturating_sub(at) > READ_REFUSED_PAUSE)
    }

    /// Encodes the entry that advances a shard's log time to now.
    pub(super) fn tick(&self, shard: ShardId) -> Bytes {
        let mut encoder = self.encoder.borrow_mut();
        let now_ms = self.now_ms(shard);
        encoder.set_head(Head { protocol: Protocol::Resp2, stale: false, now_ms });
        encoder.tick()
    }

    /// Builds a payload with this core's clock.
    pub(super) fn encode(
        &self,
        protocol: Protocol,
        stale: bool,
        build: impl FnOnce(&mut Encoder) -> Bytes,
    ) -> Bytes {
        let mut encoder = self.encoder.borrow_mut();
        encoder.set_head(Head { protocol, stale, now_ms: self.env.unix_ms() });
        build(&mut encoder)
    }

    /// Returns the consistency level of a read. Stale reads, which followers may answer, use the
    /// level that the operator configured.
    pub(super) fn consistency(&self, stale: bool) -> Consistency {
        if stale { self.core.replica_reads() } else { Consistency::Linearizable }
    }

    /// Returns the shards that this core leads or, if `copies` is set, all shards that it hosts a
    /// replica of.
    pub(super) fn shards(&self, copies: bool) -> Vec<ShardId> {
        let view = self.core.view();
        (0..view.shards)
            .map(ShardId)
            .filter(|shard| {
                copies && view.may_hold(view.node, *shard) || view.leader(*shard) == Some(view.node)
            })
            .filter(|shard| view.is_local(*shard))
            .collect()
    }
}

/// A query that is in flight.
pub(super) type Query = Asked<CorePending<Bytes, QueryError>>;

/// A command whose reply is not written yet.
pub(super) enum Slot {
    /// The reply is known.
    Ready(Bytes),
    /// The shard has replied already.
    Answered(Bytes),
    /// A query is in flight.
    Read(Query),
    /// A read that goes through the log after the connection's own writes.
    LoggedRead(Asked<CorePending<Committed, ProposeError>>),
    /// A proposal is in flight.
    Write(Asked<CorePending<Committed, ProposeError>>),
    /// A proposal to a shard's session layer is in flight.
    InSession(Asked<CorePending<Committed, ProposeError>>),
}

impl Slot {
    /// Returns an upper bound on the reply size.
    fn reply_bytes_max(&self) -> usize {
        match self {
            Self::Ready(reply) | Self::Answered(reply) => reply.len(),
            Self::Read(asked) => asked.reply_bytes_max,
            Self::LoggedRead(asked) | Self::Write(asked) | Self::InSession(asked) => {
                asked.reply_bytes_max
            }
        }
    }
}

/// A request that was sent to a shard.
pub(super) struct Asked<P> {
    pub(super) pending: P,
    pub(super) shard: ShardId,
    pub(super) slot: u16,
    pub(super) stale: bool,
    /// The [round](Lanes::round) in which `pending` was sent.
    pub(super) round: u32,
    /// Whether the request may give a key a new deadline.
    pub(super) sets_expiry: bool,
    /// The payload, kept for reads that may have to be repeated.
    pub(super) payload: Bytes,
    /// Payload size. A `u32` keeps slots small: they are moved often, and larger ones would need
    /// `memcpy` calls.
    pub(super) bytes: u32,
    /// Upper bound on the reply size. A query returns only the length of a longer reply.
    pub(super) reply_bytes_max: usize,
}

/// The replies that a client has suppressed with `CLIENT REPLY`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Mute {
    /// None.
    #[default]
    No,
    /// The next one.
    Next,
    /// All.
    All,
}

/// Connection state shared by the two halves of its task and by housekeeping.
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
    /// The reply to the last command whose reply is [held back](Taken::is_held).
    pub(super) held_reply: Cell<Bytes>,
    /// The command that is being processed.
    pub(super) taken: Cell<Taken>,
    pub(super) mute: Cell<Mute>,
    slots: RefCell<VecDeque<(Slot, Taken)>>,
    /// Reply size bound of the slot that the writer has dequeued and is working on.
    in_hand: Cell<Option<usize>>,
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
    /// No more slots will be pushed.
    input_ended: Cell<bool>,
    /// Set while the connection is closing after an error and discarding input.
    pub(super) lingering_since: Cell<Option<Duration>>,
    /// Start time of the write in progress.
    pub(super) writing_since: Cell<Option<Duration>>,
    /// The reading half is being polled.
    pub(super) is_reading: Cell<bool>,
    /// Wakes the reading half while it reads.
    pub(super) reader: Signal,
    /// Wakes the reading half while it waits for replies.
    pub(super) room: Signal,
    pub(super) writer: Signal,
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
        let replies = self.reply_bytes.get();
        self.slots.borrow().len() < PIPELINE_MAX
            && self.waiting_bytes.get() < PAYLOADS_WAITING_BYTES_MAX
            && (replies == 0
                || replies < REPLIES_WAITING_BYTES_MAX
                    && self.reply_bytes_of_core.get() < REPLIES_PER_CORE_BYTES_MAX)
    }

    /// Replaces `before` bytes with `now` bytes in the reply memory totals.
    fn replace_reply_bytes(&self, before: usize, now: usize) {
        for sum in [&self.reply_bytes, &*self.reply_bytes_of_core] {
            sum.set(sum.get() + now - before);
        }
    }

    /// Reserves memory for a long reply to the current slot. Returns `false` if the core's limit
    /// does not allow it.
    pub(super) fn expect_long_reply(&self, bytes: usize) -> bool {
        let before = self.in_hand.get().unwrap_or(0);
        let fits = self.reply_bytes_of_core.get() - before + bytes <= REPLIES_PER_CORE_BYTES_MAX;
        if fits {
            self.replace_reply_bytes(before, bytes);
            self.in_hand.set(Some(bytes));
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
        self.slots.take();
        self.replace_reply_bytes(self.reply_bytes.get(), 0);
    }

    /// Returns whether every reply has been handed to the output.
    pub(super) fn is_idle(&self) -> bool {
        self.in_hand.get().is_none() && self.slots.borrow().is_empty()
    }

    /// Returns the size of the requests that have no final result yet.
    pub(super) fn payload_bytes_waiting(&self) -> usize {
        self.waiting_bytes.get()
    }

    /// Returns the number of commands that await a reply.
    pub(super) fn waiting(&self) -> usize {
        self.slots.borrow().len()
    }

    pub(super) fn push(&self, slot: Slot) {
        self.replace_reply_bytes(0, slot.reply_bytes_max());
        let mut slots = self.slots.borrow_mut();
        slots.push_back((slot, self.taken.get()));
        if slots.len() == 1 {
            drop(slots);
            self.notify_writer();
        }
    }

    pub(super) fn pop(&self) -> Option<(Slot, Taken)> {
        let mut slots = self.slots.borrow_mut();
        let next = slots.pop_front();
        if slots.is_empty() {
            slots.clear(); // restart at the front of the buffer, which is in the CPU cache
        }
        self.in_hand.set(next.as_ref().map(|(slot, _)| slot.reply_bytes_max()));
        next
    }

    /// Records that the writer has produced a reply of `bytes` bytes for its current slot.
    pub(super) fn replied(&self, bytes: usize) {
        self.replace_reply_bytes(self.in_hand.take().unwrap_or(0), bytes);
        self.room.notify();
    }

    /// Records that a request of `bytes` was sent to `shard`, before its slot is pushed.
    pub(super) fn begin(&self, shard: ShardId, bytes: usize, path: Path, is_write: bool) {
        self.waiting_bytes.set(self.waiting_bytes.get() + bytes);
        self.lanes.enter(shard, path, is_write);
    }

    /// Records that a request has its final result.
    pub(super) fn finished<P>(&self, asked: &Asked<P>, is_write: bool) {
        self.waiting_bytes.set(self.waiting_bytes.get() - asked.bytes as usize);
        self.lanes.leave(asked.shard, is_write);
    }

    /// Calls `visit` in order with the queries to `shard` among the next `count` slots.
    pub(super) fn next_queries(&self, shard: ShardId, count: usize, visit: impl Fn(&mut Query)) {
        for (slot, _) in self.slots.borrow_mut().iter_mut().take(count) {
            match slot {
                Slot::Read(asked) if asked.shard == shard => visit(asked),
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
        self.killed.get() || self.input_ended.get() || !self.slots.borrow().is_empty()
    }
}
