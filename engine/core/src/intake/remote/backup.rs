//! Hands the connection of a backup client to the node's [`BackupPort`].

use std::io;

use bytes::{Bytes, BytesMut};
use coracle_base::env::{Env, StreamReader, StreamWriter};
use coracle_base::task::race::within;
use futures_util::future::LocalBoxFuture;

use super::send;
use crate::intake::backup::{BackupPort, Channel};
use crate::limits::BACKUP_STALL_MAX;
use crate::transport::wire::client::Response;

pub(super) async fn run<E: Env>(
    env: &E,
    port: &dyn BackupPort,
    reader: E::Reader,
    writer: &mut E::Writer,
) -> io::Result<()> {
    let mut consent = BytesMut::new();
    Response::ServesBackups.encode(0, &mut consent);
    send(env, writer, &mut consent).await?;
    port.serve(&mut Connection { env, reader, writer }).await
}

struct Connection<'a, E: Env> {
    env: &'a E,
    reader: E::Reader,
    writer: &'a mut E::Writer,
}

impl<E: Env> Channel for Connection<'_, E> {
    fn read<'a>(&'a mut self, buffer: &'a mut BytesMut) -> LocalBoxFuture<'a, io::Result<usize>> {
        Box::pin(in_time(self.env, self.reader.read(buffer)))
    }

    fn write(&mut self, mut parts: Vec<Bytes>) -> LocalBoxFuture<'_, io::Result<()>> {
        Box::pin(async move { in_time(self.env, self.writer.write_all(&mut parts)).await })
    }
}

async fn in_time<T>(env: &impl Env, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    env.yield_now().await;
    within(env, BACKUP_STALL_MAX, work).await.ok_or(io::ErrorKind::TimedOut)?
}
