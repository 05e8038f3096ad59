//! The scenario `tenants`: quiet tenants on three processes, beside one that misbehaves.
//!
//! Each phase has a new misbehaving tenant, which is deleted afterwards. The quiet ones get calls at a
//! fixed rate, and their latency counts from when a call was due.

pub mod node;
mod noise;
mod quiet;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use coracle::shards::CREATED_SHARDS_MAX;
use coracle::{Client, Shard};
use coracle_bench::frame::{self, Fallible, Limit};
use coracle_bench::nodes::{Cluster, Request, Spec, call_all, finish};
use coracle_bench::report::{mib, peak};
use coracle_bench::scratch::{FileArgs, scratch};
use coracle_bench::usage::take_peak_rss_bytes;
use coracle_bench::wait::answer;
use futures_util::FutureExt;
use hdrhistogram::Histogram;
use serde::Serialize;

use self::node::{KIND, Setup, Tenant};
use self::noise::Noise;
use self::quiet::{CALLS_MAX, Calls};
use super::figures::Figures;

const NODES: u16 = 3;

/// The load beside the quiet tenants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Phase {
    /// A tenant writes as fast as it can
    Flood,
    /// A tenant has queries of 10 ms
    Queries,
    /// A tenant writes and reads rows and events of 256 KiB, half of them from short commands
    Large,
    /// A tenant's readers catch up on its feed
    Readers,
    /// One client follows the feeds of all tenants, which are idle
    Projector,
    /// A tenant's command panics
    Panic,
}

/// Options of the scenario `tenants`.
#[derive(Args, Clone, Debug)]
pub struct TenantsArgs {
    /// Number of quiet tenants
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..CREATED_SHARDS_MAX as i64))]
    tenants: u32,
    /// Calls per second to all quiet tenants together
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u32).range(1..=1_000_000))]
    rate: u32,
    /// Seconds to measure each phase
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// The phases to run, separated by commas [default: all]
    #[arg(long, value_delimiter = ',')]
    phases: Vec<Phase>,
    /// Number of readers that catch up
    #[arg(long, default_value_t = 40, value_parser = value_parser!(u16).range(1..=4000))]
    readers: u16,
    /// Let the misbehaving tenant use the client of the quiet ones
    #[arg(long)]
    one_client: bool,
    #[command(flatten)]
    setup: Setup,
    #[command(flatten)]
    files: FileArgs,
}

#[derive(Default, Serialize)]
struct Outcome {
    #[serde(flatten)]
    figures: Figures,
    targets: Vec<Limit>,
}

/// Runs the scenario.
pub fn run(args: &TenantsArgs) -> Fallible {
    frame::begin_in(&args.files.dir)?;
    let mut outcome = Outcome::default();
    let ending = measure(args, &mut outcome);
    outcome.figures.print(format!("nodes={NODES} tenants={}", args.tenants));
    frame::conclude(&outcome, ending.and_then(|()| frame::judge(&outcome.targets)))
}

fn measure(args: &TenantsArgs, outcome: &mut Outcome) -> Fallible {
    let dir = scratch(&args.files.dir)?;
    let spec = Spec::own(&args.setup.child_command(), NODES, 1, 0);
    let cluster = Cluster::start(&Spec { cgroup_mib: args.setup.cgroup_mib, ..spec }, dir.path())?;
    let client = finish(cluster.client().connect())??;
    let create = async |nth| {
        let tenant = client.create::<Tenant>(format!("quiet-{nth}"), KIND).await?;
        tenant.write(&quiet::small_write()).await.map(|_| tenant)
    };
    let create = |nth| create(nth).map(|it| it.map_err(|error| error.to_string()));
    let tenants = call_all(CALLS_MAX, (0..args.tenants).map(create))?;
    let mut run = Run { args, cluster, client, tenants, outcome };
    quiet::call(&run.tenants, args.rate, run.time() / 2)?;
    run.observe("alone")?;
    let phases = if args.phases.is_empty() { Phase::value_variants() } else { &args.phases };
    for (nth, phase) in phases.iter().enumerate() {
        let name = format!("{phase:?}").to_lowercase();
        match phase {
            Phase::Projector => run.project()?,
            _ => run.misbehave(*phase, &name, nth)?,
        }
    }
    Ok(())
}

struct Run<'a> {
    args: &'a TenantsArgs,
    cluster: Cluster,
    client: Client,
    tenants: Vec<Shard<Tenant>>,
    outcome: &'a mut Outcome,
}

impl Run<'_> {
    fn time(&self) -> Duration {
        Duration::from_secs(self.args.seconds)
    }

    fn misbehave(&mut self, phase: Phase, name: &str, nth: usize) -> Fallible {
        let connect = || Ok(finish(self.cluster.client().connect())??);
        let client = if self.args.one_client { self.client.clone() } else { connect()? };
        let tenant = format!("noisy-{nth}");
        let handle = answer("create a shard", client.create(&tenant, KIND))?;
        let noise = Noise::new((phase, self.args), handle, connect)?;
        thread::scope(|scope| {
            scope.spawn(|| answer("misbehave", noise.run().map(Ok::<_, String>)));
            let ending = self.observe(name);
            let rate = noise.done.load(Relaxed) as f64 / self.time().as_secs_f64();
            self.outcome.figures.add(&format!("{name}_own_per_s"), rate);
            noise.is_stopped.store(true, Relaxed);
            ending
        })?;
        drop(noise);
        // It may be too busy to say that it has no messages.
        answer("delete a shard", self.client.force_delete_shard(&tenant)).map(drop)
    }

    /// Measures the quiet tenants.
    fn observe(&mut self, name: &str) -> Fallible {
        let before = self.terms()?;
        self.take_peak_mib();
        let Calls { latencies, errors } = quiet::call(&self.tenants, self.args.rate, self.time())?;
        errors.first().inspect(|error| eprintln!("{name}: {error}"));
        self.add_latencies(name, &latencies);
        let elections = self.terms()?.iter().zip(before).filter(|(new, old)| *new != old).count();
        for (what, count) in [("failed calls", errors.len()), ("elections", elections)] {
            let what = format!("{name}: {what} of quiet tenants");
            self.outcome.targets.push(Limit::at_most(what, count as f64, 0.0, ""));
        }
        Ok(())
    }

    fn project(&mut self) -> Fallible {
        let (reader, time) = (finish(self.cluster.client().connect())??, self.time());
        let mut percent = 0.0;
        let latencies = quiet::project(&self.tenants, &reader, time, || {
            self.cluster.pass(time)?;
            percent = peak(self.cluster.cpu_percent(time)?);
            Ok(())
        })?;
        self.add_latencies("projector", &latencies);
        self.outcome.figures.add("projector_idle_node_cpu_percent", percent);
        Ok(())
    }

    fn add_latencies(&mut self, name: &str, latencies: &Histogram<u64>) {
        let ms = |quantile| latencies.value_at_quantile(quantile) as f64 / 1e6;
        let (p50, p99, max, memory) = (ms(0.5), ms(0.99), ms(1.0), self.take_peak_mib());
        eprintln!("{name}: p50 {p50:.1} ms, p99 {p99:.1} ms, max {max:.1} ms, {memory:.0} MiB");
        let figures = [("p50_ms", p50), ("p99_ms", p99), ("max_ms", max), ("memory_mib", memory)];
        figures
            .iter()
            .for_each(|(unit, it)| self.outcome.figures.add(&format!("{name}_{unit}"), *it));
    }

    /// Returns the highest resident memory of a node since the last call.
    fn take_peak_mib(&self) -> f64 {
        peak(self.cluster.pids().filter_map(take_peak_rss_bytes).map(mib))
    }

    /// Returns the highest term of each quiet tenant. Fails if a node has ended.
    fn terms(&self) -> Fallible<Vec<Option<u64>>> {
        let ask = |id| self.cluster.ask::<BTreeMap<u32, u64>>(id, Request::Terms);
        let nodes = self.cluster.ids().map(ask).collect::<Result<Vec<_>, _>>()?;
        let term = |id| nodes.iter().filter_map(|terms| terms.get(&id).copied()).max();
        Ok(self.tenants.iter().map(|tenant| term(tenant.id().0)).collect())
    }
}
