//! The peer protocol, which is used on connections between two cores.
//!
//! A connection carries frames in both directions. The connecting side first sends [`Hello`]. The
//! other side responds with [`HelloReply`], and closes the connection if it rejects it. Both sides
//! then send the Raft messages of all shards that the two cores share, in any order, and one
//! [`NodeHeartbeat`] per heartbeat interval.
//!
//! ```text
//!  0       2         3      4       6       8       12       16          20          24
//!  | magic | version | type | flags | zero  | shard | length | body crc  | head crc  | body ...
//! ```
//!
//! All numbers are little-endian. `length` is the length of the body in bytes. Both checksums are
//! CRC-32 (IEEE). The header checksum covers the first 20 bytes, so the length and the body
//! checksum can be trusted before the body is read or allocated. A frame is valid if and only if
//! its magic, version and type are known, its flags and reserved bytes are zero (except for the
//! version floor in a handshake), its length is within the type's limit, both checksums match, and
//! its body matches its type with no trailing bytes. There is no resynchronization: after an
//! invalid frame, the connection must be closed.
//!
//! Both directions of a connection use the older side's version, so a cluster can be upgraded one
//! node at a time. The connecting side tries the newest version first, and falls back to older
//! ones, down to [`VERSION_MIN`], while it is rejected.
//!
//! See `docs/wire-format.md` for the layout of each body.

mod announcement;
mod body;
mod bundle;
pub mod client;
mod clocks;
mod decoder;
mod error;
mod fingerprint;
mod header;
mod heartbeat;
mod hello;
mod leaders;
mod machines;
mod members;
mod out;

pub use announcement::LeaderAnnouncement;
pub(crate) use announcement::Leadership;
pub use bundle::Bundle;
pub(crate) use bundle::Item;
pub(crate) use clocks::CLOCKS_SINCE;
pub use clocks::{ClockQuery, ClockReply};
pub use decoder::{Frame, FrameDecoder, NodeHeartbeatFrame};
pub use error::{EncodeError, WireError};
pub use fingerprint::Fingerprint;
pub(crate) use fingerprint::{CLIENT_TIMERS_PROPERTY, CLIENT_TIMERS_SINCE, Property};
pub use header::HEADER_BYTES;
pub use heartbeat::{NodeHeartbeat, Reserves};
pub use hello::{Hello, HelloReply, RefuseReason};
pub use leaders::LeaderReport;
pub use machines::MachineNotes;
pub(crate) use machines::{Note, Stage, Stages, Topic};
pub use out::OutBuf;

pub use crate::transport::members::MemberList;
pub use crate::transport::version::{VERSION, VERSION_MIN};

/// Returns `true` if `received` starts with a TLS alert or handshake record instead of a frame.
#[must_use]
pub fn is_tls(received: &[u8]) -> bool {
    matches!(received, [0x15 | 0x16, 3, ..])
}
