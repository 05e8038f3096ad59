//! [`Scrub`]: [checks](super::checks) all replicas of a core in turn, slowly and without end.
//!
//! A *pass* takes the shards in the order of their ids. It wakes none of them and sends nothing to
//! other nodes, unless it finds damage.

use std::collections::BTreeMap;
use std::mem;
use std::num::NonZeroU64;
use std::time::Duration;

use coracle_base::ShardId;
use coracle_base::env::Env;

use crate::core::storage::checks::{Check, Checker, Purpose, Verdict};
use crate::core::storage::last_copies::LastCopies;
use crate::intake::metrics::{CoreMetrics, MachineIssue};
use crate::limits::{
    CHECK_CANDIDATES_MAX, MACHINE_ISSUES_MAX, SCRUB_SAVE_INTERVAL, SCRUB_START_DELAY,
    SCRUB_STEP_COST_MIN,
};

/// The part of a scrub's state that survives a restart. Any value is safe to continue from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScrubProgress {
    /// When the last pass ended, in milliseconds since the Unix epoch.
    pub finished_unix_ms: Option<u64>,
    /// The shard that the current pass has reached.
    pub shard: u32,
    /// The part of its data.
    pub part: u8,
    /// The file in that part.
    pub file: Option<u64>,
}

pub(crate) struct Scrub {
    bytes_per_s: NonZeroU64,
    pause: Duration,
    progress: ScrubProgress,
    save: Box<dyn Fn(ScrubProgress)>,
    next_save: Duration,
    state: State,
    /// The rest of this pass, in descending order.
    shards: Vec<ShardId>,
    /// See [`Cursor::shared`](coracle_shard::machine::stored_files::Cursor::shared).
    shared: BTreeMap<u128, bool>,
    bytes: u64,
    /// The replicas whose last check failed without finding damage, with the reasons.
    unreadable: BTreeMap<ShardId, String>,
}

enum State {
    Paused { until: Duration },
    Searching,
    Reading,
}

impl Scrub {
    pub(crate) fn new(
        (bytes_per_s, pause): (NonZeroU64, Duration),
        progress: ScrubProgress,
        save: Box<dyn Fn(ScrubProgress)>,
        now: Duration,
    ) -> Self {
        let state = State::Paused { until: now + pause.min(SCRUB_START_DELAY) };
        let (next_save, shards, shared, bytes, unreadable) = Default::default();
        Self {
            bytes_per_s,
            pause,
            progress,
            save,
            next_save,
            state,
            shards,
            shared,
            bytes,
            unreadable,
        }
    }

    /// Starts to read the next replica, unless the scrub is busy or paused.
    pub(crate) fn advance<E: Env>(&mut self, checker: &mut Checker<'_, E>) {
        let now = checker.env.now();
        match self.state {
            State::Paused { until } if now >= until => self.begin_pass(checker),
            State::Searching => {}
            _ => return,
        }
        for _ in 0..CHECK_CANDIDATES_MAX {
            let Some(shard) = self.shards.pop() else {
                let finished_unix_ms = Some(checker.env.unix_ms());
                self.progress = ScrubProgress { finished_unix_ms, ..ScrubProgress::default() };
                self.state = State::Paused { until: now.saturating_add(self.pause) };
                (self.shards, self.shared) = Default::default();
                return (self.save)(self.progress);
            };
            let Some(slot) = checker.slot_of(shard) else { continue };
            let mut check = Check::new(Purpose::Scrub, &checker.replicas[slot]);
            if shard.0 == self.progress.shard && !check.is_recheck {
                (check.part, check.cursor.file) = (self.progress.part, self.progress.file);
            }
            if checker.verdict(&mut check).is_none() {
                check.cursor.shared = (!check.is_recheck).then(|| mem::take(&mut self.shared));
                return self.step(check, checker);
            }
        }
    }

    fn begin_pass<E: Env>(&mut self, checker: &Checker<'_, E>) {
        let left = checker.replicas.iter().filter(|it| it.id.0 >= self.progress.shard);
        let stored = left.filter(|it| it.durable.is_some() || it.raft.snapshot().is_some());
        self.shards = stored.map(|it| it.id).collect();
        self.shards.sort_unstable_by(|a, b| b.cmp(a));
        self.unreadable.retain(|shard, _| {
            self.shards.binary_search_by(|it| shard.cmp(it)).is_ok()
                && checker
                    .slot_of(*shard)
                    .is_some_and(|slot| !checker.replicas[slot].raft.is_freed())
        });
        (self.state, self.next_save) = (State::Searching, checker.env.now() + SCRUB_SAVE_INTERVAL);
    }

    fn step<E: Env>(&mut self, check: Check, checker: &mut Checker<'_, E>) {
        let (shard, part, file) = (check.shard.0, check.part, check.cursor.file);
        self.progress = ScrubProgress { shard, part, file, ..self.progress };
        if checker.env.now() >= self.next_save {
            self.next_save = checker.env.now() + SCRUB_SAVE_INTERVAL;
            (self.save)(self.progress);
        }
        self.state = State::Reading;
        let rate = self.bytes_per_s;
        checker.step(check, move |bytes| {
            Duration::from_micros(bytes.max(SCRUB_STEP_COST_MIN) * 1_000_000 / rate)
        });
    }

    /// Continues after a step.
    pub(crate) fn on_step<E: Env>(
        &mut self,
        mut check: Check,
        checker: &mut Checker<'_, E>,
        last_copies: &mut LastCopies,
    ) {
        self.bytes += mem::take(&mut check.cursor.bytes);
        let Some(verdict) = checker.verdict(&mut check) else { return self.step(check, checker) };
        if !matches!(verdict, Verdict::Intact) {
            last_copies.distrust(check.shard);
        }
        match verdict {
            Verdict::Unreadable(error) => {
                if self.unreadable.insert(check.shard, error.to_string()).is_none() {
                    coracle_wal::log_error!(shard = %check.shard, "the scrub cannot read this replica: {error}");
                }
            }
            _ => drop(self.unreadable.remove(&check.shard)),
        }
        if let Some(shared) = check.cursor.shared {
            self.shared = shared;
        }
        self.state = State::Searching;
        self.advance(checker);
    }

    pub(crate) fn add_metrics(&self, metrics: &mut CoreMetrics) {
        metrics.scrubbed_bytes = self.bytes;
        metrics.scrub_finished_unix_ms = self.progress.finished_unix_ms;
        for (&shard, reason) in self.unreadable.iter().take(MACHINE_ISSUES_MAX) {
            metrics.machine_issues.push(MachineIssue::Unreadable { shard, reason: reason.clone() });
        }
    }
}
