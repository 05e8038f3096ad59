//! The memory limit of a node, and the rule by which a leader admits proposals under it.
//!
//! The limit applies to the sum of
//! [`StateMachine::memory_bytes`](crate::machine::contract::StateMachine::memory_bytes) over all replicas of a node.
//! Each node derives its *headroom* (`room` in the code) from that sum and sends it to its peers
//! with every node heartbeat. A leader checks each proposal against the smallest headroom among the
//! shard's replicas. Committed entries are always applied, so replicas cannot diverge.
//!
//! The headroom lags behind the proposals in flight, and all cores of the cluster consume it
//! concurrently. Each core may therefore have only its share of the headroom outstanding. Further
//! proposals wait until the effect of the earlier ones is known. A short command may add much, so a
//! proposal counts as at least what the shard's recent entries have added.
//!
//! The second half of a core's share is for shards with a single small proposal and nothing in flight,
//! so that they do not wait for one that floods the core.
//!
//! Timers and messages run in order, so one that frees memory may wait behind one that adds some. They
//! may therefore use a *reserve* beyond the limit. Senders that still take writes can use that up, so a
//! second one is kept for *urgent* messages: those that hold up the timers of a full shard.
//!
//! A full shard still takes commands that add nothing, such as deletes, and keeps their request ids. If
//! the shard grows nevertheless, it refuses new ids too.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::limits::{
    FIRST_GROWTH_BYTES, FULL_GROWTH_BYTES_MIN, FULL_GROWTH_PARTS, GROWTH_MEMORY_ENTRIES,
    MEMORY_GROWTH_BYTES_MIN, MEMORY_RESERVES, MEMORY_SLACK_BYTES_MIN, MEMORY_SLACK_PARTS,
    SMALL_GROWTH_BYTES,
};

thread_local! {
    /// Set by a state machine that does not report its size. A special return value would not get
    /// through the machines that wrap it.
    static SIZE_IS_UNKNOWN: Cell<bool> = const { Cell::new(false) };

    /// The part of a reported size that a snapshot reads in pieces. It gets through wrappers in the same way.
    static STREAMED_BYTES: Cell<u64> = const { Cell::new(0) };

    /// `None` unless a size may be estimated, and then whether it is.
    static IS_ESTIMATED: Cell<Option<bool>> = const { Cell::new(None) };
}

/// The snapshots of states in memory that this process is taking.
static OPEN_SNAPSHOTS: AtomicU64 = AtomicU64::new(0);

/// Counts a snapshot for [`is_taking_snapshot`] until it is dropped.
pub(crate) struct SnapshotMark(());

impl SnapshotMark {
    pub(crate) fn new() -> Self {
        OPEN_SNAPSHOTS.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for SnapshotMark {
    fn drop(&mut self) {
        OPEN_SNAPSHOTS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A limit on the memory of a node's state machines. Clones share the limit and the usage.
///
/// While a node is at or above its limit, the leaders of its shards refuse proposals that [add
/// data](crate::machine::contract::StateMachine::memory_growth) with
/// `ProposeError::OutOfMemory`.
#[derive(Clone, Debug, Default)]
pub struct MemoryLimit(Arc<Counters>);

#[derive(Debug, Default)]
struct Counters {
    limit: AtomicU64,
    /// The size that the replicas report, without their outboxes.
    used: AtomicU64,
    outboxes: AtomicU64,
    /// The room that a derived limit keeps for the copies of a snapshot on each core.
    copies: AtomicU64,
    /// Whether the node has chosen the limit itself, and measures its process.
    is_derived: AtomicBool,
    /// The usage according to that measurement.
    measured: AtomicU64,
    /// Whether a state machine in memory has not reported its whole size.
    has_unknown_size: AtomicBool,
    /// The highest usage since [`MemoryLimit::take_peak_bytes`] was last called.
    peak: AtomicU64,
    /// The estimated growth from entries that the node has not replayed since it started.
    unreplayed: AtomicU64,
}

impl MemoryLimit {
    /// Creates a limit of `bytes`. With 0, usage is counted but not limited.
    #[must_use]
    pub fn new(bytes: u64) -> Self {
        Self(Arc::new(Counters { limit: bytes.into(), ..Counters::default() }))
    }

    fn measured_bytes(&self) -> u64 {
        if !is_derived(self) {
            return 0;
        }
        let copies = self.0.copies.load(Ordering::Relaxed);
        self.0.measured.load(Ordering::Relaxed).max(reported_bytes(self).saturating_add(copies))
    }

    /// Returns the limit in bytes, or 0 if there is none.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.limit.load(Ordering::Relaxed)
    }

    /// Changes the limit, also while the node runs. 0 removes it.
    pub fn set_bytes(&self, bytes: u64) {
        self.0.is_derived.store(false, Ordering::Relaxed);
        self.0.limit.store(bytes, Ordering::Relaxed);
    }

    /// Returns the memory usage of the node's shards in bytes: what their machines report, and their
    /// timers, request ids, messages, events and kept replies in memory. Under a node's default limit,
    /// the usage includes room for snapshots, and is higher if the process has less room left.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        reported_bytes(self).max(self.measured_bytes())
    }

    /// Returns the highest usage since the previous call on any clone, and starts a new
    /// measurement.
    #[must_use]
    pub fn take_peak_bytes(&self) -> u64 {
        self.0.peak.swap(0, Ordering::Relaxed).max(self.used_bytes())
    }
}

/// Returns the result of `size`, and the part of it that is [streamed].
pub fn with_streamed<T>(size: impl FnOnce() -> T) -> (T, u64) {
    STREAMED_BYTES.set(0);
    (size(), STREAMED_BYTES.get())
}

/// Returns the result of `size`, and whether it is [an estimate](may_estimate).
#[inline]
pub fn roughly<T>(size: impl FnOnce() -> T) -> (T, bool) {
    let outer = IS_ESTIMATED.replace(Some(false));
    (size(), IS_ESTIMATED.replace(outer) == Some(true))
}

/// Returns true if the size that is being reported may be tens of KiB too high. It then counts as an estimate.
#[inline]
#[must_use]
pub fn may_estimate() -> bool {
    IS_ESTIMATED.update(|is_estimated| is_estimated.map(|_| true));
    IS_ESTIMATED.get().is_some()
}

/// Records that one contribution to the memory usage has changed from `before` to `after`
/// bytes.
pub fn record(limit: &MemoryLimit, before: u64, after: u64) {
    if before != after {
        let used = limit.0.used.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
        // A peak is always followed by a decrease, so it is enough to record the peak here.
        if after < before {
            limit.0.peak.fetch_max(used, Ordering::Relaxed);
        }
    }
}

/// Like [`record`], for the room that a core's next snapshot needs.
pub fn record_copies(limit: &MemoryLimit, before: u64, after: u64) {
    if before != after {
        limit.0.copies.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
    }
}

/// Like [`record`], for outboxes. They count as used, but take no room from messages.
pub fn record_outboxes(limit: &MemoryLimit, before: u64, after: u64) {
    if before != after {
        limit.0.outboxes.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
    }
}

/// Records that a state machine in memory has not reported its whole size.
pub fn record_unknown_size(limit: &MemoryLimit) {
    limit.0.has_unknown_size.store(true, Ordering::Relaxed);
}

/// Returns an estimate of the usage that the replay of the logs will add.
pub fn unreplayed(limit: &MemoryLimit) -> u64 {
    limit.0.unreplayed.load(Ordering::Relaxed)
}

/// Records that a part of [`unreplayed`] has changed from `before` to `after`.
pub fn record_unreplayed(limit: &MemoryLimit, before: u64, after: u64) {
    limit.0.unreplayed.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
}

/// Returns what may still be added, or `None` without a limit.
pub fn room(limit: &MemoryLimit) -> Option<Headroom> {
    let max = Some(limit.bytes()).filter(|max| *max > 0)?;
    // The measurement includes the outboxes too.
    let measured = limit.measured_bytes().saturating_sub(limit.0.outboxes.load(Ordering::Relaxed));
    let used = limit.0.used.load(Ordering::Relaxed).max(measured);
    let slack = (max / MEMORY_SLACK_PARTS).max(max.min(MEMORY_SLACK_BYTES_MIN));
    let bytes = match max.saturating_sub(used) {
        0 => 0,
        left => left.saturating_add(slack),
    };
    let reserves = MEMORY_RESERVES.map(|(parts, least)| {
        let most = max.saturating_add((max / parts).max(least));
        most.saturating_sub(used).saturating_sub(bytes)
    });
    Some(Headroom { bytes, reserves })
}

/// The copies that a snapshot makes of a machine's fields: their encoding, and its decoded check.
pub const SNAPSHOT_COPIES: u64 = 2;

/// Returns true while a snapshot in this process may hold such copies.
#[must_use]
pub fn is_taking_snapshot() -> bool {
    OPEN_SNAPSHOTS.load(Ordering::Relaxed) > 0
}

/// Returns `bytes`, and notes that a snapshot does not copy this part of a reported size.
#[inline]
#[must_use]
pub fn streamed(bytes: u64) -> u64 {
    STREAMED_BYTES.set(STREAMED_BYTES.get().wrapping_add(bytes));
    bytes
}

/// Creates the default limit of a node that [measures](set_measured_bytes) its process.
#[must_use]
pub fn derived_limit(bytes: u64) -> MemoryLimit {
    let limit = MemoryLimit::new(bytes);
    limit.0.is_derived.store(true, Ordering::Relaxed);
    limit
}

/// Returns true for a [derived](derived_limit) limit that has not been changed.
#[must_use]
pub fn is_derived(limit: &MemoryLimit) -> bool {
    limit.0.is_derived.load(Ordering::Relaxed)
}

/// Sets the least usage of a derived limit, whatever the state machines report.
pub fn set_measured_bytes(limit: &MemoryLimit, bytes: u64) {
    limit.0.measured.store(bytes, Ordering::Relaxed);
}

/// Like [`MemoryLimit::used_bytes`], without regard to the process.
#[must_use]
pub fn reported_bytes(limit: &MemoryLimit) -> u64 {
    let outboxes = limit.0.outboxes.load(Ordering::Relaxed);
    limit.0.used.load(Ordering::Relaxed).saturating_add(outboxes)
}

/// Returns true once a state machine in memory has had an [unknown size](unknown_size).
#[must_use]
pub fn has_unknown_size(limit: &MemoryLimit) -> bool {
    limit.0.has_unknown_size.load(Ordering::Relaxed)
}

/// Returns the size that is counted for a state machine that does not report one.
#[must_use]
pub fn unknown_size() -> u64 {
    SIZE_IS_UNKNOWN.set(true);
    0
}

/// Returns the result of `size`, and whether it includes an [unknown size](unknown_size).
#[inline]
pub fn measure<T>(size: impl FnOnce() -> T) -> (T, bool) {
    let outer = SIZE_IS_UNKNOWN.replace(false);
    (size(), SIZE_IS_UNKNOWN.replace(outer))
}

/// The memory that a node's state machines may still add.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Headroom {
    /// Below the limit this includes some slack, so that usage can reach the limit at full speed and
    /// with proposals of any usual size.
    pub bytes: u64,
    /// The further bytes for timers and messages, and for urgent messages.
    pub reserves: [u64; 2],
}

/// The memory of a state machine, and how much its recent entries have added.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Without its outbox.
    pub bytes: u64,
    /// The size of its outbox.
    pub outbox: u64,
    /// The part of its memory that a snapshot copies.
    pub copied: u64,
    /// Whether it is going to be measured again, because it has reported an estimate.
    pub awaits_correction: bool,
    applied: u64,
    /// The growth that a proposal counts as, unless it has more or none.
    pub per_entry: u64,
    /// The lowest size since this replica has led a full shard.
    pub lowest_when_full: Option<u64>,
}

impl Size {
    /// The size of a machine that has not been measured yet.
    pub const NEW: Self = Self {
        bytes: 0,
        outbox: 0,
        copied: 0,
        awaits_correction: false,
        applied: 0,
        per_entry: FIRST_GROWTH_BYTES,
        lowest_when_full: None,
    };

    /// Records the sizes after the entry `applied`. The estimate rises at once, and falls gradually.
    pub fn update(&mut self, bytes: u64, outbox: u64, applied: u64) {
        let entries = applied.saturating_sub(self.applied);
        let added = bytes.saturating_sub(self.bytes) + outbox.saturating_sub(self.outbox);
        if let Some(growth) = added.checked_div(entries) {
            let earlier = self.per_entry.saturating_mul(GROWTH_MEMORY_ENTRIES);
            self.per_entry = growth.max(earlier / entries.saturating_add(GROWTH_MEMORY_ENTRIES));
        }
        (self.bytes, self.outbox, self.applied) = (bytes, outbox, applied);
    }

    /// Returns how a leader counts the request ids of its next proposals.
    pub fn fullness(&mut self, is_full: bool) -> Fullness {
        if !is_full {
            self.lowest_when_full = None;
            return Fullness::HasRoom;
        }
        let lowest = self.lowest_when_full.map_or(self.bytes, |lowest| lowest.min(self.bytes));
        self.lowest_when_full = Some(lowest);
        let has_grown = self.bytes - lowest > FULL_GROWTH_BYTES_MIN.max(lowest / FULL_GROWTH_PARTS);
        if has_grown { Fullness::FullAndGrowing } else { Fullness::Full }
    }
}

/// Decides what a request id means for the growth of its command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fullness {
    /// The id is not looked up.
    HasRoom,
    /// A repeated request adds nothing, so it still gets its first result.
    Full,
    /// In addition, a new id counts even if its command adds nothing.
    FullAndGrowing,
}

/// The memory that proposals will add.
#[derive(Clone, Copy, Debug, Default)]
pub struct Growth {
    /// As the state machine states it. Only this can cause a refusal, since an estimate would not
    /// change while all proposals are refused.
    pub stated: u64,
    /// The further growth that recent entries suggest.
    pub surplus: u64,
}

impl Growth {
    /// Returns that of a proposal to a machine whose recent entries have added `per_entry`.
    pub fn new(stated: u64, per_entry: u64) -> Self {
        Self { stated, surplus: if stated == 0 { 0 } else { per_entry.saturating_sub(stated) } }
    }

    /// Returns the sum of both growths.
    pub fn plus(self, other: Self) -> Self {
        Self {
            stated: self.stated.saturating_add(other.stated),
            surplus: self.surplus.saturating_add(other.surplus),
        }
    }

    /// Returns the stated growth plus the surplus.
    pub fn expected(self) -> u64 {
        self.stated.saturating_add(self.surplus)
    }
}

/// The admission decision for a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Append the proposal to the log.
    Admit,
    /// Decide again when the effect of earlier proposals is known.
    Wait,
    /// Refuse the proposal for lack of memory.
    Refuse,
}

/// The memory growth that one core may still admit for a shard's replicas.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// The smallest headroom among the replicas.
    room: u64,
    /// This core's share of the headroom.
    share: u64,
    /// Growth that this core has admitted and that the headroom may not reflect yet.
    outstanding: u64,
    /// Whether some of that belongs to the shard whose turn it is.
    pub has_admitted: bool,
}

impl Budget {
    /// Creates the budget of one of the `cores` cores of a cluster.
    pub fn new(room: u64, cores: u64, outstanding: u64) -> Self {
        Self { room, share: room.div_ceil(cores.max(1)), outstanding, has_admitted: false }
    }

    /// Returns the growth up to which a batch of proposals is certain to be admitted as a whole.
    pub fn available(&self) -> u64 {
        self.share.div_ceil(2).saturating_sub(self.outstanding)
    }

    /// Returns the memory that is left, and the growth after which further commands must wait. The command that
    /// reaches this growth may exceed it.
    pub fn room_and_allowance(&self) -> (u64, u64) {
        let may_try_one = !self.has_admitted && self.outstanding < self.share;
        // Without room, commands that add data are refused, and the others need not wait.
        let allowance = if self.room == 0 { u64::MAX } else { self.available() };
        (self.room, allowance.max(may_try_one.into()))
    }

    /// Counts the [surplus](Growth::surplus) of a proposal that was admitted.
    pub fn expect_more(&mut self, surplus: u64) {
        self.outstanding = self.outstanding.saturating_add(surplus);
    }

    /// Makes all proposals that add data wait.
    pub fn exhaust(&mut self) {
        self.outstanding = u64::MAX;
    }

    /// Decides about a proposal that adds at most `growth` bytes, and counts it if it is admitted.
    pub fn decide(&mut self, growth: u64) -> Verdict {
        let is_modest = growth <= SMALL_GROWTH_BYTES && !self.has_admitted;
        if growth == 0 {
            Verdict::Admit
        } else if self.outstanding == u64::MAX {
            // The budget was marked as exhausted because the state machine is behind. Wait rather
            // than refuse, since the proposal may turn out to be a retry that adds nothing.
            Verdict::Wait
        } else if growth > self.room.min(self.share.max(MEMORY_GROWTH_BYTES_MIN)) {
            Verdict::Refuse
        } else if self.outstanding >= if is_modest { self.share } else { self.share.div_ceil(2) } {
            Verdict::Wait
        } else {
            self.has_admitted = true;
            self.outstanding = self.outstanding.saturating_add(growth);
            Verdict::Admit
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_peak_between_two_readings_is_reported_once() {
        let limit = MemoryLimit::new(0);
        record(&limit, 0, 900);
        record(&limit, 900, 100);
        assert_eq!([limit.take_peak_bytes(), limit.take_peak_bytes()], [900, 100]);
    }

    #[test]
    fn the_estimate_follows_large_entries_at_once_and_small_ones_gradually() {
        let mut size = Size::NEW;
        let estimates =
            [(2 * MIB, 2), (3 * MIB, 2), (3 * MIB, 18), (4 * MIB, 18 + MIB)].map(|it| {
                size.update(it.0, 0, it.1);
                size.per_entry
            });
        assert_eq!(estimates, [MIB, MIB, MIB / 2, 7]);
    }

    #[test]
    fn there_is_room_until_the_limit_is_reached() {
        let limit = MemoryLimit::new(160 * MIB);
        let room = || super::room(&limit).map(|it| (it.bytes, it.reserves));
        assert_eq!(room(), Some((170 * MIB, [10 * MIB, 22 * MIB])));
        record(&limit, 0, 160 * MIB - 1);
        assert_eq!(room(), Some((10 * MIB + 1, [10 * MIB, 22 * MIB])));
        record(&limit.clone(), 0, 1);
        assert_eq!(room(), Some((0, [20 * MIB, 32 * MIB])));
        record(&limit, 0, 21 * MIB);
        assert_eq!(room(), Some((0, [0, 11 * MIB])));
        record(&limit, 121 * MIB, 0);
        assert_eq!(limit.used_bytes(), 60 * MIB);
        limit.set_bytes(0);
        assert_eq!(super::room(&limit), None);
    }

    #[test]
    fn outboxes_count_as_used_and_leave_the_room_to_messages() {
        let limit = MemoryLimit::new(160 * MIB);
        let room = super::room(&limit);
        record_outboxes(&limit, 0, 200 * MIB);
        assert_eq!((limit.used_bytes(), super::room(&limit)), (200 * MIB, room));
    }

    #[test]
    fn the_process_counts_until_the_program_sets_a_limit() {
        let limit = derived_limit(MIB);
        record(&limit, 0, 100);
        set_measured_bytes(&limit, MIB);
        assert_eq!(
            (limit.used_bytes(), super::room(&limit).map(|room| room.bytes)),
            (MIB, Some(0))
        );
        limit.set_bytes(MIB);
        assert_eq!(limit.used_bytes(), 100);
    }

    #[test]
    fn only_a_derived_limit_keeps_room_for_the_copies_of_a_snapshot() {
        for (limit, used) in [(derived_limit(300), 300), (MemoryLimit::new(300), 100)] {
            record(&limit, 0, 100);
            record_copies(&limit, 0, 200);
            assert_eq!(limit.used_bytes(), used);
        }
    }

    #[test]
    fn new_ids_count_once_a_full_shard_keeps_growing() {
        use Fullness::{Full, FullAndGrowing, HasRoom};
        let mut size = Size::NEW;
        let steps = [(640, true), (650, true), (320, true), (326, true), (326, false), (330, true)];
        let found = steps.map(|(mib, is_full)| {
            size.bytes = mib * MIB;
            size.fullness(is_full)
        });
        assert_eq!(found, [Full, Full, Full, FullAndGrowing, HasRoom, Full]);
    }

    #[test]
    fn without_room_only_proposals_that_add_nothing_are_admitted() {
        let mut budget = Budget::new(0, 3, 100);
        assert_eq!([0, 1].map(|growth| budget.decide(growth)), [Verdict::Admit, Verdict::Refuse]);
    }

    #[test]
    fn proposals_beyond_half_the_share_of_a_core_wait() {
        let mut budget = Budget::new(60, 3, 2);
        assert_eq!(budget.available(), 8);
        let verdicts = [7, 61, 20, 1, 0].map(|growth| budget.decide(growth));
        use Verdict::{Admit, Refuse, Wait};
        assert_eq!(verdicts, [Admit, Refuse, Admit, Wait, Admit]);
    }

    #[test]
    fn the_other_half_is_for_one_small_proposal_of_each_shard() {
        use Verdict::{Admit, Wait};
        let mut budget = Budget::new(8 * MIB, 1, 4 * MIB);
        assert_eq!([MIB, 100, 100].map(|growth| budget.decide(growth)), [Wait, Admit, Wait]);
        assert_eq!(Budget::new(8 * MIB, 1, 8 * MIB).decide(100), Wait);
    }

    #[test]
    fn nothing_is_refused_while_the_state_is_not_current() {
        let mut budget = Budget::new(0, 3, 0);
        budget.exhaust();
        assert_eq!([0, 1].map(|growth| budget.decide(growth)), [Verdict::Admit, Verdict::Wait]);
    }

    #[test]
    fn a_huge_proposal_must_fit_the_share_of_its_core() {
        let decide = |growth| Budget::new(300 * MIB, 3, 0).decide(growth);
        assert_eq!([100 * MIB, 101 * MIB].map(decide), [Verdict::Admit, Verdict::Refuse]);
    }
}
