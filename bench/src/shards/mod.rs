//! `coracle-bench shards`: creates, uses and deletes many shards on three nodes, each in its own
//! process, and measures what they cost.

pub mod node;

use std::error::Error;
use std::io;
use std::net::{Ipv4Addr, TcpStream};
use std::time::{Duration, Instant};

use bytes::Buf;
use clap::{Args, value_parser};
use coracle::limits::CLIENT_TIMEOUT;
use coracle::shards::{CREATED_SHARDS_MAX, ShardSpec};
use coracle::{Client, ClientError, Consistency, Pending, ShardId};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::{Map, Value};

use crate::frame;
use crate::harness::wait::Deadline;
use crate::nodes::{Cluster, Spec, Status, finish};
use crate::report::{Progress, Table, median};
use crate::scratch::{FileArgs, scratch};
use crate::usage::{cpu_seconds, rss_bytes};

/// The default number of calls in flight.
const IN_FLIGHT: usize = 1024;

/// The calls whose median is a latency, unless there are fewer shards.
const SAMPLES: usize = 51;

/// How long one phase may take.
const PHASE_WITHIN: Duration = Duration::from_secs(1800);

/// The nodes, of which the last is killed.
const NODES: usize = 3;

type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// Options of `coracle-bench shards`.
#[derive(Args, Clone, Debug)]
pub struct ShardsArgs {
    /// Number of shards to create
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(1..=CREATED_SHARDS_MAX as i64))]
    count: u32,
    /// Seconds to wait before memory is measured, and then to measure idle CPU time
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// Calls in flight at the same time
    #[arg(long, default_value_t = IN_FLIGHT as u32, value_parser = value_parser!(u32).range(1..=CREATED_SHARDS_MAX as i64))]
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
    progress: Progress,
    /// The results in order, each named with its unit.
    figures: &'a mut Vec<(String, f64)>,
}

/// Runs the command.
///
/// # Errors
/// A node or a call fails, or a shard loses its write. The results so far are still reported.
pub fn run(args: &ShardsArgs) -> Outcome {
    frame::begin_in(&args.files.dir)?;
    let (dir, mut figures) = (scratch(&args.files.dir)?, Vec::new());
    let spec = Spec {
        command: node::SUBCOMMAND.to_owned(),
        nodes: NODES as u16,
        cores: 1,
        shards: 1,
        log_memory_mib: 256, // the default
        cgroup_mib: None,
        cgroup_parent: None,
    };
    let ending = Cluster::start(&spec, dir.path()).map_err(Into::into).and_then(|cluster| {
        // A call may have to wait for all others that are in flight.
        let timeout = CLIENT_TIMEOUT + Duration::from_millis(args.in_flight.into());
        let client = finish(cluster.client().timeout(timeout).connect())??;
        let progress = Progress::new("shards", 1);
        Run { args, cluster, client, progress, figures: &mut figures }.all_phases()
    });
    let mut table = Table::new(format!("nodes={NODES} shards={}", args.count), &["", "measured"]);
    figures.iter().for_each(|(name, it)| table.row([name.replace('_', " "), format!("{it:.2}")]));
    table.print();
    let figures: Map<_, _> =
        figures.into_iter().map(|(name, it)| (name, Value::from(it))).collect();
    frame::conclude(&figures, ending)
}

impl Run<'_> {
    fn all_phases(&mut self) -> Outcome {
        let (client, count) = (self.client.clone(), self.args.count as usize);
        let spec = ShardSpec::new(node::KIND).replicas(NODES);
        let create = |nth| client.create_shard(format!("tenant-{nth}"), spec.clone());
        let delete = |nth| client.delete_shard(format!("tenant-{nth}"));
        self.latency("create_one_ms", create)?;
        self.latency("commit_ms", |_| client.propose(ShardId(0), "1"))?;
        self.latency("delete_one_ms", delete)?;
        let before = self.rest("before", 0)?;
        let shards = self.all("create_all_s", create)?;
        self.all("write_all_s", |nth| client.propose(shards[nth], "1"))?;
        let full = self.rest("full", count)?;
        self.note("memory_per_replica_kib", (full - before) * 1024.0 / count as f64);
        if !self.args.no_faults {
            self.faults(count)?;
        }
        if !self.args.no_snapshots {
            let (began, port) = (Instant::now(), self.cluster.port_of_first() + 1);
            let error = io::read_to_string(TcpStream::connect((Ipv4Addr::LOCALHOST, port))?)?;
            if !error.is_empty() {
                return Err(error.into());
            }
            self.note("snapshot_all_on_one_node_s", began.elapsed().as_secs_f64());
        }
        let read = |nth: usize| client.query(shards[nth], "", Consistency::Linearizable);
        if self.all("read_all_s", read)?.into_iter().any(|mut it| it.try_get_u64() != Ok(1)) {
            return Err("a shard has lost its write".into());
        }
        self.all("delete_all_s", delete)?;
        self.rest("after", 0).map(drop)
    }

    fn note(&mut self, name: impl Into<String>, figure: f64) {
        let name = name.into();
        self.progress.note(&format!("{name}: {figure:.2}"));
        self.figures.push((name, figure));
    }

    /// Measures the median time of calls that are made one after the other.
    fn latency<T>(
        &mut self,
        name: &str,
        call: impl Fn(usize) -> Pending<T, ClientError>,
    ) -> Outcome {
        let time = |nth| {
            let began = Instant::now();
            finish(call(nth))??;
            Ok(began.elapsed().as_secs_f64() * 1e3)
        };
        let times =
            (0..SAMPLES.min(self.args.count as usize)).map(time).collect::<Outcome<Vec<_>>>()?;
        self.note(name, median(times).unwrap_or_default());
        Ok(())
    }

    /// Makes one call for each shard, and measures the time for all.
    fn all<T>(
        &mut self,
        name: &str,
        call: impl Fn(usize) -> Pending<T, ClientError>,
    ) -> Outcome<Vec<T>> {
        let began = Instant::now();
        let calls = stream::iter(0..self.args.count as usize).map(call);
        let calls = calls.buffered(self.args.in_flight as usize);
        let results = Deadline::after(PHASE_WITHIN).wait(calls.try_collect());
        let results = results.ok_or("the calls did not finish")??;
        self.note(name, began.elapsed().as_secs_f64());
        Ok(results)
    }

    /// Waits until the node at position `at` has a status that `is_done` accepts. Returns the time.
    fn wait(&mut self, at: usize, is_done: impl Fn(&Status) -> bool) -> Outcome<f64> {
        let began = Instant::now();
        // A status costs the node time for each of its shards.
        let pause = Duration::from_millis(50) + Duration::from_micros(10) * self.args.count;
        while !self.cluster.status(at)?.is_some_and(|status| is_done(&status)) {
            if began.elapsed() > PHASE_WITHIN {
                return Err(format!("node {} did not settle", at + 1).into());
            }
            self.cluster.watch(pause, || false)?;
        }
        Ok(began.elapsed().as_secs_f64())
    }

    /// Measures the idle nodes once they have `created` shards. Returns the memory in MiB.
    fn rest(&mut self, phase: &str, created: usize) -> Outcome<f64> {
        for at in 0..NODES {
            self.wait(at, |status| has_all(status, created))?;
        }
        let time = Duration::from_secs(self.args.seconds.into());
        self.cluster.watch(time, || false)?;
        let cpu = |cluster: &Cluster| cluster.pids().filter_map(cpu_seconds).collect::<Vec<_>>();
        let before = cpu(&self.cluster);
        self.cluster.watch(time, || false)?;
        let used = cpu(&self.cluster).into_iter().zip(before).map(|(now, then)| now - then);
        let percent = used.fold(0.0, f64::max) * 100.0 / time.as_secs_f64();
        let mib = |bytes: Option<u64>| bytes.unwrap_or(0) as f64 / f64::from(1 << 20);
        let memory = mib(self.cluster.pids().filter_map(rss_bytes).max());
        let disk = mib(self.cluster.take_activity()?.iter().map(|it| it.log_bytes).max());
        self.note(format!("{phase}_cpu_percent"), percent);
        self.note(format!("{phase}_memory_mib"), memory);
        self.note(format!("{phase}_disk_mib"), disk);
        Ok(memory)
    }

    fn faults(&mut self, created: usize) -> Outcome {
        self.cluster.kill_last();
        let is_led = |it: &Status| it.leaders.keys().all(|id| (1..NODES as u64).contains(id));
        let seconds = self.wait(0, is_led)?;
        self.note("failover_s", seconds);
        for name in ["restart_s", "rebuild_s"] {
            if name == "rebuild_s" {
                self.cluster.wipe_last()?;
            }
            self.cluster.start_last()?;
            let seconds = self.wait(NODES - 1, |status| has_all(status, created))?;
            self.note(name, seconds);
        }
        Ok(())
    }
}

/// Returns true if a node has working replicas of the fixed shard, the catalog and `created` others.
fn has_all(status: &Status, created: usize) -> bool {
    status.is_caught_up && status.leaders.values().sum::<usize>() == created + 2
}
