//! Frames with which a core reads the clock of a peer. `transport/clocks.rs` compares the readings.

use bytes::{BufMut, Bytes, BytesMut};

use crate::transport::wire::body::{self, Problem};

/// The first protocol version whose nodes compare their clocks.
pub(crate) const CLOCKS_SINCE: u8 = 10;

/// Asks for the receiver's time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockQuery {
    /// The sender's monotonic clock, in milliseconds. Only the sender interprets it.
    pub asked_ms: u64,
}

/// The response to a [`ClockQuery`]. Times are milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReply {
    /// The query, from which its sender learns how old the reply can be.
    pub query: ClockQuery,
    /// The wall clock of the responding node.
    pub wall_ms: u64,
    /// The time that the responding node has agreed on with others, if it has.
    pub agreed_ms: Option<u64>,
}

impl ClockQuery {
    pub(super) fn encode(self, out: &mut BytesMut) {
        out.put_u64_le(self.asked_ms);
    }

    pub(super) fn decode(mut bytes: Bytes) -> Result<Self, Problem> {
        let asked_ms = body::get_u64(&mut bytes)?;
        body::finish(&bytes)?;
        Ok(Self { asked_ms })
    }
}

impl ClockReply {
    pub(super) fn encode(self, out: &mut BytesMut) {
        self.query.encode(out);
        out.put_u64_le(self.wall_ms);
        if let Some(agreed_ms) = self.agreed_ms {
            out.put_u64_le(agreed_ms);
        }
    }

    pub(super) fn decode(mut bytes: Bytes) -> Result<Self, Problem> {
        let query = ClockQuery { asked_ms: body::get_u64(&mut bytes)? };
        let wall_ms = body::get_u64(&mut bytes)?;
        let agreed_ms = if bytes.is_empty() { None } else { Some(body::get_u64(&mut bytes)?) };
        body::finish(&bytes)?;
        Ok(Self { query, wall_ms, agreed_ms })
    }
}
