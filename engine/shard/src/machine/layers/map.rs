//! [`LayerMap`]: the layers of many shards, and the [`LayerRecord`] that a node keeps of them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_base::ShardId;

use crate::machine::layers::Layer;

/// A range of shards and their layers, outermost first.
pub type LayerRun = (RangeInclusive<u32>, Vec<Layer>);

/// The layers of a set of shards. Adjacent shards with the same layers are stored as one range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LayerMap(Vec<LayerRun>);

impl LayerMap {
    /// Creates a map from runs in any order. Returns `None` if a range is empty or overlaps
    /// another.
    pub fn new(runs: impl IntoIterator<Item = LayerRun>) -> Option<Self> {
        let mut runs: Vec<_> = runs.into_iter().collect();
        runs.sort_by_key(|(shards, _)| *shards.start());
        let mut map = Self::default();
        for (shards, layers) in runs {
            if shards.is_empty() || map.0.last().is_some_and(|last| last.0.end() >= shards.start())
            {
                return None;
            }
            map.push(shards, &layers);
        }
        Some(map)
    }

    /// Appends shards that come after all others in the map.
    pub fn push(&mut self, shards: RangeInclusive<u32>, layers: &[Layer]) {
        match self.0.last_mut() {
            Some((last, same)) if last.end() + 1 == *shards.start() && same == layers => {
                *last = *last.start()..=*shards.end();
            }
            _ => self.0.push((shards, layers.to_vec())),
        }
    }

    /// Returns the layers of `shard`, outermost first, if the map has that shard.
    #[must_use]
    pub fn get(&self, shard: ShardId) -> Option<&[Layer]> {
        let (shards, layers) = self.0.get(self.0.partition_point(|run| *run.0.end() < shard.0))?;
        shards.contains(&shard.0).then_some(layers)
    }

    /// Iterates over the shards in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (ShardId, &[Layer])> {
        self.0.iter().flat_map(|(ids, layers)| ids.clone().map(|id| (ShardId(id), &layers[..])))
    }

    /// Returns the runs in ascending order.
    #[must_use]
    pub fn runs(&self) -> &[LayerRun] {
        &self.0
    }

    /// Encodes the map for the client protocol: for each run its first and last shard, the number
    /// of layers (4 bytes each), and one byte per layer.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        for (shards, layers) in &self.0 {
            out.put_u32_le(*shards.start());
            out.put_u32_le(*shards.end());
            out.put_u32_le(layers.len() as u32);
            out.extend(layers.iter().map(|layer| *layer as u8));
        }
        out.freeze()
    }

    /// Decodes a map. Returns `None` if it is malformed or contains a layer from a later version.
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let layer = |byte: &u8| Layer::ALL.into_iter().find(|layer| *layer as u8 == *byte);
        let mut runs = Vec::new();
        while !bytes.is_empty() {
            let shards = bytes.try_get_u32_le().ok()?..=bytes.try_get_u32_le().ok()?;
            let count = bytes.try_get_u32_le().ok()? as usize;
            runs.push((
                shards,
                bytes.split_off(..count)?.iter().map(layer).collect::<Option<_>>()?,
            ));
        }
        Self::new(runs)
    }
}

/// Collects shards in any order. The last item for a shard counts.
impl<L: AsRef<[Layer]>> FromIterator<(ShardId, L)> for LayerMap {
    fn from_iter<I: IntoIterator<Item = (ShardId, L)>>(shards: I) -> Self {
        let mut map = Self::default();
        for (ShardId(id), layers) in BTreeMap::from_iter(shards) {
            map.push(id..=id, layers.as_ref());
        }
        map
    }
}

/// The layers with which the replicas of a node last ran.
#[derive(Clone, Debug, Default)]
pub struct LayerRecord {
    /// The fixed shards, and any created ones that an operator has listed with them.
    pub listed: LayerMap,
    /// The created shards.
    pub created: LayerMap,
}

impl LayerRecord {
    /// Returns the layers of `shard`, outermost first, if they are recorded.
    #[must_use]
    pub fn get(&self, shard: ShardId) -> Option<&[Layer]> {
        // The list comes first, so that an operator can correct the record of a created shard.
        self.listed.get(shard).or_else(|| self.created.get(shard))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn runs_are_merged_and_overlaps_are_refused() {
        let timers = || vec![Layer::Timers];
        let map = LayerMap::new([(5..=5, vec![]), (2..=3, timers()), (0..=1, timers())]).unwrap();
        assert_eq!(map.runs(), [(0..=3, timers()), (5..=5, vec![])]);
        let lengths = [3, 4, 5, 6].map(|shard| map.get(ShardId(shard)).map(<[_]>::len));
        assert_eq!(lengths, [Some(1), None, Some(0), None]);
        assert_eq!(LayerMap::new([(0..=u32::MAX, vec![]), (7..=7, vec![])]), None);
    }

    #[test]
    fn the_encoding_is_stable() {
        let map = LayerMap::new([(2..=9, Layer::ALL.to_vec())]).unwrap();
        let golden = [2, 0, 0, 0, 9, 0, 0, 0, 8, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8];
        assert_eq!(map.encode(), golden[..]);
        assert_eq!(LayerMap::decode(&golden), Some(map));
        assert!((1..golden.len()).all(|length| LayerMap::decode(&golden[..length]).is_none()));
    }
}
