//! The phases of a run: a workload, and an event during it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use coracle::store::StoreClient;
use coracle::{Client, ShardId};
use futures_util::future::try_join_all;
use serde::Serialize;

use super::LoadArgs;
use super::drive::Driver;
use super::error::StoreError;
use super::node::{BLOCK, NOTHING};
use super::outcome::PhaseResult;
use super::ycsb::Workload;
use crate::nodes::{Cluster, finish};

/// How long the load runs before a fault.
const BEFORE_FAULT: Duration = Duration::from_secs(2);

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
}

impl Phase {
    /// Returns the name for tables.
    pub fn title(self) -> &'static str {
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
        }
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
            Self::Block | Self::Restart => Workload::Updates(100),
        }
    }
}

/// A cluster and its load.
pub struct Run {
    cluster: Cluster,
    client: Client,
    driver: Driver,
    length: Duration,
}

impl Run {
    /// Connects to the cluster, and waits until every shard accepts writes.
    ///
    /// # Errors
    /// The cluster does not answer.
    pub fn new(cluster: Cluster, args: LoadArgs) -> Result<Self, StoreError> {
        let client = finish(cluster.client().connect())??;
        write_to_all_shards(&client)?;
        let driver = Driver::new(StoreClient::new(client.clone()), args);
        Ok(Self { cluster, client, driver, length: Duration::from_secs(args.seconds.into()) })
    }

    /// Runs one phase, once all replicas have caught up with the previous one.
    ///
    /// # Errors
    /// A node or an operation failed.
    pub fn phase(&mut self, phase: Phase) -> Result<PhaseResult, StoreError> {
        let Self { cluster, client, driver, length } = self;
        cluster.wait_until_caught_up(|| false)?;
        cluster.take_activity()?;
        let (stop, began) = (AtomicBool::new(false), Instant::now());
        let (latency, recovery) = thread::scope(|scope| {
            let load = scope.spawn(|| {
                let latency = driver.run(phase.workload(), &stop);
                latency.map(|latency| (latency, began.elapsed()))
            });
            let mut events =
                Events { cluster, client, stop: &stop, is_over: &|| load.is_finished() };
            let recovery = events.run(phase, *length);
            stop.store(true, Ordering::Relaxed);
            (load.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), recovery)
        });
        // A node that has failed is the likely cause of a failed operation, so report it first.
        let (recovery, activity) = (recovery?, cluster.take_activity()?);
        let (latency, elapsed) = latency?;
        Ok(PhaseResult::new(phase, &latency, elapsed, recovery, activity))
    }
}

/// Acts on the cluster while another thread loads it.
struct Events<'a> {
    cluster: &'a mut Cluster,
    client: &'a Client,
    /// Ends the load.
    stop: &'a AtomicBool,
    /// Returns true once the load has ended.
    is_over: &'a dyn Fn() -> bool,
}

impl Events<'_> {
    /// Returns at the end of the phase, with the time that a node needed to serve again, if any.
    fn run(&mut self, phase: Phase, length: Duration) -> Result<Option<Duration>, StoreError> {
        match phase {
            Phase::Load => self.cluster.watch(Duration::MAX, self.is_over)?,
            Phase::Block => {
                self.cluster.watch(BEFORE_FAULT, self.is_over)?;
                finish(self.client.propose_once(ShardId(0), BLOCK))??;
                self.cluster.watch(BEFORE_FAULT, self.is_over)?;
            }
            Phase::Restart => {
                self.cluster.watch(BEFORE_FAULT, self.is_over)?;
                self.cluster.kill_last();
                self.stop.store(true, Ordering::Relaxed);
                return self.time_return(&|| false).map(Some);
            }
            Phase::Rebuild => {
                self.cluster.watch(BEFORE_FAULT, self.is_over)?;
                self.cluster.wipe_last()?;
                return self.time_return(self.is_over).map(Some);
            }
            _ => self.cluster.watch(length, self.is_over)?,
        }
        Ok(None)
    }

    /// Starts the last node. Returns the time until it has caught up and all shards take writes.
    fn time_return(&mut self, has_failed: &dyn Fn() -> bool) -> Result<Duration, StoreError> {
        let began = Instant::now();
        self.cluster.start_last()?;
        self.cluster.wait_until_caught_up(has_failed)?;
        write_to_all_shards(self.client)?;
        Ok(began.elapsed())
    }
}

fn write_to_all_shards(client: &Client) -> Result<(), StoreError> {
    for shards in Vec::from_iter(0..client.shards()).chunks(1024) {
        let writes = shards.iter().map(|shard| client.propose_once(ShardId(*shard), NOTHING));
        finish(try_join_all(writes))??;
    }
    Ok(())
}
