//! Errors from encoding and decoding frames.

use coracle_base::ShardId;
use thiserror::Error;

/// An error for an invalid received frame. The connection must be closed.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum WireError {
    /// The magic bytes are wrong, which means that the other side uses a different protocol.
    #[error("not a Coracle peer: the frame begins with {found:02x?} instead of {expected:02x?}")]
    Magic {
        /// The received bytes.
        found: [u8; 2],
        /// The expected bytes.
        expected: [u8; 2],
    },
    /// The peer uses a different protocol version.
    #[error("the peer speaks version {found} of the peer protocol, this node speaks {expected}")]
    Version {
        /// The peer's version.
        found: u8,
        /// The expected version.
        expected: u8,
    },
    /// The peer uses this protocol version, which is no longer supported.
    #[error(
        "the peer runs a release before Coracle 0.4 (protocol {0}); upgrade all nodes to 0.4 \
         first, or stop all nodes and upgrade them together"
    )]
    Outdated(u8),
    /// The header was corrupted in transit.
    #[error("damaged frame header: checksum {found:08x}, computed {computed:08x}")]
    HeaderChecksum {
        /// The checksum in the header.
        found: u32,
        /// The checksum computed from the received bytes.
        computed: u32,
    },
    /// The frame type is unknown to this version.
    #[error("unknown frame type {0}")]
    UnknownType(u8),
    /// Flags or reserved bytes are set that have no meaning in this version.
    #[error("frame flags {0:#010x} have no meaning in this version")]
    Flags(u32),
    /// The body is longer than its type allows.
    #[error("a frame of type {kind} with {bytes} bytes, at most {max} are allowed")]
    TooLong {
        /// Type of the frame.
        kind: u8,
        /// Length of the body.
        bytes: usize,
        /// Maximum body length for this type.
        max: usize,
    },
    /// The body was corrupted in transit.
    #[error(
        "damaged frame of type {kind} for shard {shard}: checksum {found:08x}, computed {computed:08x}"
    )]
    BodyChecksum {
        /// Type of the frame.
        kind: u8,
        /// The shard in the frame's header.
        shard: ShardId,
        /// The checksum in the header.
        found: u32,
        /// The checksum computed from the received bytes.
        computed: u32,
    },
    /// The body is invalid for its type although its checksum matches, which indicates a bug in the
    /// sender.
    #[error("malformed frame of type {kind} for shard {shard}: {problem}")]
    Malformed {
        /// Type of the frame.
        kind: u8,
        /// The shard in the frame's header.
        shard: ShardId,
        /// A description of the problem.
        problem: &'static str,
    },
}

/// An error from encoding a frame.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum EncodeError {
    /// The body would be longer than a receiver accepts.
    #[error("a frame of type {kind} would have {bytes} bytes, at most {max} are allowed")]
    TooLong {
        /// Type of the frame.
        kind: u8,
        /// Length of the body.
        bytes: usize,
        /// Maximum body length for this type.
        max: usize,
    },
}
