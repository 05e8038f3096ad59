//! A client's connection to one core. It multiplexes requests and uses heartbeats to detect an
//! unresponsive node.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::BytesMut;
use coracle_engine::env::{StreamReader, StreamWriter};
use coracle_engine::limits::{CONNECT_TIMEOUT, SILENCE_TIMEOUTS};
use coracle_engine::wire::client::{
    AnyRequest, AnyResponse, Cause, Description, Request, Response, reserve_for_read,
};
use coracle_engine::wire::is_tls;
use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::try_join3;
use futures_util::lock::Mutex;
use futures_util::task::AtomicWaker;

use super::env::{ClientEnv, before};
use crate::limits::{CLIENT_INSPECTIONS_MAX, CLIENT_UNSENT_BYTES_MAX};

/// The request ID used for the handshake and for heartbeats.
const DESCRIBE: u64 = 0;

pub(super) struct Connection<E: ClientEnv> {
    env: E,
    /// The description that the remote core sent in the handshake.
    pub(super) peer: Box<Description>,
    /// The socket, until [`Connection::run`] takes it.
    stream: Cell<Option<(E::Reader, E::Writer)>>,
    unsent: RefCell<BytesMut>,
    sender: AtomicWaker,
    last_id: Cell<u64>,
    waiting: RefCell<HashMap<u64, oneshot::Sender<AnyResponse>>>,
    /// Heartbeats sent since the last byte was received. Unlike a clock, this count does not
    /// advance while the process is paused.
    unanswered: Cell<u32>,
    /// The reason that the connection closed, if it has.
    ended: RefCell<Option<String>>,
    /// A question about a created shard holds one of these. Only tasks of one thread wait here.
    pub(super) inspections: Vec<Mutex<()>>,
}

impl<E: ClientEnv> Connection<E> {
    pub(super) async fn open(env: &E, host: &str, port: u16) -> io::Result<Self> {
        let mut stream = Err(io::ErrorKind::AddrNotAvailable.into());
        for address in env.resolve(host, port).await? {
            stream = env.connect(&address, CONNECT_TIMEOUT).await;
            // Stop at a TLS rejection, which is more informative than a timeout at the next
            // address.
            if !matches!(&stream, Err(error) if error.kind() != io::ErrorKind::PermissionDenied) {
                break;
            }
        }
        let (mut reader, mut writer) = stream?;
        let greeted =
            before(env, env.instant() + CONNECT_TIMEOUT, greet(&mut reader, &mut writer)).await;
        let peer = match greeted.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into())) {
            Ok(AnyResponse::Basic(Response::Description(peer))) => peer,
            Ok(AnyResponse::Basic(Response::Failed { text, .. })) => {
                return Err(io::Error::other(text));
            }
            Ok(_) => return Err(io::Error::other("unexpected handshake response")),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
            Err(error) => {
                let text = format!(
                    "handshake failed ({error}); is this the peer port of an up-to-date node?"
                );
                return Err(io::Error::other(text));
            }
        };
        Ok(Self {
            env: env.clone(),
            peer,
            stream: Cell::new(Some((reader, writer))),
            unsent: RefCell::default(),
            sender: AtomicWaker::new(),
            last_id: Cell::new(DESCRIBE),
            waiting: RefCell::default(),
            unanswered: Cell::new(0),
            ended: RefCell::default(),
            inspections: (0..CLIENT_INSPECTIONS_MAX).map(|_| Mutex::default()).collect(),
        })
    }

    pub(super) fn is_open(&self) -> bool {
        self.ended.borrow().is_none()
    }

    /// Sends a request and waits for its response. Connection failures are also returned as
    /// responses.
    pub(super) async fn call(&self, request: &AnyRequest, deadline: Instant) -> AnyResponse {
        let mut call = self.start(request);
        if let Call::Refused(response) = call {
            return response.expect("the call has not been polled yet");
        }
        let response = before(&self.env, deadline, &mut call).await;
        response.flatten().unwrap_or_else(|| self.abandon(&call))
    }

    /// Queues a request to be sent after all earlier ones, and returns the future of its response.
    pub(super) fn start(&self, request: &AnyRequest) -> Call {
        if let Some(reason) = &*self.ended.borrow() {
            return Call::Refused(Some(failed(Cause::Elsewhere, reason)));
        }
        if self.unsent.borrow().len() > CLIENT_UNSENT_BYTES_MAX {
            let text = "the node cannot keep up with the requests";
            return Call::Refused(Some(failed(Cause::Overloaded, text)));
        }
        self.last_id.set(self.last_id.get() + 1);
        let id = request.id(self.last_id.get());
        let (answer, response) = oneshot::channel();
        self.waiting.borrow_mut().insert(id, answer);
        self.push(id, request);
        Call::Sent(id, response)
    }

    /// Stops waiting for a response and returns a failure in its place.
    pub(super) fn abandon(&self, call: &Call) -> AnyResponse {
        if let Call::Sent(id, _) = call {
            self.waiting.borrow_mut().remove(id);
        }
        failed(
            Cause::OutcomeUnknown,
            self.ended.borrow().as_deref().unwrap_or("no response in time"),
        )
    }

    fn push(&self, id: u64, request: &AnyRequest) {
        request.encode(id, &mut self.unsent.borrow_mut());
        self.sender.wake();
    }

    /// Sends and receives until the connection fails. Passes each new description to `learn`, which
    /// may reject it.
    pub(super) async fn run(&self, learn: impl Fn(&Description) -> Result<(), String>) {
        let (reader, writer) = self.stream.take().expect("a connection is run only once");
        let Err(error) =
            try_join3(self.receive(reader, learn), self.send(writer), self.watch()).await;
        self.ended.replace(Some(format!("connection lost: {error}")));
        self.unsent.take();
        // Wake the callers in request order, to keep simulations deterministic.
        drop(BTreeMap::from_iter(self.waiting.take()));
    }

    async fn send(&self, mut writer: E::Writer) -> io::Result<Infallible> {
        loop {
            let unsent = poll_fn(|cx| {
                self.sender.register(cx.waker());
                let unsent = self.unsent.take();
                if unsent.is_empty() { Poll::Pending } else { Poll::Ready(unsent.freeze()) }
            });
            writer.write_all(&mut vec![unsent.await]).await?;
        }
    }

    async fn receive(
        &self,
        mut reader: E::Reader,
        learn: impl Fn(&Description) -> Result<(), String>,
    ) -> io::Result<Infallible> {
        let mut received = BytesMut::new();
        loop {
            match next_response(&mut reader, &mut received, || self.unanswered.set(0)).await? {
                (DESCRIBE, AnyResponse::Basic(Response::Description(peer))) => {
                    learn(&peer).map_err(io::Error::other)?
                }
                (id, response) => {
                    if let Some(answer) = self.waiting.borrow_mut().remove(&id) {
                        drop(answer.send(response));
                    }
                }
            }
        }
    }

    async fn watch(&self) -> io::Result<Infallible> {
        loop {
            self.env.sleep(self.peer.election_timeout).await;
            if self.unanswered.replace(self.unanswered.get() + 1) >= SILENCE_TIMEOUTS {
                return Err(io::Error::other("the node is not responding"));
            }
            self.push(DESCRIBE, &AnyRequest::Basic(Request::Describe));
        }
    }
}

/// A request on a connection. It resolves to the response, or to `None` if the connection ends
/// first.
pub(super) enum Call {
    Sent(u64, oneshot::Receiver<AnyResponse>),
    Refused(Option<AnyResponse>),
}

impl Future for Call {
    type Output = Option<AnyResponse>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut *self {
            Self::Sent(_, response) => response.poll_unpin(cx).map(Result::ok),
            Self::Refused(response) => Poll::Ready(response.take()),
        }
    }
}

/// Wraps a failure detected by the client in a response.
pub(super) fn failed(cause: Cause, text: &str) -> AnyResponse {
    AnyResponse::Basic(Response::Failed { cause, leader: None, text: text.to_owned() })
}

async fn greet(
    reader: &mut impl StreamReader,
    writer: &mut impl StreamWriter,
) -> io::Result<AnyResponse> {
    let mut greeting = BytesMut::new();
    Request::Describe.encode(DESCRIBE, &mut greeting);
    writer.write_all(&mut vec![greeting.freeze()]).await?;
    Ok(next_response(reader, &mut BytesMut::new(), || {}).await?.1)
}

async fn next_response(
    reader: &mut impl StreamReader,
    received: &mut BytesMut,
    on_bytes: impl Fn(),
) -> io::Result<(u64, AnyResponse)> {
    loop {
        if is_tls(received) {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "this port requires TLS: configure a client certificate",
            ));
        }
        if let Some(response) = AnyResponse::decode(received).map_err(io::Error::other)? {
            return Ok(response);
        }
        reserve_for_read(received);
        if reader.read(received).await? == 0 {
            return Err(io::Error::other("closed by the node"));
        }
        on_bytes();
    }
}
