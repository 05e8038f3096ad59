//! Connection handling for the admin port.
//!
//! | input | response |
//! |---|---|
//! | a valid request line | reply, in order |
//! | an invalid or overlong line | send an error and close |
//! | no complete line for [`IDLE_MAX`] | close |
//! | plain text where TLS is required, or a request without certificate or token | send an error and close |
//! | no certificate or token within [`LOGIN_MAX`] | close |
//! | a connection over the limit | send an error and close |

use std::io::{self, Read as _, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use coracle_engine::intake::backup::Channel;
use coracle_io::acceptor::{Acceptor, CONNECTIONS_MAX, Timed, receive};
use coracle_io::credentials::trimmed;
use coracle_io::refusals::Refusals;
use coracle_io::tls::{self, HANDSHAKE, Stream};
use coracle_io::wait::wait;
use futures_util::future::LocalBoxFuture;

use super::AdminOptions;
use super::answer::Administered;
use super::limits::{IDLE_MAX, LOGIN_MAX, REQUEST_BYTES_MAX, WAIT_MAX};
use super::protocol::{Answer, Envelope, Failure, FailureKind, Reply};
use crate::node::security::Security;
use crate::node::{NodeHandle, backup};

/// Serves admin requests for `handle` on `listener` until the returned value is dropped.
pub(crate) fn start(
    listener: TcpListener,
    handle: NodeHandle,
    options: AdminOptions,
    security: Security,
) -> io::Result<Acceptor> {
    let (id, address) = (handle.id(), listener.local_addr()?);
    tracing::info!("node {id}: admin port at {address}");
    let full = format!("{CONNECTIONS_MAX} admin connections are already open; close one");
    let busy = encode(&Reply::Error(Failure::new(FailureKind::NotYet, full)))?;
    let node = Administered { handle, options, tracing: Mutex::default() };
    let refusals = Mutex::new(Refusals::default());
    Acceptor::start(format!("admin-{id}"), listener, busy, move |socket| {
        let from = socket.peer_addr()?.to_string();
        let served = Connection::open(&socket, &security).and_then(|mut connection| {
            serve(&mut connection, &security, &node).and(tls::close(&mut connection.stream))
        });
        match served {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                security.tls.denials.count_connection();
                refusals.lock().unwrap_or_else(PoisonError::into_inner).report(
                    "an admin connection",
                    &from,
                    address,
                    error,
                );
                // Closing with unread bytes would reset the connection, and the error reply might
                // be lost.
                socket.shutdown(Shutdown::Write)?;
                let mut rest = Timed { stream: &socket, deadline: Instant::now() + LOGIN_MAX };
                io::copy(&mut rest, &mut io::sink()).map(drop)
            }
            ended => ended,
        }
    })
}

/// Serves requests until the client closes the connection or sends an invalid request.
fn serve(
    connection: &mut Connection<'_>,
    security: &Security,
    node: &Administered,
) -> io::Result<()> {
    let invalid = |message| Reply::Error(Failure::new(FailureKind::Invalid, message));
    let token = security.admin_token.as_ref().filter(|_| !tls::is_certified(&connection.stream));
    let mut is_admitted = token.is_none();
    loop {
        if is_admitted {
            connection.stream.socket().deadline = Instant::now() + IDLE_MAX;
        }
        let line = match connection.line()? {
            Line::Whole(line) => line,
            Line::End => return Ok(()),
            Line::TooLong => {
                return connection.reply(&invalid(format!(
                    "the request exceeds the limit of {REQUEST_BYTES_MAX} bytes"
                )));
            }
        };
        let envelope: Envelope = match serde_json::from_slice(&line) {
            Ok(envelope) => envelope,
            Err(error) => {
                return connection.reply(&Reply::Error(Failure::malformed(error)));
            }
        };
        match (token, &envelope.token) {
            (Some(_), None) => {
                return connection.refuse("this port needs the admin token: pass --token-file");
            }
            (Some(ours), Some(theirs)) if **ours.load() != *theirs => {
                return connection.refuse(match trimmed(&ours.load()) == trimmed(theirs) {
                    true => "the admin token is wrong: check for white space at its start or end",
                    false => "the admin token is wrong",
                });
            }
            _ => is_admitted = true,
        }
        let reply = node.answer(envelope);
        connection.reply(&reply)?;
        match reply {
            Reply::Ok(Answer::Backup(())) => {
                // The client may have a rate limit, or write to a slow pipe.
                connection.stream.socket().stream.set_write_timeout(Some(WAIT_MAX))?;
                return wait(backup::serve(&node.handle, connection, |_| Ok(())));
            }
            Reply::Error(Failure { kind: FailureKind::Invalid, .. }) => return Ok(()),
            _ => {}
        }
    }
}

enum Line {
    Whole(Vec<u8>),
    TooLong,
    End,
}

struct Connection<'a> {
    stream: Stream<Timed<'a>>,
    /// Bytes received after the last complete line.
    buffer: Vec<u8>,
}

impl<'a> Connection<'a> {
    fn open(socket: &'a TcpStream, security: &Security) -> io::Result<Self> {
        let port = security.tls.admin.as_ref();
        let timeout =
            if port.is_some() || security.admin_token.is_some() { LOGIN_MAX } else { IDLE_MAX };
        let timed = Timed { stream: socket, deadline: Instant::now() + timeout };
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(timeout))?;
        let mut first = [0];
        if socket.peek(&mut first)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let over = |stream| Self { stream, buffer: Vec::new() };
        match (port, first) {
            (Some(port), [HANDSHAKE]) => tls::accept(timed, port).map(over),
            (None, [HANDSHAKE]) => over(Stream::plain(timed)).refuse("this port does not use TLS"),
            (Some(port), _) if !port.takes_plain_text => over(Stream::plain(timed))
                .refuse("this port requires TLS: give --tls-ca, and a certificate or the token"),
            _ => Ok(over(Stream::plain(timed))),
        }
    }

    fn refuse<T>(&mut self, message: &str) -> io::Result<T> {
        self.reply(&Reply::Error(Failure::new(FailureKind::Invalid, message)))?;
        Err(io::Error::new(io::ErrorKind::PermissionDenied, message))
    }

    fn line(&mut self) -> io::Result<Line> {
        let mut looked_at = 0;
        loop {
            let end = self.buffer[looked_at..].iter().position(|byte| *byte == b'\n');
            if let Some(end) = end.map(|end| looked_at + end) {
                let rest = self.buffer.split_off(end + 1);
                let mut line = std::mem::replace(&mut self.buffer, rest);
                line.truncate(end);
                return Ok(Line::Whole(line));
            }
            looked_at = self.buffer.len();
            if looked_at >= REQUEST_BYTES_MAX {
                return Ok(Line::TooLong);
            }
            if !receive(&mut self.stream, &mut self.buffer)? {
                return Ok(Line::End);
            }
        }
    }

    fn reply(&mut self, reply: &Reply) -> io::Result<()> {
        self.stream.write_all(&encode(reply)?)?;
        self.stream.flush()
    }
}

impl Channel for Connection<'_> {
    fn read<'a>(&'a mut self, buffer: &'a mut BytesMut) -> LocalBoxFuture<'a, io::Result<usize>> {
        Box::pin(async {
            self.stream.socket().deadline = Instant::now() + WAIT_MAX;
            self.buffer.resize(REQUEST_BYTES_MAX, 0);
            let bytes = self.stream.read(&mut self.buffer)?;
            buffer.extend_from_slice(&self.buffer[..bytes]);
            Ok(bytes)
        })
    }

    fn write(&mut self, parts: Vec<Bytes>) -> LocalBoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            parts.iter().try_for_each(|part| self.stream.write_all(part))?;
            self.stream.flush()
        })
    }
}

fn encode(reply: &Reply) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(reply)?;
    line.push(b'\n');
    Ok(line)
}
