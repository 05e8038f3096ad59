//! A listener that yields connections once their TLS handshake, if any, is complete.
//!
//! | client starts with | TLS required | plain text also allowed |
//! |---|---|---|
//! | a handshake | accept if it succeeds in time | same |
//! | other bytes | send an error and close | accept |
//! | no data | close after the timeout | accept as plain text after the timeout |
//!
//! Each handshake runs as its own task, so a slow one does not delay the others. While all
//! handshake slots are in use, the timeout is shorter and new connections wait in the kernel's
//! backlog.
//!
//! The health checks of load balancers send nothing, or leave during the handshake. Such
//! connections are not logged as refusals.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use coracle_base::env::Listener;
use futures_channel::oneshot;
use futures_util::StreamExt as _;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;

use super::net::{SocketListener, SocketReader, SocketWriter};
use super::stream::{TcpReader, TcpWriter, halves};
use super::tls::{Session, receive};
use crate::executor;
use crate::limits::{TLS_HANDSHAKE_TIMEOUT, TLS_HANDSHAKE_TIMEOUT_CROWDED, TLS_HANDSHAKES_MAX};
use crate::refusals::Refusals;
use crate::tls::{HANDSHAKE, Port};

type Accepted = (TcpReader, TcpWriter, String);

/// Accepts TCP connections on one address.
pub struct TcpListener {
    socket: SocketListener,
    tls: Option<Rc<Handshakes>>,
}

struct Handshakes {
    port: Port,
    address: SocketAddr,
    /// The reply to plain text when TLS is required.
    refusal: &'static [u8],
    running: RefCell<FuturesUnordered<oneshot::Receiver<Accepted>>>,
    refusals: RefCell<Refusals>,
}

impl TcpListener {
    pub(super) fn new(socket: SocketListener, port: Option<Port>, refusal: &'static [u8]) -> Self {
        let (address, (running, refusals)) = (socket.address, Default::default());
        Self {
            socket,
            tls: port.map(|port| Rc::new(Handshakes { port, address, refusal, running, refusals })),
        }
    }

    /// Returns the bound address, including the assigned port.
    pub fn address(&self) -> SocketAddr {
        self.socket.address
    }
}

impl Listener for TcpListener {
    type Reader = TcpReader;
    type Writer = TcpWriter;

    /// Never fails for lack of descriptors or memory, or because of an error on a single
    /// connection.
    async fn accept(&self) -> io::Result<Accepted> {
        let Some(tls) = &self.tls else {
            let (reader, writer, from) = self.socket.accept().await?;
            let (reader, writer) = halves(reader, writer, BytesMut::new(), None);
            return Ok((reader, writer, from));
        };
        loop {
            let ended = poll_fn(|cx| match tls.running.borrow_mut().poll_next_unpin(cx) {
                Poll::Ready(Some(ended)) => Poll::Ready(ended),
                _ => Poll::Pending,
            });
            let arrived = async {
                if tls.is_crowded() {
                    std::future::pending().await
                } else {
                    self.socket.accept().await
                }
            };
            match select(ended, pin!(arrived)).await {
                Either::Left((Ok(accepted), _)) => return Ok(accepted),
                Either::Left((Err(oneshot::Canceled), _)) => {}
                Either::Right((arrived, _)) => {
                    let (done, result) = oneshot::channel();
                    executor::spawn(tls.clone().admit(arrived?, done));
                    tls.running.borrow().push(result);
                }
            }
        }
    }
}

impl Handshakes {
    fn is_crowded(&self) -> bool {
        self.running.borrow().len() >= TLS_HANDSHAKES_MAX
    }

    async fn admit(
        self: Rc<Self>,
        (mut reader, writer, from): (SocketReader, SocketWriter, String),
        done: oneshot::Sender<Accepted>,
    ) {
        let (mut incoming, began) = (BytesMut::new(), Instant::now());
        let first = self.in_time(began, receive(&mut reader, &mut incoming, 0)).await;
        let is_silent = incoming.is_empty();
        let tls = match first {
            Some(Ok(false) | Err(_)) => return,
            _ if incoming.first() == Some(&HANDSHAKE) => {
                let handshake = async {
                    let connection = (self.port.begin()?, Some(&self.port));
                    Session::establish(connection, (&mut reader, &writer), &mut incoming)
                        .await
                        .map(Some)
                };
                self.in_time(began, handshake)
                    .await
                    .unwrap_or_else(|| Err(io::Error::other("TLS: the handshake timed out")))
            }
            _ if self.port.takes_plain_text => Ok(None),
            _ => {
                let _ = writer.try_send(Bytes::from_static(self.refusal)); // closed either way
                Err(io::Error::other(
                    "this port requires TLS, but the other side did not start a TLS handshake",
                ))
            }
        };
        match tls {
            Ok(tls) => {
                let (reader, writer) = halves(reader, writer, incoming, tls);
                drop(done.send((reader, writer, from)));
            }
            Err(error) => {
                if is_silent || has_left(&error) {
                    tracing::debug!(from, at = %self.address, "connection closed: {error}");
                } else {
                    self.port.denials.count_connection();
                    self.refusals.borrow_mut().report("a connection", &from, self.address, error);
                }
                // Closing with unread bytes would reset the connection, and the error reply might
                // be lost.
                writer.finish();
                let discard = async {
                    while let Ok(true) = receive(&mut reader, &mut incoming, 0).await {
                        incoming.clear();
                        executor::yield_now().await;
                    }
                };
                self.in_time(began, discard).await;
            }
        }
    }

    async fn in_time<T>(&self, began: Instant, work: impl Future<Output = T>) -> Option<T> {
        let allowed = || {
            if self.is_crowded() { TLS_HANDSHAKE_TIMEOUT_CROWDED } else { TLS_HANDSHAKE_TIMEOUT }
        };
        let mut work = pin!(work);
        while began.elapsed() < allowed() {
            if let Either::Left((result, _)) =
                select(&mut work, pin!(executor::sleep(TLS_HANDSHAKE_TIMEOUT_CROWDED))).await
            {
                return Some(result);
            }
        }
        None
    }
}

/// Returns true if `error` only says that the other side has closed the connection.
fn has_left(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}
