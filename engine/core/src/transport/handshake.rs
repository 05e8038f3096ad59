//! Reads and writes the first frames of a connection between nodes, within the time and size limits
//! for unverified peers.

use std::io;
use std::mem::take;
use std::pin::pin;

use bytes::{Bytes, BytesMut};
use coracle_base::env::{Env, StreamReader, StreamWriter};
use coracle_base::task::race::within;
use coracle_wal::sometimes;
use thiserror::Error;

use crate::limits::{HANDSHAKE_BYTES_MAX, HANDSHAKE_TIMEOUT, MEMBERS_BYTES_MAX};
use crate::transport::wire::{
    EncodeError, Frame, FrameDecoder, HEADER_BYTES, MemberList, OutBuf, RefuseReason, WireError,
    client, is_tls,
};

/// An error from establishing a connection to a peer.
#[derive(Debug, Error)]
pub(crate) enum DialError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("no answer to HELLO within {} ms", HANDSHAKE_TIMEOUT.as_millis())]
    Timeout,
    #[error("the peer closed the connection during HELLO")]
    Closed,
    #[error("bad answer to HELLO: {0}")]
    BadFrame(String),
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("refused by {peer}: {text}")]
    Refused { peer: String, reason: RefuseReason, text: String },
    #[error("temporarily refused: {0}")]
    Busy(String),
    #[error("the other side uses TLS, but this node does not; check --tls-peers on both")]
    Tls,
    /// The other side is a client. Contains the bytes received so far.
    #[error("the other side is a client, not a node")]
    Client(BytesMut),
}

/// A frame, the bytes that followed it, and the decoder, which has the rest of a greeting.
type Received = (Frame, BytesMut, FrameDecoder);

/// Sends a handshake message or reply in protocol `version`, within the handshake timeout.
pub(crate) async fn write<E: Env>(
    env: &E,
    writer: &mut E::Writer,
    version: u8,
    push: impl FnOnce(&mut OutBuf) -> Result<(), EncodeError>,
) -> io::Result<()> {
    let mut out = OutBuf::speaking(version);
    push(&mut out).map_err(io::Error::other)?;
    let mut bufs: Vec<Bytes> = Vec::new();
    out.take(&mut bufs);
    let writing = pin!(writer.write_all(&mut bufs));
    within(env, HANDSHAKE_TIMEOUT, writing).await.ok_or(io::ErrorKind::TimedOut)?
}

/// Reads the first frame of a connection, within the handshake's time and size limits.
pub(crate) async fn read_frame<E: Env>(
    env: &E,
    reader: &mut E::Reader,
) -> Result<Received, DialError> {
    let buf = BytesMut::with_capacity(HANDSHAKE_BYTES_MAX);
    read_frame_within(env, reader, buf, HANDSHAKE_BYTES_MAX).await
}

/// Reads the next frame, whose start may already be in `buf`, within the handshake timeout and the
/// size limit `bytes_max`.
pub(crate) async fn read_frame_within<E: Env>(
    env: &E,
    reader: &mut E::Reader,
    mut buf: BytesMut,
    bytes_max: usize,
) -> Result<Received, DialError> {
    read_into(env, reader, &mut buf, bytes_max).await
}

/// Reads the first frame of an accepted connection, like [`read_frame`]. Returns `None` if the
/// connection ends or times out before its first byte, as the probes of load balancers do.
pub(crate) async fn read_greeting<E: Env>(
    env: &E,
    reader: &mut E::Reader,
) -> Option<Result<Received, DialError>> {
    let mut buf = BytesMut::with_capacity(HANDSHAKE_BYTES_MAX);
    match read_into(env, reader, &mut buf, HANDSHAKE_BYTES_MAX).await {
        Err(DialError::Io(_) | DialError::Timeout | DialError::Closed) if buf.is_empty() => None,
        result => Some(result),
    }
}

/// Reads a frame. If the connection ends or times out first, `buf` keeps the bytes received.
async fn read_into<E: Env>(
    env: &E,
    reader: &mut E::Reader,
    buf: &mut BytesMut,
    bytes_max: usize,
) -> Result<Received, DialError> {
    let reading = pin!(async {
        let mut decoder = FrameDecoder::new();
        loop {
            if is_tls(buf) {
                return Err(DialError::Tls);
            }
            match decoder.decode(buf) {
                Ok(Some(frame)) => return Ok((frame, take(buf), decoder)),
                Ok(None) if buf.len() >= bytes_max => {
                    return Err(DialError::BadFrame("too long".to_owned()));
                }
                Ok(None) => {}
                Err(WireError::Magic { found: client::MAGIC, .. }) => {
                    return Err(DialError::Client(take(buf)));
                }
                Err(error) => return Err(error.into()),
            }
            buf.reserve(bytes_max - buf.len());
            if reader.read(buf).await? == 0 {
                return Err(DialError::Closed);
            }
        }
    });
    within(env, HANDSHAKE_TIMEOUT, reading).await.unwrap_or_else(|| {
        sometimes!(hello_timeout);
        Err(DialError::Timeout)
    })
}

/// Reads the member table that follows a handshake.
pub(super) async fn read_member_table<E: Env>(
    env: &E,
    reader: &mut E::Reader,
    received: BytesMut,
) -> Result<MemberList, DialError> {
    let bytes_max = HEADER_BYTES + MEMBERS_BYTES_MAX;
    match read_frame_within(env, reader, received, bytes_max).await? {
        (Frame::Members(list), ..) => Ok(list),
        (other, ..) => Err(DialError::BadFrame(format!("{other:?}"))),
    }
}
