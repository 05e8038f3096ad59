//! [`Requests`]: the state of a connection, apart from its socket. It matches responses to requests.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use coracle_base::{Payloads, ShardId};
use coracle_engine::call::gate::Pass;
use coracle_engine::limits::GATHER_BYTES_MIN;
use coracle_engine::transport::wire::client::{Cause, Operation, Request, Response};
use smallvec::SmallVec;

use crate::limits::{
    CLIENT_BUSY_ROUNDS, CLIENT_SLOW_LINK, CLIENT_UNSENT_BYTES_KEPT, CLIENT_UNSENT_BYTES_MAX,
};

/// The request number of the handshake and of heartbeats.
pub(super) const DESCRIBE: u64 = 0;

/// Heartbeat intervals without progress after which an extended call fails.
const EXTENSION_INTERVALS: u32 = 3;

#[derive(Default)]
pub(super) struct Requests {
    unsent: RefCell<Unsent>,
    last_id: Cell<u64>,
    /// The calls by their first id. A round has one id for each payload.
    waiting: RefCell<BTreeMap<u64, Waiting>>,
    /// The number of calls that were [counted](Call::counted).
    writes: Cell<usize>,
    /// The reason that the connection closed, if it has.
    ended: RefCell<Option<String>>,
    heartbeats_sent: Cell<u64>,
    heartbeats_answered: Cell<u64>,
    /// When a message was last seen to cross slowly, and the interval between heartbeats.
    progress: Cell<Option<(Instant, Duration)>>,
}

#[derive(Default)]
struct Unsent {
    buffers: Vec<Bytes>,
    /// The size of `buffers`.
    bytes: usize,
    /// The bytes that follow `buffers`.
    tail: BytesMut,
    sender: Option<Waker>,
}

struct Waiting {
    count: usize,
    answered: usize,
    /// Each response with the position and the number of the requests that it answers. Most rounds get one.
    responses: SmallVec<(usize, usize, Response), 1>,
    caller: Option<Waker>,
}

impl Requests {
    pub(super) fn new() -> Rc<Self> {
        let requests = Rc::new(Self::default());
        // The greeting of a relayed connection cannot ask for this. The response does not matter.
        drop(requests.start(&Request::ReportProgress));
        requests
    }

    pub(super) fn is_open(&self) -> bool {
        self.ended.borrow().is_none()
    }

    /// See [`CLIENT_BUSY_ROUNDS`].
    pub(super) fn is_busy(&self) -> bool {
        self.writes.get() >= CLIENT_BUSY_ROUNDS
    }

    /// Queues a request to be sent after all earlier ones.
    pub(super) fn start(self: &Rc<Self>, request: &Request) -> Call {
        self.start_with_header(&[], request)
    }

    /// Like [`start`](Self::start), for a proposal that is applied only while its `pass` is valid.
    pub(super) fn start_through(self: &Rc<Self>, pass: Option<Pass>, request: &Request) -> Call {
        let call = self.register(1);
        if !call.is_refused() {
            self.push_through(pass, call.id, request);
        }
        call
    }

    /// Like [`start`](Self::start), and puts `header` before the first of the request's payloads.
    pub(super) fn start_with_header(self: &Rc<Self>, header: &[u8], request: &Request) -> Call {
        let count = if let Request::Calls(_, calls) = request { calls.len() } else { 1 };
        let mut call = self.register(count);
        call.is_read = matches!(request, Request::ReadLog(..));
        if !call.is_refused() {
            self.push_with_header(call.id, header, request);
        }
        call
    }

    /// Queues one request for each payload, in one message.
    pub(super) fn start_round(
        self: &Rc<Self>,
        pass: Option<Pass>,
        shard: ShardId,
        operation: Operation,
        payloads: &Payloads,
    ) -> Call {
        let mut call = self.register(payloads.len());
        if call.is_refused() {
            return call;
        }
        let request = match payloads.iter_shared().next() {
            Some(only) if payloads.len() == 1 => operation.request(shard, only),
            _ => {
                call.is_read = operation != Operation::Propose;
                Request::Round(shard, operation, payloads.clone())
            }
        };
        self.push_through(pass, call.id, &request);
        call
    }

    /// Assigns ids to `count` requests, and begins to wait for their responses.
    fn register(self: &Rc<Self>, count: usize) -> Call {
        let id = self.last_id.get() + 1;
        let unsent = self.unsent.borrow();
        let refusal = match &*self.ended.borrow() {
            Some(reason) => Some(failed(Cause::Elsewhere, reason)),
            None => (unsent.bytes + unsent.tail.len() > CLIENT_UNSENT_BYTES_MAX)
                .then(|| failed(Cause::Overloaded, "the node cannot keep up with the requests")),
        };
        let is_refused = refusal.is_some();
        let responses = SmallVec::from_iter(refusal.map(|refusal| (0, count, refusal)));
        let answered = if is_refused { count } else { 0 };
        self.last_id.update(|last| last + count as u64);
        let waiting = Waiting { count, answered, responses, caller: None };
        self.waiting.borrow_mut().insert(id, waiting);
        Call {
            requests: self.clone(),
            id,
            is_refused,
            is_read: false,
            is_counted: false,
            extension: None,
        }
    }

    fn push(&self, id: u64, request: &Request) {
        self.push_with_header(id, &[], request);
    }

    fn push_through(&self, pass: Option<Pass>, id: u64, request: &Request) {
        if let Some(pass) = pass {
            self.push(id, &Request::Through(pass));
        }
        self.push(id, request);
    }

    fn push_with_header(&self, id: u64, header: &[u8], request: &Request) {
        let unsent = &mut *self.unsent.borrow_mut();
        let rest = request.encode_start(id, header, &mut unsent.tail);
        if rest.len() < GATHER_BYTES_MIN {
            unsent.tail.extend_from_slice(&rest);
        } else {
            unsent.bytes += unsent.tail.len() + rest.len();
            unsent.buffers.extend([unsent.tail.split().freeze(), rest]);
        }
        unsent.sender.take().into_iter().for_each(Waker::wake);
    }

    pub(super) fn send_heartbeat(&self) {
        self.heartbeats_sent.update(|sent| sent + 1);
        self.push(DESCRIBE, &Request::Describe);
    }

    /// Takes the bytes to send.
    pub(super) fn poll_unsent(&self, cx: &Context<'_>) -> Poll<Vec<Bytes>> {
        let unsent = &mut *self.unsent.borrow_mut();
        let Unsent { mut buffers, mut tail, .. } = std::mem::take(unsent);
        // The next requests reuse a small buffer, which need not grow again for them.
        let is_kept = buffers.is_empty() && tail.len() <= CLIENT_UNSENT_BYTES_KEPT;
        buffers.extend((!tail.is_empty()).then(|| tail.split().freeze()));
        if is_kept {
            unsent.tail = tail;
        }
        if buffers.is_empty() {
            unsent.sender = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(buffers)
    }

    pub(super) fn receive(&self, id: u64, response: Response) {
        if id == DESCRIBE {
            return self.heartbeats_answered.update(|answered| answered + 1);
        }
        let mut all = self.waiting.borrow_mut();
        let Some((first, waiting)) = all.range_mut(..=id).next_back() else { return };
        let at = usize::try_from(id - first).unwrap_or(usize::MAX);
        if at >= waiting.count || waiting.answered >= waiting.count {
            return;
        }
        let count = match &response {
            Response::BatchCommitted(applied) => applied.count.clamp(1, waiting.count - at),
            _ => 1,
        };
        match waiting.responses.last_mut() {
            // Calls that fail for the same reason are retried together.
            Some((from, equal, last @ Response::Failed { .. }))
                if *from + *equal == at && *last == response =>
            {
                *equal += 1
            }
            _ => waiting.responses.push((at, count, response)),
        }
        waiting.answered += count;
        if waiting.answered >= waiting.count {
            waiting.caller.take().into_iter().for_each(Waker::wake);
        }
    }

    /// Records that a message is crossing slowly. Calls may then outlast their deadlines.
    pub(super) fn note_progress(&self, now: Instant, interval: Duration) {
        self.progress.set(Some((now, interval)));
    }

    pub(super) fn end(&self, reason: String) {
        self.ended.replace(Some(reason));
        self.unsent.take();
        self.waiting
            .borrow_mut()
            .values_mut()
            .filter_map(|it| it.caller.take())
            .for_each(Waker::wake);
    }
}

/// A request or a round. It resolves when all responses have arrived, or the connection has ended.
pub(super) struct Call {
    requests: Rc<Requests>,
    id: u64,
    is_refused: bool,
    /// Whether the node can cancel it: a read of a log, or a round of queries.
    is_read: bool,
    is_counted: bool,
    extension: Option<Extension>,
}

/// The reason that a call outlasts its deadline, with the heartbeat whose answer ends it.
#[derive(Clone, Copy)]
enum Extension {
    ForRequest(u64),
    ForResponse(u64),
}

impl Call {
    /// Makes a round of writes count towards [`Requests::is_busy`], until it is dropped.
    pub(super) fn counted(mut self) -> Self {
        self.requests.writes.update(|writes| writes + 1);
        self.is_counted = true;
        self
    }

    /// Returns true if nothing was sent.
    pub(super) fn is_refused(&self) -> bool {
        self.is_refused
    }

    /// Returns a new deadline if the call may still be crossing a slow link.
    ///
    /// A heartbeat queues behind the request, and its response behind earlier responses. The first
    /// answer thus shows that the request has arrived. Once a heartbeat from a full interval after
    /// that is answered too, it is not the link that delays this call.
    pub(super) fn extend(&mut self, now: Instant) -> Option<Instant> {
        let Requests { heartbeats_sent, heartbeats_answered, progress, .. } = &*self.requests;
        let (moved_at, interval) = progress.get()?;
        let quiet = now.saturating_duration_since(moved_at);
        let (sent, answered) = (heartbeats_sent.get(), heartbeats_answered.get());
        self.extension = match self.extension {
            _ if quiet / EXTENSION_INTERVALS >= interval => return None,
            None if quiet < interval => Some(Extension::ForRequest(sent + 1)),
            Some(Extension::ForRequest(last)) if answered >= last => {
                Some(Extension::ForResponse(sent + 2))
            }
            Some(Extension::ForResponse(last)) if answered >= last => return None,
            unchanged => unchanged,
        };
        self.extension.map(|_| now + CLIENT_SLOW_LINK)
    }

    /// Ends the call, and returns its responses in order, each with the number of requests that it answers. A
    /// failure takes the place of those that are missing.
    pub(super) fn finish(self) -> SmallVec<(usize, Response), 1> {
        let mut calls = self.requests.waiting.borrow_mut();
        let waiting = calls.get_mut(&self.id).expect("a call waits until it is dropped");
        let (count, mut responses) = (waiting.count, std::mem::take(&mut waiting.responses));
        let ended = self.requests.ended.borrow();
        let missing =
            || failed(Cause::OutcomeUnknown, ended.as_deref().unwrap_or("no response in time"));
        responses.sort_by_key(|(at, ..)| *at);
        let (mut all, mut next) = (SmallVec::with_capacity(responses.len()), 0);
        for (at, answered, response) in responses {
            if at >= next {
                all.extend((at > next).then(|| (at - next, missing())));
                all.push((answered, response));
                next = at + answered;
            }
        }
        all.extend((count > next).then(|| (count - next, missing())));
        all
    }

    fn leave(&self) {
        let requests = &self.requests;
        let Some(waiting) = requests.waiting.borrow_mut().remove(&self.id) else { return };
        if self.is_read && waiting.answered < waiting.count && requests.is_open() {
            requests.push(self.id, &Request::Cancel);
        }
    }
}

impl Future for Call {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        match self.requests.waiting.borrow_mut().get_mut(&self.id) {
            Some(waiting) if waiting.answered < waiting.count && self.requests.is_open() => {
                waiting.caller = Some(cx.waker().clone());
                Poll::Pending
            }
            _ => Poll::Ready(()),
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.requests.writes.update(|writes| writes - usize::from(self.is_counted));
        self.leave();
    }
}

/// Wraps a failure detected by the client in a response.
pub(super) fn failed(cause: Cause, text: &str) -> Response {
    Response::Failed { cause, leader: None, text: text.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unfinished_writes_make_a_connection_busy() {
        let requests = Requests::new();
        let start = || requests.start(&Request::Layers);
        let _writes = Vec::from_iter((1..CLIENT_BUSY_ROUNDS).map(|_| start().counted()));
        let other = start();
        assert!(!requests.is_busy());
        let last = start().counted();
        drop(other);
        assert!(requests.is_busy());
        last.finish();
        assert!(!requests.is_busy());
    }

    #[test]
    fn a_slow_link_extends_a_deadline_until_heartbeats_overtake_the_call() {
        let (requests, now) = (Requests::new(), Instant::now());
        let mut call = requests.start(&Request::Layers);
        assert_eq!(call.extend(now), None);
        requests.note_progress(now, CLIENT_SLOW_LINK);
        // The first five have queued behind the request.
        for heartbeats in [5, 1, 1] {
            assert!(call.extend(now).is_some());
            assert_eq!(call.extend(now + EXTENSION_INTERVALS * CLIENT_SLOW_LINK), None);
            for _ in 0..heartbeats {
                requests.send_heartbeat();
                requests.receive(DESCRIBE, Response::Answer(Bytes::new()));
            }
        }
        assert_eq!(call.extend(now), None);
    }
}
