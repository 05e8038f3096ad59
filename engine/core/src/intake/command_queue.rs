//! [`CommandQueue`]: requests from a core's own tasks, and the core state that those tasks can read.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_base::collections::on_demand::give_back;
use coracle_base::collections::payloads;
use coracle_base::limits::QUEUE_KEPT;
use coracle_base::task::cancel::Cancel;
use coracle_base::task::signal::Signal;
use coracle_base::{Payloads, ShardId, opaque_debug};
use coracle_shard::feed::Read;
use coracle_shard::host::HostedMachine;
use coracle_wal::sometimes;
use futures_channel::oneshot;
use futures_util::future::LocalBoxFuture;

use crate::call::answer::{Answer, ReplyPool, Sender};
use crate::call::gate::Pass;
use crate::call::round::Responder;
use crate::durable::{FeedSource, Lanes};
use crate::error::{ProposeError, QueryError};
use crate::intake::backup::BackupPort;
use crate::intake::balancer::BalancerPort;
use crate::intake::calls::CallMeter;
use crate::intake::command::{Command, Committed, Consistency, Refused};
use crate::intake::courier::Errands;
use crate::intake::created::CatalogPort;
use crate::intake::local_reads::LocalReads;
use crate::intake::metrics::Histogram;
use crate::intake::remote::guard::Guard;
use crate::intake::status::CoreCounters;
use crate::limits::Limits;
use crate::transport::cluster::Cluster;

/// A request from a task on the same core.
#[derive(Debug)]
pub(crate) enum Request {
    /// A command of the kind that other threads can also send.
    Command(Command),
    /// A proposal whose result is consumed on this core.
    Propose { shard: ShardId, payload: Bytes, answer: Sender<Result<Committed, ProposeError>> },
    /// The round of a remote client.
    Round {
        shard: ShardId,
        commands: Payloads,
        shares_header: bool,
        pass: Option<Pass>,
        responder: Responder<ProposeError>,
    },
    /// Asks for a shard's encoded [gate](crate::call::gate), and revokes the pass of a holder.
    Gate { shard: ShardId, revoked: Option<u64>, answer: Sender<Result<Bytes, QueryError>> },
    /// A read-only command that is evaluated in log order and need not be appended.
    ReadInOrder { shard: ShardId, payload: Bytes, answer: Sender<Result<Committed, ProposeError>> },
    /// A query whose result is consumed on this core.
    Query {
        shard: ShardId,
        payload: Bytes,
        consistency: Consistency,
        answer: Sender<Result<Bytes, QueryError>>,
    },
    /// A query that further queries of a round follow.
    LeadingQuery { shard: ShardId, payload: Bytes, consistency: Consistency, then: Sequel },
    /// Asks for a shard's feed, for the read of a remote client.
    Feed { shard: ShardId, read: Read, answer: oneshot::Sender<Result<FeedSource, QueryError>> },
}

/// Gets the outcome of a query, and the shard's machine if it runs on the core. During the call, that
/// machine is as up to date as a successful query required.
pub(crate) struct Sequel(pub(crate) Box<SequelFn>);

type SequelFn = dyn FnOnce(Result<Bytes, QueryError>, Option<HostedMachine>);

opaque_debug!("Sequel" for Sequel);

impl Request {
    /// Returns the shard of a proposal, or of a query that may need the shard's other replicas.
    #[inline]
    pub(crate) fn shard_to_wake(&self) -> Option<ShardId> {
        match self {
            Self::Propose { shard, .. }
            | Self::ReadInOrder { shard, .. }
            | Self::Round { shard, .. }
            | Self::Command(Command::ProposeRound { shard, .. })
            | Self::Command(Command::Propose { shard, .. } | Command::ProposeBatch { shard, .. }) => {
                Some(*shard)
            }
            Self::Query { shard, consistency, .. }
            | Self::LeadingQuery { shard, consistency, .. }
            | Self::Command(Command::Query { shard, consistency, .. }) => {
                (*consistency != Consistency::Stale).then_some(*shard)
            }
            Self::Command(_) | Self::Feed { .. } | Self::Gate { .. } => None,
        }
    }

    fn calls(&self) -> u64 {
        match self {
            Self::Round { commands, .. } => commands.len() as u64,
            Self::Command(Command::ProposeBatch { batch, .. }) => batch.commands.len() as u64,
            _ => 1,
        }
    }

    pub(crate) fn payload_bytes(&self) -> usize {
        match self {
            Self::Command(command) => command.payload_bytes(),
            Self::Propose { payload, .. }
            | Self::ReadInOrder { payload, .. }
            | Self::LeadingQuery { payload, .. }
            | Self::Query { payload, .. } => payload.len(),
            Self::Round { commands, .. } => payloads::cost(commands),
            Self::Feed { .. } | Self::Gate { .. } => 0,
        }
    }

    pub(crate) fn refuse(self, refused: Refused) {
        match self {
            Self::Command(command) => command.refuse(refused),
            Self::Propose { answer, .. } | Self::ReadInOrder { answer, .. } => {
                let _ = Answer::Pooled(answer).send(Err(refused.into()));
            }
            Self::Query { answer, .. } | Self::Gate { answer, .. } => {
                let _ = Answer::Pooled(answer).send(Err(refused.into()));
            }
            Self::Round { commands, mut responder, .. } => {
                responder.fail(0, commands.len(), refused.into());
            }
            Self::LeadingQuery { then, .. } => then.0(Err(refused.into()), None),
            Self::Feed { answer, .. } => drop(answer.send(Err(refused.into()))),
        }
    }
}

/// Produces the answer to
/// [`HealthReports`](crate::transport::wire::client::Request::HealthReports), given its `relay`
/// flag.
pub(crate) struct HealthReporter(pub(crate) Box<dyn Fn(bool) -> HealthReports>);

/// Resolves to encoded reports, or to `None` if the node is too busy.
type HealthReports = LocalBoxFuture<'static, Option<Bytes>>;

opaque_debug!("HealthReporter" for HealthReporter);

/// State shared by a core's event loop and all of its handles. It never leaves the core's thread.
#[derive(Debug)]
pub(crate) struct CommandQueue {
    limits: Limits,
    queue: RefCell<VecDeque<Request>>,
    bytes: Cell<usize>,
    pub(crate) proposed: ReplyPool<Result<Committed, ProposeError>>,
    pub(crate) asked: ReplyPool<Result<Bytes, QueryError>>,
    pub(crate) local_reads: LocalReads,
    /// Shared by the core's readers of feeds.
    pub(crate) feed_lanes: Rc<Lanes>,
    /// Set when a request is queued.
    arrived: Rc<Signal>,
    pub(crate) cluster: Rc<Cluster>,
    pub(crate) request_latency: RefCell<Histogram>,
    pub(crate) calls: Rc<CallMeter>,
    /// Counters as of the last event loop turn.
    pub(crate) counters: Cell<CoreCounters>,
    /// The configured staleness bound. See
    /// [`Settings::replica_read_staleness`](super::settings::Settings).
    pub(crate) replica_read_staleness: Cell<Option<Duration>>,
    /// The node's memory limit, for use by services.
    pub(crate) memory_limit: RefCell<Option<coracle_shard::MemoryLimit>>,
    pub(crate) health_reporter: RefCell<Option<HealthReporter>>,
    pub(crate) backups: RefCell<Option<Rc<dyn BackupPort>>>,
    pub(crate) guard: RefCell<Option<Rc<dyn Guard>>>,
    pub(crate) errands: Errands,
    /// The node's balancer, if it runs on this core.
    pub(crate) balancer: RefCell<Option<Weak<dyn BalancerPort>>>,
    /// The node's side of the catalog, if it runs on this core.
    pub(crate) catalog: RefCell<Option<CatalogPort>>,
    /// Whether the core is open, but does not run yet. It accepts clients, and may lack its services.
    pub(crate) is_starting: Cell<bool>,
    /// See [`Capacity::created_shards`](super::created::Capacity::created_shards).
    pub(crate) created_shards: Cell<u32>,
    /// Set when the core begins to shut down. Later requests are rejected.
    pub(crate) stop: Cancel,
}

impl CommandQueue {
    /// Returns the node's balancer, if it runs on this core.
    pub(crate) fn balancer(&self) -> Option<Rc<dyn BalancerPort>> {
        self.balancer.borrow().as_ref()?.upgrade()
    }

    pub(crate) fn new(cluster: Rc<Cluster>, limits: Limits, arrived: Rc<Signal>) -> Self {
        Self {
            limits,
            queue: RefCell::default(),
            bytes: Cell::new(0),
            proposed: ReplyPool::default(),
            asked: ReplyPool::default(),
            local_reads: LocalReads::default(),
            feed_lanes: Rc::default(),
            arrived,
            cluster,
            request_latency: RefCell::default(),
            calls: Rc::default(),
            counters: Cell::default(),
            replica_read_staleness: Cell::new(None),
            memory_limit: RefCell::default(),
            health_reporter: RefCell::default(),
            backups: RefCell::default(),
            guard: RefCell::default(),
            errands: Errands::default(),
            balancer: RefCell::default(),
            catalog: RefCell::default(),
            is_starting: Cell::new(false),
            created_shards: Cell::default(),
            stop: Cancel::default(),
        }
    }

    /// Queues a request. Fails if a limit is reached or the core is shutting down.
    pub(crate) fn submit(&self, request: Request) -> Result<(), Refused> {
        self.admit(&request)?;
        self.push(request);
        Ok(())
    }

    /// Like [`submit`](Self::submit), but a failure becomes the request's outcome.
    pub(crate) fn submit_or_refuse(&self, request: Request) {
        match self.admit(&request) {
            Ok(()) => self.push(request),
            Err(refused) => request.refuse(refused),
        }
    }

    /// Counts a request towards the limits, if it fits.
    #[inline]
    fn admit(&self, request: &Request) -> Result<(), Refused> {
        if self.stop.is_cancelled() {
            return Err(Refused::Stopping);
        }
        let bytes = self.bytes.get() + request.payload_bytes();
        if self.queue.borrow().len() >= self.limits.requests_per_core_max
            || bytes > self.limits.request_bytes_per_core_max
        {
            sometimes!(requests_full);
            self.calls.count_refusals(request.calls());
            return Err(Refused::Overloaded("too many requests are waiting on this core"));
        }
        self.bytes.set(bytes);
        Ok(())
    }

    #[inline]
    fn push(&self, request: Request) {
        self.queue.borrow_mut().push_back(request);
        self.arrived.set();
    }

    /// Removes and returns the oldest request.
    pub(crate) fn pop(&self) -> Option<Request> {
        let request = self.queue.borrow_mut().pop_front()?;
        self.bytes.set(self.bytes.get() - request.payload_bytes());
        Some(request)
    }

    /// Rejects all unprocessed requests after the core has stopped.
    pub(crate) fn refuse_all(&self) {
        while let Some(request) = self.pop() {
            request.refuse(Refused::Stopping);
        }
    }

    /// Returns the number of queued requests and their payload bytes.
    pub(crate) fn waiting(&self) -> (usize, usize) {
        (self.queue.borrow().len(), self.bytes.get())
    }

    /// Returns `true` if no request is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.borrow().is_empty()
    }

    /// Frees the excess capacity of a queue that grew large and is now empty.
    pub(crate) fn shrink(&self) {
        give_back(&mut self.queue.borrow_mut());
        self.proposed.give_back(QUEUE_KEPT);
        self.asked.give_back(QUEUE_KEPT);
    }
}
