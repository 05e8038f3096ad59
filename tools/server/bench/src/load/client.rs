//! A nonblocking connection to a RESP server.
//!
//! [`Connection`] stores a caller-chosen tag for every command sent and returns it with the
//! command's reply, relying on RESP replies being in order. In the steady state,
//! [`Connection::send`] is one `write`, [`Connection::receive`] is one `read`, and neither
//! allocates: bytes stay in the caller's scratch buffers unless the kernel splits a message.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::SocketAddr;

use coracle::tls::Stream;
use coracle_resp::resp::{self, Reply, RespError};
use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use thiserror::Error;

use super::access::Access;

/// An error that makes a connection unusable. The outcome of its commands in flight is unknown.
#[derive(Debug, Error)]
pub enum ConnectionError {
    /// An I/O error occurred.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The server closed the connection.
    #[error("the server closed the connection")]
    Closed,
    /// The server sent something that is not RESP.
    #[error(transparent)]
    Protocol(#[from] RespError),
    /// The server sent a reply with no command in flight.
    #[error("the server sent a reply without a command")]
    Unasked,
}

/// A nonblocking connection with `T` as the tag of each command in flight.
#[derive(Debug)]
pub struct Connection<T> {
    stream: Stream<TcpStream>,
    has_tls: bool,
    /// Whether the next reply is the reply to `AUTH`.
    logs_in: bool,
    /// Whether the connection is established.
    open: bool,
    /// Bytes that the kernel has not accepted yet.
    unsent: Vec<u8>,
    /// The received part of an incomplete reply.
    partial: Vec<u8>,
    in_flight: VecDeque<T>,
}

impl<T> Connection<T> {
    /// Starts connecting to `address` and registers for events under `token`. The connection is
    /// usable once [`Connection::on_writable`] has returned `true`.
    ///
    /// # Errors
    /// Returns errors that the operating system reports immediately.
    pub fn connect(
        address: SocketAddr,
        access: &Access,
        registry: &Registry,
        token: Token,
    ) -> io::Result<Self> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
        let auth = access.auth();
        Ok(Self {
            stream: Stream::begin(stream, access.tls.as_ref(), &access.host(address))?,
            has_tls: access.tls.is_some(),
            logs_in: auth.is_some(),
            open: false,
            unsent: auth.unwrap_or_default(),
            partial: Vec::new(),
            in_flight: VecDeque::new(),
        })
    }

    /// Returns whether the connection is established.
    pub fn is_open(&self) -> bool {
        self.open
    }

    /// Returns the tags of the commands in flight, oldest first.
    pub fn in_flight(&self) -> &VecDeque<T> {
        &self.in_flight
    }

    /// Closes the connection and returns the tags of the commands in flight.
    pub fn into_in_flight(self) -> VecDeque<T> {
        self.in_flight
    }

    /// Handles a writable socket: finishes connecting and sends buffered bytes. Returns whether the
    /// connection is open.
    ///
    /// # Errors
    /// Fails if connecting or writing fails.
    pub fn on_writable(&mut self) -> Result<bool, ConnectionError> {
        if !self.open {
            if let Some(error) = self.stream.socket().take_error()? {
                return Err(error.into());
            }
            match self.stream.socket().peer_addr() {
                Ok(_) => self.open = true,
                Err(error) if error.kind() == io::ErrorKind::NotConnected => return Ok(false),
                Err(error) => return Err(error.into()),
            }
        }
        let taken = write_some(&mut self.stream, &self.unsent)?;
        self.unsent.drain(..taken);
        Ok(true)
    }

    /// Sends encoded commands. `tags` has one tag per command, in order.
    ///
    /// # Errors
    /// Fails if the connection fails. The tags still count as in flight, because some commands may
    /// have been sent.
    pub fn send(
        &mut self,
        commands: &[u8],
        tags: impl Iterator<Item = T>,
    ) -> Result<(), ConnectionError> {
        self.in_flight.extend(tags);
        let taken = if self.open && self.unsent.is_empty() {
            write_some(&mut self.stream, commands)?
        } else {
            0
        };
        self.unsent.extend_from_slice(&commands[taken..]);
        Ok(())
    }

    /// Reads the available bytes into `scratch` and passes every complete reply with its tag to
    /// `on_reply`. Set `until_end` if the socket reported a hangup, to read until end of file.
    ///
    /// # Errors
    /// Fails if the connection fails or is closed. Replies received before that have been
    /// delivered.
    pub fn receive(
        &mut self,
        scratch: &mut [u8],
        until_end: bool,
        mut on_reply: impl FnMut(T, Reply<'_>),
    ) -> Result<(), ConnectionError> {
        loop {
            let count = match self.stream.read(scratch) {
                Ok(0) => return Err(ConnectionError::Closed),
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error.into()),
            };
            self.take_replies(&scratch[..count], &mut on_reply)?;
            // With edge-triggered epoll(7), a short read means that a stream socket is drained.
            // This does not hold for TLS, which returns one record at a time.
            if count < scratch.len() && !until_end && !self.has_tls {
                return Ok(());
            }
        }
    }

    fn take_replies(
        &mut self,
        arrived: &[u8],
        on_reply: &mut impl FnMut(T, Reply<'_>),
    ) -> Result<(), ConnectionError> {
        if self.partial.is_empty() && !self.logs_in {
            let used = give_out(arrived, &mut self.in_flight, on_reply)?;
            self.partial.extend_from_slice(&arrived[used..]);
        } else {
            self.partial.extend_from_slice(arrived);
            if self.logs_in
                && let Some((reply, len)) = resp::parse(&self.partial)?
            {
                reply.into_result()?;
                self.partial.drain(..len);
                self.logs_in = false;
            }
            let used = give_out(&self.partial, &mut self.in_flight, on_reply)?;
            self.partial.drain(..used);
        }
        Ok(())
    }
}

/// Delivers all complete replies in `bytes` and returns the number of bytes consumed.
fn give_out<T>(
    bytes: &[u8],
    in_flight: &mut VecDeque<T>,
    on_reply: &mut impl FnMut(T, Reply<'_>),
) -> Result<usize, ConnectionError> {
    let mut used = 0;
    while let Some((reply, len)) = resp::parse(&bytes[used..])? {
        let tag = in_flight.pop_front().ok_or(ConnectionError::Unasked)?;
        on_reply(tag, reply);
        used += len;
    }
    Ok(used)
}

/// Writes as much as possible without blocking.
fn write_some(stream: &mut impl Write, bytes: &[u8]) -> io::Result<usize> {
    let mut taken = 0;
    while taken < bytes.len() {
        match stream.write(&bytes[taken..]) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => taken += count,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    match stream.flush() {
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        _ => Ok(taken),
    }
}
