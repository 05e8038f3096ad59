//! The environment of a scenario (a directory, a cluster, a monitor and load), and steps that
//! several scenarios share.

use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::cluster::{Cluster, Spec, free_bytes, server_beside_us};
use super::monitor::{Monitor, Watching};
use super::raw::{RawRates, Relay};
use super::settings::Common;
use super::spans::{self, Figures};
use super::targets::Report;
use super::{Needs, TiersError};
use crate::interrupt;
use crate::load::Outcome;
use crate::load::background::{Background, Settings};
use crate::load::workload::key_bytes;
use crate::report::{Progress, grouped};
use crate::scratch::scratch;

/// Polling interval for a running load.
const LOOK_PAUSE: Duration = Duration::from_millis(20);
/// How often the load's statistics are sampled.
const INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time that a fixed-size load may run without a successful write.
const STANDSTILL_MAX: Duration = Duration::from_secs(60);
/// Bytes in flight while filling a store. Enough to saturate any disk.
const FILL_WINDOW_BYTES: usize = 8 << 20;
/// Timeout for the replicas to converge after the writes have stopped.
const AGREE_BOUND: Duration = Duration::from_secs(20);
/// Maximum number of clients and pipeline depth for filling a store.
const FILL_CLIENTS_MAX: usize = 64;
const FILL_PIPELINE_MAX: usize = 64;

/// The directory, cluster and monitor of a scenario.
#[derive(Debug)]
pub struct Stage {
    /// The nodes. Declared before the directory, so that they are killed before it is removed.
    pub cluster: Cluster,
    /// Memory and disk samples of the nodes.
    pub seen: std::sync::Arc<Monitor>,
    _watching: Watching,
    directory: TempDir,
    progress: Progress,
    begun: Instant,
}

impl Stage {
    /// Checks for free space and creates the directory, without starting any node.
    ///
    /// # Errors
    /// [`TiersError`].
    pub fn set_up(common: &Common, needs: &Needs) -> Result<Self, TiersError> {
        let server = common.server.clone().map_or_else(server_beside_us, Ok)?;
        let fail = |source| TiersError::Dir { dir: common.dir.display().to_string(), source };
        let dir = common.dir.canonicalize().map_err(fail)?;
        let server = server
            .canonicalize()
            .map_err(|_| TiersError::NoServer(server.display().to_string()))?;
        let free_mib = free_bytes(&dir).map_err(fail)? >> 20;
        if free_mib < needs.disk_mib {
            let (dir, needed_mib) = (dir.display().to_string(), needs.disk_mib);
            return Err(TiersError::Space { dir, free_mib, needed_mib });
        }
        let mut directory = scratch(&dir)?;
        directory.disable_cleanup(common.keep);
        let (seen, watching) = Monitor::start(directory.path());
        let spec = Spec {
            server,
            dir: directory.path().to_owned(),
            nodes: needs.nodes,
            cores: common.cores,
            shards: common.shards,
            settings: common.node_settings(&needs.defaults),
        };
        let cluster = Cluster::prepare(spec, seen.clone())?;
        let progress = Progress::new("tiers", 1);
        if common.keep {
            progress.note(&format!("data and logs stay in {}", directory.path().display()));
        }
        let begun = Instant::now();
        Ok(Self { cluster, seen, _watching: watching, directory, progress, begun })
    }

    /// Prints a progress message with the elapsed time.
    pub fn say(&self, line: &str) {
        self.progress.note(&format!("{:>6.1} s  {line}", self.begun.elapsed().as_secs_f64()));
    }

    /// Measures the machine's raw rates in the run's directory. Also returns the files, for
    /// measuring again.
    ///
    /// # Errors
    /// [`TiersError::Raw`].
    pub fn raw_rates(&self, mib: u64) -> Result<(RawRates, Relay), TiersError> {
        self.say(&format!("measuring the raw baseline with files of {mib} MiB"));
        let files = Relay::prepare(self.directory.path(), mib << 20).map_err(TiersError::Raw)?;
        Ok((RawRates::with(&files).map_err(TiersError::Raw)?, files))
    }

    /// Returns default load settings for this cluster.
    pub fn load_settings(&self, value_bytes: usize, keys: u32) -> Settings {
        Settings {
            addresses: self.cluster.addresses(),
            clients: 16,
            pipeline: 1,
            value_bytes,
            keys,
            in_turn: false,
            rate: None,
            requests: None,
            interval: INTERVAL,
            timeout: REPLY_TIMEOUT,
            seed: 1,
        }
    }

    /// Writes each of `keys` keys once.
    ///
    /// # Errors
    /// A write failed, or the writes stalled.
    pub fn fill(&mut self, value_bytes: usize, keys: u32) -> Result<(), TiersError> {
        let window = (FILL_WINDOW_BYTES / value_bytes.max(1)).clamp(1, 4096);
        let clients = window.min(FILL_CLIENTS_MAX);
        let settings = Settings {
            clients: clients as u32,
            pipeline: (window / clients).clamp(1, FILL_PIPELINE_MAX),
            in_turn: true,
            requests: Some(keys.into()),
            ..self.load_settings(value_bytes, keys)
        };
        self.say(&format!("filling {keys} keys with {value_bytes} bytes each"));
        let load = Background::start(&settings)?;
        self.run_to_end(&load, keys.into())?;
        complete("filling the store", &load.finish()?, keys.into())
    }

    /// Waits for a load with a fixed number of writes to finish.
    ///
    /// # Errors
    /// A node exits, the program is asked to stop, or the writes stall.
    fn run_to_end(&mut self, load: &Background, writes: u64) -> Result<(), TiersError> {
        let (mut last, mut since) = (0, Instant::now());
        let mut said = Instant::now();
        while !load.is_over() {
            interrupt::sleep(LOOK_PAUSE)?;
            self.cluster.check_nodes()?;
            let done = load.acknowledged();
            if done > last {
                (last, since) = (done, Instant::now());
            }
            if since.elapsed() > STANDSTILL_MAX {
                return Err(TiersError::Timeout {
                    what: "more acknowledged writes".to_owned(),
                    bound: STANDSTILL_MAX,
                    last: format!("{done} of {writes}"),
                });
            }
            if said.elapsed() > Duration::from_secs(5) {
                said = Instant::now();
                self.say(&format!("{} of {} writes", grouped(done), grouped(writes)));
            }
        }
        Ok(interrupt::check()?)
    }

    /// Makes the writes of `settings`. Adds their statistics to `report` as a table with `title`
    /// and as the figure `name`, even if they end early. Returns the start and end times.
    ///
    /// # Errors
    /// As [`Stage::run_to_end`], or a write failed.
    pub fn write(
        &mut self,
        settings: &Settings,
        (title, name): (&'static str, &str),
        report: &mut Report,
    ) -> Result<(Instant, Instant), TiersError> {
        let (writes, from) = (settings.requests.unwrap_or(0), Instant::now());
        let load = Background::start(settings)?;
        let ending = self.run_to_end(&load, writes);
        let to = Instant::now();
        let outcome = load.finish()?;
        let figures = Figures::from(&outcome);
        report.tables.push(spans::table(title, &[("all", figures)]));
        report.figure(name, figures);
        ending?;
        complete(title, &outcome, writes)?;
        Ok((from, to))
    }

    /// Writes `mark` to every shard, and waits until node `id` has applied it in all of them.
    ///
    /// # Errors
    /// It takes longer than `bound`.
    pub fn catches_up(&mut self, id: u64, mark: &str, bound: Duration) -> Result<(), TiersError> {
        let mut control = self.cluster.control();
        let address = self.cluster.address(id);
        self.cluster.until("a mark in every shard", bound, |_| control.put_probes(mark))?;
        let what = format!("node {id} to catch up");
        self.cluster.until(&what, bound, |_| control.has_probes(address, mark))
    }

    /// Returns whether all replicas have the same values for the first `keys` keys of the load.
    /// Waits briefly for replicas that are still applying.
    ///
    /// # Errors
    /// A node exits, or the program is asked to stop.
    pub fn replicas_agree(&mut self, keys: u32) -> Result<bool, TiersError> {
        let mut control = self.cluster.control();
        let addresses = self.cluster.addresses();
        let mut compare = |key: u32| {
            let key = key_bytes(key);
            let values: Result<Vec<String>, String> =
                addresses.iter().map(|address| control.replica_get(*address, &key)).collect();
            let values = values?;
            match values.iter().all(|value| *value == values[0] && !value.is_empty()) {
                true => Ok(()),
                false => Err(format!("{} differs", String::from_utf8_lossy(&key))),
            }
        };
        for key in 0..keys {
            match self.cluster.until("equal replicas", AGREE_BOUND, |_| compare(key)) {
                Err(TiersError::Timeout { last, .. }) => {
                    self.say(&last);
                    return Ok(false);
                }
                other => other?,
            }
        }
        Ok(true)
    }
}

/// Checks that all writes of a load succeeded.
///
/// # Errors
/// [`TiersError::Incomplete`].
pub fn complete(what: &'static str, outcome: &Outcome, wanted: u64) -> Result<(), TiersError> {
    if outcome.ok == wanted {
        return Ok(());
    }
    let errors = outcome.errors.iter().map(|(kind, count)| format!("{kind} ({count})"));
    let errors: Vec<String> = errors.collect();
    Err(TiersError::Incomplete { what, ok: outcome.ok, wanted, errors: errors.join(", ") })
}

/// Widens the time of an event by one sampling interval at each end. Otherwise a short event would
/// have no samples, and the requests that a long one delayed until its end would be left out.
pub fn around((from, to): (Instant, Instant)) -> (Instant, Instant) {
    (from - INTERVAL, to + INTERVAL)
}
