//! Tests the real log on the simulated disk, under random disk behavior, against a simple model of
//! its guarantees.
#![allow(clippy::unwrap_used)]

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use coracle_wal::recovery::Label;
use coracle_wal::{OpenError, Options, Recovery, Wal};
use fastrand::Rng;

use super::{DiskError, DiskWeather, OpKind, SimDevice, SimDisk};
use crate::wal_model::{Model, follow_durable};
use crate::world::{ProcessId, World};
use coracle_testkit::seeds::{assert_reached, seeds};

const P: ProcessId = ProcessId(1);

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

type Shared = Rc<RefCell<Model>>;

async fn open(
    disk: SimDisk,
    options: Options,
    model: &Shared,
) -> Result<(Wal<SimDisk>, coracle_wal::Driver<SimDisk>, Recovery), OpenError> {
    let mut found = Vec::new();
    let opened = Wal::open(disk, options, &mut |record: coracle_wal::RecordView<'_>| {
        assert_eq!((record.stream, record.kind), (3, 1));
        found.push((record.payload.to_vec(), record.lsn));
    })
    .await?;
    model.borrow_mut().check(&found);
    assert_eq!(model.borrow().finding, None);
    Ok(opened)
}

/// Prints the seed and the event log when a test fails.
struct Seed<'s>(u64, &'s World);

impl Drop for Seed<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for line in self.1.take_story() {
                eprintln!("{line}");
            }
            eprintln!("seed {}", self.0);
        }
        self.1.end();
    }
}

/// The errors that are currently acceptable when opening the log.
#[derive(Clone, Copy, Default)]
struct Excuse {
    io: bool,
    room: bool,
}

struct Rig<'w> {
    world: &'w World,
    device: SimDevice,
    model: Shared,
    options: Options,
    rng: Rng,
    opened: Rc<RefCell<Vec<Label>>>,
    excuse: Rc<Cell<Excuse>>,
}

impl Rig<'_> {
    fn new(world: &World, weather: DiskWeather) -> Rig<'_> {
        if std::env::var_os("STORY").is_some() {
            world.keep_story();
        }
        let mut rng = world.rng_for("test");
        let mut options = Options::default();
        options.segment_bytes = rng.u64(16..=48) * 4096;
        options.spares = rng.usize(1..=3);
        options.writes_in_flight = rng.usize(1..=4);
        options.log_id = *b"a simulated log!";
        let device = SimDevice::new(world, "disk", weather);
        Rig {
            world,
            device,
            model: Shared::default(),
            options,
            rng,
            opened: Rc::default(),
            excuse: Rc::default(),
        }
    }

    /// Starts a process that opens the log and uses it until it is killed.
    fn start(&mut self) {
        let (world, model, options) =
            (self.world.clone(), self.model.clone(), self.options.clone());
        let (disk, mut rng) = (self.device.disk(0), self.rng.fork());
        let (opened, excuse) = (self.opened.clone(), self.excuse.clone());
        self.world.spawn(P, async move {
            let (wal, driver, recovery) = match open(disk, options, &model).await {
                Ok(opened) => opened,
                Err(OpenError::Io { .. }) if excuse.get().io => return,
                Err(OpenError::NoSpace { .. }) if excuse.get().room => return,
                Err(error) => panic!("a crash must not be reported as damage: {error}"),
            };
            world.story(|| format!("{recovery:?}"));
            opened.borrow_mut().push(recovery.label);
            world.spawn(P, async move { drop(driver.run().await) });
            world.spawn(P, follow_durable(wal.clone(), model.clone()));
            let pause = if rng.bool() { rng.u64(1..3000) } else { rng.u64(1..100) };
            loop {
                match rng.u8(..40) {
                    0 => {
                        let mut model = model.borrow_mut();
                        let at = model.lsns.len() * rng.usize(..100) / 100;
                        let Some(lsn) = model.lsns.get(at).copied() else { continue };
                        // The log never trims beyond its durable end.
                        model.trimmed = model.trimmed.max(lsn.min(wal.durable()));
                        wal.trim(lsn);
                    }
                    1 => wal.retry_space(),
                    2 if rng.u8(..8) == 0 => {
                        wal.close().await;
                        return;
                    }
                    _ => {
                        let (records, len) = (rng.usize(1..6), rng.usize(..9000));
                        model.borrow_mut().append(&wal, records, len);
                    }
                }
                // Slow down once the log is large, because the checks read all of it at every
                // start.
                let calm = if model.borrow().records.len() > 1000 { 20 } else { 1 };
                world.sleep(Duration::from_micros(rng.u64(..pause) * calm)).await;
            }
        });
    }

    fn run_for(&self, duration: Duration) {
        assert!(self.world.run_until(self.world.now() + duration), "the log is in a loop");
    }

    fn crash(&mut self, power: bool) {
        self.world.story(|| format!("crash, power: {power}"));
        self.world.kill(P);
        self.device.crash(power);
    }

    fn heal(&self) {
        self.device.heal();
        self.excuse.set(Excuse::default());
    }

    /// Starts a process on the healed disk and waits until the log is open. Returns the recovery
    /// label.
    fn reopen(&mut self) -> Label {
        let before = self.opened.borrow().len();
        self.start();
        while self.opened.borrow().len() == before {
            self.run_for(ms(100));
        }
        self.opened.borrow()[before]
    }
}

fn any_weather(seed: u64, faults: bool) -> (u64, BTreeMap<&'static str, u64>, Vec<Label>) {
    let world = World::new(seed);
    let _seed = Seed(seed, &world);
    world.shuffle_tasks();
    let weather = DiskWeather::draw(&mut world.rng_for("weather"));
    let mut rig = Rig::new(&world, weather);
    for _ in 0..rig.rng.u64(2..10) {
        rig.start();
        for _ in 0..rig.rng.u64(1..4) {
            let span = rig.rng.u64(1..=300);
            let span = if rig.rng.u8(..8) == 0 { span * 20 } else { span };
            let span = Duration::from_micros(rig.rng.u64(..=span * 1000));
            rig.run_for(span);
            if !faults {
                continue;
            }
            match rig.rng.u8(..8) {
                0 => {
                    let kinds =
                        [OpKind::WRITES, OpKind::CHANGES, &[OpKind::Sync], &[OpKind::SyncDir]];
                    let kinds = kinds[rig.rng.usize(..kinds.len())];
                    let error = [DiskError::Io, DiskError::ReadOnly][rig.rng.usize(..2)];
                    let times = rig.rng.bool().then(|| rig.rng.u32(1..4));
                    rig.device.fail(kinds, error, times);
                    rig.excuse.set(Excuse { io: true, ..rig.excuse.get() });
                }
                1 => {
                    let room = rig.device.used() + rig.rng.u64(..1 << 20);
                    rig.device.set_capacity(Some(room));
                    rig.excuse.set(Excuse { room: true, ..rig.excuse.get() });
                }
                2 => rig.device.stall(ms(rig.rng.u64(..2000))),
                3 => rig.heal(),
                _ => {}
            }
        }
        let power = rig.rng.bool();
        rig.crash(power);
        if power && rig.rng.bool() {
            rig.heal();
        }
    }
    rig.heal();
    rig.reopen();
    // Cut the power immediately, to check that the records that recovery just returned are durable.
    rig.crash(true);
    rig.reopen();
    world.kill(P);
    let labels = rig.opened.borrow().clone();
    (world.trace_hash(), world.counts(), labels)
}

#[test]
fn a_log_keeps_its_promises_in_any_weather() {
    assert_reached::<String>(&seeds(0..4), &["TornTail", "CleanEnd"], &|seed| {
        let (_, _, labels) = any_weather(seed, false);
        labels.iter().map(|label| format!("{label:?}")).collect()
    });
}

#[test]
fn a_log_keeps_its_promises_on_a_failing_disk() {
    let goals = ["disk/failed operation", "disk/cut torn"];
    assert_reached::<&str>(&seeds([1, 2, 8]), &goals, &|seed| {
        let (_, counts, _) = any_weather(seed, true);
        counts.into_keys().collect()
    });
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let mut hashes = Vec::new();
    for seed in seeds([3, 7, 8]) {
        let (hash, ..) = any_weather(seed, true);
        assert_eq!(any_weather(seed, true).0, hash, "seed {seed}");
        hashes.push(hash);
    }
    let mut distinct = hashes.clone();
    distinct.sort_unstable();
    distinct.dedup();
    assert_eq!(distinct.len(), hashes.len());
}

/// Damages acknowledged data once, then crashes and restarts. Every batch except the last is
/// confirmed as durable by a later one, so damage to it must be reported, never silently truncated.
fn one_damage(seed: u64) -> &'static str {
    let world = World::new(seed);
    let _seed = Seed(seed, &world);
    let mut rig = Rig::new(&world, DiskWeather::calm());
    let (disk, options, model) = (rig.device.disk(0), rig.options.clone(), rig.model.clone());
    let mut rng = rig.rng.fork();
    let kind = rng.u8(..5);
    let groups = rng.usize(3..60);
    let armed_at = rng.usize(..groups);
    let task_world = world.clone();
    world.spawn(P, async move {
        let (wal, driver, _) = open(disk.clone(), options, &model).await.unwrap();
        task_world.spawn(P, async move { drop(driver.run().await) });
        for group in 0..groups {
            match kind {
                0 if group == armed_at => disk.misdirect_next_write(),
                1 if group == armed_at => disk.lose_next_write(),
                _ => {}
            }
            model.borrow_mut().append(&wal, rng.usize(1..4), rng.usize(..9000));
            let last = *model.borrow().lsns.last().unwrap();
            while wal.durable() < last {
                wal.durable_beyond(wal.durable()).await.unwrap();
            }
            model.borrow_mut().acknowledge(last);
            if rng.u8(..8) == 0 {
                let lsns = model.borrow().lsns.clone();
                let lsn = lsns[rng.usize(..lsns.len())];
                let mut model = model.borrow_mut();
                model.trimmed = model.trimmed.max(lsn);
                wal.trim(lsn);
            }
        }
    });
    rig.run_for(ms(10_000));
    let power = rig.rng.bool();
    rig.crash(power);
    let disk = rig.device.disk(0);
    let hit = |rng: &mut Rng, damage: &dyn Fn(u32, u32) -> bool| {
        for _ in 0..100 {
            let files = disk.durable_files();
            let (_, file, size) = files[rng.usize(..files.len())];
            let blocks = (size / 4096) as u32;
            if blocks > 0 && damage(file, rng.u32(..blocks)) {
                return;
            }
        }
    };
    let bit = rig.rng.u32(..4096 * 8);
    match kind {
        2 => hit(&mut rig.rng, &|file, block| disk.rot(file, block, bit)),
        3 => hit(&mut rig.rng, &|file, block| disk.make_stale(file, block)),
        4 => hit(&mut rig.rng, &|file, block| disk.make_unreadable(file, block)),
        _ => {}
    }
    let damages = rig.device.drain_damage();
    disk.disarm();
    // Each group is a separate batch in this test.
    let last_group = {
        let model = rig.model.borrow();
        let ends = &model.group_ends;
        let before = ends.len().checked_sub(2).map_or(0, |at| ends[at]);
        model.records.len() - before
    };
    if !damages.is_empty() {
        let mut model = rig.model.borrow_mut();
        model.acknowledged = model.acknowledged.saturating_sub(last_group);
    }
    let (disk, options, model) = (rig.device.disk(0), rig.options.clone(), rig.model.clone());
    let story_world = world.clone();
    let outcome = world.spawn_for_result(P, async move {
        match open(disk, options, &model).await {
            Ok((_, _, recovery)) => {
                story_world.story(|| format!("{recovery:?}"));
                "opened"
            }
            Err(OpenError::Damaged(_)) => "damaged",
            Err(OpenError::Foreign { .. }) => "foreign",
            Err(OpenError::Newer { .. }) => "newer",
            Err(error) => panic!("{error}"),
        }
    });
    rig.run_for(ms(100_000));
    let outcome = outcome.take().expect("the opening ended");
    assert!(!damages.is_empty() || outcome == "opened", "no damage, but {outcome}");
    outcome
}

#[test]
fn damage_to_acknowledged_records_is_never_cut_off() {
    let outcomes = ["damaged", "opened"];
    assert_reached::<&str>(&seeds(0..60), &outcomes, &|seed| {
        let outcome = one_damage(seed);
        assert!(outcomes.contains(&outcome), "seed {seed}: {outcome}");
        vec![outcome]
    });
}
