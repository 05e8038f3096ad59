//! Tests of dealing a node's replicas out to another number of cores.
#![allow(clippy::unwrap_used)]

use std::cell::RefCell;

use bytes::Bytes;
use coracle_base::collections::payloads;
use coracle_base::{LogIndex, NodeId, Term};
use coracle_raft::{HardState, VotingStatus};
use coracle_wal::mem::{MemDisk, run_to_end};
use futures_util::future::{Either, join, join_all, select};

use super::*;

const SHARDS: u32 = 2;

fn options(core: usize) -> Options {
    let mut options = Options::default();
    (options.log_id, options.segment_bytes) = ([core as u8; 16], 16 << 20);
    options
}

fn payload(term: u64, index: u64) -> Bytes {
    format!("{term}/{index}").into()
}

fn run(term: u64, first: u64, last: u64) -> EntryRun {
    let payloads: Vec<_> = (first..=last).map(|index| payload(term, index)).collect();
    let packed =
        payloads.iter().flat_map(|it| [&(it.len() as u32).to_le_bytes(), &it[..]].concat());
    let payloads = payloads::from_valid(payloads.len() as u32, packed.collect());
    EntryRun::new(Term(term), LogIndex(first), payloads)
}

fn vote(status: VotingStatus) -> HardState {
    HardState::new(Term(9), Some(NodeId(3)), LogIndex(2), status)
}

/// Returns a core on which every shard has `state`, and `runs` of which some are rewritten.
fn core_with(state: HardState, runs: &[(EntryRun, bool)]) -> MemDisk {
    let disk = MemDisk::new();
    run_to_end(async {
        let (core, driver) = Rebuild::create(disk.clone(), options(0), None).await.unwrap();
        let write = async {
            let base = Base { index: LogIndex(0), term: Term(0), reset: true };
            for shard in (0..SHARDS).map(ShardId) {
                core.begin_log(shard, &base, &state).await.unwrap();
                for (run, kept) in runs {
                    core.append(&[run_record(shard, &run_head(run), run, *kept)]).await.unwrap();
                }
            }
            core.close().await.unwrap();
        };
        drop(join(write, driver.run()).await);
    });
    disk
}

/// Copies `old` to `cores` new cores, and cuts their power.
fn redistribute(old: &[MemDisk], cores: usize) -> Result<Vec<MemDisk>, RedistributeError> {
    let new: Vec<_> = (0..cores).map(|core| (MemDisk::new(), options(core))).collect();
    let drivers = RefCell::new(Vec::new());
    let begin =
        Redistribution::begin(SHARDS, new.clone(), |it| drivers.borrow_mut().push(it.run()));
    let mut copy = run_to_end(begin)?;
    let write = Box::pin(async {
        for (core, disk) in old.iter().enumerate() {
            let place = (CoreId(core as u16), old.len() as u16);
            copy.take(place, disk.clone(), options(core).log_id).await?;
        }
        copy.finish().await
    });
    let drive = Box::pin(join(join_all(drivers.take()), std::future::pending::<()>()));
    match run_to_end(select(write, drive)) {
        Either::Left((result, _)) => result?,
        Either::Right(_) => unreachable!(),
    }
    Ok(new.iter().map(|(disk, _)| disk.crash(&mut |_| 0)).collect())
}

/// Returns the hard state and the payloads of a shard.
fn stored(cores: &[MemDisk], shard: ShardId) -> (HardState, Vec<Bytes>) {
    let core = usize::from(CoreId::hosting(shard, SHARDS, cores.len() as u16).0);
    let read = StoredCore::read(cores[core].clone(), options(core).log_id, SHARDS, Depth::Whole);
    let (found, mut payloads) = (run_to_end(read).unwrap(), Vec::new());
    run_to_end(found.entries(shard, (LogIndex(1), LogIndex(99)), &mut |entry| {
        payloads.push(Bytes::copy_from_slice(entry.payload));
        true
    }))
    .unwrap();
    (found.shards[&shard].hard_state(), payloads)
}

#[test]
fn votes_and_uncommitted_entries_move_to_more_cores_and_back() {
    // Entries 5 and 6 are replaced, and then 1 and 2 are rewritten.
    let runs = [(run(1, 1, 6), false), (run(2, 5, 8), false), (run(1, 1, 2), true)];
    let payloads: Vec<_> = (1..=8).map(|index| payload(1 + index / 5, index)).collect();
    for state in [vote(VotingStatus::Member), vote(VotingStatus::Returning(77))] {
        let two = redistribute(&[core_with(state, &runs)], 2).unwrap();
        let one = redistribute(&two, 1).unwrap();
        for shard in (0..SHARDS).map(ShardId) {
            assert_eq!(stored(&two, shard), (state, payloads.clone()));
            assert_eq!(stored(&one, shard), (state, payloads.clone()));
        }
    }
}

#[test]
fn a_freed_replica_stays_freed() {
    let freed = HardState { commit: LogIndex(0), ..vote(VotingStatus::FREED) };
    let two = redistribute(&[core_with(freed, &[(run(1, 1, 3), false)])], 2).unwrap();
    assert_eq!(stored(&two, ShardId(0)), (freed, Vec::new()));
}

#[test]
fn a_damaged_replica_is_not_copied() {
    let marked = core_with(vote(VotingStatus::DAMAGED), &[(run(1, 1, 3), false)]);
    let with_gap = core_with(vote(VotingStatus::Member), &[(run(1, 2, 3), false)]);
    for old in [marked, with_gap] {
        assert!(matches!(redistribute(&[old], 2), Err(RedistributeError::Damaged(_))));
    }
}

#[test]
fn a_wrong_number_of_old_cores_is_noticed() {
    let old = [core_with(vote(VotingStatus::Member), &[]), MemDisk::new()];
    assert!(matches!(redistribute(&old, 1), Err(RedistributeError::Misplaced { .. })));
}
