//! [`Stage`]: the cluster of a scenario and its monitor, and the steps that scenarios share.

use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_bench::driver::Results;
use coracle_bench::frame::{self, Fallible};
use coracle_bench::nodes::{Cluster, ClusterError, Spec};
use coracle_bench::report::{Table, grouped};
use coracle_bench::scratch::scratch;
use coracle_bench::wait::PARK_MAX;
use tempfile::TempDir;

use super::app::{AppChoice, RunningApp};
use super::control::{Control, Probes};
use super::monitor::Monitor;
use super::node;
use super::outcome::Report;
use super::settings::{Common, Tier};
use super::spans::{self, Figures, latency_text, latency_us};
use crate::load::background::{Background, Settings};
use crate::load::workload::{KEYS_MAX, key_bytes};

/// Timeout for a node to start and the cluster to serve. Allows for replaying long logs.
pub const READY_BOUND: Duration = Duration::from_secs(120);
/// Time for the cluster to stabilize after a change of load.
pub const SETTLE: Duration = Duration::from_secs(2);
/// How often the load's statistics are sampled.
const INTERVAL: Duration = Duration::from_millis(100);
/// Interval between the progress messages of a load.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time that a fixed-size load may run without a successful write.
const STANDSTILL_MAX: Duration = Duration::from_secs(60);
/// Bytes in flight while filling a store. Enough to saturate any disk.
const FILL_WINDOW_BYTES: u32 = 8 << 20;
/// Timeout for the replicas to converge after the writes have stopped.
const AGREE_BOUND: Duration = Duration::from_secs(20);
/// Maximum number of clients, and their maximum pipeline depth, for filling a store.
const FILL_MAX: u32 = 64;

/// The requirements of a scenario.
pub struct Needs {
    pub nodes: u16,
    /// The disk space that each node may use.
    pub node_mib: u64,
    /// Node settings that apply unless the command line overrides them.
    pub defaults: Tier,
    /// The options for an application, if the scenario can run one.
    pub app: Option<AppChoice>,
}

/// A running cluster. The fields are dropped in this order.
pub struct Stage {
    /// Memory and disk samples of the nodes.
    pub seen: Monitor,
    /// The application that runs instead of the server.
    pub app: Option<RunningApp>,
    pub cluster: Arc<Cluster>,
    pub dir: TempDir,
    common: Common,
    begun: Instant,
}

/// Starts a cluster, runs the `scenario` on it, and reports the results.
pub fn play(
    name: &'static str,
    common: &Common,
    needs: &Needs,
    scenario: impl FnOnce(&Stage, &mut Report) -> Fallible,
) -> Fallible {
    let (size, tier) = ((needs.nodes, common.cores, common.shards), common.flags(&needs.defaults));
    let app = needs.app.and_then(|it| Some((it.app?, it.storage, it.data)));
    let spec = match app {
        Some((name, storage, _)) => {
            let command = format!("{} {}", storage.child_command(name), tier.join(" "));
            Spec::own(&command, needs.nodes, common.cores, common.shards)
        }
        None => node::spec(common.server.as_deref(), size, &tier, &common.server_args)?,
    };
    let mut dir = scratch(&common.files.dir)?;
    let free_mib = rustix::fs::statvfs(dir.path()).map(|it| (it.f_bavail * it.f_frsize) >> 20)?;
    let needed_mib = needs.node_mib * u64::from(needs.nodes);
    if free_mib < needed_mib {
        let advice = "choose another place with --dir, or smaller sizes";
        return Err(
            format!("the run may need {needed_mib} MiB of {free_mib} free; {advice}").into()
        );
    }
    frame::begin();
    if common.keep {
        dir.disable_cleanup(true);
        eprintln!("data and logs stay in {}", dir.path().display());
    }
    let cluster = Arc::new(Cluster::prepare(&spec, dir.path())?);
    let (dirs, shared) = (cluster.ids().map(|id| cluster.data_dir(id)).collect(), cluster.clone());
    let seen = Monitor::start(dirs, move |id| shared.pid(id));
    let app = app.map(|(name, _, data)| RunningApp::start(name, data, &cluster)).transpose()?;
    let stage = Stage { seen, app, cluster, dir, common: common.clone(), begun: Instant::now() };
    let mut report = Report::new(name, [tier, common.server_args.clone()].concat());
    let ending = stage.start_all().and_then(|_| scenario(&stage, &mut report));
    let ending = ending.and_then(|()| Ok(stage.cluster.check()?));
    if let Some(app) = &stage.app {
        let bytes = app.load.command_bytes();
        let mut table = Table::new("the application", &[]);
        table.row(["mean size of a command".to_owned(), format!("{bytes} B")]);
        report.tables.push(table);
        report.figure("command_bytes", bytes);
    }
    drop(stage);
    report.tables.iter().for_each(Table::print);
    frame::conclude(&report, ending.and(report.verdict()))
}

impl Stage {
    /// Prints a progress message with the elapsed time.
    pub fn say(&self, line: &str) {
        eprintln!("{:>6.1} s  {line}", self.begun.elapsed().as_secs_f64());
    }

    /// Starts the nodes that are down, and calls [`Stage::wait_ready`].
    pub fn start_all(&self) -> Fallible<(Instant, Instant)> {
        self.cluster.start_stopped()?;
        self.wait_ready()
    }

    /// Waits until every shard has acknowledged a write. Returns the first and the last time.
    pub fn wait_ready(&self) -> Fallible<(Instant, Instant)> {
        let (mut control, mut first) = (self.probes(), None);
        for shard in 0..self.common.shards {
            let what = format!("a write to shard {shard}");
            self.cluster.until(&what, READY_BOUND, || control.put_probe(shard, "ready"))?;
            first.get_or_insert_with(Instant::now);
        }
        let last = Instant::now();
        Ok((first.unwrap_or(last), last))
    }

    pub fn probes(&self) -> Box<dyn Probes + '_> {
        match &self.app {
            Some(app) => Box::new(app),
            None => Box::new(Control::new(&self.cluster)),
        }
    }

    /// Returns the size of a write: that of the application's commands, or else `value_bytes`.
    pub fn write_bytes(&self, value_bytes: u32) -> u32 {
        self.app.as_ref().map_or(value_bytes, |app| app.load.command_bytes() as u32)
    }

    /// Starts a load. An application chooses its own keys and values.
    pub fn start(&self, settings: &Settings) -> Fallible<Background> {
        let Some(app) = &self.app else { return Background::start(settings) };
        let (load, in_flight) = (app.load.clone(), settings.clients * settings.pipeline as u32);
        Ok(Background::spawn(settings, in_flight, move |plan, mark| load.run(0, plan, mark)))
    }

    /// Writes a state of `mib`, and returns a load for it.
    pub fn fill_state(&self, mib: u64, value_bytes: u32) -> Fallible<Settings> {
        let bytes = self.write_bytes(value_bytes);
        let keys = ((mib << 20) / u64::from(bytes)).clamp(1, KEYS_MAX.into());
        let load = self.load(bytes, keys as u32, 32, 8);
        self.fill(&load).map(|()| load)
    }

    /// Returns an endless closed loop. The command line overrides `clients` and `pipeline`.
    pub fn load(&self, value_bytes: u32, keys: u32, clients: u32, pipeline: u32) -> Settings {
        Settings {
            addresses: self.cluster.ids().map(|id| self.cluster.address(id)).collect(),
            clients: self.common.clients.unwrap_or(clients),
            pipeline: self.common.pipeline.unwrap_or(pipeline) as usize,
            value_bytes: value_bytes as usize,
            keys,
            in_turn: false,
            rate: None,
            requests: None,
            interval: INTERVAL,
            timeout: REPLY_TIMEOUT,
            seed: 1,
        }
    }

    /// Writes each key of `load` once.
    pub fn fill(&self, load: &Settings) -> Fallible {
        let window = (FILL_WINDOW_BYTES / load.value_bytes as u32).max(1);
        let (clients, keys) = (window.min(FILL_MAX), load.keys.into());
        let (pipeline, requests) = ((window / clients).min(FILL_MAX) as usize, Some(keys));
        self.say(&format!("filling the state with {keys} writes of {} bytes", load.value_bytes));
        let settings = Settings { clients, pipeline, requests, in_turn: true, ..load.clone() };
        let load = self.start(&settings)?;
        self.run_to_end(&load, keys, |_| {})?;
        complete(&load.finish()?, keys)
    }

    /// Waits for a load of a fixed number of `writes`, and passes its progress to `on_progress`.
    /// Fails if it stalls.
    pub fn run_to_end(
        &self,
        load: &Background,
        writes: u64,
        mut on_progress: impl FnMut(u64),
    ) -> Fallible {
        let (mut last, mut moved, mut shown) = (0, Instant::now(), Instant::now());
        while !load.is_over() {
            let ((_, now), done) = (self.cluster.pass(PARK_MAX)?, load.acknowledged());
            if done > last {
                (last, moved) = (done, now);
                on_progress(done);
            } else if now - moved > STANDSTILL_MAX {
                return Err(format!("the load has stalled after {done} of {writes} writes").into());
            }
            if now - shown > PROGRESS_INTERVAL {
                let span = load.between(shown, now);
                self.say(&format!(
                    "{:>3} %  {}/s  p99 {}  node 1: {:.0} MiB resident, {:.0} MiB on disk",
                    100 * done / writes,
                    grouped(span.per_second().round() as u64),
                    latency_text(latency_us(&span, 0.99)),
                    self.seen.rss_mib(1, shown, now),
                    self.seen.disk_mib(1, shown, now),
                ));
                shown = now;
            }
        }
        Ok(())
    }

    /// Makes `writes` writes of `load`. Adds their statistics to `report` as a table with `title`
    /// and as the figure `name`, even if they end early. Returns the start and end times.
    pub fn write(
        &self,
        load: &Settings,
        writes: u64,
        (title, name): (&str, &str),
        report: &mut Report,
    ) -> Fallible<(Instant, Instant)> {
        let from = Instant::now();
        let load = self.start(&Settings { requests: Some(writes), ..load.clone() })?;
        let (ending, to) = (self.run_to_end(&load, writes, |_| {}), Instant::now());
        let outcome = load.finish()?;
        let figures = Figures::from(&outcome);
        report.tables.push(spans::table(title, &[("all", figures)]));
        report.figure(name, figures);
        ending.and(complete(&outcome, writes)).map(|()| (from, to))
    }

    /// Writes `mark` to every shard, and waits until node `id` has applied it in all of them.
    pub fn catches_up(&self, id: u16, mark: &str, bound: Duration) -> Fallible {
        let mut control = self.probes();
        self.cluster.until("a mark in every shard", bound, || control.put_probes(mark))?;
        let what = format!("node {id} to catch up");
        Ok(self.cluster.until(&what, bound, || control.has_probes(id, mark))?)
    }

    /// Returns whether `poll` succeeds within `bound`.
    pub fn succeeds(
        &self,
        what: &str,
        bound: Duration,
        poll: impl FnMut() -> Result<(), String>,
    ) -> Fallible<bool> {
        match self.cluster.until(what, bound, poll) {
            Err(ClusterError::Timeout { last, .. }) => {
                self.say(&last);
                Ok(false)
            }
            ending => Ok(ending.map(|()| true)?),
        }
    }

    /// Returns whether all replicas have the same values for the first `keys` keys of the load.
    /// Waits briefly for replicas that are still applying. An application is verified as a whole.
    pub fn replicas_agree(&self, keys: u32) -> Fallible<bool> {
        if let Some(app) = &self.app {
            return app.verify();
        }
        let mut control = Control::new(&self.cluster);
        for key in (0..keys).map(key_bytes) {
            let compare = || {
                let get = |id| control.replica_get(self.cluster.address(id), &key);
                let values = self.cluster.ids().map(get).collect::<Result<Vec<_>, _>>()?;
                let is_same = values.iter().all(|value| *value == values[0] && !value.is_empty());
                is_same.then_some(()).ok_or_else(|| format!("{} differs", key.escape_ascii()))
            };
            if !self.succeeds("equal replicas", AGREE_BOUND, compare)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Checks that all writes of a load succeeded.
pub fn complete(outcome: &Results, wanted: u64) -> Fallible {
    let (ok, errors) = (outcome.ok, &outcome.errors);
    if ok != wanted {
        return Err(format!("{ok} of {wanted} writes were acknowledged; errors: {errors:?}").into());
    }
    Ok(())
}

/// Widens the time of an event by one sampling interval at each end. Otherwise a short event would
/// have no samples, and the requests that a long one delayed until its end would be left out.
pub fn around((from, to): (Instant, Instant)) -> (Instant, Instant) {
    (from - INTERVAL, to + INTERVAL)
}
