//! The connections of an admin port.
//!
//! | what comes | what happens |
//! |---|---|
//! | a line that is a request | it is answered, in order |
//! | a line that is none, or is too long | the connection is told, and closed |
//! | nothing, or less than a line, for [`IDLE_MAX`] | the connection is closed |
//! | one connection too many | it is told, and closed |

use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Instant;

use super::AdminOptions;
use super::answer::Administered;
use super::limits::{CONNECTIONS_MAX, IDLE_MAX, REQUEST_BYTES_MAX};
use super::protocol::{Envelope, Failure, FailureKind, Reply};
use crate::NodeHandle;
use crate::acceptor::{Acceptor, receive};

/// Serves on `listener`, about the node of `handle`, until the result is dropped.
pub(crate) fn start(
    listener: TcpListener,
    handle: NodeHandle,
    options: AdminOptions,
) -> io::Result<Acceptor> {
    let (id, address) = (handle.id(), listener.local_addr()?);
    tracing::info!("node {id}: administered at {address}");
    if !address.ip().is_loopback() {
        tracing::warn!("the admin port {address} has no authentication: restrict access to it");
    }
    let full = format!("{CONNECTIONS_MAX} admin connections are open already; close one");
    let busy = encode(&Reply::Error(Failure::new(FailureKind::NotYet, full)))?;
    let node = Administered { handle, options };
    Acceptor::start(format!("admin-{id}"), listener, busy, move |stream| {
        serve(&mut Connection { stream, buffer: Vec::new() }, |request| node.answer(request))
    })
}

/// Answers requests until the other side has no more, or says something that is none.
fn serve(connection: &mut Connection, mut answer: impl FnMut(Envelope) -> Reply) -> io::Result<()> {
    loop {
        let line = match connection.line()? {
            Line::Whole(line) => line,
            Line::End => return Ok(()),
            Line::TooLong => {
                let long = format!("a request has at most {REQUEST_BYTES_MAX} bytes");
                let failure = Failure::new(FailureKind::Invalid, long);
                return connection.reply(&Reply::Error(failure));
            }
        };
        let reply = match serde_json::from_slice(&line) {
            Ok(envelope) => answer(envelope),
            Err(error) => {
                let what = format!("this is no request of the admin protocol: {error}");
                Reply::Error(Failure::new(FailureKind::Invalid, what))
            }
        };
        connection.reply(&reply)?;
        if matches!(&reply, Reply::Error(failure) if failure.kind == FailureKind::Invalid) {
            return Ok(());
        }
    }
}

enum Line {
    Whole(Vec<u8>),
    TooLong,
    End,
}

struct Connection {
    stream: TcpStream,
    /// What was received behind the last line.
    buffer: Vec<u8>,
}

impl Connection {
    fn line(&mut self) -> io::Result<Line> {
        let deadline = Instant::now() + IDLE_MAX;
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
            if !receive(&mut self.stream, &mut self.buffer, deadline)? {
                return Ok(Line::End);
            }
        }
    }

    fn reply(&mut self, reply: &Reply) -> io::Result<()> {
        self.stream.write_all(&encode(reply)?)
    }
}

fn encode(reply: &Reply) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(reply)?;
    line.push(b'\n');
    Ok(line)
}
