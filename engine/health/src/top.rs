//! [`Top`]: the busiest and the largest shards of a cluster.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::Observation;
use crate::names::Names;
use crate::report::ShardLoad;

/// The shards with the highest values, the highest first.
///
/// A shard has the calls of all its replicas, and the time and the size of the replica with the most.
#[derive(Clone, Debug, Default)]
pub struct Top {
    /// By calls.
    pub calls: Vec<ShardLoad>,
    /// By the time in their state machines.
    pub busy: Vec<ShardLoad>,
    /// By size.
    pub size: Vec<ShardLoad>,
}

impl Top {
    /// Merges the lists in the reports, and keeps `count` shards in each.
    #[must_use]
    pub fn of(observation: &Observation, count: usize) -> Self {
        let mut merged = BTreeMap::<u32, ShardLoad>::new();
        for load in observation.reports.values().flatten().flat_map(|report| &report.top_shards) {
            let sum = merged.entry(load.shard).or_default();
            *sum = ShardLoad {
                calls_per_minute: sum.calls_per_minute.saturating_add(load.calls_per_minute),
                busy_us_per_minute: sum.busy_us_per_minute.max(load.busy_us_per_minute),
                bytes: sum.bytes.max(load.bytes),
                ..load.clone()
            };
        }
        Self::among(&Vec::from_iter(merged.into_values()), count)
    }

    /// Ranks `shards`, and leaves out those with a value of 0.
    #[must_use]
    pub fn among(shards: &[ShardLoad], count: usize) -> Self {
        let by = |value: fn(&ShardLoad) -> u64| {
            let mut ranked = Vec::from_iter(shards.iter().filter(|it| value(it) > 0));
            ranked.sort_by_key(|it| (Reverse(value(it)), it.shard));
            ranked.dedup_by_key(|it| it.shard);
            ranked.into_iter().take(count).cloned().collect()
        };
        Self {
            calls: by(|it| it.calls_per_minute),
            busy: by(|it| it.busy_us_per_minute),
            size: by(|it| it.bytes),
        }
    }

    /// Returns the shards in any of the lists, ordered by id.
    #[must_use]
    pub fn shards(&self) -> Vec<ShardLoad> {
        let all = [&self.calls, &self.busy, &self.size].into_iter().flatten();
        BTreeMap::from_iter(all.map(|it| (it.shard, it.clone()))).into_values().collect()
    }

    /// Returns the lists with the shards' names. `busy` is a share of one core's time.
    #[must_use]
    pub fn to_json(&self, names: &Names) -> Value {
        let row = |it: &ShardLoad| {
            json!({
                "shard": it.shard,
                "name": names.get(it.shard),
                "kind": it.kind,
                "calls_per_s": it.calls_per_s(),
                "busy": it.busy_share(),
                "bytes": it.bytes,
            })
        };
        let list = |shards: &[ShardLoad]| Value::from_iter(shards.iter().map(row));
        json!({"calls": list(&self.calls), "busy": list(&self.busy), "size": list(&self.size)})
    }
}

impl ShardLoad {
    /// Returns the rate of its calls.
    #[must_use]
    pub fn calls_per_s(&self) -> f64 {
        self.calls_per_minute as f64 / 60.0
    }

    /// Returns the share of the time in which its state machine runs.
    #[must_use]
    pub fn busy_share(&self) -> f64 {
        self.busy_us_per_minute as f64 / 60e6
    }
}
