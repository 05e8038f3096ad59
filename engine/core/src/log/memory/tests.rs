//! Tests of the memory budget, against a list of all entries.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const A: ShardId = ShardId(1);
const B: ShardId = ShardId(2);
const FAR: Lsn = Lsn(u64::MAX);

fn evictions(memory: &mut Memory, durable: Lsn) -> Vec<(u32, u64)> {
    std::iter::from_fn(|| memory.next_eviction(durable, |_| LogIndex(u64::MAX)))
        .map(|e| (e.shard.0, e.up_to.0))
        .collect()
}

fn big(count: usize) -> Vec<usize> {
    vec![100 << 10; count]
}

#[test]
fn unneeded_entries_leave_in_order_down_to_a_tail() {
    let mut memory = Memory::new(MEMORY_TAIL_PARTS * (100 << 10));
    memory.admit(A, LogIndex(1), big(2), Lsn(10));
    memory.admit(B, LogIndex(1), big(1), Lsn(20));
    memory.admit(A, LogIndex(3), big(1), Lsn(30));
    let mut next = |durable, done_by_a| {
        let done = |shard| LogIndex(if shard == A { done_by_a } else { 9 });
        memory.next_unneeded(durable, done).map(|gone| (gone.shard, gone.up_to.0))
    };
    assert_eq!(next(Lsn(9), 9), None, "not durable");
    assert_eq!(next(FAR, 1), Some((A, 1)));
    assert_eq!(next(FAR, 1), None, "A needs one, and B does not overtake it");
    assert_eq!([next(FAR, 2), next(FAR, 2)], [Some((A, 2)), Some((B, 1))]);
    assert_eq!(next(FAR, 9), None, "the tail stays");
    assert_eq!(memory.bytes(), 100 << 10);
}

#[test]
fn the_oldest_leaves_first_whichever_shard_it_belongs_to() {
    let mut memory = Memory::new(300 << 10);
    memory.admit(A, LogIndex(1), big(1), Lsn(10));
    memory.admit(B, LogIndex(1), big(2), Lsn(20));
    memory.admit(A, LogIndex(2), big(1), Lsn(30));
    assert_eq!(evictions(&mut memory, FAR), [(1, 1)]);
    memory.admit(A, LogIndex(3), big(1), Lsn(40));
    assert_eq!(evictions(&mut memory, FAR), [(2, 2)]);
    assert_eq!(memory.bytes(), 200 << 10);
    assert_eq!((memory.first(A), memory.first(B)), (Some(LogIndex(2)), None));
}

#[test]
fn what_is_not_durable_stays_and_so_does_all_behind_it() {
    let mut memory = Memory::new(0);
    memory.admit(A, LogIndex(1), big(1), Lsn(10));
    memory.admit(B, LogIndex(1), big(1), Lsn(20));
    assert_eq!(evictions(&mut memory, Lsn(9)), []);
    assert_eq!(evictions(&mut memory, Lsn(19)), [(1, 1)]);
    assert_eq!(evictions(&mut memory, Lsn(20)), [(2, 1)]);
    assert_eq!(memory.bytes(), 0);
}

/// Evicting a truncated group must not evict the entries that replaced its tail.
#[test]
fn a_group_that_was_cut_evicts_only_what_is_left_of_it() {
    let mut memory = Memory::new(0);
    memory.admit(A, LogIndex(1), big(4), Lsn(10));
    memory.admit(A, LogIndex(3), big(2), Lsn(20));
    assert_eq!(memory.bytes(), 400 << 10);
    assert_eq!(evictions(&mut memory, Lsn(10)), [(1, 2)]);
    memory.reset(A);
    assert_eq!(evictions(&mut memory, FAR), []);
    assert_eq!((memory.bytes(), memory.order.front, memory.shards.len()), (0, NONE, 0));
}

#[test]
fn what_is_in_use_stays_and_newer_entries_of_others_leave() {
    let mut memory = Memory::new(0);
    memory.admit(A, LogIndex(1), big(4), Lsn(10));
    memory.admit(A, LogIndex(5), big(1), Lsn(20));
    memory.admit(B, LogIndex(1), big(1), Lsn(30));
    let use_from = |shard| if shard == A { LogIndex(2) } else { LogIndex(9) };
    let evicted = std::iter::from_fn(|| memory.next_eviction(FAR, use_from));
    let evicted: Vec<_> = evicted.map(|e| (e.shard, e.up_to.0)).collect();
    assert_eq!(evicted, [(A, 2), (B, 1)]);
    assert_eq!((memory.bytes(), memory.first(A)), (300 << 10, Some(LogIndex(3))));
    assert_eq!(
        evictions(&mut memory, FAR),
        [(1, 4), (1, 5)],
        "what is left of the group, and the next"
    );
}

#[test]
fn small_groups_of_one_shard_join() {
    let mut memory = Memory::new(0);
    for index in 1..=10_000 {
        memory.admit(A, LogIndex(index), [100], Lsn(index));
    }
    assert_eq!(evictions(&mut memory.clone(), FAR).len(), 16);
    memory.admit(B, LogIndex(1), [100], Lsn(10_001));
    memory.admit(A, LogIndex(10_001), [100], Lsn(10_002));
    assert_eq!(evictions(&mut memory, FAR).last(), Some(&(1, 10_001)));
}

#[derive(Clone, Debug)]
enum Op {
    Admit { shard: u32, back: u64, gap: bool, costs: Vec<usize> },
    Truncate { shard: u32, back: u64 },
    Compact { shard: u32, forth: u64 },
    Reset { shard: u32 },
    Durable,
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let costs =
        prop::collection::vec(prop_oneof![Just(0usize), 64..200usize, 1000..90_000usize], 0..8);
    let op = prop_oneof![
        8 => (0..4u32, 0..6u64, prop::bool::weighted(0.05), costs).prop_map(
            |(shard, back, gap, costs)| Op::Admit { shard, back: back.saturating_sub(3), gap, costs }
        ),
        1 => (0..4u32, 0..20u64).prop_map(|(shard, back)| Op::Truncate { shard, back }),
        1 => (0..4u32, 0..20u64).prop_map(|(shard, forth)| Op::Compact { shard, forth }),
        1 => (0..4u32).prop_map(|shard| Op::Reset { shard }),
        3 => Just(Op::Durable),
    ];
    prop::collection::vec(op, 1..120)
}

proptest! {
    /// The byte count matches a model that lists all entries, and never exceeds the budget plus the
    /// entries that cannot be evicted.
    #[test]
    fn bytes_are_those_of_the_entries_in_memory(
        ops in ops(),
        budget in 0u64..300_000,
        in_use in prop::option::of((0..4u32, 0..30u64)),
    ) {
        let evictable = |shard: ShardId| match in_use {
            Some((user, up_to)) if user == shard.0 => LogIndex(up_to),
            _ => LogIndex(u64::MAX),
        };
        let mut memory = Memory::new(budget);
        // Per shard, maps each entry's index to its memory cost and end position in the log.
        let mut model: BTreeMap<u32, BTreeMap<u64, (u64, u64)>> = BTreeMap::new();
        let (mut end, mut durable) = (0u64, 0u64);
        for op in ops {
            match op {
                Op::Admit { shard, back, gap, costs } => {
                    let entries = model.entry(shard).or_default();
                    let next = entries.keys().next_back().map_or(1, |last| last + 1);
                    let first = if gap { next + 5 } else { next.saturating_sub(back).max(1) };
                    drop(entries.split_off(&first));
                    if entries.keys().next_back().is_some_and(|last| last + 1 != first) {
                        entries.clear();
                    }
                    end += 10;
                    for (cost, index) in costs.iter().zip(first..) {
                        entries.insert(index, (*cost as u64, end));
                    }
                    memory.admit(ShardId(shard), LogIndex(first), costs, Lsn(end));
                }
                Op::Truncate { shard, back } => {
                    let entries = model.entry(shard).or_default();
                    let next = entries.keys().next_back().map_or(1, |last| last + 1);
                    let from = next.saturating_sub(back).max(1);
                    drop(entries.split_off(&from));
                    memory.truncate_from(ShardId(shard), LogIndex(from));
                }
                Op::Compact { shard, forth } => {
                    let entries = model.entry(shard).or_default();
                    let to = entries.keys().next().map_or(1, |first| first + forth);
                    *entries = entries.split_off(&(to + 1));
                    memory.compact_to(ShardId(shard), LogIndex(to));
                }
                Op::Reset { shard } => {
                    model.remove(&shard);
                    memory.reset(ShardId(shard));
                }
                Op::Durable => durable = end,
            }
            let mut oldest_end = 0;
            while let Some(eviction) = memory.next_eviction(Lsn(durable), evictable) {
                let entries = model.get_mut(&eviction.shard.0).unwrap();
                let rest = entries.split_off(&(eviction.up_to.0 + 1));
                let gone = std::mem::replace(entries, rest);
                prop_assert_eq!(gone.values().map(|(cost, _)| cost).sum::<u64>(), eviction.bytes);
                for (_, group_end) in gone.values() {
                    prop_assert!(*group_end <= durable, "only what is durable leaves");
                }
                let last_end = gone.values().next_back().map_or(0, |(_, end)| *end);
                prop_assert!(last_end >= oldest_end, "in the order of the log");
                oldest_end = last_end;
            }
            let held: u64 = model.values().flat_map(|e| e.values()).map(|(cost, _)| cost).sum();
            prop_assert_eq!(memory.bytes(), held);
            for (shard, entries) in &model {
                let first = entries.keys().next().map(|first| LogIndex(*first));
                prop_assert_eq!(memory.first(ShardId(*shard)), first);
            }
            let all = model.iter().flat_map(|(shard, entries)| {
                let up_to = evictable(ShardId(*shard));
                entries.iter().map(move |(at, (cost, end))| (*at > up_to.0, *cost, *end))
            });
            let stays = all.filter(|(used, _, end)| *used || *end > durable);
            let volatile: u64 = stays.map(|(_, cost, _)| cost).sum();
            let most = budget + volatile + if volatile > 0 { MEMORY_GROUP_BYTES_MAX } else { 0 };
            prop_assert!(held <= most, "{} of {}", held, most);
        }
    }
}
