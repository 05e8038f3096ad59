//! Tests the log alone on the simulated disk, with more aggressive trims than the engine makes.
//!
//! One process appends groups of records, trims and closes the log. It crashes, loses power, meets
//! failed and short writes, stalls and a full disk, and reopens the log repeatedly. Errors without
//! side effects occur at any time, including while the log opens. At the end of some seeds, the
//! disk is damaged or a file is missing. A simple model (`wal_model.rs`) records all appends.
//! Checked after each recovery:
//!
//! * `prefix`: the recovered records are a contiguous range of the appended ones, byte for byte and
//!   in order. The range ends at a group boundary and starts no later than the oldest untrimmed
//!   record.
//! * `durability`: the range includes all records that were reported as durable or recovered
//!   earlier.
//! * `opens`: without damage, no crash prevents the log from opening.
//! * `damage`: with damage, the log either reports it or has lost nothing. All records that it can
//!   still read were appended, in that order.
//!
//! Checked at all times:
//!
//! * `retries`: errors without side effects never stop the log.
//! * `room`: restarts that write nothing do not grow the log, whenever they are killed.
//!
//! Damage is injected only into data that a later batch confirms as durable, because damage to the
//! last batch cannot be detected.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use coracle_wal::limits::BLOCK_BYTES;
use coracle_wal::{Driver, Lsn, OpenError, Options, Wal};
use fastrand::Rng;

use super::disk::{DiskError, DiskWeather, OpKind, SimDevice, SimDisk};
use super::settings::beside_bytes_min;
pub use super::wal_model::Finding;
use super::wal_model::{Model, follow_durable};
use super::world::{ProcessId, World};

/// The process that owns the log.
const PROCESS: ProcessId = ProcessId(1);
const BLOCK: u64 = BLOCK_BYTES as u64;
/// Maximum virtual time to open the log. Allows for many consecutive stalls.
const OPENING_MAX: Duration = Duration::from_secs(600);
/// Offsets of a segment's base position and size in its header (`docs/wal-format.md`).
const BASE_AT: usize = 48;
const BYTES_AT: usize = 56;
/// Offset of the magic number in a batch.
const MAGIC_AT: usize = 4;
const MAGIC: &[u8] = b"CWb1";

type Shared = Rc<RefCell<Model>>;

/// The behavior of the process. `trim` and `close` are frequencies out of 64.
#[derive(Clone, Copy, Debug)]
struct Habits {
    trim: u8,
    close: u8,
    /// Longest pause between two steps.
    pause_us: u64,
    /// Maximum record size.
    len: usize,
}

struct Scenario<'w> {
    world: &'w World,
    device: SimDevice,
    model: Shared,
    options: Options,
    habits: Habits,
    rng: Rng,
    names_in_doubt: bool,
    /// Whether injected errors may leave written data in an unknown state, which allows the log to
    /// fail.
    may_fail: bool,
}

/// Runs the scenario for the world's seed. The same seed gives the same trace.
///
/// # Errors
/// Returns the first [`Finding`].
pub fn run(world: &World) -> Result<(), Finding> {
    world.shuffle_tasks();
    let outcome = Scenario::new(world).live();
    world.kill(PROCESS);
    outcome
}

impl<'w> Scenario<'w> {
    fn new(world: &'w World) -> Self {
        let mut rng = world.rng_for("wal only");
        let weather = DiskWeather::draw(&mut rng);
        let mut options = Options::default();
        options.segment_bytes = rng.u64(16..=48) * BLOCK;
        options.spares = rng.usize(1..=3);
        options.writes_in_flight = rng.usize(1..=4);
        options.beside_bytes_min = beside_bytes_min(options.writes_in_flight);
        options.unfilled_batch_bytes = 2500 * options.writes_in_flight;
        options.log_id = *b"a simulated log!";
        let habits = Habits {
            trim: [0, 2, 12][rng.usize(..3)],
            close: rng.u8(..2),
            pause_us: [20, 200, 2000][rng.usize(..3)],
            len: [200, 3000, 9000][rng.usize(..3)],
        };
        let device = SimDevice::new(world, "disk", weather);
        Self {
            world,
            device,
            model: Shared::default(),
            options,
            habits,
            rng,
            names_in_doubt: false,
            may_fail: false,
        }
    }

    fn live(&mut self) -> Result<(), Finding> {
        let faulty = self.rng.bool();
        for _ in 0..self.rng.u64(2..12) {
            self.trouble_the_opening();
            self.open_again()?;
            for _ in 0..self.rng.u64(1..5) {
                // Scale the run time by the process's pause between steps, so that a seed's cost
                // does not depend on the length of that pause.
                let steps = if self.rng.u8(..16) == 0 { 400 } else { 40 };
                let span = Duration::from_micros(self.habits.pause_us * self.rng.u64(..steps) / 2);
                self.run_for(span)?;
                if faulty {
                    self.disturb();
                }
            }
            // After a failed directory sync, a name may not be durable even if later syncs succeed.
            // A new process cannot detect this, so cut the power to reveal the true state.
            let power = self.rng.bool() || std::mem::take(&mut self.names_in_doubt);
            self.crash(power);
            self.device.heal();
            self.may_fail = false;
            if self.rng.u8(..8) == 0 {
                self.start_many_times()?;
            }
        }
        match self.rng.u8(..8) {
            0 => self.misdirect(),
            1 => self.damage(),
            2 | 3 => self.miss_a_file(),
            4 | 5 => self.lose_a_header(),
            _ => {
                self.open_again()?;
                // Cut the power immediately, to check that the records that recovery just returned
                // are durable.
                self.crash(true);
                self.open_again()
            }
        }
    }

    fn disturb(&mut self) {
        match self.rng.u8(..10) {
            8 => {
                let kind = OpKind::HARMLESS[self.rng.usize(..OpKind::HARMLESS.len())];
                self.fail_for_now(kind, DiskError::Io);
            }
            // A copy-on-write file system can run out of space even in preallocated files.
            9 => self.fail_for_now(OpKind::WriteDurable, DiskError::NoSpace),
            0 => {
                self.may_fail = true;
                let kinds = [OpKind::WRITES, OpKind::CHANGES, &[OpKind::Sync], &[OpKind::SyncDir]];
                let kinds = kinds[self.rng.usize(..kinds.len())];
                let times = self.rng.u32(1..4);
                self.names_in_doubt |= kinds.contains(&OpKind::SyncDir);
                self.device.fail(kinds, DiskError::Io, Some(times));
            }
            1 => {
                let room = self.device.used() + self.rng.u64(..1 << 20);
                self.device.set_capacity(Some(room));
            }
            2 => self.device.stall(Duration::from_millis(self.rng.u64(..2000))),
            3 => self.device.heal(),
            _ => {}
        }
    }

    /// Fails the next few operations of a kind.
    fn fail_for_now(&mut self, kind: OpKind, error: DiskError) {
        let kinds: &'static [OpKind] = match kind {
            OpKind::WriteDurable => &[OpKind::WriteDurable],
            kind => {
                let at = OpKind::HARMLESS.iter().position(|one| *one == kind);
                at.map_or(&[], |at| &OpKind::HARMLESS[at..=at])
            }
        };
        self.device.fail(kinds, error, Some(self.rng.u32(1..6)));
    }

    /// Sometimes injects a brief descriptor shortage or I/O error before the log is opened.
    fn trouble_the_opening(&mut self) {
        if self.rng.u8(..4) == 0 {
            let kind = OpKind::HARMLESS[self.rng.usize(..OpKind::HARMLESS.len())];
            let error = [DiskError::NoFiles, DiskError::Io][self.rng.usize(..2)];
            self.fail_for_now(kind, error);
        }
    }

    /// Starts the process many times without appending, and kills it at random times.
    fn start_many_times(&mut self) -> Result<(), Finding> {
        self.open_with(self.options.clone(), true)?;
        self.run_for(Duration::from_millis(50))?;
        self.crash(false);
        // Allow for one file that is being prepared as a new segment, and one that will replace an
        // existing file.
        let most =
            self.device.used() + (self.options.spares as u64 + 2) * self.options.segment_bytes;
        for _ in 0..self.rng.u32(5..30) {
            self.start(self.options.clone(), true);
            let span = Duration::from_micros(1 << self.rng.u32(..17));
            self.run_for(span)?;
            let power = self.rng.bool();
            self.crash(power);
            let used = self.device.used();
            if used > most {
                let message =
                    format!("{used} bytes after starts that wrote nothing, {most} at most before");
                return Err(Finding { invariant: "room", message });
            }
        }
        self.world.count("wal/many starts");
        self.open_again()?;
        self.crash(false);
        Ok(())
    }

    /// Opens the log and lets the process use it for a few milliseconds.
    fn work_briefly(&mut self) -> Result<(), Finding> {
        self.open_again()?;
        let span = Duration::from_millis(self.rng.u64(1..20));
        self.run_for(span)
    }

    /// Removes a file. If it held records, the log must report the damage.
    fn miss_a_file(&mut self) -> Result<(), Finding> {
        self.work_briefly()?;
        self.crash(true);
        let disk = self.device.disk(0);
        let mut names: Vec<String> =
            disk.durable_files().into_iter().map(|(name, ..)| name).collect();
        // Prefer the newest files.
        names.retain(|name| self.rng.bool() || name.starts_with("seg-"));
        let Some(last) = names.len().checked_sub(1) else { return Ok(()) };
        let back =
            if self.rng.bool() { self.rng.usize(..=last) } else { self.rng.usize(..=last.min(3)) };
        disk.take_away(&names[last - back]);
        self.after_damage()
    }

    /// Reverts the header of one of the newest segments to that of the file's previous use. If the
    /// segment held records, the log must report the damage.
    fn lose_a_header(&mut self) -> Result<(), Finding> {
        self.work_briefly()?;
        self.crash(true);
        let disk = self.device.disk(0);
        let mut segments = disk.durable_files();
        segments.retain(|(name, ..)| name.starts_with("seg-"));
        if let Some((_, file, _)) = segments.iter().rev().nth(self.rng.usize(..3)) {
            disk.make_stale(*file, 0);
        }
        self.after_damage()
    }

    /// Starts a process that opens the log and uses it until it is killed.
    fn start(&mut self, options: Options, idle: bool) {
        let (world, model, habits) = (self.world.clone(), self.model.clone(), self.habits);
        let (disk, mut rng) = (self.device.disk(0), self.rng.fork());
        self.world.story(|| {
            let files = disk.cached_files().into_iter();
            let names: Vec<String> = files.map(|(name, ..)| name).collect();
            format!("starts with {}", names.join(" "))
        });
        self.world.spawn(PROCESS, async move {
            let Some((wal, driver)) = open(disk, options, &world, &model).await else { return };
            let ended = model.clone();
            world.spawn(PROCESS, async move {
                if let Err(failure) = driver.run().await {
                    ended.borrow_mut().failure = Some(failure);
                }
            });
            world.spawn(PROCESS, follow_durable(wal.clone(), model.clone()));
            if idle {
                return;
            }
            loop {
                match rng.u8(..64) {
                    draw if draw < habits.trim => trim(&wal, &model, &mut rng),
                    draw if draw < habits.trim + habits.close => {
                        // Closing does not wait for disk space, so tell the model that the log may
                        // now fail on a full disk.
                        model.borrow_mut().closing = true;
                        wal.close().await;
                        return;
                    }
                    63 => wal.retry_space(),
                    _ => {
                        let (records, len) = (rng.usize(1..6), rng.usize(..habits.len));
                        model.borrow_mut().append(&wal, records, len);
                    }
                }
                world.sleep(Duration::from_micros(rng.u64(..habits.pause_us))).await;
            }
        });
    }

    fn run_for(&self, duration: Duration) -> Result<(), Finding> {
        let until = self.world.now() + duration;
        self.world.run_until(until);
        self.check_failure();
        let finding = self.model.borrow().finding.clone();
        if self.world.now() < until {
            let message = "the log never becomes idle".to_owned();
            return Err(finding.unwrap_or(Finding { invariant: "progress", message }));
        }
        finding.map_or(Ok(()), Err)
    }

    /// Checks that the log fails only when the state of its written data is unknown.
    fn check_failure(&self) {
        let mut model = self.model.borrow_mut();
        if let Some(failure) = model.failure.take()
            && !self.may_fail
            && !model.closing
        {
            model.report("retries", format!("the log has ended: {failure}"));
        }
    }

    fn crash(&mut self, power: bool) {
        self.world.story(|| format!("crash, power: {power}"));
        self.world.kill(PROCESS);
        self.device.crash(power);
    }

    /// Opens the log on an undamaged disk, which must succeed, and starts the workload.
    fn open_again(&mut self) -> Result<(), Finding> {
        self.open_with(self.options.clone(), false)?;
        match self.model.borrow_mut().refused.take() {
            None => Ok(()),
            Some(error) => Err(Finding {
                invariant: "opens",
                message: format!("a crash must not be reported as damage: {error}"),
            }),
        }
    }

    /// Opens the log. An error is stored in the model.
    fn open_with(&mut self, options: Options, idle: bool) -> Result<(), Finding> {
        let before = self.model.borrow().openings;
        self.model.borrow_mut().closing = false;
        let end = self.world.now() + OPENING_MAX;
        self.start(options, idle);
        while self.model.borrow().openings == before {
            if self.world.now() >= end {
                let message = format!("not open after {OPENING_MAX:?}");
                return Err(Finding { invariant: "opens", message });
            }
            self.run_for(Duration::from_millis(1))?;
        }
        Ok(())
    }

    /// Damages data that a later batch confirms as durable. The first batch written after opening
    /// confirms all recovered records.
    fn damage(&mut self) -> Result<(), Finding> {
        self.open_with(self.options.clone(), true)?;
        self.crash(false);
        let (given_up, end) = {
            let model = self.model.borrow();
            (model.given_up(), model.records.len())
        };
        if given_up >= end {
            return Ok(());
        }
        let lsn = self.model.borrow().lsns[self.rng.usize(given_up..end)];
        let disk = self.device.disk(0);
        let Some((file, base)) = segment_of(&disk, lsn) else { return Ok(()) };
        let last = lsn.0 - base - 1;
        if self.rng.bool() {
            disk.rot(file, (last / BLOCK) as u32, (last % BLOCK) as u32 * 8 + self.rng.u32(..8));
        } else if let Some(block) = batch_of(&disk, file, last / BLOCK) {
            disk.make_stale(file, block);
        }
        self.after_damage()
    }

    /// Misdirects the last write before a crash. Its loss cannot be detected, nor can the loss of
    /// other data if the write overwrote everything after that data. The log must still never
    /// return wrong records.
    fn misdirect(&mut self) -> Result<(), Finding> {
        self.work_briefly()?;
        let disk = self.device.disk(0);
        let _ = self.device.drain_damage();
        disk.misdirect_next_write();
        let mut damages = Vec::new();
        for _ in 0..10_000 {
            self.run_for(Duration::from_micros(10))?;
            damages = self.device.drain_damage();
            if !damages.is_empty() {
                break;
            }
        }
        disk.disarm();
        self.crash(false);
        for lost in damages {
            if let Some((base, _)) = header_of(&disk, lost.file) {
                let mut model = self.model.borrow_mut();
                // A batch is lost as a whole, and the affected batch may start before the damage.
                let before = (lost.position / BLOCK).saturating_sub(1);
                let from = batch_of(&disk, lost.file, before).map_or(0, u64::from) * BLOCK;
                let kept = model.lsns.partition_point(|lsn| lsn.0 <= base + from);
                model.acknowledged = model.acknowledged.min(kept);
            }
        }
        self.after_damage()
    }

    fn after_damage(&mut self) -> Result<(), Finding> {
        self.open_with(self.options.clone(), true)?;
        let refused = self.model.borrow_mut().refused.take();
        match refused {
            None => return Ok(()), // nothing was lost: the recovery was checked
            Some(OpenError::Damaged(_)) => self.world.count("wal/damage reported"),
            Some(error) => {
                let message = format!("refused for another reason: {error}");
                return Err(Finding { invariant: "damage", message });
            }
        }
        self.crash(false);
        let mut options = self.options.clone();
        options.start_on_damage = true;
        self.open_with(options, true)
    }
}

async fn open(
    disk: SimDisk,
    options: Options,
    world: &World,
    model: &Shared,
) -> Option<(Wal<SimDisk>, Driver<SimDisk>)> {
    let mut found = Vec::new();
    let on_damage = options.start_on_damage;
    let opened = Wal::open(disk, options, &mut |record: coracle_wal::RecordView<'_>| {
        found.push((record.payload.to_vec(), record.lsn));
    })
    .await;
    let mut model = model.borrow_mut();
    model.openings += 1;
    match opened {
        Ok((wal, driver, recovery)) => {
            world.story(|| format!("{recovery:?}"));
            world.trace(0x300 | recovery.label as u64, recovery.end.0);
            if on_damage {
                model.check_rest(&found);
            } else {
                model.check(&found);
            }
            Some((wal, driver))
        }
        Err(error) => {
            world.story(|| format!("refused: {error}"));
            model.refused = Some(error);
            None
        }
    }
}

fn trim(wal: &Wal<SimDisk>, model: &Shared, rng: &mut Rng) {
    let mut model = model.borrow_mut();
    let at = model.lsns.len() * rng.usize(..101) / 100;
    let Some(lsn) = model.lsns.get(at).copied() else { return };
    // The log never trims beyond its durable end.
    model.trimmed = model.trimmed.max(lsn.min(wal.durable()));
    wal.trim(lsn);
}

/// Returns the base position and size of a segment.
fn header_of(disk: &SimDisk, file: u32) -> Option<(u64, u64)> {
    let mut header = [0; 64];
    disk.read_durable(file, 0, &mut header);
    let number = |at: usize| header[at..at + 8].try_into().map(u64::from_le_bytes).ok();
    Some((number(BASE_AT)?, number(BYTES_AT)?))
}

/// Returns the file and base position of the segment that holds a record.
fn segment_of(disk: &SimDisk, lsn: Lsn) -> Option<(u32, u64)> {
    let files = disk.durable_files();
    let segments = files.iter().filter(|(name, ..)| name.starts_with("seg-"));
    segments.map(|(_, file, _)| *file).find_map(|file| {
        let (base, bytes) = header_of(disk, file)?;
        (base < lsn.0 && lsn.0 <= base + bytes).then_some((file, base))
    })
}

/// Returns the first block of the batch that contains `block` of a segment.
fn batch_of(disk: &SimDisk, file: u32, block: u64) -> Option<u32> {
    let begins = |block: &u64| {
        let mut head = [0; MAGIC_AT + MAGIC.len()];
        disk.read_durable(file, block * BLOCK, &mut head);
        head[MAGIC_AT..] == *MAGIC
    };
    (1..=block).rev().find(begins).map(|block| block as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_testkit::seeds::{assert_reached, seeds};

    #[test]
    fn the_log_keeps_its_promises() {
        let goals = [
            "wal/damage reported",
            "wal/many starts",
            "disk/stale",
            "disk/rot",
            "disk/overwritten",
            "disk/missing file",
        ];
        let chosen = seeds([1, 2, 3, 8, 15, 17]);
        assert_reached::<&str>(&chosen, &goals, &|seed| {
            let world = World::new(seed);
            if chosen == [seed] {
                world.keep_story();
            }
            let outcome = run(&world);
            let story = world.take_story().join("\n");
            assert_eq!(outcome, Ok(()), "seed {seed}\n{story}");
            let counts = world.counts();
            world.end();
            counts.into_keys().collect()
        });
    }

    #[test]
    fn the_same_seed_gives_the_same_trace() {
        let trace = |seed| {
            let world = World::new(seed);
            let outcome = run(&world);
            world.end();
            (outcome, world.trace_hash())
        };
        for seed in seeds([1, 2, 15]) {
            assert_eq!(trace(seed), trace(seed), "seed {seed}");
        }
    }
}
