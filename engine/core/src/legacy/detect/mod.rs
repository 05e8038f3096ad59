//! Infers which layers wrote the data of a shard that has no record of them.

mod formats;
mod sample;

use std::collections::{BTreeMap, BTreeSet};

use coracle_base::env::Env;
use coracle_base::{LogIndex, ShardId};
use coracle_shard::directory::Directory;
use coracle_shard::feed::is_reserved;
use coracle_shard::machine::layers::{Layer, stack};
use coracle_shard::on_disk::{Records, Stored};

use self::formats::{Mismatch, Sample};
use self::sample::{layers_in_snapshot, sample_entries};
use crate::durable::Worker;
use crate::limits::LAYER_SAMPLE_ENTRIES;
use crate::log::Storage;
use crate::snapshot::SnapshotStore;

/// Finds one of `shards` whose snapshot or log contradicts its layers, and describes how. The
/// `refused` shards have rejected their snapshots.
pub(crate) async fn in_data<E: Env>(
    env: &E,
    storage: &Storage<E::Disk>,
    store: &SnapshotStore<E::Disk>,
    directory: &Directory,
    shards: &BTreeMap<ShardId, Vec<Layer>>,
    refused: &BTreeSet<ShardId>,
) -> Option<(ShardId, String)> {
    // A small shard may hold nothing but a client's malformed payloads. Created shards with the
    // same kind and parameters have the same layers, so they can outvote it.
    let group = |shard| directory.get(shard).map(|it| (&it.kind[..], &it.parameters[..]));
    let mut votes = BTreeMap::<_, i32>::new();
    let (mut suspects, mut without_snapshot) = (Vec::new(), Vec::new());
    for (&shard, layers) in shards {
        // The snapshots of a durable state machine do not start with its layers.
        let is_telling = |found: &Vec<_>| !found.is_empty() || !layers.contains(&Layer::Durable);
        let Some(found) = layers_in_snapshot(store, shard).await.filter(is_telling) else {
            without_snapshot.push(shard);
            continue;
        };
        // A custom wrapper may write its own chunks first, so a layer counts as missing only if the
        // state machine has also rejected the snapshot.
        match formats::in_snapshot(layers, &found, refused.contains(&shard)) {
            Some(mismatch) => return Some((shard, describe("snapshot", mismatch))),
            None => *votes.entry(group(shard)).or_default() += 1,
        }
    }
    let judge = |shard: ShardId, mut sample: Sample| {
        // The entries that maintain a feed bypass the layers.
        sample.retain(|(_, payload)| !is_reserved(payload));
        let mismatch = formats::in_log(&shards[&shard], sample.clone());
        suspects.extend(mismatch.map(|mismatch| (shard, mismatch)));
        *votes.entry(group(shard)).or_default() += match mismatch {
            Some(_) => -1,
            None => i32::from(!formats::innermost(&shards[&shard], sample).is_empty()),
        };
    };
    sample_entries(env, storage, without_snapshot, judge).await;
    suspects.into_iter().find_map(|(shard, mismatch)| match mismatch {
        Mismatch::Lacks(_) if !shard.is_fixed() && votes[&group(shard)] > 0 => None,
        _ => Some((shard, describe("log", mismatch))),
    })
}

/// Describes how the files of a shard contradict its state machine, if they do. The `worker` of a
/// machine on disk must not be open. Errors are left for [`Worker::open`] to report.
pub(crate) async fn in_files(
    worker: Option<&Worker>,
    has_files: bool,
    has_log: bool,
) -> Option<String> {
    let Some(worker) = worker else { return has_files.then(|| "its state is on disk".to_owned()) };
    let (files, shard) = (worker.host().files.clone(), worker.shard());
    let missing = |what, name| {
        let dir = format!("state/{name}-{shard}");
        format!("it has no {what} (if the directory `{dir}` was lost, create an empty one)")
    };
    let layers = worker.machine().layers().to_vec();
    let find = move || {
        let (_, stored) = Records::decode(files.open(shard).ok()?.records().ok()?).ok()?;
        in_records(&layers, &stored)
    };
    Some(match (worker.keeps_commands(), has_log) {
        _ if !has_files => missing("state on disk", "shard"),
        (true, false) => missing("log for readers", "log"),
        (false, true) => "it has a log for readers".to_owned(),
        _ => describe("state on disk", worker.run(move || Ok(find())).await.ok()??),
    })
}

fn in_records(layers: &[Layer], Stored { base, journal }: &Stored) -> Option<Mismatch> {
    if base.is_empty() {
        let entries = journal
            .iter()
            .flat_map(|item| item.indexes.clone().map(|index| (LogIndex(index), item.payload())));
        return formats::in_journal(layers, entries.take(LAYER_SAMPLE_ENTRIES).collect());
    }
    let found: Vec<_> = base.iter().filter_map(|chunk| formats::layer_of_magic(chunk)).collect();
    formats::in_snapshot(layers, &found, true)
}

fn describe(data: &str, mismatch: Mismatch) -> String {
    let (with, layer, note) = match mismatch {
        Mismatch::Uses(layer @ Layer::Timers) => {
            ("with", layer, "which only a record can give it; see \"Upgrading\" in the manual")
        }
        Mismatch::Uses(layer) => ("with", layer, "which the machine lacks, or nests differently"),
        Mismatch::Lacks(layer) => {
            ("without", layer, "if the kind is unchanged, see \"Upgrading\" in the manual")
        }
    };
    format!("its {data} was written {with} {} ({note})", stack::term(layer))
}
