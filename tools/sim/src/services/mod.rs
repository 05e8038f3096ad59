//! Runs an [application](crate::app) that has every kind of shard, both fixed and created.
//!
//! - A write is applied exactly once, and a refusal undoes its rows, timers and events.
//! - A timer fires once and never early, unless it is cancelled.
//! - Readers see the same events without gaps or duplicates, and the feed matches the state.
//! - Only trims drop events, and stored positions are kept.
//!
//! Not covered: retention by size or age, which [durable](crate::durable) runs test.

mod alarms;
mod machines;
mod writes;

use std::cell::Cell;

use bytes::Bytes;
use coracle::store::{KeyRange, WriteBatch};
use coracle::{App, Error, Event, Kind, Log, Protocol, Shard, Start, Store};
use fastrand::Rng;

use self::alarms::History;
use self::machines::{Alarms, Tape};
pub(crate) use self::writes::Writes;
use crate::app::{self, AppWorkload, Stop, User};
use crate::plan::Plan;
use crate::replays::{Choice, Replays};
use crate::run::Report;
use crate::world::derive;

/// The names of the kinds, in the order of their fixed shards.
const KINDS: [&str; 5] = ["memory", "disk", "bytes", "store", "log"];

/// One in this many seeds uses all shards. The others use three, so that each gets more writes.
const ALL_SHARDS_ONE_IN: u64 = 4;

fn application(choice: Choice) -> App {
    let ([memory, disk], bytes) = (choice.kinds::<Alarms>(), Kind::bytes(|_| Tape::default()));
    let kinds =
        KINDS.into_iter().zip([memory, disk, bytes, Store::new().into(), Log::new().into()]);
    kinds.fold(App::new(), |app, (name, kind)| app.fixed(name, kind.clone(), 1).kind(name, kind))
}

/// Draws the plan of a seed.
#[must_use]
pub fn draw(seed: u64) -> Plan {
    app::draw(seed, &application(Choice::Outcomes))
}

/// Runs a plan, usually one from [`draw`]. If `story` is set, records a readable event log.
#[must_use]
pub fn run(plan: &Plan, story: bool) -> Report {
    app::run_programs(
        &app::fit(plan.clone(), &application(Choice::Outcomes)),
        &|world| {
            let replays = Replays::new(world);
            Box::new(move |_| application(replays.draw()))
        },
        &|_, _| Targets::draw(plan.seed),
        story,
    )
}

/// The shards that a run uses.
struct Targets(Vec<Target>);

impl Targets {
    fn draw(seed: u64) -> Self {
        let mut rng = Rng::with_seed(derive(seed, "targets"));
        let target = |kind, is_fixed| Target { kind, is_fixed, ..Target::default() };
        Self(match seed % ALL_SHARDS_ONE_IN {
            0 => (0..KINDS.len()).flat_map(|it| [target(it, true), target(it, false)]).collect(),
            _ => [0, 1, rng.usize(2..KINDS.len())].map(|kind| target(kind, rng.bool())).into(),
        })
    }
}

impl AppWorkload for Targets {
    async fn step(&self, user: &mut User) -> Result<(), Stop> {
        let target = &self.0[user.rng.usize(..self.0.len())];
        target.step(user).await.map_err(|stop| target.named(stop))
    }

    async fn check(&self, user: &mut User) -> Result<(), Stop> {
        for target in &self.0 {
            target.check(user).await.map_err(|stop| target.named(stop))?;
        }
        Ok(())
    }
}

#[derive(Default)]
struct Target {
    /// An index into [`KINDS`].
    kind: usize,
    is_fixed: bool,
    /// The shard's number, once a client knows it.
    id: Cell<Option<u32>>,
    /// The history of a typed machine.
    alarms: History,
    /// The history of any other kind.
    writes: Writes,
}

impl Target {
    async fn open<K: Protocol>(&self, user: &User) -> Result<Shard<K>, Error<K::Refusal>> {
        let opened = match self.is_fixed.then_some(self.kind as u32).or(self.id.get()) {
            Some(number) => user.client.shard(number),
            None => user.client.create(KINDS[self.kind], KINDS[self.kind]),
        };
        opened.await.inspect(|shard| self.id.set(Some(shard.id().0)))
    }

    fn named(&self, mut stop: Stop) -> Stop {
        let (Stop::Unfinished(text) | Stop::Violation(text)) = &mut stop;
        let origin = if self.is_fixed { "fixed" } else { "created" };
        *text = format!("the {origin} shard of the kind `{}`: {text}", KINDS[self.kind]);
        stop
    }

    async fn step(&self, user: &mut User) -> Result<(), Stop> {
        match KINDS[self.kind] {
            "bytes" => {
                let shard = self.open::<Bytes>(user).await?;
                self.writes.make(|id| shard.write(id.to_be_bytes())).await?;
                user.world.count("services.bytes");
            }
            "store" => {
                let shard = self.open::<Store>(user).await?;
                let insert = |key| shard.write(WriteBatch::new().if_absent(key).put(key, ""));
                let is_new = self.writes.make(|id| insert(id.to_be_bytes())).await?;
                Stop::unless(is_new.is_applied(), || "a write was applied twice".to_owned())?;
                user.world.count("services.store");
            }
            "log" => {
                let shard = self.open::<Log>(user).await?;
                self.writes.make(|id| shard.write(id.to_be_bytes())).await?;
                user.world.count("services.log");
            }
            _ => self.alarms.step(&self.open(user).await?, user).await?,
        }
        Ok(())
    }

    async fn check(&self, user: &User) -> Result<(), Stop> {
        let join = |events: Vec<Event<Bytes>>| events.into_iter().flat_map(|it| it.value).collect();
        let ids: Vec<u8> = match KINDS[self.kind] {
            "bytes" => {
                let shard = self.open::<Bytes>(user).await?;
                let state = shard.read("").await?;
                let feed: Vec<u8> = join(shard.read_feed(Start::First).await?);
                // A write with an unknown outcome may be applied between the two reads.
                let is_same = feed.starts_with(&state) && shard.read("").await?.starts_with(&feed);
                Stop::unless(is_same, || format!("{state:?} has the feed {feed:?}"))?;
                feed
            }
            "store" => {
                let pairs =
                    self.open::<Store>(user).await?.scan(KeyRange::all(), usize::MAX).await?;
                pairs.into_iter().flat_map(|(key, _)| key).collect()
            }
            "log" => join(self.open::<Log>(user).await?.read_feed(Start::First).await?),
            _ => return self.alarms.check(&self.open(user).await?, user).await,
        };
        self.writes.check(ids.as_chunks().0.iter().copied().map(u64::from_be_bytes))
    }
}
