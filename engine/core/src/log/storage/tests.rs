//! Tests of which records wait, and which overtake them, when the log is full.

#![allow(clippy::unwrap_used)]

use std::future::Future;
use std::task::Waker;

use bytes::Bytes;
use coracle_base::Term;
use coracle_raft::Append;
use coracle_wal::limits::SEGMENT_BYTES_MIN;
use coracle_wal::mem::{MemDisk, run_to_end};
use coracle_wal::{Options, RecordView};

use super::*;

const ENTRY_BYTES: usize = 10 << 10;

/// Returns the header of an append that starts at the first entry, in term 1.
pub(crate) fn first_append() -> Message {
    Message::Append(Append {
        term: Term(1),
        prev_index: LogIndex(0),
        prev_term: Term(0),
        commit: LogIndex(0),
        entries: Vec::new(),
    })
}

/// Returns storage over a three-segment log, and a function that polls the log's driver.
pub(crate) fn storage() -> (Storage<MemDisk>, impl FnMut()) {
    let mut options = Options::default();
    options.segment_bytes = SEGMENT_BYTES_MIN;
    options.log_bytes_max = 3 * SEGMENT_BYTES_MIN;
    let mut nobody = |_: RecordView<'_>| {};
    let (wal, driver, _) = run_to_end(Wal::open(MemDisk::new(), options, &mut nobody)).unwrap();
    let mut driver = Box::pin(driver.run());
    let work = move || {
        let _ = driver.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    };
    let memory = Memory::new(u64::MAX);
    let index = Index::default();
    (Storage::new(wal, index, memory, BTreeMap::new(), Limits::default()), work)
}

pub(crate) fn entry(index: u64, bytes: usize) -> Entry {
    let payload = Bytes::from(vec![7; bytes]);
    Entry { term: Term(1), index: LogIndex(index), kind: EntryKind::Normal, payload }
}

pub(crate) fn take(storage: &mut Storage<MemDisk>, shard: u32, change: impl FnOnce(&mut Ready)) {
    let mut ready = Ready::default();
    change(&mut ready);
    storage.take(ShardId(shard), &mut ready);
}

/// Appends entries of shard 0 until the log is full. Returns the index of the last accepted entry.
fn fill(storage: &mut Storage<MemDisk>, mut work: impl FnMut(), bytes: usize) -> u64 {
    for index in 1.. {
        work();
        take(storage, 0, |ready| ready.entries.push(entry(index, bytes)));
        if !storage.is_accepting() {
            return index - 1;
        }
    }
    unreachable!()
}

fn vote(term: u64) -> HardState {
    HardState { term: Term(term), ..HardState::default() }
}

#[test]
fn what_the_log_has_no_room_for_is_in_nobody_elses_way() {
    let (mut storage, mut work) = storage();
    let last = fill(&mut storage, &mut work, ENTRY_BYTES);
    assert!(last > 3, "{last}");
    take(&mut storage, 1, |ready| ready.hard_state = Some(vote(5)));
    assert_eq!(storage.hard_state(ShardId(1)), Some(vote(5)), "a vote of another shard");
    take(&mut storage, 0, |ready| ready.hard_state = Some(vote(6)));
    assert_eq!(storage.hard_state(ShardId(0)), None, "one of the same shard keeps its turn");

    let base = |index| Some(Base { index: LogIndex(index), term: Term(1), reset: false });
    take(&mut storage, 0, |ready| ready.base = base(last - 1));
    let first = |storage: &Storage<MemDisk>| storage.index().shard(ShardId(0)).unwrap().base().0;
    assert_eq!(first(&storage), LogIndex(last - 1), "what gives space back");
    take(&mut storage, 0, |ready| ready.base = base(last + 1));
    assert_eq!(first(&storage), LogIndex(last - 1), "not before the entry that it is about");
    let what = "the entry, the vote, what rests on the first base, and the second base";
    assert_eq!(storage.waiting().0, 4, "{what}");
}

/// Even tiny entries cannot fill the log so far that another shard's vote no longer fits.
#[test]
fn entries_leave_room_for_the_votes_of_other_shards() {
    let (mut storage, mut work) = storage();
    fill(&mut storage, &mut work, 100);
    work();
    take(&mut storage, 1, |ready| ready.hard_state = Some(vote(5)));
    assert_eq!(storage.hard_state(ShardId(1)), Some(vote(5)));
}

/// The appended position must advance even if only part of a group was appended, because the
/// records that this part replaces are freed once the log is durable up to that position.
#[test]
fn a_group_that_is_taken_in_part_counts_as_appended_so_far() {
    let (mut storage, mut work) = storage();
    work();
    storage.limits.append_group_bytes_max = ENTRY_BYTES;
    take(&mut storage, 0, |ready| {
        ready.hard_state = Some(vote(5));
        ready.entries.extend((1..100).map(|index| entry(index, ENTRY_BYTES)));
    });
    assert!(!storage.is_accepting(), "the log has no room for all of it");
    let shard = storage.index().shard(ShardId(0)).unwrap();
    assert_eq!(Some(storage.appended()), shard.runs.iter().map(|run| run.end).max());
}

#[test]
fn a_replica_is_stored_as_a_member_only_with_the_last_piece_of_its_group() {
    let recovering = vote(4).with_voting_status(VotingStatus::Returning(9));
    // The log has no room for the longer group.
    for (last, expected) in [(3, VotingStatus::Member), (100, VotingStatus::Returning(9))] {
        let (mut storage, mut work) = storage();
        work();
        storage.limits.append_group_bytes_max = ENTRY_BYTES;
        take(&mut storage, 0, |ready| ready.hard_state = Some(recovering));
        take(&mut storage, 0, |ready| {
            ready.hard_state = Some(vote(5));
            ready.entries.extend((1..=last).map(|index| entry(index, ENTRY_BYTES)));
        });
        let stored = storage.bookkeeping.hard_states[&ShardId(0)];
        assert_eq!(stored, vote(5).with_voting_status(expected));
    }
}

/// After entries are rewritten, readers can only read the new copy, so they must be notified when
/// it is durable.
#[test]
fn entries_that_are_written_again_are_announced_when_that_is_durable() {
    let (mut storage, mut work) = storage();
    take(&mut storage, 0, |ready| ready.entries.push(entry(1, 100)));
    work();
    while storage.next_synced().is_some() {}
    assert!(
        storage.write_again(ShardId(0), Again { entries: vec![entry(1, 100)], ..Again::default() })
    );
    assert!(storage.next_synced().is_none());
    work();
    let promise = storage.next_synced().unwrap();
    assert_eq!((promise.shard, promise.mark), (ShardId(0), None));
}

#[test]
fn a_log_without_reserve_reports_whether_compaction_is_waiting() {
    let (mut storage, mut work) = storage();
    let last = fill(&mut storage, &mut work, ENTRY_BYTES);
    assert_eq!(storage.blocked(), None, "entries leave the reserve free");
    for term in 1..100_000 {
        work();
        take(&mut storage, 1, |ready| ready.hard_state = Some(vote(term)));
        if storage.blocked().is_some() {
            break;
        }
    }
    assert_eq!(storage.blocked(), Some(Blocked::Votes));
    let base = Base { index: LogIndex(last - 1), term: Term(1), reset: false };
    take(&mut storage, 0, |ready| ready.base = Some(base));
    assert_eq!(storage.blocked(), Some(Blocked::Compaction));
}
