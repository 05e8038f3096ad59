//! The scenario `upgrade`: rolls three processes to a release that converts a table and fills an
//! index, while clients write.
//!
//! A phase ends when the last replica has finished it. With several shards, others are ahead by then.

pub mod node;
mod tenants;

use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use coracle::shards::CREATED_SHARDS_MAX;
use coracle_bench::frame::{self, Fallible, Limit};
use coracle_bench::nodes::{Cluster, Spec, Stage, Status, TIMEOUT, finish};
use coracle_bench::report::{mib, peak};
use coracle_bench::scratch::{FileArgs, scratch};
use coracle_bench::usage::take_peak_rss_bytes;
use serde::Serialize;

use self::tenants::Tenants;
use super::figures::Figures;
use super::storage::Storage;

const NODES: u16 = 3;
/// The most rows in all shards. The writers keep a counter for each.
const ROWS_MAX: u64 = 1 << 30;

/// Options of the scenario `upgrade`.
#[derive(Args, Clone, Debug)]
pub struct UpgradeArgs {
    /// Rows, divided among the shards
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1..=ROWS_MAX))]
    rows: u64,
    /// Number of shards to create
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=CREATED_SHARDS_MAX as i64))]
    shards: u32,
    /// Writes in flight at the same time; 0 upgrades an idle cluster
    #[arg(long, default_value_t = 256)]
    in_flight: u16,
    /// Seconds to warm up, and to measure the writers before and after the upgrade
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u64).range(0..=3600))]
    seconds: u64,
    /// Kill and restart the first shard's leader, and then a follower, in each phase of the upgrade
    #[arg(long)]
    kills: bool,
    #[command(flatten)]
    storage: Storage,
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
pub fn run(args: &UpgradeArgs) -> Fallible {
    frame::begin_in(&args.files.dir)?;
    let mut outcome = Outcome::default();
    let ending = measure(args, &mut outcome);
    outcome.figures.print(format!("nodes={NODES} shards={} rows={}", args.shards, args.rows));
    frame::conclude(&outcome, ending.and_then(|()| frame::judge(&outcome.targets)))
}

fn measure(args: &UpgradeArgs, outcome: &mut Outcome) -> Fallible {
    let dir = scratch(&args.files.dir)?;
    let spec = Spec::own(&args.storage.child_command("upgrade --release 1"), NODES, 1, 0);
    let cluster = Cluster::start(&spec, dir.path())?;
    let (client, began) = (finish(cluster.client().connect())??, Instant::now());
    let tenants = &Tenants::load(&client, args.shards, args.rows.div_ceil(args.shards.into()))?;
    outcome.figures.add("load_s", began.elapsed().as_secs_f64());
    let mut run = Run { args, cluster, tenants, outcome, base_rate: None, peak_mib: 0.0 };
    let deposits = thread::scope(|scope| {
        let writers = scope.spawn(|| tenants.write(args.in_flight.into()));
        let ending = run.all_phases();
        tenants.is_stopped.store(true, Relaxed);
        // The writers may take until their timeout to notice.
        let ending = ending.inspect_err(|error| eprintln!("stopping the writers: {error}"));
        ending.and(writers.join().map_err(|_| "the writers have panicked")?)
    })?;
    run.outcome.targets.extend(tenants.check(&deposits)?);
    Ok(run.cluster.check()?)
}

struct Run<'a> {
    args: &'a UpgradeArgs,
    cluster: Cluster,
    tenants: &'a Tenants,
    outcome: &'a mut Outcome,
    /// The writes per second in the first phase.
    base_rate: Option<f64>,
    /// The highest resident memory of a node in the current phase.
    peak_mib: f64,
}

/// The measurements of a phase.
struct Phase {
    seconds: f64,
    peak_mib: f64,
}

impl Run<'_> {
    fn all_phases(&mut self) -> Fallible {
        self.cluster.ids().try_for_each(|id| self.wait(id, |it| it.is_caught_up))?;
        self.serve()?;
        self.phase("before", Self::serve)?;
        let (mut peak_mib, mut seconds) = (self.phase("roll", Self::roll)?.peak_mib, 0.0);
        for (name, stage) in [
            ("rehearse", Stage::Rehearsing),
            ("fill", Stage::Filling),
            ("rewrite", Stage::Rewriting),
        ] {
            let phase = self.phase(name, |run| run.complete(name, stage))?;
            (peak_mib, seconds) = (peak_mib.max(phase.peak_mib), seconds + phase.seconds);
        }
        self.phase("after", Self::serve)?;
        self.outcome.figures.add("rehearse_and_switch_all_s", seconds);
        if let Some(budget) = self.args.storage.budget_mib() {
            self.outcome.figures.add("memory_budget_mib", budget as f64);
            let limit = Limit::at_most("peak memory of a node", peak_mib, budget as f64, "MiB");
            self.outcome.targets.push(limit);
        }
        Ok(())
    }

    /// Measures the writers and the nodes during `work`.
    fn phase(&mut self, name: &str, work: impl FnOnce(&mut Self) -> Fallible) -> Fallible<Phase> {
        self.sample_memory();
        self.peak_mib = 0.0;
        let (began, before) = (Instant::now(), self.tenants.written.load(Relaxed));
        work(self)?;
        let seconds = began.elapsed().as_secs_f64();
        let rate = (self.tenants.written.load(Relaxed) - before) as f64 / seconds;
        let share = rate / *self.base_rate.get_or_insert(rate);
        self.sample_memory();
        let peak_mib = self.peak_mib;
        eprintln!("{name}: {seconds:.1} s, {rate:.0} writes/s, {peak_mib:.0} MiB");
        for (unit, value) in
            [("s", seconds), ("writes_per_s", rate), ("share", share), ("memory_mib", peak_mib)]
        {
            self.outcome.figures.add(&format!("{name}_{unit}"), value);
        }
        Ok(Phase { seconds, peak_mib })
    }

    fn sample_memory(&mut self) {
        let nodes = self.cluster.pids().filter_map(take_peak_rss_bytes).map(mib);
        self.peak_mib = self.peak_mib.max(peak(nodes));
    }

    fn serve(&mut self) -> Fallible {
        let time = Duration::from_secs(self.args.seconds);
        Ok(self.cluster.watch(time, || self.tenants.is_stopped.load(Relaxed))?)
    }

    /// Restarts the nodes with the new release, each once the previous one has caught up.
    fn roll(&mut self) -> Fallible {
        self.cluster.set_command(&self.args.storage.child_command("upgrade --release 2"));
        for id in 1..NODES {
            self.restart(id)?;
            self.wait(id, |it| it.is_caught_up)?;
        }
        self.restart(NODES)?;
        self.wait(NODES, |it| !it.leaders.contains_key(&0))
    }

    /// Waits until all replicas are past `stage`. Any kills happen only while some are not.
    fn complete(&mut self, name: &str, stage: Stage) -> Fallible {
        if self.args.kills {
            let mut kills = 0;
            while kills < 2 && self.stage()? <= stage {
                let find = || self.cluster.leader(self.tenants.first()).ok_or("none".to_owned());
                let leader = self.cluster.until("a leader", TIMEOUT, find)?;
                let victim = if kills == 0 { leader } else { leader % NODES + 1 };
                self.restart(victim)?;
                self.wait(victim, |it| !it.leaders.contains_key(&0))?;
                kills += 1;
            }
            self.outcome.figures.add(&format!("{name}_kills"), kills.into());
        }
        self.cluster.ids().try_for_each(|id| self.wait(id, |it| it.stage > stage))
    }

    /// Returns the stage of the slowest replica.
    fn stage(&self) -> Fallible<Stage> {
        let earlier = |stage: Stage, id| Ok(stage.min(self.cluster.status(id)?.stage));
        self.cluster.ids().try_fold(Stage::Done, earlier)
    }

    fn restart(&mut self, id: u16) -> Fallible {
        self.sample_memory();
        self.cluster.check()?;
        Ok(self.cluster.start_node(id).map(drop)?)
    }

    /// Waits until node `id` has all replicas and a status that `is_done` accepts, or the writers fail.
    fn wait(&self, id: u16, is_done: impl Fn(&Status) -> bool) -> Fallible {
        // A status costs the node time for each of its shards.
        let pause = Duration::from_millis(20) + Duration::from_micros(20) * self.args.shards;
        Ok(self.cluster.wait_for(id, pause, |status| {
            let has_all = status.leaders.values().sum::<usize>() > self.args.shards as usize;
            has_all && is_done(status) || self.tenants.is_stopped.load(Relaxed)
        })?)
    }
}
