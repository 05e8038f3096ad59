//! A step-by-step model of a core's log, with several kinds of shards, that carries out the
//! compactor's decisions. After each step, disk usage must be within bounds and all live records
//! must still be in the log.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use coracle_base::Term;
use coracle_raft::Base;

use super::*;
use crate::log::fake_log::{FakeLog, Given, entry, hard_state};
use crate::log::{Appended, Recovery};

pub(crate) const SEGMENT: u64 = 1 << 20;

/// A replica.
#[derive(Debug, Default)]
pub(crate) struct Replica {
    pub(crate) state: ShardState,
    pub(crate) last: u64,
    hard_state: u64,
    /// Nothing is committed while this is set.
    pub(crate) no_quorum: bool,
    /// Bytes appended to the log since the last snapshot.
    log_bytes: u64,
    /// The running snapshot: its index and the step at which it finishes.
    snapshot: Option<(LogIndex, u64)>,
    /// The running rewrite and the step at which its read finishes.
    rewrite: Option<(Action, u64)>,
    pub(crate) state_bytes: u64,
    /// Step before which a snapshot that ran out of space is not retried.
    paused_until: u64,
}

/// A simulated core with its log and replicas.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) log: FakeLog,
    pub(crate) index: Index,
    compactor: Compactor,
    pub(crate) replicas: BTreeMap<ShardId, Replica>,
    pub(crate) budget: Budget,
    step: u64,
    random: u64,
    durable: Lsn,
    pub(crate) appended: Lsn,
    pub(crate) pressure: Pressure,
    /// Bytes of records written by clients.
    pub(crate) written: u64,
    /// Bytes of rewritten records.
    pub(crate) rewritten: u64,
    /// Number of actions of each kind: trim, compact, snapshot, rewrite.
    pub(crate) decided: [u64; 4],
    pub(crate) highest: u64,
    pub(crate) snapshots_max: usize,
    /// Maximum number of concurrent rewrites.
    pub(crate) rewrites_max: usize,
    /// Minimum pressure level for decisions.
    pub(crate) least: Pressure,
    trimmed: bool,
    /// Whether anything was done in the last step.
    pub(crate) acted: bool,
}

impl World {
    pub(crate) fn new(budget: Budget, seed: u64) -> Self {
        Self {
            log: FakeLog::new(),
            index: Index::default(),
            compactor: Compactor::default(),
            replicas: BTreeMap::new(),
            budget,
            step: 0,
            random: seed | 1,
            durable: Lsn(0),
            appended: Lsn(0),
            pressure: Pressure::Normal,
            written: 0,
            rewritten: 0,
            decided: [0; 4],
            highest: 0,
            snapshots_max: 1,
            rewrites_max: usize::MAX,
            least: Pressure::Normal,
            trimmed: false,
            acted: false,
        }
    }

    /// Returns a random number below `bound`.
    pub(crate) fn random(&mut self, bound: u64) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random % bound
    }

    fn append(&mut self, shard: ShardId, group: &[Given]) {
        let bytes: usize = group
            .iter()
            .map(|given| match given {
                Given::Entry(entry) | Given::Kept(entry) => entry.payload.len() + 64,
                _ => 64,
            })
            .sum();
        if self.log.current_bytes() + bytes as u64 > SEGMENT - 8192 {
            self.log.seal();
        }
        let (appended, place) = self.log.append(shard, group);
        self.index.appended(shard, &appended, place);
        self.appended = place.end;
        let kept = |record: &&Appended| matches!(record, Appended::Entry { kept: true, .. });
        if appended.iter().any(|record| kept(&record)) {
            self.rewritten += bytes as u64;
        } else {
            self.written += bytes as u64;
        }
    }

    /// Appends entries from a client. Returns `false` if they are rejected.
    pub(crate) fn propose(&mut self, shard: ShardId, count: u64, bytes: usize) -> bool {
        if self.pressure == Pressure::Refuse {
            return false;
        }
        let replica = self.replicas.entry(shard).or_default();
        let range = replica.last + 1..=replica.last + count;
        replica.last += count;
        replica.log_bytes += count * bytes as u64;
        let mut group: Vec<_> = range.map(|index| Given::Entry(entry(index, 1, bytes))).collect();
        if replica.hard_state == 0 || count > 3 {
            replica.hard_state += 1;
            group.insert(0, Given::HardState(hard_state(replica.hard_state, None, 0)));
        }
        self.append(shard, &group);
        true
    }

    /// Stores a vote. Votes are never rejected.
    pub(crate) fn vote(&mut self, shard: ShardId) {
        let replica = self.replicas.entry(shard).or_default();
        replica.hard_state += 1;
        let state = hard_state(replica.hard_state, Some(1), 0);
        self.append(shard, &[Given::HardState(state)]);
    }

    /// Runs one iteration of the core: advances time, completes running work and starts new
    /// actions.
    pub(crate) fn turn(&mut self) {
        self.step += 1;
        if self.random(3) > 0 {
            self.log.end_batch();
            self.durable = self.appended;
        }
        let step = self.step;
        let mut finished = Vec::new();
        for (id, replica) in &mut self.replicas {
            if !replica.no_quorum {
                replica.state.applied = LogIndex(replica.last);
            }
            if let Some((index, _)) = replica.snapshot.take_if(|(_, done)| *done <= step) {
                replica.state.snapshot = index;
                replica.state.snapshot_bytes = replica.state_bytes;
                replica.log_bytes = 0;
            }
            replica.state.snapshot_running = replica.snapshot.is_some();
            replica.state.snapshot_possible =
                replica.snapshot.is_none() && replica.paused_until <= step;
            replica.state.next_snapshot_bytes = replica.state_bytes;
            let limit = self.budget.snapshot_log_bytes.max(replica.state_bytes);
            replica.state.snapshot_due = replica.log_bytes > limit;
            if let Some((action, _)) = replica.rewrite.take_if(|(_, done)| *done <= step) {
                finished.push((*id, action));
            }
            replica.state.rewriting = replica.rewrite.is_some();
        }
        for (shard, action) in finished {
            self.write_again(shard, action);
        }
        self.decide();
        self.check();
    }

    fn write_again(&mut self, shard: ShardId, action: Action) {
        let Action::Rewrite { entries, hard_state: state, base, .. } = action else { return };
        let index = self.index.shard(shard).unwrap();
        let mut group = Vec::new();
        if base {
            let (index, term) = index.base();
            group.push(Given::Base(Base { index, term, reset: false }));
        }
        if state {
            group.push(Given::HardState(hard_state(self.replicas[&shard].hard_state, None, 0)));
        }
        let (first, last) = entries.map_or((1, 0), |(first, last)| (first.0, last.0));
        for at in first..=last {
            if index.is_live(LogIndex(at), Term(1)) {
                let run = index.runs.locate(LogIndex(at)).unwrap();
                let bytes = run.live_bytes() / run.entries() - 33;
                group.push(Given::Kept(entry(at, 1, bytes as usize)));
            }
        }
        // Append one batch's worth at a time.
        for part in group.chunks(64) {
            self.append(shard, part);
        }
    }

    fn decide(&mut self) {
        let segments = self.segments();
        let states: ShardStates =
            self.replicas.iter().map(|(id, replica)| (*id, replica.state.clone())).collect();
        let running = self.replicas.values().filter(|r| r.snapshot.is_some()).count();
        // `snapshot_bytes` already includes the running snapshot, so treat it as fully written.
        let taken = self.replicas.iter().find(|(_, replica)| replica.snapshot.is_some());
        let next = states.next_snapshot_bytes(taken.map(|(id, _)| *id), u64::MAX);
        let situation = Situation {
            now: Duration::from_millis(self.step),
            budget: &self.budget,
            segments: &segments,
            snapshot_bytes: self.snapshot_bytes(),
            next_snapshot_bytes: next,
            snapshots_max: self.snapshots_max.saturating_sub(running),
            appended: self.appended,
            durable: self.durable,
            index: &self.index,
            shards: &states,
        };
        let decision = self.compactor.decide_under(&situation, self.least);
        self.pressure = decision.pressure;
        self.acted = !decision.actions.is_empty() || running > 0;
        for action in decision.actions {
            self.carry_out(action);
        }
    }

    fn carry_out(&mut self, action: Action) {
        match action {
            Action::Trim { before } => {
                self.decided[0] += 1;
                self.trimmed = true;
                let count = self.log.segments.len();
                self.log.trim(before);
                assert!(self.log.segments.len() < count, "a trim frees a segment");
            }
            Action::Compact { shard, to } => {
                self.decided[1] += 1;
                let index = self.index.shard(shard).unwrap();
                let replica = &self.replicas[&shard];
                assert!(to > index.base().0 && to <= replica.state.snapshot, "{to} of {replica:?}");
                let base = Base { index: to, term: Term(1), reset: false };
                let (runs, oldest) = (index.runs.len(), index.runs.oldest());
                self.append(shard, &[Given::Base(base)]);
                let index = self.index.shard(shard).unwrap();
                assert!(index.runs.len() < runs, "a run goes, of those from {oldest:?}");
            }
            Action::Snapshot { shard } => {
                self.decided[2] += 1;
                // A snapshot of a larger state takes longer.
                let longest = 1 + self.replicas[&shard].state_bytes.min(SEGMENT) / 1024;
                let (delay, step) = (1 + self.random(longest), self.step);
                let used = self.used();
                let most = self.budget.bytes.saturating_add(self.budget.reserve_bytes);
                let replica = self.replicas.get_mut(&shard).unwrap();
                if used + replica.state_bytes > most {
                    replica.paused_until = step + 100;
                    return;
                }
                assert!(
                    replica.snapshot.is_none() && replica.state.applied > replica.state.snapshot
                );
                replica.snapshot = Some((replica.state.applied, step + delay));
            }
            Action::Rewrite { shard, entries, hard_state, base } => {
                self.decided[3] += 1;
                assert!(entries.is_some() || hard_state || base);
                let (delay, step) = (self.random(4), self.step);
                // Drop the rewrite if too many are running. The compactor will request it again.
                let running = self.replicas.values().filter(|r| r.rewrite.is_some()).count();
                if running < self.rewrites_max {
                    let replica = self.replicas.get_mut(&shard).unwrap();
                    replica.rewrite = Some((action, step + delay));
                }
            }
        }
    }

    pub(crate) fn segments(&self) -> Vec<Segment> {
        let segments = self.log.segments.iter().filter(|segment| !segment.records.is_empty());
        segments.map(|s| Segment { start: s.start, end: s.end, bytes: SEGMENT }).collect()
    }

    fn snapshot_bytes(&self) -> u64 {
        let bytes = |replica: &Replica| {
            let durable = u64::from(replica.state.snapshot.0 > 0);
            (durable + u64::from(replica.snapshot.is_some())) * replica.state_bytes
        };
        self.replicas.values().map(bytes).sum()
    }

    pub(crate) fn used(&self) -> u64 {
        self.log.segments.len() as u64 * SEGMENT + self.snapshot_bytes()
    }

    fn check(&mut self) {
        let used = self.used();
        self.highest = self.highest.max(used);
        let most = self.budget.bytes.saturating_add(self.budget.reserve_bytes);
        assert!(used <= most, "step {}: {used} of {most}: {:?}", self.step, self.decided);
        let start = self.log.segments[0].start;
        for (shard, index) in self.index.shards() {
            assert!(
                index.oldest().is_none_or(|oldest| oldest >= start),
                "{shard} at {}",
                self.step
            );
            assert_eq!(index.last().0, self.replicas[&shard].last);
            assert!(index.base().0 <= self.replicas[&shard].state.snapshot);
        }
        if (self.trimmed && self.random(4) == 0) || self.step.is_multiple_of(500) {
            self.trimmed = false;
            self.check_crash();
        }
    }

    /// Checks that a power failure now would lose no live, durable record.
    fn check_crash(&self) {
        let mut recovery = Recovery::new(0);
        let mut lost = Vec::new();
        for stored in self.log.segments.iter().flat_map(|segment| &segment.records) {
            if stored.place.end <= self.durable {
                recovery.record(&stored.view(), stored.place.batch);
            } else {
                lost.push(stored.shard);
            }
        }
        let taken = self.replicas.iter().filter(|(_, replica)| replica.state.snapshot.0 > 0);
        let snapshots =
            taken.map(|(id, replica)| (*id, (replica.state.snapshot, Term(1)))).collect();
        let found = recovery.finish(&snapshots).unwrap();
        for (id, replica) in &self.replicas {
            let shard = found.shards.get(id).map(|shard| shard.as_ref().unwrap());
            let last = shard.map_or(0, |shard| shard.last.0);
            // All durable entries of the shard are in the log or in the snapshot.
            let volatile = lost.iter().filter(|shard| *shard == id).count();
            assert!(last + volatile as u64 >= replica.last, "{id}: {last} of {}", replica.last);
            if volatile == 0 {
                assert_eq!(shard.map_or(0, |shard| shard.hard_state.term.0), replica.hard_state);
            }
        }
    }
}
