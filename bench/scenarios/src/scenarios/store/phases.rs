//! The phases of a run: a workload, and an event during it.

use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::ValueEnum;
use coracle::store::StoreClient;
use coracle::{Shard, ShardId};
use coracle_bench::driver::{Driver, OnMark, Plan, Stop, clients};
use coracle_bench::frame::Fallible;
use coracle_bench::interrupt;
use coracle_bench::nodes::{Cluster, TIMEOUT, finish, fixed_shards};
use futures_util::future::try_join_all;
use serde::Serialize;

use super::StoreArgs;
use super::node::{BLOCK, NOTHING};
use super::operations::Operations;
use super::outcome::{PhaseResult, Usage};
use super::ycsb::{Placement, Workload, boundaries};

/// How long the load runs before a fault.
const BEFORE_FAULT: Duration = Duration::from_secs(2);

/// The interval at which memory and disk use are sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// A part of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Inserts the records. Always the first phase.
    #[value(skip)]
    Load,
    /// YCSB A: 50 % reads, 50 % updates
    A,
    /// YCSB B: 95 % reads, 5 % updates
    B,
    /// YCSB C: only reads
    C,
    /// YCSB D: 95 % reads of recent records, 5 % inserts
    D,
    /// YCSB E: 95 % scans of 1 to 100 records, 5 % inserts
    E,
    /// YCSB F: 50 % reads, 50 % reads followed by an update
    F,
    /// Only updates, while one shard's `apply` blocks for 2 seconds
    Block,
    /// Kills the last node during updates, restarts it, and times its return
    Restart,
    /// Deletes the last node's data during YCSB B, and times its rebuild
    Rebuild,
    /// Queues, updates and keys that expire, over constant live data; reports each third
    Churn,
}

/// A phase, or a third of one, with a result of its own.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Part {
    pub name: Phase,
    #[serde(skip_serializing_if = "Option::is_none")]
    third: Option<u8>,
}

impl Part {
    /// Returns the name for tables.
    pub fn title(self) -> String {
        let title = self.name.title();
        self.third.map_or(title.to_owned(), |third| format!("{title} {third}/3"))
    }
}

impl Phase {
    pub fn parts(self) -> impl Iterator<Item = Part> {
        let thirds: &[_] = if self == Self::Churn { &[Some(1), Some(2), Some(3)] } else { &[None] };
        thirds.iter().map(move |&third| Part { name: self, third })
    }

    fn title(self) -> &'static str {
        match self {
            Self::Load => "load",
            Self::A => "YCSB A",
            Self::B => "YCSB B",
            Self::C => "YCSB C",
            Self::D => "YCSB D",
            Self::E => "YCSB E",
            Self::F => "YCSB F",
            Self::Block => "block",
            Self::Restart => "restart",
            Self::Rebuild => "rebuild",
            Self::Churn => "churn",
        }
    }

    /// Returns true for the phases that take the driver's options, such as a sweep.
    pub fn is_ycsb(self) -> bool {
        matches!(self, Self::A | Self::B | Self::C | Self::D | Self::E | Self::F)
    }

    fn workload(self) -> Workload {
        match self {
            Self::Load => Workload::Load,
            Self::A => Workload::Updates(50),
            Self::B | Self::Rebuild => Workload::Updates(5),
            Self::C => Workload::Updates(0),
            Self::D => Workload::Latest,
            Self::E => Workload::Scans,
            Self::F => Workload::Modifies,
            Self::Churn => Workload::Churn,
            Self::Block | Self::Restart => Workload::Updates(100),
        }
    }
}

/// A cluster and its load.
pub struct Run<'a> {
    args: &'a StoreArgs,
    cluster: Cluster,
    /// Handles for [`BLOCK`] and [`NOTHING`].
    shards: Vec<Shard<Bytes>>,
    operations: Operations,
    driver: Driver<'a>,
}

impl<'a> Run<'a> {
    /// Connects to the cluster, and waits until every shard accepts writes.
    pub fn new(cluster: Cluster, args: &'a StoreArgs) -> Fallible<Self> {
        let client = finish(cluster.client().connect())??;
        let shards = fixed_shards::<Bytes>(&client)?;
        write_to_all(&shards)?;
        let store = match args.load.placement {
            Placement::Hash => StoreClient::new(client.clone()),
            Placement::Range => {
                finish(StoreClient::create_ranged(client.clone(), boundaries(client.shards())))??
            }
        };
        let (operations, driver) = (Operations::new(store, args.load), Driver::new(&args.driver)?);
        Ok(Self { args, cluster, shards, operations, driver })
    }

    /// Runs one part. A phase begins once all replicas have caught up with the previous one.
    pub fn part(&mut self, part: Part) -> Fallible<PhaseResult> {
        let Self { args, cluster, shards, operations, driver } = self;
        let (phase, asked, mut samples) = (part.name, args.plan(), Vec::new());
        if part.third <= Some(1) {
            cluster.wait_until_caught_up(|| false)?;
            cluster.take_activity()?;
        }
        let plan = match phase {
            Phase::Load => {
                Plan { requests: Some(args.load.records), ..Plan::unlimited(asked.in_flight) }
            }
            _ if phase.is_ycsb() => asked.clone(),
            _ => Plan { rate: asked.rate, ..Plan::unlimited(asked.in_flight) },
        };
        let plan = Plan { timeout: 2 * TIMEOUT, ..plan };
        let has_begun = OnceLock::new();
        let load = &mut |plan: &Plan, mark: OnMark<'_>| {
            let mark = &mut |next| {
                has_begun.get_or_init(|| ());
                mark(next);
            };
            clients::run(plan, mark, async |it| operations.perform(it, phase.workload()).await)
        };
        driver.name = part.title();
        eprintln!("{}", driver.name);
        let (results, recovery) = thread::scope(|scope| {
            let events = scope.spawn(|| {
                has_begun.wait();
                let (stop, is_over) = (&plan.stop, &|| plan.stop.is_requested());
                let mut events = Events { cluster, shards, stop, samples: &mut samples, is_over };
                let recovery = events.run(phase, asked.duration);
                stop.request();
                recovery
            });
            let results = match phase.is_ycsb() {
                true => driver.run(&plan, Some((cluster, ShardId(0))), load),
                false => driver.run_once(&plan, load),
            };
            plan.stop.request();
            has_begun.get_or_init(|| ());
            (results, events.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        // A node that has failed is the likely cause of a failed operation, so report it first.
        let recovery = recovery?;
        interrupt::check()?;
        if cluster.pids().count() < cluster.ids().len() {
            cluster.start_stopped()?;
            cluster.wait_until_caught_up(|| false)?;
        }
        let activity = cluster.take_activity()?;
        Ok(PhaseResult::new(part, results?, recovery, activity, &samples))
    }
}

/// Acts on the cluster while another thread loads it.
struct Events<'a> {
    cluster: &'a Cluster,
    shards: &'a [Shard<Bytes>],
    /// Ends the load.
    stop: &'a Stop,
    samples: &'a mut Vec<Usage>,
    /// Returns true once the load has ended.
    is_over: &'a dyn Fn() -> bool,
}

impl Events<'_> {
    /// Returns at the end of the phase, with the time that a node needed to serve again, if any.
    fn run(&mut self, phase: Phase, length: Duration) -> Fallible<Option<Duration>> {
        match phase {
            Phase::Block => {
                self.cluster.watch(BEFORE_FAULT, self.is_over)?;
                finish(self.shards[0].write(BLOCK))??;
                self.cluster.watch(BEFORE_FAULT, self.is_over)?;
            }
            Phase::Restart => {
                self.cluster.watch(BEFORE_FAULT, self.is_over)?;
                self.cluster.kill(self.cluster.last());
                self.stop.request();
                return self.time_return(&|| false).map(Some);
            }
            Phase::Rebuild => {
                self.cluster.watch(BEFORE_FAULT, self.is_over)?;
                self.cluster.wipe(self.cluster.last())?;
                return self.time_return(self.is_over).map(Some);
            }
            Phase::Churn => {
                let end = Instant::now() + length / 3;
                while self.samples.is_empty() || Instant::now() < end && !(self.is_over)() {
                    let rest = end.saturating_duration_since(Instant::now());
                    self.cluster.watch(rest.min(SAMPLE_INTERVAL), self.is_over)?;
                    self.samples.push(Usage::of(self.cluster));
                }
            }
            _ => self.cluster.watch(Duration::MAX, self.is_over)?,
        }
        Ok(None)
    }

    /// Starts the last node. Returns the time until it has caught up and all shards take writes.
    fn time_return(&mut self, has_failed: &dyn Fn() -> bool) -> Fallible<Duration> {
        let began = Instant::now();
        self.cluster.start_node(self.cluster.last())?;
        self.cluster.wait_until_caught_up(has_failed)?;
        write_to_all(self.shards)?;
        Ok(began.elapsed())
    }
}

fn write_to_all(shards: &[Shard<Bytes>]) -> Fallible {
    for shards in shards.chunks(1024) {
        let writes = shards.iter().map(|shard| shard.write(NOTHING));
        finish(try_join_all(writes))??;
    }
    Ok(())
}
