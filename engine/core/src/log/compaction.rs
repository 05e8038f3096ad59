//! Compaction policy: decides which shards to compact, snapshot or rewrite at the head of the log,
//! and which segments to free.
//!
//! # Levels
//! The pressure level is derived from two ratios, and the higher result applies. The *target* is
//! the expected size of the log: the sum over all shards of the allowed growth between two
//! snapshots and the log retained before a snapshot. It is at least [`LOG_SEGMENTS_TARGET_MIN`]
//! segments and at most half of the budget.
//!
//! | level | log / target | log, snapshots and the next one / budget | log is retained for | data that pins the oldest segment |
//! |---|---|---|---|---|
//! | Normal | up to 1 | | snapshots, `keep_log_bytes`, followers | is left alone |
//! | Compact | above 1 | | snapshots, followers | is snapshotted; is rewritten if it fills at most 1/8 of the segment |
//! | Snapshot | above 2 | 3/4 | snapshots | is snapshotted; is rewritten if it fills at most 1/2 of the segment, or at most 1/2 of the log is live |
//! | Refuse | | 1 | snapshots | the same; the caller rejects proposals and entries |
//!
//! While a follower [catches up](Pin::catching_up) from a snapshot, the first ratio raises the
//! level to Compact at most. Only the budget can therefore remove entries that such a follower
//! needs.
//!
//! A reserve above the budget covers the writes that continue at the last level: votes,
//! truncations, bases and rewrites. The largest possible next snapshot is counted as if it already
//! existed, because the snapshot that frees the log needs space itself.
//!
//! # The oldest segment
//! Segments are freed oldest first, so all work concentrates on the oldest one. A segment is *free*
//! when it holds no live record of any shard: no entry above the shard's base, and neither its
//! newest hard state nor its newest base.
//!
//! 1. Free segments are trimmed once all records that supersede their contents are durable.
//! 2. Shards with runs in the oldest segments are compacted as far as the level allows, if that
//!    removes at least one whole run. This only takes a base, which is one small record.
//! 3. Entries that remain in the oldest segment are of two kinds: entries that a snapshot would
//!    release (applied, and newer than the last snapshot) and entries that it would not (not
//!    applied, or no snapshot is possible now). If few entries remain, they are rewritten, unless
//!    the log cannot get another segment and has no room for them. Otherwise the shards with the
//!    most entries of the first kind are snapshotted, and the segment waits for those snapshots. If
//!    there are no such entries, the rest is rewritten according to the table.
//!
//! # Termination
//! Every action makes irreversible progress: base and snapshot indexes only grow, rewritten records
//! leave the oldest segment permanently, and the current segment is never emptied. The rewritten
//! bytes are bounded by the newly written bytes plus a one-time allowance of the log's target: see
//! [`Compactor::credit`]. Compaction of an idle log therefore stops, even if no more space can be
//! freed.

use std::cmp::Reverse;
use std::time::Duration;

use coracle_base::{LogIndex, ShardId};
use coracle_wal::limits::BLOCK_BYTES;
use coracle_wal::{Lsn, sometimes};

use crate::limits::{
    COMPACTION_ACTIONS_MAX, COMPACTION_REPLICAS_PER_ACTION, COMPACTION_RESERVE_SEGMENTS,
    COMPACTION_SEGMENTS_AHEAD, LOG_SEGMENTS_TARGET_MIN, REWRITE_BYTES_MAX, REWRITE_RECORD_BYTES,
};
use crate::log::index::{Index, ShardIndex};
use crate::log::runs::Run;

/// A segment that holds records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// Position of the first batch that holds records.
    pub start: Lsn,
    /// Position of the end of the last record.
    pub end: Lsn,
    /// Size of the segment file.
    pub bytes: u64,
}

/// A follower's request to retain log entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pin {
    /// The first entry that the follower needs.
    pub index: LogIndex,
    /// Expiry time of the pin, on the clock of [`Situation::now`].
    pub until: Duration,
}

impl Pin {
    /// Creates a pin for a follower that catches up from a snapshot. The pin lasts for as long as
    /// the disk budget allows.
    #[must_use]
    pub fn catching_up(index: LogIndex) -> Self {
        Self { index, until: Duration::MAX }
    }
}

/// The state of a replica, as far as compaction needs it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardState {
    /// Index of the last entry applied to the state machine.
    pub applied: LogIndex,
    /// Index of the newest durable snapshot.
    pub snapshot: LogIndex,
    /// Size of the newest durable snapshot; 0 if there is none.
    pub snapshot_bytes: u64,
    /// Estimated size of the next snapshot, assuming that the state has grown as much as the log
    /// since the last snapshot. 0 if the replica takes no snapshots.
    pub next_snapshot_bytes: u64,
    /// Whether a snapshot is due because of log growth, age or an explicit request.
    pub snapshot_due: bool,
    /// Whether a snapshot is in progress.
    pub snapshot_running: bool,
    /// Whether a snapshot can be started: none is running and none has failed recently.
    pub snapshot_possible: bool,
    /// Followers that still need log entries.
    pub pins: Vec<Pin>,
    /// Whether an [`Action::Rewrite`] of this shard is in progress.
    pub rewriting: bool,
    /// Whether the replica is unusable. If so, its entries may be dropped, but its hard state and
    /// its base (the record of where its log starts) are kept.
    pub given_up: bool,
}

/// The states of all replicas of a core.
///
/// This is an array rather than a tree so that, with thousands of replicas, it is one large
/// allocation that is returned to the system as a whole.
#[derive(Clone, Debug, Default)]
pub struct ShardStates(Vec<(ShardId, ShardState)>);

impl ShardStates {
    /// Returns the state of the replica of `shard`.
    #[must_use]
    pub fn get(&self, shard: ShardId) -> Option<&ShardState> {
        // The ids of fixed shards are contiguous.
        let guess = shard.0.wrapping_sub(self.0.first()?.0.0) as usize;
        let at = match self.0.get(guess) {
            Some((id, _)) if *id == shard => guess,
            _ => self.0.binary_search_by_key(&shard, |(id, _)| *id).ok()?,
        };
        Some(&self.0[at].1)
    }

    /// Returns the maximum number of actions in one decision.
    fn actions_max(&self) -> usize {
        COMPACTION_ACTIONS_MAX.max(self.0.len() / COMPACTION_REPLICAS_PER_ACTION)
    }

    /// Returns how many snapshots may be queued. Each leads to a second action, its compaction.
    pub(crate) fn queued_snapshots_max(&self) -> usize {
        self.0.len() / COMPACTION_REPLICAS_PER_ACTION / 2
    }

    /// Returns whether any shard has a follower that catches up from a snapshot.
    fn is_any_catching_up(&self) -> bool {
        self.0.iter().flat_map(|(_, state)| &state.pins).any(|pin| pin.until == Duration::MAX)
    }

    /// Returns the space to reserve for snapshots: the largest possible next snapshot, plus the
    /// unwritten part of the snapshot in progress. That snapshot belongs to shard `running`, and
    /// `written` bytes of it exist.
    ///
    /// Both count because the next snapshot starts as soon as the running one finishes, and
    /// deleting the superseded snapshot may free less space than the running one took.
    #[must_use]
    pub fn next_snapshot_bytes(&self, running: Option<ShardId>, written: u64) -> u64 {
        let (mut rest, mut next) = (0, 0);
        for (shard, state) in &self.0 {
            let bytes = state.next_snapshot_bytes;
            if running == Some(*shard) {
                rest = bytes.saturating_sub(written);
            } else {
                next = bytes.max(next);
            }
        }
        next.saturating_add(rest)
    }
}

impl FromIterator<(ShardId, ShardState)> for ShardStates {
    fn from_iter<I: IntoIterator<Item = (ShardId, ShardState)>>(states: I) -> Self {
        let mut states: Vec<_> = states.into_iter().collect();
        states.sort_by_key(|(shard, _)| *shard);
        Self(states)
    }
}

/// The disk budget of a core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Size of new segments.
    pub segment_bytes: u64,
    /// Limit for segments with records plus snapshots, including the next snapshot. Writes are
    /// rejected once it is reached.
    pub bytes: u64,
    /// Additional space for the work that continues while writes are rejected.
    pub reserve_bytes: u64,
    /// Allowed growth of a shard's log between two snapshots, unless the snapshots are larger than
    /// this.
    pub snapshot_log_bytes: u64,
    /// Bytes of a shard's log that are retained before its newest snapshot.
    pub keep_log_bytes: u64,
}

impl Budget {
    /// Derives the budget from a directory's `disk_bytes_max` (0: unlimited), which must also hold
    /// `spares` empty, preallocated segments.
    #[must_use]
    pub fn new(
        disk_bytes_max: u64,
        segment_bytes: u64,
        spares: usize,
        snapshot_log_bytes: u64,
        keep_log_bytes: u64,
    ) -> Self {
        let reserve_bytes = COMPACTION_RESERVE_SEGMENTS * segment_bytes;
        let bytes = match disk_bytes_max {
            0 => u64::MAX - reserve_bytes,
            max => max
                .saturating_sub(spares as u64 * segment_bytes)
                .saturating_sub(reserve_bytes)
                .max(COMPACTION_RESERVE_SEGMENTS * segment_bytes),
        };
        Self { segment_bytes, bytes, reserve_bytes, snapshot_log_bytes, keep_log_bytes }
    }
}

/// The inputs of a compaction decision.
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    /// The current time, on the same clock as the pins.
    pub now: Duration,
    /// The disk budget.
    pub budget: &'a Budget,
    /// Segments with records, oldest first, the current one last.
    pub segments: &'a [Segment],
    /// Total size of snapshots, including those in progress.
    pub snapshot_bytes: u64,
    /// Additional space for the running snapshot and the next one:
    /// [`ShardStates::next_snapshot_bytes`].
    pub next_snapshot_bytes: u64,
    /// Maximum number of snapshots that may be started now.
    pub snapshots_max: usize,
    /// End position of the last append.
    pub appended: Lsn,
    /// Position up to which the log is durable.
    pub durable: Lsn,
    /// Locations of the records.
    pub index: &'a Index,
    /// The replica states. A shard that is in the index but is missing here keeps all its records.
    pub shards: &'a ShardStates,
}

/// A compaction step for the caller to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Frees the segments whose records all lie before `before`.
    Trim {
        /// Position of the first record that is still needed.
        before: Lsn,
    },
    /// Stores a base record, which makes the shard's log start after `to`.
    Compact {
        /// The shard.
        shard: ShardId,
        /// The new base index. Never exceeds the index of the shard's newest snapshot.
        to: LogIndex,
    },
    /// Takes a snapshot.
    Snapshot {
        /// The shard.
        shard: ShardId,
    },
    /// Rewrites a shard's records from the oldest segment. The caller must skip entries that have
    /// been removed or replaced in the meantime: see [`ShardIndex::is_live`].
    Rewrite {
        /// The shard.
        shard: ShardId,
        /// First and last index of the entries to copy to the head of the log.
        entries: Option<(LogIndex, LogIndex)>,
        /// Whether to rewrite the newest hard state.
        hard_state: bool,
        /// Whether to rewrite the base record, which says where the shard's log starts. The copy
        /// has `reset` cleared.
        base: bool,
    },
}

/// The level of disk pressure; see the table in the module documentation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// The log is within its target size.
    #[default]
    Normal,
    /// The log is larger than it needs to be.
    Compact,
    /// Entries are no longer retained for slow followers.
    Snapshot,
    /// Proposals and entries from a leader are rejected, because they would grow the log.
    Refuse,
}

/// Makes compaction decisions and holds the state needed between them.
#[derive(Clone, Debug, Default)]
pub struct Compactor {
    /// A pending trim: the position to trim before, and the end of the log at the time the trim was
    /// planned. The trim may run once the log is durable up to that end.
    trim: Option<(Lsn, Lsn)>,
    /// The end of the log and the bytes rewritten so far, at the time of the first decision.
    began_at: Option<(Lsn, u64)>,
}

/// The result of a compaction decision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// The level of disk pressure.
    pub pressure: Pressure,
    /// The actions to perform, in order.
    pub actions: Vec<Action>,
}

/// Parameters for freeing the oldest segment.
struct Task<'a> {
    pressure: Pressure,
    target: u64,
    oldest: &'a Segment,
    /// Whether the segment to free is the first in the log, that is, all earlier ones are trimmed.
    is_next: bool,
    /// Remaining capacity of the log, if it cannot get another segment.
    room: Option<u64>,
}

/// The live records of one shard in the oldest segment.
struct Piece<'a> {
    shard: ShardId,
    index: &'a ShardIndex,
    state: &'a ShardState,
    /// Index up to which compaction removes entries.
    limit: LogIndex,
    /// Bytes needed to rewrite the entries above `limit`.
    bytes: u64,
    /// The part of `bytes` that a snapshot would release.
    snapshot_bytes: u64,
    hard_state: bool,
    base: bool,
}

impl Compactor {
    /// Returns a [limited](COMPACTION_ACTIONS_MAX) number of actions, in the order in which to
    /// perform them. Call it again after some have completed, and periodically.
    pub fn decide(&mut self, situation: &Situation<'_>) -> Decision {
        self.decide_under(situation, Pressure::Normal)
    }

    /// Like `decide`, but with a pressure level of at least `least`, regardless of disk usage. This
    /// lets a small log free a segment when the disk has no room for another.
    pub fn decide_under(&mut self, situation: &Situation<'_>, least: Pressure) -> Decision {
        self.began_at.get_or_insert((situation.appended, situation.index.kept_bytes()));
        let target = situation.target();
        let pressure = situation.pressure(target).max(least);
        let mut actions = Vec::new();
        let mut snapshots = situation.snapshots_max;
        let needed = situation.needed_from();
        self.trim(situation, needed, &mut actions);
        let sealed = situation.segments.split_last().map_or(&[][..], |(_, sealed)| sealed);
        // Skip segments without live records: the next trim removes them.
        let free = sealed.iter().take_while(|segment| segment.end <= needed).count();
        let sealed = &sealed[free..];
        if let Some(oldest) = sealed.first() {
            let ahead = &sealed[..sealed.len().min(COMPACTION_SEGMENTS_AHEAD)];
            let horizon = ahead.last().unwrap_or(oldest).end;
            situation.compact(pressure, horizon, &mut actions);
            if pressure >= Pressure::Compact {
                let room = (least > Pressure::Normal).then(|| situation.room());
                let task = Task { pressure, target, oldest, is_next: free == 0, room };
                self.empty(situation, &task, &mut snapshots, &mut actions);
            }
        }
        situation.due_snapshots(&mut snapshots, &mut actions);
        assert!(actions.len() <= situation.shards.actions_max(), "{} actions", actions.len());
        Decision { pressure, actions }
    }

    /// Returns true if a trim waits for the log to become durable.
    pub(crate) fn has_pending_trim(&self) -> bool {
        self.trim.is_some()
    }

    /// Trims segments without live records, but only once everything that had been appended when
    /// the trim was planned is durable. This ensures that the records which supersede the trimmed
    /// ones survive a crash.
    fn trim(&mut self, situation: &Situation<'_>, needed: Lsn, actions: &mut Vec<Action>) {
        let [oldest, .., current] = situation.segments else { return };
        if oldest.end > needed {
            return;
        }
        let before = needed.min(current.start);
        let (before, rests_on) = *self.trim.get_or_insert((before, situation.appended));
        if situation.durable >= rests_on {
            self.trim = None;
            actions.push(Action::Trim { before });
        } else {
            sometimes!(trim_waits);
        }
    }

    /// Returns how many bytes may still be rewritten. The total allowance is the bytes newly
    /// written since the first decision, plus the log's target size.
    fn credit(&self, situation: &Situation<'_>, target: u64) -> u64 {
        let kept_bytes = situation.index.kept_bytes();
        let (began_at, kept_before) = self.began_at.unwrap_or((situation.appended, kept_bytes));
        let rewritten = kept_bytes - kept_before;
        let new = (situation.appended.0 - began_at.0).saturating_sub(rewritten);
        target.saturating_add(new).saturating_sub(rewritten)
    }

    /// Frees the oldest segment by requesting snapshots or rewriting its live records.
    fn empty(
        &self,
        situation: &Situation<'_>,
        task: &Task<'_>,
        snapshots: &mut usize,
        actions: &mut Vec<Action>,
    ) {
        let Task { pressure, target, oldest, is_next, room } = *task;
        let pieces = situation.pieces(pressure, oldest);
        let alive: u64 = pieces.iter().map(|piece| piece.bytes).sum();
        // Wait until the rewrite allowance covers a large rewrite. Each rewrite takes a batch, so
        // many small ones would use more space than they free.
        let credit = self.credit(situation, target);
        let affordable = credit >= alive.min(REWRITE_BYTES_MAX);
        sometimes!(rewriting_too_dear, !affordable);
        let few = affordable && alive <= oldest.bytes / 8;
        let much = affordable
            && pressure >= Pressure::Snapshot
            && (alive <= oldest.bytes / 2 || situation.is_half_dead(pressure));
        // Snapshots are taken one at a time, which is slow for many small shards, so a rewrite is
        // often faster. However, a rewrite must leave room in the log for votes and compaction
        // records.
        let fits = room.is_none_or(|room| alive <= room / 2);
        let worthwhile = if much && fits { oldest.bytes / 64 } else { 0 };
        if !(few && fits) && pieces.iter().any(|piece| piece.snapshot_bytes > worthwhile) {
            let mut possible: Vec<_> = pieces.iter().filter(|piece| piece.can_snapshot()).collect();
            possible.sort_by_key(|piece| (Reverse(piece.snapshot_bytes), piece.shard));
            for piece in possible.iter().take(*snapshots) {
                sometimes!(compaction_asks_snapshot);
                let action = Action::Snapshot { shard: piece.shard };
                *snapshots -= usize::from(situation.push(actions, action));
            }
            return;
        }
        if !(few || much) {
            sometimes!(compaction_blocked);
            return;
        }
        // Rewrite one segment at a time: the copies take extra space until the originals are
        // trimmed.
        if !is_next {
            return;
        }
        sometimes!(compaction_rewrites_much, !few);
        let mut bytes_left = REWRITE_BYTES_MAX.min(credit);
        for piece in pieces.iter().filter(|piece| !piece.state.rewriting) {
            if bytes_left == 0 {
                sometimes!(rewriting_paused);
                return;
            }
            let (entries, bytes) = piece.rewrite(oldest.end, bytes_left);
            let Piece { shard, hard_state, base, .. } = *piece;
            if situation.push(actions, Action::Rewrite { shard, entries, hard_state, base }) {
                sometimes!(compaction_rewrites);
                bytes_left = bytes_left.saturating_sub(bytes);
            }
        }
    }
}

impl Piece<'_> {
    fn can_snapshot(&self) -> bool {
        self.snapshot_bytes > 0 && self.state.snapshot_possible && !self.state.snapshot_running
    }

    /// Returns the consecutive entries to rewrite first, about `bytes_max` in size, and the total
    /// size of the rewrite.
    fn rewrite(&self, end: Lsn, bytes_max: u64) -> (Option<(LogIndex, LogIndex)>, u64) {
        let flags = u64::from(self.hard_state) + u64::from(self.base);
        let mut bytes = flags * REWRITE_RECORD_BYTES;
        let mut entries: Option<(LogIndex, LogIndex)> = None;
        if self.bytes > 0 {
            for run in self.index.runs.between(Lsn(0), end) {
                let first = run.first.max(self.limit.next());
                if first > run.last {
                    continue;
                }
                match &mut entries {
                    Some((_, last)) if bytes < bytes_max && last.next() == first => {
                        *last = run.last
                    }
                    Some(_) => break,
                    None => entries = Some((first, run.last)),
                }
                bytes += run.live_bytes() + REWRITE_RECORD_BYTES;
            }
        }
        (entries, bytes)
    }
}

impl<'a> Situation<'a> {
    /// Adds an action unless there are too many.
    fn push(&self, actions: &mut Vec<Action>, action: Action) -> bool {
        let fits = actions.len() < self.shards.actions_max();
        if fits {
            actions.push(action);
        }
        fits
    }

    fn log_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Returns the free space in the current segment.
    fn room(&self) -> u64 {
        let current = self.segments.last();
        current.map_or(0, |current| current.bytes.saturating_sub(current.end.0 - current.start.0))
    }

    /// Returns the log's target size. Above this size, the compactor requests snapshots and
    /// rewrites to free segments.
    fn target(&self) -> u64 {
        let Budget { segment_bytes, bytes, snapshot_log_bytes, keep_log_bytes, .. } = *self.budget;
        let needs = self.index.unordered().map(|(shard, _)| {
            let snapshot = self.shards.get(shard).map_or(0, |state| state.snapshot_bytes);
            snapshot_log_bytes.max(snapshot).saturating_add(keep_log_bytes)
        });
        let needs = needs.fold(0, u64::saturating_add);
        needs.max(LOG_SEGMENTS_TARGET_MIN * segment_bytes).min(bytes / 2)
    }

    fn pressure(&self, target: u64) -> Pressure {
        let log = self.log_bytes();
        let snapshots = self.snapshot_bytes.saturating_add(self.next_snapshot_bytes);
        let used = log.saturating_add(snapshots);
        let budget = self.budget.bytes;
        let is_too_long = log > 2 * target && !self.shards.is_any_catching_up();
        if used >= budget {
            Pressure::Refuse
        } else if is_too_long || used >= budget / 4 * 3 {
            Pressure::Snapshot
        } else if log > target {
            Pressure::Compact
        } else {
            Pressure::Normal
        }
    }

    /// Returns the position of the oldest record that is still needed, or the end of the log if
    /// there is none.
    fn needed_from(&self) -> Lsn {
        let oldest = self.index.unordered().filter_map(|(shard, index)| {
            let given_up = self.shards.get(shard).is_some_and(|state| state.given_up);
            let runs = index.runs.oldest().filter(|_| !given_up);
            [runs, index.base_at(), index.hard_state_at()].into_iter().flatten().min()
        });
        oldest.min().unwrap_or(self.appended)
    }

    /// Returns the index up to which a shard may be compacted.
    fn limit(&self, index: &ShardIndex, state: &ShardState, pressure: Pressure) -> LogIndex {
        let (base, _) = index.base();
        if state.given_up {
            return index.last();
        }
        let mut limit = state.snapshot.min(state.applied);
        if pressure <= Pressure::Compact {
            let waited_for = state.pins.iter().filter(|pin| self.now < pin.until);
            limit = waited_for.fold(limit, |limit, pin| limit.min(pin.index.prev()));
        }
        if pressure == Pressure::Normal && limit > base {
            limit = limit.min(keep_from(index, state.snapshot, self.budget.keep_log_bytes));
        }
        limit.max(base)
    }

    /// Compacts each shard that can drop at least one whole run of entries stored before the log
    /// position `horizon`.
    fn compact(&self, pressure: Pressure, horizon: Lsn, actions: &mut Vec<Action>) {
        for (shard, index) in self.index.shards() {
            let Some(state) = self.shards.get(shard).filter(|state| !state.given_up) else {
                continue;
            };
            let has_new_snapshot = state.snapshot > index.base().0;
            if !has_new_snapshot || index.runs.oldest().is_none_or(|oldest| oldest >= horizon) {
                continue;
            }
            let limit = self.limit(index, state, pressure);
            let dead = index.runs.between(Lsn(0), horizon).filter(|run| run.last <= limit);
            if let Some(to) = dead.map(|run| run.last).max() {
                self.push(actions, Action::Compact { shard, to });
            }
        }
    }

    /// Returns the live records in the oldest segment, per shard.
    fn pieces(&self, pressure: Pressure, oldest: &Segment) -> Vec<Piece<'a>> {
        const UNKNOWN: &ShardState = &ShardState {
            applied: LogIndex(0),
            snapshot: LogIndex(0),
            snapshot_bytes: 0,
            next_snapshot_bytes: 0,
            snapshot_due: false,
            snapshot_running: false,
            snapshot_possible: false,
            pins: Vec::new(),
            rewriting: false,
            given_up: false,
        };
        let in_it = |at: Option<Lsn>| at.is_some_and(|at| at < oldest.end);
        let shards = self.index.shards().filter(|(_, index)| in_it(index.oldest()));
        let pieces = shards.map(|(shard, index)| {
            let state = self.shards.get(shard).unwrap_or(UNKNOWN);
            let limit = self.limit(index, state, pressure);
            let mut piece = Piece {
                shard,
                index,
                state,
                limit,
                bytes: 0,
                snapshot_bytes: 0,
                hard_state: in_it(index.hard_state_at()),
                base: in_it(index.base_at()),
            };
            let may_snapshot = state.snapshot_possible || state.snapshot_running;
            for run in index.runs.between(Lsn(0), oldest.end) {
                if run.last <= limit {
                    continue;
                }
                piece.bytes += rewritten_bytes(run);
                if may_snapshot && state.applied >= run.last && state.snapshot < run.last {
                    piece.snapshot_bytes += rewritten_bytes(run);
                }
            }
            piece
        });
        pieces.filter(|piece| piece.bytes > 0 || piece.hard_state || piece.base).collect()
    }

    /// Returns whether at most half of the log is live, so that rewriting all live data frees at
    /// least as much as it writes.
    fn is_half_dead(&self, pressure: Pressure) -> bool {
        let half = self.log_bytes() / 2;
        let mut alive = 0;
        for (shard, index) in self.index.shards() {
            let (base, _) = index.base();
            let limit =
                self.shards.get(shard).map_or(base, |state| self.limit(index, state, pressure));
            for run in index.runs.iter().rev().take_while(|run| run.last > limit) {
                alive += rewritten_bytes(run);
                if alive > half {
                    return false;
                }
            }
        }
        true
    }

    /// Requests the snapshots that are due regardless of disk pressure.
    fn due_snapshots(&self, snapshots: &mut usize, actions: &mut Vec<Action>) {
        let due = self.shards.0.iter().filter(|(_, state)| state.snapshot_due);
        for &(shard, ref state) in due.filter(|(shard, _)| self.index.shard(*shard).is_some()) {
            if *snapshots == 0 || actions.len() >= self.shards.actions_max() {
                return;
            }
            let possible = state.snapshot_possible && !state.snapshot_running && !state.given_up;
            let action = Action::Snapshot { shard };
            if possible
                && state.applied > state.snapshot
                && !actions.contains(&action)
                && self.push(actions, action)
            {
                *snapshots -= 1;
            }
        }
    }
}

/// Returns the space needed to rewrite a run of entries. This includes one extra block, because at
/// worst each run is written in its own batch.
fn rewritten_bytes(run: &Run) -> u64 {
    run.live_bytes() + BLOCK_BYTES as u64
}

/// Returns the index up to which a shard may be compacted while retaining about `bytes` of log up
/// to `snapshot`.
fn keep_from(index: &ShardIndex, snapshot: LogIndex, bytes: u64) -> LogIndex {
    let mut kept = 0;
    for run in index.runs.overlapping(index.base().0.next(), snapshot) {
        if kept >= bytes {
            return run.last.min(snapshot);
        }
        kept += run.live_bytes();
    }
    index.base().0
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
