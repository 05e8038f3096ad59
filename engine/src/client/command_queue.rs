//! [`CommandQueue`]: what the tasks of a core ask of it, and what they see of it.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use crate::answer::{Answer, Desk, Sender};
use crate::cancel::Cancel;
use crate::client::command::{Command, Committed, Consistency};
use crate::client::local_reads::LocalReads;
use crate::client::metrics::Histogram;
use crate::client::status::CoreCounters;
use crate::client::trace::Tracer;
use crate::limits::{Limits, QUEUE_KEPT};
use crate::on_demand::give_back;
use crate::signal::Signal;
use crate::transport::cluster::Cluster;
use crate::{ProposeError, QueryError, ShardId, SnapshotRequestError, TransferError};

/// Why a request was not even queued.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Refused {
    Overloaded,
    Stopping,
}

/// What a task of the core asks for.
#[derive(Debug)]
pub(crate) enum Request {
    /// As other threads may ask.
    Command(Command),
    /// A proposal whose outcome stays on the core.
    Propose { shard: ShardId, payload: Bytes, answer: Sender<Result<Committed, ProposeError>> },
    /// An entry that would change nothing, and need not become one.
    ReadInOrder { shard: ShardId, payload: Bytes, answer: Sender<Result<Committed, ProposeError>> },
    /// A query whose answer stays on the core.
    Query {
        shard: ShardId,
        payload: Bytes,
        consistency: Consistency,
        answer: Sender<Result<Bytes, QueryError>>,
    },
}

impl Request {
    fn payload_bytes(&self) -> usize {
        match self {
            Self::Command(command) => command.payload_bytes(),
            Self::Propose { payload, .. }
            | Self::ReadInOrder { payload, .. }
            | Self::Query { payload, .. } => payload.len(),
        }
    }

    fn refuse_stopping(self) {
        match self {
            Self::Command(command) => command.refuse_stopping(),
            Self::Propose { answer, .. } | Self::ReadInOrder { answer, .. } => {
                let _ = Answer::Desk(answer).send(Err(ProposeError::ShuttingDown));
            }
            Self::Query { answer, .. } => {
                let _ = Answer::Desk(answer).send(Err(QueryError::ShuttingDown));
            }
        }
    }
}

const TOO_MANY: &str = "too many requests are waiting on this core";

impl From<Refused> for ProposeError {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::Overloaded => Self::Overloaded(TOO_MANY),
            Refused::Stopping => Self::ShuttingDown,
        }
    }
}

impl From<Refused> for QueryError {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::Overloaded => Self::Overloaded(TOO_MANY),
            Refused::Stopping => Self::ShuttingDown,
        }
    }
}

impl From<Refused> for SnapshotRequestError {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::Overloaded => Self::Overloaded(TOO_MANY),
            Refused::Stopping => Self::ShuttingDown,
        }
    }
}

impl From<Refused> for TransferError {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::Overloaded => Self::Overloaded(TOO_MANY),
            Refused::Stopping => Self::ShuttingDown,
        }
    }
}

/// Shared by the loop of a core and all handles to it; never leaves its thread.
#[derive(Debug)]
pub(crate) struct CommandQueue {
    limits: Limits,
    queue: RefCell<VecDeque<Request>>,
    bytes: Cell<usize>,
    pub(crate) proposed: Desk<Result<Committed, ProposeError>>,
    pub(crate) asked: Desk<Result<Bytes, QueryError>>,
    pub(crate) local_reads: LocalReads,
    /// Set when there is a request.
    arrived: Rc<Signal>,
    pub(crate) cluster: Rc<Cluster>,
    pub(crate) request_latency: RefCell<Histogram>,
    pub(crate) tracer: Tracer,
    /// As of the last turn.
    pub(crate) counters: Cell<CoreCounters>,
    /// What the operator allows; see [`Settings::replica_read_staleness`](super::settings::Settings).
    pub(crate) replica_read_staleness: Cell<Option<Duration>>,
    /// The memory limit of the node, for services.
    pub(crate) memory_limit: RefCell<Option<crate::MemoryLimit>>,
    /// Set when the core begins to stop: requests are refused from then on.
    pub(crate) stop: Cancel,
}

impl CommandQueue {
    pub(crate) fn new(cluster: Rc<Cluster>, limits: Limits, arrived: Rc<Signal>) -> Self {
        Self {
            limits,
            queue: RefCell::default(),
            bytes: Cell::new(0),
            proposed: Desk::default(),
            asked: Desk::default(),
            local_reads: LocalReads::default(),
            arrived,
            cluster,
            request_latency: RefCell::default(),
            tracer: Tracer::default(),
            counters: Cell::default(),
            replica_read_staleness: Cell::new(None),
            memory_limit: RefCell::default(),
            stop: Cancel::default(),
        }
    }

    /// Queues a request, or refuses it by limit.
    pub(crate) fn submit(&self, request: Request) -> Result<(), Refused> {
        if self.stop.is_cancelled() {
            return Err(Refused::Stopping);
        }
        let bytes = self.bytes.get() + request.payload_bytes();
        let mut queue = self.queue.borrow_mut();
        if queue.len() >= self.limits.requests_per_core_max
            || bytes > self.limits.request_bytes_per_core_max
        {
            sometimes!(requests_full);
            return Err(Refused::Overloaded);
        }
        self.bytes.set(bytes);
        queue.push_back(request);
        self.arrived.set();
        Ok(())
    }

    /// The next request, in the order of arrival.
    pub(crate) fn pop(&self) -> Option<Request> {
        let request = self.queue.borrow_mut().pop_front()?;
        self.bytes.set(self.bytes.get() - request.payload_bytes());
        Some(request)
    }

    /// The core has ended: refuses the requests that it did not come to.
    pub(crate) fn refuse_all(&self) {
        while let Some(request) = self.pop() {
            request.refuse_stopping();
        }
    }

    /// How many requests wait, and their bytes.
    pub(crate) fn waiting(&self) -> (usize, usize) {
        (self.queue.borrow().len(), self.bytes.get())
    }

    /// Whether no request waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.borrow().is_empty()
    }

    /// Gives back the memory of a queue that was long and is empty now.
    pub(crate) fn give_back(&self) {
        give_back(&mut self.queue.borrow_mut());
        self.proposed.give_back(QUEUE_KEPT);
        self.asked.give_back(QUEUE_KEPT);
    }
}
