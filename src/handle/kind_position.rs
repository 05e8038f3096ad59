//! [`KindPosition`]: how far a reader has read the feeds of all shards of a kind.

use std::collections::BTreeMap;
use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use coracle_engine::durable::history::Lineage;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::ShardId;
use crate::logs::FeedPosition;

/// A position in the feed of each shard of a kind. A shard without one is read from its first event, so the
/// default stands for the very beginning.
///
/// Save it as text or with serde. With many shards, save only the [position](crate::Event::position) of each
/// event under its shard's number, and collect those pairs into this type.
#[derive(Clone, Debug, Default, Eq)]
pub struct KindPosition(
    pub(super) BTreeMap<ShardId, FeedPosition>,
    /// The histories that have led to an end. They are not saved.
    pub(super) BTreeMap<ShardId, Lineage>,
);

impl PartialEq for KindPosition {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl KindPosition {
    /// Returns true if a reader here has read all events before `end`, such as
    /// [`kind_end`](crate::Client::kind_end) returns, provided that none of its shards is deleted. A reader that
    /// was [rolled back](crate::Error::RolledBack) has not, unless `end` was saved and has lost its histories.
    #[must_use]
    pub fn has_reached(&self, end: &Self) -> bool {
        end.iter().all(|(shard, FeedPosition { next, .. })| {
            let Some(&own) = self.0.get(&shard) else { return next <= 1 };
            own.next >= next && end.1.get(&shard).is_none_or(|it| it.rollback(shard, own).is_none())
        })
    }

    /// Returns the position in each shard that has one.
    pub fn iter(&self) -> impl Iterator<Item = (ShardId, FeedPosition)> {
        self.0.iter().map(|(shard, position)| (*shard, *position))
    }
}

impl FromIterator<(ShardId, FeedPosition)> for KindPosition {
    fn from_iter<I: IntoIterator<Item = (ShardId, FeedPosition)>>(pairs: I) -> Self {
        Self(pairs.into_iter().collect(), BTreeMap::new())
    }
}

/// Writes `SHARD=HISTORY:NEXT` for each shard, with spaces between them.
impl fmt::Display for KindPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.iter().enumerate().try_for_each(|(nth, (shard, position))| {
            write!(f, "{}{shard}={position}", if nth == 0 { "" } else { " " })
        })
    }
}

impl FromStr for KindPosition {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let pairs = text.split_whitespace().map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.map(|(shard, position)| Ok((ShardId(shard.parse()?), position.parse()?))).collect()
    }
}

impl Serialize for KindPosition {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for KindPosition {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}
