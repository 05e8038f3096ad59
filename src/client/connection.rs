//! The connection of a client to one core: many requests in flight, and a heartbeat that notices a silent node.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::task::Poll;
use std::time::Instant;

use bytes::BytesMut;
use coracle_engine::env::{StreamReader, StreamWriter};
use coracle_engine::limits::{CONNECT_TIMEOUT, RECEIVE_CHUNK_BYTES, SILENCE_TIMEOUTS};
use coracle_engine::wire::client::{Cause, Description, Request, Response};
use coracle_engine::wire::is_tls;
use futures_channel::oneshot;
use futures_util::future::try_join3;
use futures_util::task::AtomicWaker;

use super::env::{ClientEnv, before};
use crate::limits::CLIENT_UNSENT_BYTES_MAX;

/// The id of greetings and heartbeats.
const DESCRIBE: u64 = 0;

pub(super) struct Connection<E: ClientEnv> {
    env: E,
    /// The core, as it described itself first.
    pub(super) peer: Box<Description>,
    /// Until [`Connection::run`] takes it.
    stream: Cell<Option<(E::Reader, E::Writer)>>,
    unsent: RefCell<BytesMut>,
    sender: AtomicWaker,
    last_id: Cell<u64>,
    waiting: RefCell<HashMap<u64, oneshot::Sender<Response>>>,
    /// Heartbeats since the core last sent a byte. Unlike a clock, this does not run on while the process is paused.
    unanswered: Cell<u32>,
    /// The reason why it has ended.
    ended: RefCell<Option<String>>,
}

impl<E: ClientEnv> Connection<E> {
    pub(super) async fn open(env: &E, host: &str, port: u16) -> io::Result<Self> {
        let mut stream = Err(io::ErrorKind::AddrNotAvailable.into());
        for address in env.resolve(host, port).await? {
            stream = env.connect(&address, CONNECT_TIMEOUT).await;
            // A refusal of TLS says more than the silence at another address would.
            if stream
                .as_ref()
                .err()
                .is_none_or(|error| error.kind() == io::ErrorKind::PermissionDenied)
            {
                break;
            }
        }
        let (mut reader, mut writer) = stream?;
        let greeted =
            before(env, env.instant() + CONNECT_TIMEOUT, greet(&mut reader, &mut writer)).await;
        let peer = match greeted.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into())) {
            Ok(Response::Description(peer)) => peer,
            Ok(Response::Failed { text, .. }) => return Err(io::Error::other(text)),
            Ok(_) => return Err(io::Error::other("unexpected response to the greeting")),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
            Err(error) => {
                let text =
                    format!("no greeting ({error}); is this the peer port of an up-to-date node?");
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
        })
    }

    pub(super) fn is_open(&self) -> bool {
        self.ended.borrow().is_none()
    }

    /// Sends a request and waits for its response. Failures of the connection come as responses, too.
    pub(super) async fn call(&self, request: &Request, deadline: Instant) -> Response {
        let failed =
            |cause, text: &str| Response::Failed { cause, leader: None, text: text.to_owned() };
        if let Some(reason) = &*self.ended.borrow() {
            return failed(Cause::Elsewhere, reason);
        }
        if self.unsent.borrow().len() > CLIENT_UNSENT_BYTES_MAX {
            return failed(Cause::Overloaded, "it does not keep up with the requests");
        }
        let id = self.last_id.get() + 1;
        self.last_id.set(id);
        let (answer, response) = oneshot::channel();
        self.waiting.borrow_mut().insert(id, answer);
        self.push(id, request);
        if let Some(Ok(response)) = before(&self.env, deadline, response).await {
            return response;
        }
        self.waiting.borrow_mut().remove(&id);
        failed(
            Cause::OutcomeUnknown,
            self.ended.borrow().as_deref().unwrap_or("no response in time"),
        )
    }

    fn push(&self, id: u64, request: &Request) {
        request.encode(id, &mut self.unsent.borrow_mut());
        self.sender.wake();
    }

    /// Moves bytes until the connection fails. `learn` gets each new description, and may refuse it.
    pub(super) async fn run(&self, learn: impl Fn(&Description) -> Result<(), String>) {
        let (reader, writer) = self.stream.take().expect("a connection runs once");
        let Err(error) =
            try_join3(self.receive(reader, learn), self.send(writer), self.watch()).await;
        self.ended.replace(Some(format!("connection lost: {error}")));
        self.unsent.take();
        // The callers wake up in the order of their requests, so that a simulation is repeatable.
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
                (DESCRIBE, Response::Description(peer)) => {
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
                return Err(io::Error::other("the node is silent"));
            }
            self.push(DESCRIBE, &Request::Describe);
        }
    }
}

async fn greet(
    reader: &mut impl StreamReader,
    writer: &mut impl StreamWriter,
) -> io::Result<Response> {
    let mut greeting = BytesMut::new();
    Request::Describe.encode(DESCRIBE, &mut greeting);
    writer.write_all(&mut vec![greeting.freeze()]).await?;
    Ok(next_response(reader, &mut BytesMut::new(), || {}).await?.1)
}

async fn next_response(
    reader: &mut impl StreamReader,
    received: &mut BytesMut,
    on_bytes: impl Fn(),
) -> io::Result<(u64, Response)> {
    loop {
        if is_tls(received) {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "this port requires TLS: give the client a certificate",
            ));
        }
        if let Some(response) = Response::decode(received).map_err(io::Error::other)? {
            return Ok(response);
        }
        received.reserve(RECEIVE_CHUNK_BYTES);
        if reader.read(received).await? == 0 {
            return Err(io::Error::other("closed by the node"));
        }
        on_bytes();
    }
}
