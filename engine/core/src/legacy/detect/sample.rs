//! Reads the start of a shard's snapshot or log.

use std::collections::BTreeMap;

use coracle_base::ShardId;
use coracle_base::env::Env;
use coracle_raft::EntryKind;
use coracle_shard::machine::layers::Layer;
use coracle_shard::machine::versions::InEffect;
use coracle_shard::services::Services;
use coracle_wal::Disk;
use coracle_wal::limits::READS_IN_FLIGHT_MAX;

use super::formats::{Sample, layer_of_magic};
use crate::limits::{LAYER_SAMPLE_BYTES, LAYER_SAMPLE_CHUNKS, LAYER_SAMPLE_ENTRIES};
use crate::log::{Storage, run_of};
use crate::snapshot::SnapshotStore;

/// Returns the layers that the newest snapshot of a shard starts with, or `None` without a
/// readable snapshot.
pub(super) async fn layers_in_snapshot<D: Disk>(
    store: &SnapshotStore<D>,
    shard: ShardId,
) -> Option<Vec<Layer>> {
    let mut chunks = store.reader(store.newest(shard)?.id).await.ok()?.sequential(0);
    let mut found = Vec::new();
    for _ in 0..LAYER_SAMPLE_CHUNKS {
        let Some(piece) = chunks.next().await else { break };
        let piece = piece.ok()?;
        if found.is_empty() && Services::starts_with(piece.bytes()) {
            return None; // a feed of any size precedes the layers
        }
        found.extend(layer_of_magic(piece.bytes()));
        if found.is_empty() && InEffect::from_chunk(piece.bytes()).is_none() {
            break;
        }
    }
    Some(found)
}

/// Passes the first entries of each of these shards to `examine`, in one pass over the log.
pub(super) async fn sample_entries<E: Env>(
    env: &E,
    storage: &Storage<E::Disk>,
    shards: Vec<ShardId>,
    mut examine: impl FnMut(ShardId, Sample),
) {
    let index = storage.index();
    let start = |shard: &ShardId| index.shard(*shard)?.runs.oldest();
    let Some(from) = shards.iter().filter_map(start).min() else { return };
    let with_entries = shards.into_iter().filter(|shard| start(shard).is_some());
    let mut samples: BTreeMap<_, _> = with_entries.map(|shard| (shard, Sample::new())).collect();
    let end = storage.wal().durable();
    let mut reader = storage.wal().reader(from).ahead(READS_IN_FLIGHT_MAX);
    let mut bytes = 0;
    while let Ok(Some(batch)) = reader.next().await {
        for record in batch.records() {
            let shard = ShardId(record.stream);
            let Some((sample, log)) = samples.get_mut(&shard).zip(index.shard(shard)) else {
                continue;
            };
            let Some(run) = run_of(&record) else { continue };
            for entry in run.entries().filter(|it| log.is_live(it.index, it.term)) {
                let is_new = sample.last().is_none_or(|(last, _)| *last < entry.index);
                if is_new && entry.kind == EntryKind::Normal {
                    bytes += entry.cost();
                    // A slice would keep the whole read buffer alive.
                    sample.push((entry.index, entry.payload.to_vec().into()));
                }
                if sample.len() == LAYER_SAMPLE_ENTRIES {
                    examine(shard, std::mem::take(sample));
                    samples.remove(&shard);
                    break;
                }
            }
        }
        if bytes >= LAYER_SAMPLE_BYTES {
            // Entries of one byte, which open sessions, say nothing about the inner layers.
            let is_enough = |sample: &Sample| {
                sample.iter().map(|(_, payload)| payload.len()).sum::<usize>() > sample.len()
            };
            let enough = samples.extract_if(.., |_, sample| is_enough(sample));
            enough.for_each(|(shard, sample)| examine(shard, sample));
            bytes = 0;
        }
        if batch.next >= end || samples.is_empty() {
            break;
        }
        env.yield_now().await;
    }
    samples.into_iter().for_each(|(shard, sample)| examine(shard, sample));
}
