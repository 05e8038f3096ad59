//! The two halves of a connection, with or without TLS, as used by the engine and services.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use coracle_base::env::{StreamReader, StreamWriter, no_such_place, place_in};
use coracle_wal::AlignedBuf;

use super::net::{SocketReader, SocketWriter};
use super::tls::Session;

/// The receiving half of a TCP connection.
pub struct TcpReader {
    socket: SocketReader,
    /// Bytes received but not yet consumed: TLS records, or the first plain-text bytes on a port
    /// that accepts both.
    incoming: BytesMut,
    tls: Option<Rc<Session>>,
}

/// The sending half of a TCP connection.
pub struct TcpWriter {
    socket: SocketWriter,
    tls: Option<Rc<Session>>,
}

pub(super) fn halves(
    reader: SocketReader,
    writer: SocketWriter,
    incoming: BytesMut,
    tls: Option<Rc<Session>>,
) -> (TcpReader, TcpWriter) {
    (TcpReader { socket: reader, incoming, tls: tls.clone() }, TcpWriter { socket: writer, tls })
}

impl TcpReader {
    /// Returns true if the next bytes can be read from the socket directly into the caller's
    /// buffer.
    fn is_direct(&self) -> bool {
        self.tls.is_none() && self.incoming.is_empty()
    }

    async fn copy_to(&mut self, mut room: impl BufMut) -> io::Result<usize> {
        if let Some(tls) = &self.tls {
            return tls.read(&mut self.socket, &mut self.incoming, room).await;
        }
        let count = self.incoming.len().min(room.remaining_mut());
        room.put((&mut self.incoming).take(count));
        Ok(count)
    }
}

impl StreamReader for TcpReader {
    async fn read(&mut self, buf: &mut BytesMut) -> io::Result<usize> {
        match buf.capacity() - buf.len() {
            spare @ 1.. if !self.is_direct() => self.copy_to(buf.limit(spare)).await,
            _ => self.socket.read(buf).await,
        }
    }

    async fn readable(&mut self) {
        if self.is_direct() {
            self.socket.readable().await;
        }
    }

    async fn read_aligned(
        &mut self,
        mut buf: AlignedBuf,
        mut at: usize,
        mut len: usize,
    ) -> (io::Result<()>, AlignedBuf) {
        while !self.is_direct() {
            let Some(place) = place_in(&mut buf, at, len) else {
                return (Err(no_such_place(&buf, at, len)), buf);
            };
            match self.copy_to(place).await {
                Ok(count) if count == len => return (Ok(()), buf),
                Ok(0) => return (Err(io::ErrorKind::UnexpectedEof.into()), buf),
                Ok(count) => (at, len) = (at + count, len - count),
                Err(error) => return (Err(error), buf),
            }
        }
        self.socket.read_aligned(buf, at, len).await
    }

    fn peer_may_be(&self, host: &str) -> bool {
        self.tls.as_ref().is_none_or(|tls| tls.peer_is(host))
    }

    fn rights(&self) -> Option<Bytes> {
        self.tls.as_ref()?.rights.clone()
    }
}

impl StreamWriter for TcpWriter {
    async fn write_all(&mut self, bufs: &mut Vec<Bytes>) -> io::Result<()> {
        match &self.tls {
            None => self.socket.write_all(bufs).await,
            Some(tls) => tls.write_all(bufs).await,
        }
    }

    fn keep_alive(&mut self, idle: Duration) {
        self.socket.keep_alive(idle);
    }

    fn shutdown(&mut self) {
        self.tls.iter().for_each(|tls| tls.close());
        self.socket.shutdown();
    }
}
