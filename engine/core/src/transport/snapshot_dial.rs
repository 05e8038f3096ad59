//! Opens a connection to a peer core that serves snapshots.

use std::io;

use bytes::BytesMut;
use coracle_base::env::Env;
use coracle_base::{CoreId, NodeId};
use thiserror::Error;

use crate::limits::CONNECT_TIMEOUT;
use crate::transport::handshake::{DialError, read_frame, write};
use crate::transport::wire::{Frame, Hello, HelloReply};

/// An error from opening a snapshot connection. The connection will be retried.
#[derive(Debug, Error)]
pub enum ConnectError {
    /// The network failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The peer rejected the connection, temporarily or permanently.
    #[error("refused: {0}")]
    Refused(String),
}

/// A connection after its handshake: the read and write halves, and any bytes that arrived with the
/// reply.
pub type Greeted<E> = (<E as Env>::Reader, <E as Env>::Writer, BytesMut);

/// Opens a snapshot connection to `core` of `node` at `address` (`host:port`). `ours` is the same
/// HELLO that this core uses for regular connections, and the same checks apply. `version` is the
/// protocol version that the node uses.
///
/// # Errors
///
/// Returns a [`ConnectError`]. Retrying later may help with any of them.
pub async fn connect<E: Env>(
    env: &E,
    address: &str,
    (ours, version): (&Hello, u8),
    (node, core): (NodeId, CoreId),
) -> Result<Greeted<E>, ConnectError> {
    let (mut reader, mut writer) = env.connect(address, CONNECT_TIMEOUT).await?;
    write(env, &mut writer, version, |out| out.push_snapshot_hello(ours)).await?;
    let (frame, early, _) = match read_frame(env, &mut reader).await {
        Ok(read) => read,
        Err(DialError::Io(error)) => return Err(error.into()),
        Err(error) => return Err(ConnectError::Refused(error.to_string())),
    };
    match frame {
        Frame::SnapshotHelloReply(HelloReply::Accepted(theirs)) => {
            if (theirs.node, theirs.core) == (node, core) {
                return Ok((reader, writer, early));
            }
            let text = format!("{address} is node {} core {}", theirs.node, theirs.core);
            Err(ConnectError::Refused(text))
        }
        // A peer that cannot decode this version replies as if to a regular HELLO.
        Frame::SnapshotHelloReply(HelloReply::Refused { text, .. })
        | Frame::HelloReply(HelloReply::Refused { text, .. }) => {
            Err(ConnectError::Refused(format!("by node {node} ({address}): {text}")))
        }
        other => Err(ConnectError::Refused(format!("bad answer to HELLO: {other:?}"))),
    }
}
