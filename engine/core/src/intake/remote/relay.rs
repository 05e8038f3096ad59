//! Connects a client to another core of this node, whose port the client cannot reach.

use std::io;
use std::pin::pin;

use bytes::BytesMut;
use coracle_base::env::{Env, StreamReader, StreamWriter};
use coracle_base::limits::RECEIVE_CHUNK_BYTES;
use futures_util::future::select;

use super::send;
use crate::limits::CONNECT_TIMEOUT;
use crate::transport::wire::client::Request;

/// Copies bytes between the client and the core at `address`, until either side closes.
pub(super) async fn run<E: Env>(
    env: &E,
    address: &str,
    from_client: E::Reader,
    to_client: &mut E::Writer,
) -> io::Result<()> {
    let (from_core, mut to_core) = env.connect(address, CONNECT_TIMEOUT).await?;
    // This connection has the node's certificate. Its first message keeps the client from acting as
    // a peer, from asking for another relay, and from using more than its own rights.
    let mut greeting = BytesMut::new();
    if let Some(rights) = from_client.rights() {
        Request::Restrict(rights).encode(0, &mut greeting);
    }
    Request::Describe.encode(0, &mut greeting);
    send(env, &mut to_core, &mut greeting).await?;
    let (requests, responses) =
        (copy(env, from_client, &mut to_core), copy(env, from_core, to_client));
    select(pin!(requests), pin!(responses)).await.factor_first().0
}

async fn copy(
    env: &impl Env,
    mut from: impl StreamReader,
    to: &mut impl StreamWriter,
) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(RECEIVE_CHUNK_BYTES);
        if from.read(&mut buffer).await? == 0 {
            return Ok(());
        }
        send(env, to, &mut buffer.split()).await?;
        env.yield_now().await;
    }
}
