//! The frame with which a leader's core announces its shards to a node that is not a member of
//! them.

use bytes::{BufMut, Bytes, BytesMut};
use coracle_base::limits::VOTERS_MAX;
use coracle_base::{NodeId, ShardId, Term};
use coracle_raft::limits::LEARNERS_MAX;
use coracle_raft::membership::NodeSet;

use crate::limits::{ANNOUNCED_SHARDS_MAX, TERM_MAX};
use crate::transport::wire::body::{self, Problem};

/// Maximum members of a shard: both halves of a joint configuration, and the learners.
const SHARD_MEMBERS_MAX: usize = 2 * VOTERS_MAX + LEARNERS_MAX;

/// Maximum size of the body of an announcement.
pub(super) const ANNOUNCEMENT_BYTES_MAX: usize =
    ANNOUNCED_SHARDS_MAX * (4 + 1 + 8 + 8 * SHARD_MEMBERS_MAX);

const _: () = assert!(SHARD_MEMBERS_MAX <= u8::MAX as usize);
const _: () = assert!(ANNOUNCEMENT_BYTES_MAX <= crate::limits::FRAME_BYTES_MAX / 2);

/// The term in which the sender leads a shard, and the shard's members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub(crate) term: Term,
    /// Never empty.
    pub(crate) members: NodeSet,
}

/// Changes to the shards that the sender leads and that the receiver is not a member of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderAnnouncement(
    /// `None` withdraws the sender's earlier announcement of that shard.
    pub(crate) Vec<(ShardId, Option<Leadership>)>,
);

impl LeaderAnnouncement {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        for (shard, leadership) in &self.0 {
            out.put_u32_le(shard.0);
            out.put_u8(leadership.as_ref().map_or(0, |it| it.members.len() as u8));
            if let Some(Leadership { term, members }) = leadership {
                out.put_u64_le(term.0);
                members.iter().for_each(|node| out.put_u64_le(node.0));
            }
        }
    }

    pub(super) fn decode(mut bytes: Bytes) -> Result<Self, Problem> {
        let mut shards = Vec::new();
        while !bytes.is_empty() {
            if shards.len() == ANNOUNCED_SHARDS_MAX {
                return Err(Problem("too many shards are announced"));
            }
            let shard = ShardId(body::get_u32(&mut bytes)?);
            shards.push((shard, decode_leadership(&mut bytes)?));
        }
        Ok(Self(shards))
    }
}

fn decode_leadership(bytes: &mut Bytes) -> Result<Option<Leadership>, Problem> {
    let count = usize::from(body::get_u8(bytes)?);
    if count == 0 {
        return Ok(None);
    } else if count > SHARD_MEMBERS_MAX {
        return Err(Problem("a shard has too many members"));
    }
    let term = body::get_u64(bytes)?;
    if !(1..=TERM_MAX).contains(&term) {
        return Err(Problem("the term of a leader is out of range"));
    }
    let ids = (0..count).map(|_| body::get_u64(bytes)).collect::<Result<Vec<_>, _>>()?;
    if ids[0] == 0 || !ids.is_sorted_by(|a, b| a < b) {
        return Err(Problem("the members of a shard are not ascending node ids"));
    }
    Ok(Some(Leadership { term: Term(term), members: ids.into_iter().map(NodeId).collect() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(term: u64, ids: &[u64]) -> Result<LeaderAnnouncement, Problem> {
        let mut bytes = BytesMut::new();
        bytes.put_u32_le(1);
        bytes.put_u8(ids.len() as u8);
        bytes.put_u64_le(term);
        ids.iter().for_each(|id| bytes.put_u64_le(*id));
        for end in 1..bytes.len() {
            assert!(LeaderAnnouncement::decode(Bytes::copy_from_slice(&bytes[..end])).is_err());
        }
        LeaderAnnouncement::decode(bytes.freeze())
    }

    #[test]
    fn malformed_announcements_are_refused() {
        let most = Vec::from_iter(1..=SHARD_MEMBERS_MAX as u64);
        assert!(decode(TERM_MAX, &most).is_ok());
        assert!(decode(1, &[&most[..], &[99]].concat()).is_err());
        assert!(decode(TERM_MAX + 1, &[1]).is_err());
        assert!(decode(0, &[1]).is_err());
        for ids in [[0, 1], [2, 1], [1, 1]] {
            assert!(decode(1, &ids).is_err(), "{ids:?}");
        }
    }

    #[test]
    fn the_number_of_shards_is_limited() {
        let withdrawals = |count: usize| LeaderAnnouncement::decode(vec![0; 5 * count].into());
        assert!(withdrawals(ANNOUNCED_SHARDS_MAX).is_ok());
        assert!(withdrawals(ANNOUNCED_SHARDS_MAX + 1).is_err());
    }
}
