//! TLS over a core's socket.
//!
//! The handshake completes before a stream is split. From then on only the sending half waits for
//! room in the socket, so reads are cancel-safe.

use std::cell::{Cell, RefCell};
use std::io::{self, BufRead as _, IoSlice, Write};
use std::rc::Rc;

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use coracle_base::env::{StreamReader as _, StreamWriter as _};
use rustls::Connection;

use super::net::{SocketReader, SocketWriter};
use crate::limits::{TLS_BATCH_BYTES, TLS_RECEIVE_BYTES_MIN};
use crate::tls::{Port, closed_in_handshake, is_valid_for, process};

/// The state that the two halves of a stream share.
pub(super) struct Session {
    connection: RefCell<Connection>,
    socket: SocketWriter,
    /// Stays set if a write is cancelled, because the stream may then have stopped in the middle of
    /// a record.
    is_writing: Cell<bool>,
    /// The rights of the other side, unless it has all.
    pub(super) rights: Option<Bytes>,
}

impl Session {
    /// Performs the handshake. On entry and on return, `incoming` holds the bytes received but not
    /// yet consumed. `port` is the one that has accepted the connection.
    pub(super) async fn establish(
        (mut connection, port): (Connection, Option<&Port>),
        (reader, writer): (&mut SocketReader, &SocketWriter),
        incoming: &mut BytesMut,
    ) -> io::Result<Rc<Self>> {
        connection.set_buffer_limit(Some(TLS_BATCH_BYTES));
        let mut session = Self {
            connection: connection.into(),
            socket: writer.clone(),
            is_writing: Cell::new(false),
            rights: None,
        };
        session.flush(0).await?;
        while session.connection.borrow().is_handshaking() {
            if !receive(reader, incoming, 0).await? {
                return Err(closed_in_handshake());
            }
            // Flush even after a failure, to send the alert.
            let processed = session.decrypt(incoming);
            processed.and(session.flush(0).await)?;
        }
        session.rights = port.and_then(|port| port.rights(&session.connection.borrow()));
        Ok(Rc::new(session))
    }

    pub(super) fn peer_is(&self, host: &str) -> bool {
        let connection = self.connection.borrow();
        connection
            .peer_certificates()
            .and_then(<[_]>::first)
            .is_some_and(|theirs| is_valid_for(theirs, host))
    }

    /// Fills `room` with the available plain text, waiting for at least one byte. Returns 0 at the
    /// end of the stream, with or without close_notify, since our protocols detect truncated
    /// messages.
    pub(super) async fn read(
        &self,
        reader: &mut SocketReader,
        incoming: &mut BytesMut,
        mut room: impl BufMut,
    ) -> io::Result<usize> {
        let wanted = room.remaining_mut();
        while self.take_plain_text(&mut room) {
            let has_some = room.remaining_mut() < wanted;
            if has_some && incoming.is_empty() || !receive(reader, incoming, wanted).await? {
                break;
            }
            let processed = self.decrypt(incoming);
            self.try_flush();
            processed?;
        }
        Ok(wanted - room.remaining_mut())
    }

    /// Copies decrypted bytes into `room`. Returns true if room is left and more data may arrive.
    fn take_plain_text(&self, room: &mut impl BufMut) -> bool {
        let mut connection = self.connection.borrow_mut();
        let mut plain = connection.reader();
        while room.has_remaining_mut() {
            let chunk = match plain.fill_buf() {
                Ok([]) => return false,
                Ok(chunk) => chunk,
                Err(error) => return error.kind() == io::ErrorKind::WouldBlock,
            };
            let count = chunk.len().min(room.remaining_mut());
            room.put_slice(&chunk[..count]);
            plain.consume(count);
        }
        false
    }

    /// Passes the next part of `incoming`, which must not be empty, to rustls.
    fn decrypt(&self, incoming: &mut BytesMut) -> io::Result<()> {
        let mut connection = self.connection.borrow_mut();
        if connection.read_tls(&mut incoming.reader())? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        process(&mut connection)
    }

    pub(super) async fn write_all(&self, bufs: &mut Vec<Bytes>) -> io::Result<()> {
        let mut slices: Vec<_> =
            bufs.iter().filter(|buf| !buf.is_empty()).map(|buf| IoSlice::new(buf)).collect();
        let mut rest = &mut slices[..];
        while !rest.is_empty() {
            let taken = self.connection.borrow_mut().writer().write_vectored(rest)?;
            IoSlice::advance_slices(&mut rest, taken);
            self.flush(taken).await?;
        }
        bufs.clear();
        Ok(())
    }

    async fn flush(&self, plain_bytes: usize) -> io::Result<()> {
        if self.is_writing.replace(true) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let records = self.records(plain_bytes);
        self.socket.clone().write_all(&mut vec![records.into()]).await?;
        self.is_writing.set(false);
        // The receiving half may have queued an answer in the meantime.
        self.try_flush();
        Ok(())
    }

    /// Sends queued records without waiting, unless a write is in progress. Bytes for which the
    /// socket has no room stay queued for the next read or write.
    fn try_flush(&self) {
        let mut connection = self.connection.borrow_mut();
        while connection.wants_write()
            && !self.is_writing.get()
            && connection.write_tls(&mut NonBlocking(&self.socket)).is_ok_and(|count| count > 0)
        {
        }
    }

    /// Sends close_notify, because OpenSSL reports an error for a stream that ends without it.
    pub(super) fn close(&self) {
        self.connection.borrow_mut().send_close_notify();
        self.try_flush();
    }

    fn records(&self, plain_bytes: usize) -> Vec<u8> {
        // A record of up to 16 KiB grows by less than 32 bytes.
        let mut records = Vec::with_capacity(plain_bytes + plain_bytes / 512 + 32);
        let mut connection = self.connection.borrow_mut();
        while connection.write_tls(&mut records).is_ok_and(|count| count > 0) {}
        records
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.close();
    }
}

/// A socket whose writes fail instead of waiting.
struct NonBlocking<'a>(&'a SocketWriter);

impl Write for NonBlocking<'_> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.0.try_send(Bytes::copy_from_slice(buf))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Waits until `incoming` is not empty. Returns false at the end of the stream.
pub(super) async fn receive(
    reader: &mut SocketReader,
    incoming: &mut BytesMut,
    wanted: usize,
) -> io::Result<bool> {
    if incoming.is_empty() {
        incoming.reserve(wanted.clamp(TLS_RECEIVE_BYTES_MIN, TLS_BATCH_BYTES));
        reader.read(incoming).await?;
    }
    Ok(!incoming.is_empty())
}
