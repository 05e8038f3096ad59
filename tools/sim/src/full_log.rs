//! Tests a core's storage on a full log. A cluster rarely gets there, because it refuses writes
//! earlier.
//!
//! A few shards write entries, votes and bases, and keep writing after the log is full. Snapshots
//! always succeed, and the real [`Compactor`] manages the log. The process crashes or loses power,
//! and then recovers its log. A simple model records all writes. Checked after each recovery:
//!
//! * `history`: each shard's state is the result of one of its writes, no older than the last write
//!   reported as durable.
//!
//! Checked at all times:
//!
//! * `end`: the log's end covers all accepted records, even if the rest of their write was refused.
//!   Replacement records must be durable before the older records are trimmed.
//! * `unblocks`: once writes stop, the log accepts the writes that were waiting for space, without
//!   outside help.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_engine::limits::{APPEND_GROUP_MARGIN_BYTES, Limits};
use coracle_engine::log::{
    Action, Again, Budget, Compactor, Pressure, RecoveredShard, Recovery, Segment, ShardState,
    ShardStates, Situation, Storage,
};
use coracle_raft::{Base, Entry, EntryKind, HardState, Ready, WriteMark};
use coracle_wal::limits::BLOCK_BYTES;
use coracle_wal::{Lsn, Options, Wal};
use fastrand::Rng;

use super::disk::{DiskWeather, SimDevice, SimDisk};
use super::settings::one_of;
use super::wal_only::Finding;
use super::world::{ProcessId, Step, World};

/// The process that owns the log.
const PROCESS: ProcessId = ProcessId(1);
/// Maximum virtual time to open the log, or to recover from a full log.
const TIME_LIMIT: Duration = Duration::from_secs(20);
/// Interval at which a core checks for free space and maintains its log.
const TICK: Duration = Duration::from_millis(5);

type Shared = Rc<RefCell<Model>>;

/// The state stored in a shard's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct State {
    term: Term,
    vote: Option<NodeId>,
    /// Terms of all entries from the first one on.
    entries: Vec<Term>,
}

/// A write of a shard.
#[derive(Debug)]
struct Write {
    number: u64,
    hard_state: Option<(Term, Option<NodeId>)>,
    /// Number of existing entries that the write keeps.
    keeps: usize,
    entries: Vec<Term>,
}

/// The model of a shard.
#[derive(Debug, Default)]
struct Shard {
    /// The state after the last write reported as durable.
    promised: State,
    /// Later writes, in order.
    writes: VecDeque<Write>,
    newest: State,
    count: u64,
    /// Number of entries that will never be replaced.
    committed: usize,
    snapshot: usize,
    /// The last base written to the log.
    compacted: LogIndex,
    /// The index and completion time of the snapshot in progress.
    running: Option<(usize, Duration)>,
}

#[derive(Debug, Default)]
struct Model {
    shards: BTreeMap<ShardId, Shard>,
    openings: u32,
    /// Whether the shards have stopped writing.
    quiet: bool,
    /// Whether the storage has no pending work.
    rests: bool,
    finding: Option<Finding>,
}

impl State {
    fn take(&mut self, hard_state: Option<(Term, Option<NodeId>)>) {
        if let Some((term, vote)) = hard_state {
            (self.term, self.vote) = (term, vote);
        }
    }

    /// Returns true if the recovered shard has this state.
    fn is(&self, found: &RecoveredShard) -> bool {
        let (base, last) = (found.base.0.0 as usize, found.last.0 as usize);
        let HardState { term, vote, .. } = found.hard_state;
        let term_of = |index: usize| {
            let run = found.terms.partition_point(|(first, _)| first.0 as usize <= index);
            run.checked_sub(1).map(|run| found.terms[run].1)
        };
        (self.term, self.vote, self.entries.len()) == (term, vote, last)
            && (base == 0 || self.entries[base - 1] == found.base.1)
            && (base + 1..=last).all(|index| term_of(index) == Some(self.entries[index - 1]))
    }
}

impl Shard {
    /// Records that all writes up to `number` are durable.
    fn promise(&mut self, number: u64) {
        let durable = self.writes.partition_point(|write| write.number <= number);
        for write in self.writes.drain(..durable) {
            self.promised.take(write.hard_state);
            self.promised.entries.truncate(write.keeps);
            self.promised.entries.extend(write.entries);
        }
        let stay = self.writes.iter().map(|write| write.keeps).min().unwrap_or(usize::MAX);
        self.committed = self.committed.max(stay.min(self.promised.entries.len()));
    }

    /// Returns the state, from the last durable write onward, that matches the recovered shard.
    /// Only a prefix of a write's entries may have survived.
    fn recognise(&self, found: &RecoveredShard) -> Option<State> {
        let mut state = self.promised.clone();
        if state.is(found) {
            return Some(state);
        }
        for write in &self.writes {
            state.take(write.hard_state);
            state.entries.truncate(write.keeps);
            if state.is(found) {
                return Some(state);
            }
            for term in &write.entries {
                state.entries.push(*term);
                if state.is(found) {
                    return Some(state);
                }
            }
        }
        None
    }
}

impl Model {
    fn report(&mut self, invariant: &'static str, message: String) {
        self.finding.get_or_insert(Finding { invariant, message });
    }

    /// Checks the recovered state of all shards, and resets the model to it.
    fn check(&mut self, found: &BTreeMap<ShardId, Result<RecoveredShard, String>>) {
        let nothing = Ok(RecoveredShard::default());
        let mut wrong = None;
        for (id, shard) in &mut self.shards {
            let found = found.get(id).unwrap_or(&nothing);
            let state = found.as_ref().ok().and_then(|found| shard.recognise(found));
            let Some(state) = state else {
                let Shard { promised: State { term, vote, entries }, .. } = shard;
                let count = entries.len();
                let promised = format!("term {term}, vote {vote:?}, {count} entries");
                wrong.get_or_insert(format!("{id}: {found:?}; promised: {promised}"));
                continue;
            };
            shard.committed = state.entries.len();
            shard.promised = state.clone();
            shard.newest = state;
            shard.writes.clear();
            shard.running = None;
            shard.compacted = LogIndex(0);
        }
        if let Some(message) = wrong {
            self.report("history", message);
        }
    }
}

/// The process: a core without Raft, clients and state machines.
struct Core {
    world: World,
    model: Shared,
    storage: Storage<SimDisk>,
    compactor: Compactor,
    budget: Budget,
    /// The appended and durable ends at the last maintenance.
    looked: (Lsn, Lsn),
    /// Maximum payload size.
    payload_max: usize,
    rng: Rng,
}

impl Core {
    async fn run(mut self) {
        let mut tick = self.world.now();
        loop {
            while let Some(kept) = self.storage.next_synced() {
                if let (Some(mark), Some(shard)) =
                    (kept.mark, self.model.borrow_mut().shards.get_mut(&kept.shard))
                {
                    shard.promise(mark.rewrites);
                }
            }
            self.storage.retry();
            if !self.model.borrow().quiet {
                for _ in 0..self.rng.u8(..4) {
                    self.write();
                }
            }
            if self.world.now() >= tick {
                tick = self.world.now() + TICK;
                self.storage.wal().retry_space();
                self.maintain();
            }
            self.storage.summarize();
            let rests = !self.storage.is_busy();
            self.model.borrow_mut().rests = rests;
            self.world.sleep(Duration::from_micros(self.rng.u64(10..1000))).await;
        }
    }

    /// Makes a random shard vote or append entries, possibly replacing existing ones.
    fn write(&mut self) {
        let accepts = self.storage.is_accepting();
        // Occasionally write to a full log, as a real core does for writes that were already in
        // progress and, rarely, for failed elections.
        if !accepts && (self.storage.is_overdue() || self.rng.u8(..32) > 0) {
            return;
        }
        let mut model = self.model.borrow_mut();
        let count = model.shards.len();
        let Some((id, shard)) = model.shards.iter_mut().nth(self.rng.usize(..count)) else {
            return;
        };
        let last = shard.newest.entries.len();
        let votes = self.rng.u8(..8) == 0;
        let mut keeps = last;
        // Do not replace entries when the log is nearly full. The write could wait for space that
        // the replaced entries still occupy.
        let replaces = votes && self.rng.bool() && !self.storage.wal().is_nearly_full();
        if replaces && shard.committed < last {
            keeps = self.rng.usize(shard.committed..last);
        }
        let entries = if votes && self.rng.bool() { 0 } else { 1 << self.rng.u32(..7) };
        let vote = NodeId(self.rng.u64(1..4));
        let hard_state = votes.then_some((Term(shard.newest.term.0 + 1), Some(vote)));
        shard.newest.take(hard_state);
        let term = shard.newest.term;
        if entries == 0 {
            keeps = last;
        }
        shard.newest.entries.truncate(keeps);
        shard.newest.entries.extend(std::iter::repeat_n(term, entries));
        shard.count += 1;
        let number = shard.count;
        let terms = vec![term; entries];
        shard.writes.push_back(Write { number, hard_state, keeps, entries: terms });
        let hard_state =
            hard_state.map(|(term, vote)| HardState { term, vote, ..HardState::default() });
        let range = keeps + 1..=keeps + entries;
        let entries = range.map(|index| entry(index, term, self.payload_max)).collect();
        let write_mark = Some(mark(number));
        let mut ready = Ready { hard_state, entries, write_mark, ..Ready::default() };
        self.storage.take(*id, &mut ready);
    }

    /// Runs the compactor, as the core loop does.
    fn maintain(&mut self) {
        let now = self.world.now();
        let wal = self.storage.wal().clone();
        let (appended, durable) = (self.storage.appended(), wal.durable());
        if std::mem::replace(&mut self.looked, (appended, durable)) == (appended, durable) {
            wal.vouch();
        }
        let segments: Vec<Segment> = wal
            .segments()
            .into_iter()
            .map(|info| Segment { start: info.start, end: info.end, bytes: info.bytes })
            .collect();
        let is_full = wal.is_nearly_full() || !wal.has_room();
        let model = self.model.clone();
        let mut model = model.borrow_mut();
        let runs = self.storage.index().shards().flat_map(|(_, index)| index.runs.iter());
        if let Some(end) = runs.map(|run| run.end).max().filter(|end| *end > appended) {
            model.report("end", format!("entries up to {end}, of {appended}"));
        }
        let mut running = 0;
        let states: ShardStates = model
            .shards
            .iter_mut()
            .map(|(id, shard)| {
                if let Some((index, _)) = shard.running.take_if(|(_, done)| *done <= now) {
                    shard.snapshot = index;
                }
                running += usize::from(shard.running.is_some());
                let state = ShardState {
                    applied: LogIndex(shard.committed as u64),
                    snapshot: LogIndex(shard.snapshot as u64),
                    snapshot_running: shard.running.is_some(),
                    snapshot_possible: shard.running.is_none(),
                    ..ShardState::default()
                };
                (*id, state)
            })
            .collect();
        let situation = Situation {
            now,
            budget: &self.budget,
            segments: &segments,
            snapshot_bytes: 0,
            next_snapshot_bytes: 0,
            snapshots_max: 1_usize.saturating_sub(running),
            appended,
            durable,
            index: self.storage.index(),
            shards: &states,
        };
        let least = if is_full { Pressure::Snapshot } else { Pressure::Normal };
        let decision = self.compactor.decide_under(&situation, least);
        for action in decision.actions {
            self.carry_out(&mut model, action, now);
        }
    }

    fn carry_out(&mut self, model: &mut Model, action: Action, now: Duration) {
        match action {
            Action::Trim { before } => self.storage.wal().trim(before),
            Action::Compact { shard: id, to } => {
                let Some(shard) = model.shards.get_mut(&id) else { return };
                if std::mem::replace(&mut shard.compacted, to) == to {
                    return;
                }
                shard.count += 1;
                let term = shard.promised.entries[to.0 as usize - 1];
                let base = Some(Base { index: to, term, reset: false });
                let write_mark = Some(mark(shard.count));
                let mut ready = Ready { base, write_mark, ..Ready::default() };
                self.storage.take(id, &mut ready);
            }
            Action::Snapshot { shard } => {
                let Some(shard) = model.shards.get_mut(&shard) else { return };
                let span = Duration::from_micros(1 << self.rng.u32(..18));
                shard.running = Some((shard.committed, now + span));
            }
            Action::Rewrite { shard, entries, hard_state, base } => {
                let Some(index) = self.storage.index().shard(shard) else { return };
                let (known, term) = index.base();
                let base = base.then_some(Base { index: known, term, reset: false });
                let hard_state = self.storage.hard_state(shard).filter(|_| hard_state);
                let entries = entries
                    .into_iter()
                    .flat_map(|(first, last)| first.0..=last.0)
                    .filter_map(|at| {
                        let term = index.term_at(LogIndex(at))?;
                        Some(entry(at as usize, term, self.payload_max))
                    })
                    .collect();
                self.storage.write_again(shard, Again { base, hard_state, entries });
            }
        }
    }
}

fn mark(number: u64) -> WriteMark {
    WriteMark { term: Term(0), index: LogIndex(0), rewrites: number }
}

/// Returns an entry whose size is derived from its index and term.
fn entry(index: usize, term: Term, payload_max: usize) -> Entry {
    let bytes = (index * 7919 + term.0 as usize * 104_729) % payload_max;
    let payload = Bytes::from(vec![index as u8; bytes]);
    Entry { term, index: LogIndex(index as u64), kind: EntryKind::Normal, payload }
}

struct Scenario<'w> {
    world: &'w World,
    device: SimDevice,
    model: Shared,
    options: Options,
    limits: Limits,
    payload_max: usize,
    rng: Rng,
}

/// Runs the scenario for the world's seed. The same seed gives the same trace.
///
/// # Errors
/// Returns the first [`Finding`].
pub fn run(world: &World) -> Result<(), Finding> {
    let outcome = Scenario::new(world).live();
    world.kill(PROCESS);
    outcome
}

impl<'w> Scenario<'w> {
    fn new(world: &'w World) -> Self {
        let mut rng = world.rng_for("full log");
        let mut options = Options::default();
        options.segment_bytes = rng.u64(160..=256) * BLOCK_BYTES as u64;
        options.spares = rng.usize(1..=2);
        options.batch_bytes_max = one_of(&mut rng, &[12 << 10, 32 << 10]);
        options.buffer_bytes_max = options.batch_bytes_max * one_of(&mut rng, &[1, 2]);
        options.log_bytes_max = rng.u64(4..=6) * options.segment_bytes;
        options.log_id = *b"a simulated log!";
        let group = options.group_bytes_max() - APPEND_GROUP_MARGIN_BYTES;
        let limits = Limits {
            append_group_bytes_max: one_of(&mut rng, &[500, group / 2, group]),
            groups_refused_max: rng.usize(1..10),
            ..Limits::default()
        };
        let payload_max = one_of(&mut rng, &[100, 1000, group / 2]);
        let shards = (0..rng.u32(1..5)).map(|id| (ShardId(id), Shard::default())).collect();
        let device = SimDevice::new(world, "disk", DiskWeather::draw(&mut rng));
        let model = Rc::new(RefCell::new(Model { shards, ..Model::default() }));
        Self { world, device, model, options, limits, payload_max, rng }
    }

    fn live(&mut self) -> Result<(), Finding> {
        for _ in 0..self.rng.u64(1..5) {
            self.open()?;
            let span = Duration::from_millis(1 << self.rng.u32(..10));
            self.run_until(self.world.now() + span, |_| false)?;
            if self.rng.bool() {
                self.model.borrow_mut().quiet = true;
                self.wait_for(
                    "unblocks",
                    "the log has not accepted the pending records",
                    |model| model.rests,
                )?;
            }
            self.world.kill(PROCESS);
            self.device.crash(self.rng.bool());
        }
        self.open()
    }

    /// Opens the log and starts its core.
    fn open(&mut self) -> Result<(), Finding> {
        let before = self.model.borrow().openings;
        self.model.borrow_mut().quiet = false;
        let (world, model, limits) = (self.world.clone(), self.model.clone(), self.limits);
        let (disk, options, rng) = (self.device.disk(0), self.options.clone(), self.rng.fork());
        let payload_max = self.payload_max;
        self.world.spawn(PROCESS, async move {
            let budget = Budget::new(0, options.segment_bytes, options.spares, 1 << 20, 0);
            let mut recovery = Recovery::new(u64::MAX);
            let opened = Wal::open(disk, options, &mut recovery).await;
            model.borrow_mut().openings += 1;
            let (wal, driver, _) = match opened {
                Ok(opened) => opened,
                Err(error) => return model.borrow_mut().report("opens", error.to_string()),
            };
            world.spawn(PROCESS, async move { drop(driver.run().await) });
            let snapshots = model.borrow().snapshots();
            let recovered = match recovery.finish(&snapshots) {
                Ok(recovered) => recovered,
                Err(error) => return model.borrow_mut().report("opens", error.to_string()),
            };
            let shards = recovered.shards.into_iter();
            let shards: BTreeMap<_, _> = shards
                .map(|(id, found)| (id, found.map_err(|why| why.error.to_string())))
                .collect();
            model.borrow_mut().check(&shards);
            let recorded = |(id, found): (&ShardId, &Result<RecoveredShard, String>)| {
                Some((*id, found.as_ref().ok()?.recorded))
            };
            let hard_states = shards.iter().filter_map(recorded).collect();
            let storage = Storage::new(wal, recovered.index, recovered.memory, hard_states, limits);
            let compactor = Compactor::default();
            let looked = (Lsn(0), Lsn(0));
            Core { world, model, storage, compactor, budget, looked, payload_max, rng }.run().await;
        });
        self.wait_for("opens", "the log is not open", |model| model.openings > before)
    }

    fn wait_for(
        &self,
        invariant: &'static str,
        what: &str,
        done: impl Fn(&Model) -> bool,
    ) -> Result<(), Finding> {
        if self.run_until(self.world.now() + TIME_LIMIT, done)? {
            return Ok(());
        }
        Err(Finding { invariant, message: format!("{what} after {TIME_LIMIT:?}") })
    }

    /// Runs the world, and returns true if `done` holds before `until`.
    fn run_until(&self, until: Duration, done: impl Fn(&Model) -> bool) -> Result<bool, Finding> {
        let mut polls = 0;
        loop {
            let step = self.world.step(until, &mut polls);
            let model = self.model.borrow();
            match &model.finding {
                Some(finding) => return Err(finding.clone()),
                None if done(&model) => return Ok(true),
                None if step != Step::Ran => return Ok(false),
                None => {}
            }
        }
    }
}

impl Model {
    /// Returns the newest snapshot of each shard.
    fn snapshots(&self) -> BTreeMap<ShardId, (LogIndex, Term)> {
        let newest = |(id, shard): (&ShardId, &Shard)| {
            let term = shard.promised.entries.get(shard.snapshot.checked_sub(1)?)?;
            Some((*id, (LogIndex(shard.snapshot as u64), *term)))
        };
        self.shards.iter().filter_map(newest).collect()
    }
}
