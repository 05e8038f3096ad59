//! The node heartbeat between two cores, which replaces the heartbeats of all quiescent shards that
//! they share.
//!
//! It carries a *digest* of the receiver's replicas that the sender's leaders consider quiescent:
//! their count, and the XOR of a hash of each one's shard and term. The receiver keeps its own
//! digest of the replicas that are actually quiescent under those leaders. A mismatch that outlasts
//! the messages in flight means that a replica is wrongly quiescent, or is active but gets no
//! heartbeats from its leader.
//!
//! The heartbeat also reports whether the sender's log is low on space, so that leaders can stop
//! sending it space-consuming entries in time. A node with a [memory limit](coracle_shard::MemoryLimit)
//! adds its remaining headroom in bytes. Timers and messages may go beyond both, into a reserve.

use bytes::{BufMut, Bytes, BytesMut};
use coracle_base::{ShardId, Term};

use crate::transport::wire::body::{self, Problem};

/// The room that a node has for timers and messages, beyond that for other writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reserves {
    /// The bytes of memory for all of them, and for urgent messages.
    pub memory: [u64; 2],
    /// Whether its log takes them although it is low on space.
    pub has_disk: bool,
}

/// A node heartbeat: a digest of the quiescent replicas, and the state of the sender's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeHeartbeat {
    /// The number of quiescent replicas.
    pub count: u32,
    /// The XOR of the hashes of each replica's shard and term.
    pub hash: u64,
    /// Whether the sender's log is low on space.
    pub lacks_space: bool,
}

impl NodeHeartbeat {
    /// Adds a replica to the digest.
    pub fn add(&mut self, shard: ShardId, term: Term) {
        self.count = self.count.wrapping_add(1);
        self.hash ^= hash(shard, term);
    }

    /// Removes a replica from the digest.
    pub fn remove(&mut self, shard: ShardId, term: Term) {
        self.count = self.count.wrapping_sub(1);
        self.hash ^= hash(shard, term);
    }

    pub(crate) fn encode(
        &self,
        (memory_room, reserves): (Option<u64>, Reserves),
        out: &mut BytesMut,
    ) {
        out.put_u32_le(self.count);
        out.put_u64_le(self.hash);
        out.put_u8(u8::from(self.lacks_space));
        out.put_u8(u8::from(reserves.has_disk));
        reserves.memory.into_iter().for_each(|bytes| out.put_u64_le(bytes));
        if let Some(room) = memory_room {
            out.put_u64_le(room);
        }
    }

    /// Decodes a heartbeat, and the memory headroom and the reserves that it carries.
    pub(crate) fn decode(mut bytes: Bytes) -> Result<(Self, (Option<u64>, Reserves)), Problem> {
        let (count, hash) = (body::get_u32(&mut bytes)?, body::get_u64(&mut bytes)?);
        let lacks_space = body::decode_bool(&mut bytes)?;
        let has_disk = body::decode_bool(&mut bytes)?;
        let memory = [body::get_u64(&mut bytes)?, body::get_u64(&mut bytes)?];
        let has_room = !bytes.is_empty();
        let memory_room = has_room.then(|| body::get_u64(&mut bytes)).transpose()?;
        body::finish(&bytes)?;
        Ok((Self { count, hash, lacks_space }, (memory_room, Reserves { memory, has_disk })))
    }
}

/// Hashes both numbers with SplitMix64 (Steele, Lea, Flood 2014). The function is part of the
/// protocol.
fn hash(shard: ShardId, term: Term) -> u64 {
    let mix = |z: u64| {
        let z = z.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    };
    mix(mix(u64::from(shard.0)) ^ term.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_added_and_removed_in_any_order_leaves_nothing() {
        let mut heartbeat = NodeHeartbeat::default();
        heartbeat.add(ShardId(1), Term(2));
        let one = heartbeat;
        heartbeat.add(ShardId(2), Term(1));
        assert_ne!(heartbeat.hash, one.hash);
        heartbeat.remove(ShardId(1), Term(2));
        heartbeat.remove(ShardId(2), Term(1));
        assert_eq!(heartbeat, NodeHeartbeat::default());
    }

    #[test]
    fn shards_and_terms_are_told_apart() {
        let of = |shard, term| {
            let mut heartbeat = NodeHeartbeat::default();
            heartbeat.add(ShardId(shard), Term(term));
            heartbeat
        };
        assert_ne!(of(1, 2), of(2, 1));
        assert_ne!(of(0, 1), of(0, 2));
        assert_ne!(of(0, 1), of(1, 1));
    }
}
