//! Tests of snapshots that are stored in groups, with failures and crashes.
#![allow(clippy::unwrap_used)]

use std::cell::Cell;

use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_wal::mem::{Fate, MemDisk, Operation, run_to_end};
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};

use super::*;
use crate::snapshot::{ProblemKind, ReadError};

const LOG_ID: [u8; 16] = [7; 16];
const SHARDS: u32 = 6;

/// Odd numbers stand for created shards, whose chunks are inline.
fn id(shard: u32, index: u64) -> SnapshotId {
    let shard = ShardId(shard + shard % 2 * ShardId::CATALOG.0);
    SnapshotId { shard, index: LogIndex(index), term: Term(1) }
}

fn content(id: SnapshotId) -> Vec<u8> {
    id.to_string().into_bytes()
}

/// Stores the snapshots `ids` as one group, and returns which of them succeeded.
fn put_all(store: &SnapshotStore<MemDisk>, ids: impl Iterator<Item = SnapshotId>) -> Vec<bool> {
    let put = async |id| {
        let (bytes, voters) = (content(id), Configuration::of_voters([NodeId(1)]).unwrap());
        let mut buf = AlignedBuf::zeroed(bytes.len());
        buf[..bytes.len()].copy_from_slice(&bytes);
        store.put_small(id, voters, vec![(buf, bytes.len())]).await.is_ok()
    };
    run_to_end(async {
        let turn = store.0.gate.enter().await;
        // The first poll queues all snapshots.
        let mut puts: FuturesOrdered<_> = ids.map(put).collect();
        assert!(puts.next().now_or_never().is_none());
        drop(turn);
        puts.collect().await
    })
}

fn open(disk: &MemDisk) -> SnapshotStore<MemDisk> {
    let (store, inventory) = run_to_end(SnapshotStore::open(disk.clone(), LOG_ID)).unwrap();
    assert_eq!(inventory.problems, []);
    store
}

/// Checks the content of a shard's newest snapshot, and returns its index.
fn newest(store: &SnapshotStore<MemDisk>, shard: u32) -> u64 {
    let id = store.newest(id(shard, 1).shard).unwrap().id;
    let piece = run_to_end(async { store.reader(id).await.unwrap().sequential(0).next().await });
    let piece = piece.unwrap().unwrap();
    assert_eq!(piece.buf[..piece.len], content(id));
    id.index.0
}

#[test]
fn a_snapshot_that_is_refused_does_not_affect_its_group() {
    let store = open(&MemDisk::new());
    assert_eq!(put_all(&store, [id(1, 9)].into_iter()), [true]);
    assert_eq!(put_all(&store, (0..3).map(|shard| id(shard, 5))), [true, false, true]);
    assert_eq!([0, 1, 2].map(|shard| newest(&store, shard)), [5, 9, 5]);
}

#[test]
fn only_created_shards_have_inline_chunks_and_their_damage_is_noticed() {
    let (disk, [fixed, created]) = (MemDisk::new(), [id(0, 1), id(1, 1)]);
    put_all(&open(&disk), [fixed, created].into_iter());
    let sizes = |id: SnapshotId| id.file_names().map(|name| Some(disk.contents(&name)?.len()));
    assert_eq!([fixed, created].map(sizes), [[Some(4096), Some(8192)], [Some(8192), None]]);
    let [name, _] = created.file_names();
    let bytes = disk.contents(&name).unwrap();
    assert!(bytes[4096..].starts_with(&content(created)));

    disk.corrupt(&name, 4096, 1);
    let store = open(&disk);
    let read =
        run_to_end(async { store.reader(created).await.unwrap().sequential(0).next().await });
    assert!(matches!(read, Some(Err(ReadError::Damaged { offset: 4096, .. }))));

    disk.put(&name, &bytes[..4096]);
    let (store, found) = run_to_end(SnapshotStore::open(disk, LOG_ID)).unwrap();
    assert!(store.newest(created.shard).is_none());
    assert_eq!(found.problems[0].kind, ProblemKind::ChunksMissing);
}

#[test]
fn more_snapshots_than_fit_in_a_group_are_all_stored() {
    let (store, count) = (open(&MemDisk::new()), 2 * SNAPSHOT_GROUP_MAX + 1);
    assert_eq!(put_all(&store, (0..count as u32).map(|shard| id(shard, 1))), vec![true; count]);
}

#[test]
fn a_group_keeps_what_it_reported_if_any_operation_fails_before_a_power_cut() {
    for failing in 0_u32.. {
        let disk = MemDisk::new();
        let store = open(&disk);
        put_all(&store, (0..SHARDS).map(|shard| id(shard, 1)));
        let count = Rc::new(Cell::new(0));
        let seen = count.clone();
        disk.on_operation(move |_: Operation| match seen.replace(seen.get() + 1) == failing {
            true => Fate::Fail(std::io::ErrorKind::Other),
            false => Fate::Succeed,
        });
        let stored = put_all(&store, (0..SHARDS).map(|shard| id(shard, 2)));
        for step in 0..4 {
            let mut choice = 0;
            let after = open(&disk.crash(&mut |choices| {
                choice += step;
                choice % choices
            }));
            for (shard, is_stored) in (0..).zip(&stored) {
                assert!(newest(&after, shard) > u64::from(*is_stored), "operation {failing}");
            }
        }
        if count.get() <= failing {
            assert!(failing > SHARDS && !stored.contains(&false));
            return;
        }
    }
}
