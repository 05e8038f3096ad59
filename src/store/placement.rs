//! [`Placement`]: which shard has which keys.
//!
//! A store with boundaries keeps them in its first shard, and each shard refuses keys outside its own
//! range. The first shard gets its range first, which decides between two creators. The last shard
//! gets its range last, which shows that the creation is complete.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_engine::core::Consistency;

use super::calls::{control, in_turns};
use super::codec::{self, Control, Query};
use super::error::{Error, Refusal};
use super::keys::KeyRange;
use super::limits::KEY_BYTES_MAX;
use crate::client::Client;

#[derive(Clone, Debug)]
pub(super) enum Placement {
    One(ShardId),
    /// Over all fixed shards.
    Hashed,
    /// Over all fixed shards. Each boundary is the first key of the next shard.
    Ranged(Arc<[Bytes]>),
}

impl Placement {
    pub fn shard_of(&self, client: &Client, key: &[u8]) -> ShardId {
        match self {
            Self::One(shard) => *shard,
            Self::Hashed => client.shard_of(key),
            Self::Ranged(boundaries) => {
                ShardId(boundaries.partition_point(|it| **it <= *key) as u32)
            }
        }
    }

    /// Returns the numbers of the shards that may have keys in `range`. There is at least one.
    pub fn shards_of(&self, client: &Client, range: &KeyRange) -> RangeInclusive<u32> {
        let (first, end) = (self.shard_of(client, &range.start).0, range.end.as_deref());
        match self {
            Self::One(_) => first..=first,
            Self::Hashed => 0..=client.shards().saturating_sub(1),
            Self::Ranged(boundaries) => {
                let last = boundaries.partition_point(|it| end.is_none_or(|end| **it < *end));
                first..=first.max(last as u32)
            }
        }
    }

    /// Like [`shards_of`](Self::shards_of), but a single key has one shard, which checks that it owns it.
    pub fn shards_to_watch(&self, client: &Client, range: &KeyRange) -> RangeInclusive<u32> {
        match range.only_key().map(|key| self.shard_of(client, key)) {
            Some(ShardId(shard)) => shard..=shard,
            None => self.shards_of(client, range),
        }
    }

    /// Asks the cluster for its placement, and completes a creation that was interrupted.
    pub async fn open(client: &Client) -> Result<Self, Error> {
        let Some(stored) = stored_in(client, 0).await? else { return Ok(Self::Hashed) };
        let boundaries = codec::fields(&stored).map(|field| field.map(|it| stored.slice_ref(it)));
        let boundaries: Arc<[_]> = boundaries.collect::<Result<_, _>>()?;
        Self::check(client, &boundaries)?;
        match stored_in(client, boundaries.len() as u32).await? {
            Some(_) => Ok(Self::Ranged(boundaries)),
            None => Self::create(client, boundaries).await,
        }
    }

    /// Gives each shard its range, unless it has it.
    pub async fn create(client: &Client, boundaries: Arc<[Bytes]>) -> Result<Self, Error> {
        Self::check(client, &boundaries)?;
        let last = boundaries.len() as u32;
        // One shard with hashed keys must keep the empty ones from getting a range, too.
        let has_keys = in_turns(0..=last, |shard| has_keys(client, shard)).await?.contains(&true);
        if has_keys && stored_in(client, 0).await?.is_none() {
            return Err(Refusal::AlreadyPlaced.into());
        }
        let mut all = Vec::new();
        boundaries.iter().for_each(|boundary| codec::put_field(&mut all, boundary));
        let place = |shard: u32| {
            let bound = |at: u32| boundaries.get(at as usize).map(|it| it.to_vec());
            let start = shard.checked_sub(1).and_then(bound).unwrap_or_default();
            let range = KeyRange { start, end: bound(shard) };
            control(client, shard, &Control::Place(range, if shard == 0 { &all } else { &[] }))
        };
        for shards in [0..1, 1..last, last..last + 1] {
            in_turns(shards, place).await?;
        }
        Ok(Self::Ranged(boundaries))
    }

    fn check(client: &Client, boundaries: &[Bytes]) -> Result<(), Error> {
        let shards = client.shards();
        let are_valid = boundaries.len() + 1 == shards as usize
            && boundaries.is_sorted_by(|first, second| first < second)
            && boundaries.iter().all(|it| (1..=KEY_BYTES_MAX).contains(&it.len()));
        if are_valid { Ok(()) } else { Err(Error::InvalidBoundaries { shards }) }
    }
}

async fn ask(client: &Client, shard: u32, query: Query<'_>) -> Result<(bool, Bytes), Error> {
    codec::decode_reply(
        client.query(ShardId(shard), query.encode(), Consistency::Linearizable).await?,
    )
}

async fn has_keys(client: &Client, shard: u32) -> Result<bool, Error> {
    Ok(!ask(client, shard, Query::Scan(KeyRange::all(), 1)).await?.1.is_empty())
}

/// Returns the boundaries that `shard` keeps, or `None` if it has no range.
async fn stored_in(client: &Client, shard: u32) -> Result<Option<Bytes>, Error> {
    match ask(client, shard, Query::Boundaries).await {
        // The node runs Coracle 0.2.
        Err(Error::Refused(Refusal::Malformed)) => Ok(None),
        reply => reply.map(|(has_range, boundaries)| has_range.then_some(boundaries)),
    }
}
