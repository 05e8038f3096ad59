//! [`KindPosition`]: how far a reader has read the feeds of all shards of a kind.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use coracle_base::ShardId;
use coracle_shard::feed::{FeedPosition, Lineage};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// A position in the feed of each shard of a kind. A shard without one is read from its first event, so the
/// default stands for the very beginning.
///
/// Save it as text or with serde. With many shards, save only the [position](crate::Event::position) of each
/// event under its shard's number, and collect those pairs into this type.
#[derive(Clone, Debug, Default, Eq)]
pub struct KindPosition {
    pub(super) shards: BTreeMap<ShardId, FeedPosition>,
    /// The histories that have led to an end. They are not saved.
    pub(super) lineages: BTreeMap<ShardId, Lineage>,
    /// A stream has listed all created shards with lower ids, so one that `shards` lacks is deleted.
    pub(super) listed_below: u32,
    /// The deleted shards with higher ids. They are not saved.
    pub(super) deleted: BTreeSet<ShardId>,
}

impl PartialEq for KindPosition {
    fn eq(&self, other: &Self) -> bool {
        self.shards == other.shards
    }
}

impl KindPosition {
    /// Returns true if a reader here has read all events before `end`, such as
    /// [`kind_end`](crate::Client::kind_end) returns. A reader that was
    /// [rolled back](crate::Error::RolledBack) has not, unless `end` was saved and has lost its histories. The
    /// [position of a stream](crate::KindEvents::position) does not wait for shards that have been deleted.
    #[must_use]
    pub fn has_reached(&self, end: &Self) -> bool {
        end.iter().all(|(shard, FeedPosition { next, .. })| {
            let Some(&own) = self.shards.get(&shard) else {
                return next <= 1 || self.is_deleted(shard);
            };
            let rollback =
                end.lineages.get(&shard).and_then(|lineage| lineage.rollback(shard, own));
            own.next >= next && rollback.is_none()
        })
    }

    /// Returns true if `shard`, which has no position, is known to be deleted.
    fn is_deleted(&self, shard: ShardId) -> bool {
        !shard.is_fixed() && shard.0 < self.listed_below || self.deleted.contains(&shard)
    }

    /// Returns true if `shard` has a position, or its deletion was reported.
    pub(super) fn knows(&self, shard: ShardId) -> bool {
        self.shards.contains_key(&shard) || self.is_deleted(shard)
    }

    /// Records that each existing shard with an id below `next` has a position. An older catalog reports 0.
    pub(super) fn note_listing(&mut self, next: u32) {
        if next == 0 {
            return;
        }
        self.listed_below = next;
        self.deleted.retain(|shard| shard.0 >= next);
    }

    pub(super) fn note_deletion(&mut self, shard: ShardId) {
        self.shards.remove(&shard);
        self.deleted.insert(shard);
    }

    /// Returns the position in each shard that has one.
    pub fn iter(&self) -> impl Iterator<Item = (ShardId, FeedPosition)> {
        self.shards.iter().map(|(shard, position)| (*shard, *position))
    }
}

impl FromIterator<(ShardId, FeedPosition)> for KindPosition {
    fn from_iter<I: IntoIterator<Item = (ShardId, FeedPosition)>>(pairs: I) -> Self {
        Self { shards: pairs.into_iter().collect(), ..Self::default() }
    }
}

/// Precedes [`KindPosition::listed_below`] in the text.
const LISTED: &str = "listed";

/// Writes `SHARD=HISTORY:NEXT` for each shard, with spaces between them. If the created shards have been
/// listed, `listed=ID` follows, so that the next reader notices those that come and go before it starts.
impl fmt::Display for KindPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shards = self.iter().map(|(shard, position)| format!("{shard}={position}"));
        let listed = (self.listed_below > 0).then(|| format!("{LISTED}={}", self.listed_below));
        f.write_str(&Vec::from_iter(shards.chain(listed)).join(" "))
    }
}

impl FromStr for KindPosition {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut parsed = Self::default();
        for pair in text.split_whitespace() {
            match pair.split_once('=').unwrap_or((pair, "")) {
                (LISTED, id) => parsed.listed_below = id.parse()?,
                (shard, position) => {
                    parsed.shards.insert(ShardId(shard.parse()?), position.parse()?);
                }
            }
        }
        Ok(parsed)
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
