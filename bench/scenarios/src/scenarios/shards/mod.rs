//! The scenario `shards`: creates, uses and deletes many shards on three nodes, each in its own
//! process, and measures what they cost.

pub mod node;

use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use clap::{Args, value_parser};
use coracle::shards::{CREATED_SHARDS_MAX, ShardSpec};
use coracle::{Client, ShardId};
use coracle_bench::frame::{self, Failure, Fallible};
use coracle_bench::nodes::{Cluster, Request, Spec, Status, TIMEOUT, call_all, finish};
use coracle_bench::report::{median, mib, peak};
use coracle_bench::scratch::{FileArgs, scratch};
use coracle_bench::usage::rss_bytes;

use super::figures::Figures;

/// The calls whose median is a latency, unless there are fewer shards.
const SAMPLES: usize = 51;
/// The nodes, of which the last is killed.
const NODES: u16 = 3;

/// Options of the scenario `shards`.
#[derive(Args, Clone, Debug)]
pub struct ShardsArgs {
    /// Number of shards to create
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(1..=CREATED_SHARDS_MAX as i64))]
    count: u32,
    /// Seconds to wait before memory is measured, and then to measure idle CPU time
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// Calls in flight at the same time
    #[arg(long, default_value_t = 1024, value_parser = value_parser!(u32).range(1..=CREATED_SHARDS_MAX as i64))]
    in_flight: u32,
    /// Leave out the failover, the restart and the rebuild of a node
    #[arg(long)]
    no_faults: bool,
    /// Leave out the snapshots of all shards
    #[arg(long)]
    no_snapshots: bool,
    #[command(flatten)]
    files: FileArgs,
}

struct Run<'a> {
    args: &'a ShardsArgs,
    cluster: Cluster,
    client: Client,
    figures: &'a mut Figures,
}

/// Runs the scenario.
pub fn run(args: &ShardsArgs) -> Fallible {
    frame::begin_in(&args.files.dir)?;
    let (dir, mut figures) = (scratch(&args.files.dir)?, Figures::default());
    let spec = Spec::own("node shards", NODES, 1, 1);
    let ending = Cluster::start(&spec, dir.path()).map_err(Into::into).and_then(|cluster| {
        // A call may have to wait for all others that are in flight.
        let timeout = TIMEOUT + Duration::from_millis(args.in_flight.into());
        let client = finish(cluster.client().timeout(timeout).connect())??;
        Run { args, cluster, client, figures: &mut figures }.all_phases()
    });
    figures.print(format!("nodes={NODES} shards={}", args.count));
    frame::conclude(&figures, ending)
}

impl Run<'_> {
    fn all_phases(&mut self) -> Fallible {
        let (client, count) = (self.client.clone(), self.args.count as usize);
        let spec = ShardSpec::new(node::KIND).replicas(NODES.into());
        let create = |nth| client.create::<Bytes>(format!("tenant-{nth}"), spec.clone());
        let delete = |nth| client.delete_shard(format!("tenant-{nth}"));
        self.latency("create_one_ms", create)?;
        self.latency("commit_ms", |_| client.propose(ShardId(0), "1"))?;
        self.latency("delete_one_ms", delete)?;
        let before = self.rest("before", 0)?;
        let shards = self.all("create_all_s", create)?;
        self.all("write_all_s", |nth| client.propose(shards[nth].id(), "1"))?;
        let full = self.rest("full", count)?;
        self.note("memory_per_replica_kib", (full - before) * 1024.0 / count as f64);
        if !self.args.no_faults {
            self.faults(count)?;
        }
        if !self.args.no_snapshots {
            let began = Instant::now();
            self.cluster.ask::<()>(1, Request::Snapshots)?;
            self.note("snapshot_all_on_one_node_s", began.elapsed().as_secs_f64());
        }
        let read = |nth: usize| shards[nth].read("");
        if self.all("read_all_s", read)?.into_iter().any(|mut it| it.try_get_u64() != Ok(1)) {
            return Err("a shard has lost its write".into());
        }
        self.all("delete_all_s", delete)?;
        self.rest("after", 0).map(drop)
    }

    fn note(&mut self, name: &str, figure: f64) {
        eprintln!("{name}: {figure:.2}");
        self.figures.add(name, figure);
    }

    /// Measures the median time of calls that are made one after the other.
    fn latency<T, E: Into<Failure>, F: Future<Output = Result<T, E>>>(
        &mut self,
        name: &str,
        call: impl Fn(usize) -> F,
    ) -> Fallible {
        let time = |nth| {
            let began = Instant::now();
            finish(call(nth))?.map_err(Into::<Failure>::into)?;
            Ok(began.elapsed().as_secs_f64() * 1e3)
        };
        let times =
            (0..SAMPLES.min(self.args.count as usize)).map(time).collect::<Fallible<Vec<_>>>()?;
        self.note(name, median(times).unwrap_or_default());
        Ok(())
    }

    /// Makes one call for each shard, and measures the time for all.
    fn all<T, E: Into<Failure>, F: Future<Output = Result<T, E>>>(
        &mut self,
        name: &str,
        call: impl Fn(usize) -> F,
    ) -> Fallible<Vec<T>> {
        let began = Instant::now();
        let calls = (0..self.args.count as usize).map(call);
        let results = call_all(self.args.in_flight as usize, calls)?;
        self.note(name, began.elapsed().as_secs_f64());
        Ok(results)
    }

    /// Waits until node `id` has a status that `is_done` accepts. Returns the time.
    fn wait(&self, id: u16, is_done: impl Fn(&Status) -> bool) -> Fallible<f64> {
        let began = Instant::now();
        // A status costs the node time for each of its shards.
        let pause = Duration::from_millis(50) + Duration::from_micros(10) * self.args.count;
        self.cluster.wait_for(id, pause, is_done)?;
        Ok(began.elapsed().as_secs_f64())
    }

    /// Measures the idle nodes once they have `created` shards. Returns the memory in MiB.
    fn rest(&mut self, phase: &str, created: usize) -> Fallible<f64> {
        for id in 1..=NODES {
            self.wait(id, |status| has_all(status, created))?;
        }
        let time = Duration::from_secs(self.args.seconds.into());
        self.cluster.pass(time)?;
        let percent = peak(self.cluster.cpu_percent(time)?);
        let memory = peak(self.cluster.pids().filter_map(rss_bytes).map(mib));
        let disk = peak(self.cluster.take_activity()?.iter().map(|it| mib(it.log_bytes)));
        self.note(&format!("{phase}_cpu_percent"), percent);
        self.note(&format!("{phase}_memory_mib"), memory);
        self.note(&format!("{phase}_disk_mib"), disk);
        Ok(memory)
    }

    fn faults(&mut self, created: usize) -> Fallible {
        self.cluster.kill(NODES);
        let is_led = |it: &Status| it.leaders.keys().all(|id| (1..NODES as u64).contains(id));
        let seconds = self.wait(1, is_led)?;
        self.note("failover_s", seconds);
        for name in ["restart_s", "rebuild_s"] {
            if name == "rebuild_s" {
                self.cluster.wipe(NODES)?;
            }
            self.cluster.start_node(NODES)?;
            let seconds = self.wait(NODES, |status| has_all(status, created))?;
            self.note(name, seconds);
        }
        Ok(())
    }
}

/// Returns true if a node has working replicas of the fixed shard, the catalog and `created` others.
fn has_all(status: &Status, created: usize) -> bool {
    status.is_caught_up && status.leaders.values().sum::<usize>() == created + 2
}
