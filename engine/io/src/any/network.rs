//! The listeners and streams of [`AnyEnv`](super::AnyEnv).

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::env::{Listener, StreamReader, StreamWriter};
use coracle_wal::AlignedBuf;

use super::{Any, boxed};
use crate::memory::network::{Incoming, Stream};
use crate::runtime::{TcpListener, TcpReader, TcpWriter};

pub(super) type AnyListener = Any<TcpListener, Incoming>;
pub(super) type AnyReader = Any<TcpReader, Stream>;
pub(super) type AnyWriter = Any<TcpWriter, Stream>;

impl Listener for AnyListener {
    type Reader = AnyReader;
    type Writer = AnyWriter;

    fn accept(&self) -> impl Future<Output = io::Result<(AnyReader, AnyWriter, String)>> {
        boxed(async move {
            match self {
                Self::Real(listener) => {
                    let (reader, writer, peer) = listener.accept().await?;
                    Ok((Any::Real(reader), Any::Real(writer), peer))
                }
                Self::Memory(listener) => {
                    let (reader, writer, peer) = listener.accept().await?;
                    Ok((Any::Memory(reader), Any::Memory(writer), peer))
                }
            }
        })
    }
}

impl StreamReader for AnyReader {
    async fn read(&mut self, buf: &mut BytesMut) -> io::Result<usize> {
        either!(self, reader => reader.read(buf).await)
    }

    async fn readable(&mut self) {
        either!(self, reader => reader.readable().await);
    }

    fn read_aligned(
        &mut self,
        buf: AlignedBuf,
        at: usize,
        len: usize,
    ) -> impl Future<Output = (io::Result<()>, AlignedBuf)> {
        boxed(async move { either!(self, reader => reader.read_aligned(buf, at, len).await) })
    }

    fn peer_may_be(&self, host: &str) -> bool {
        either!(self, reader => reader.peer_may_be(host))
    }

    fn rights(&self) -> Option<Bytes> {
        either!(self, reader => reader.rights())
    }
}

impl StreamWriter for AnyWriter {
    async fn write_all(&mut self, bufs: &mut Vec<Bytes>) -> io::Result<()> {
        either!(self, writer => writer.write_all(bufs).await)
    }

    fn keep_alive(&mut self, idle: Duration) {
        either!(self, writer => writer.keep_alive(idle));
    }

    fn shutdown(&mut self) {
        either!(self, writer => writer.shutdown());
    }
}
