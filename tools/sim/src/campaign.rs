//! Runs many seeds in parallel, sums up the results and shrinks failures.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZero;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::plan::Plan;
use super::run::{Failure, Report, run};
use super::settings::Settings;
use super::shrink::{Shrunk, shrink};
use super::workload::Workload;
use super::world::World;

pub use super::runner::{Runner, run_caught};

/// Name of the counter for runs of the connection layer.
pub(crate) const CONNECTION_RUNS: &str = "connections.runs";

/// One in this many seeds is run twice to check determinism.
const REPEATED_ONE_IN: u64 = 100;

/// Maximum number of runs that [`Campaign::check`] spends on shrinking.
const SHRINK_RUNS_MAX: u32 = 300;

/// A range of seeds to run. The default runs the first 1000 seeds on all cores, and continues after
/// a failure.
///
/// ```no_run
/// # use coracle_sim::{Campaign, Settings, Workload, World};
/// # use std::time::Duration;
/// # fn test<W: Workload>(make_workload: fn(&Settings, &World) -> W) {
/// let campaign = Campaign { time: Some(Duration::from_secs(60)), ..Campaign::of(10_000) };
/// let total = campaign.check(make_workload).unwrap_or_else(|found| panic!("{found}"));
/// println!("{total}");
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Campaign {
    /// The first seed.
    pub first_seed: u64,
    /// Number of seeds. `None` runs as many as the time limit allows.
    pub seeds: Option<u64>,
    /// Time limit, after which no new seed is started.
    pub time: Option<Duration>,
    /// Whether to stop starting seeds after the first failure.
    pub until_failure: bool,
    /// Number of threads.
    pub jobs: usize,
}

impl Default for Campaign {
    fn default() -> Self {
        Self::of(1000)
    }
}

/// A failed seed. Displays as one sentence.
#[derive(Clone, Debug)]
pub struct Failed {
    /// The seed.
    pub seed: u64,
    /// The failure.
    pub failure: Failure,
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Failure { invariant, message, at } = &self.failure;
        let seconds = at.as_secs_f64();
        write!(f, "seed {} violates '{invariant}' after {seconds:.6} s: {message}", self.seed)
    }
}

/// The lowest failed seed, shrunk to a minimal failing plan. Its `Display` output includes the plan
/// as TOML.
#[derive(Clone, Debug)]
pub struct Counterexample {
    /// The seed and its failure before shrinking.
    pub failed: Failed,
    /// The shrunk plan and its failure.
    pub shrunk: Shrunk,
    /// Totals of the campaign, including all failures.
    pub total: Total,
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { failed, shrunk, total } = self;
        writeln!(f, "{} of {} seeds failed.\n{failed}", total.failures.len(), total.seeds)?;
        let (runs, faults) = (shrunk.runs, shrunk.plan.faults.len());
        writeln!(f, "shrunk in {runs} runs to {faults} faults:\n")?;
        f.write_str(&shrunk.to_toml())
    }
}

/// Totals of a campaign.
#[derive(Clone, Debug, Default)]
pub struct Total {
    /// Seeds run.
    pub seeds: u64,
    /// Seeds run twice to check determinism.
    pub repeated: u64,
    /// Simulated time.
    pub simulated: Duration,
    /// Real time.
    pub elapsed: Duration,
    /// Injected faults, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Client requests by outcome: answered, definitely not executed, and unknown.
    pub requests: [u64; 3],
    /// Seeds that failed, in no particular order.
    pub failures: Vec<Failed>,
}

impl Total {
    fn add(&mut self, seed: u64, report: Report) {
        self.seeds += 1;
        self.simulated += report.simulated;
        for (kind, count) in report.faults {
            *self.faults.entry(kind).or_insert(0) += count;
        }
        let tally = report.tally;
        for (sum, count) in
            self.requests.iter_mut().zip([tally.replied, tally.refused, tally.unknown])
        {
            *sum += count;
        }
        if let Some(failure) = report.failure {
            self.failures.push(Failed { seed, failure });
        }
    }

    /// Returns the number of seeds that ran the connection layer.
    #[must_use]
    pub fn connection_seeds(&self) -> u64 {
        self.faults.get(CONNECTION_RUNS).copied().unwrap_or(0)
    }

    /// Returns the number of seeds that ran batches.
    #[must_use]
    pub fn batch_seeds(&self) -> u64 {
        self.faults.get(super::batches::RUNS).copied().unwrap_or(0)
    }

    /// Returns the number of seeds run per minute.
    #[must_use]
    pub fn seeds_per_minute(&self) -> f64 {
        self.seeds as f64 * 60.0 / self.elapsed.as_secs_f64().max(1e-9)
    }

    /// Returns the simulated hours per minute of real time.
    #[must_use]
    pub fn hours_per_minute(&self) -> f64 {
        self.simulated.as_secs_f64() / 60.0 / self.elapsed.as_secs_f64().max(1e-9)
    }
}

impl fmt::Display for Total {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} seeds ({} of them twice) in {:.1} s, {:.1} simulated hours, {} failed",
            self.seeds,
            self.repeated,
            self.elapsed.as_secs_f64(),
            self.simulated.as_secs_f64() / 3600.0,
            self.failures.len()
        )?;
        let [replied, refused, unknown] = self.requests;
        writeln!(f, "requests: {replied} answered, {refused} refused, {unknown} unknown")?;
        let faults: Vec<_> = self.faults.iter().map(|(kind, n)| format!("{kind} {n}")).collect();
        write!(f, "faults: {}", faults.join(", "))
    }
}

impl Campaign {
    /// Creates a campaign of `seeds` seeds, starting at 0.
    #[must_use]
    pub fn of(seeds: u64) -> Self {
        Self {
            first_seed: 0,
            seeds: Some(seeds),
            time: None,
            until_failure: false,
            jobs: std::thread::available_parallelism().map_or(1, NonZero::get),
        }
    }

    /// Runs the seeds, calling `make` to create a fresh workload for each run.
    ///
    /// # Errors
    /// Returns the lowest failed seed with its shrunk plan.
    pub fn check<W: Workload>(
        &self,
        make: impl Fn(&Settings, &World) -> W + Sync,
    ) -> Result<Total, Box<Counterexample>> {
        self.check_plans(&Plan::draw, &|plan, story| run(plan, &make, story))
    }

    pub(crate) fn check_plans(
        &self,
        draw: &(dyn Fn(u64) -> Plan + Sync),
        runner: &Runner<'_>,
    ) -> Result<Total, Box<Counterexample>> {
        let mut total = self.run_plans(draw, runner, &|_| {});
        total.failures.sort_by_key(|failed| failed.seed);
        let Some(failed) = total.failures.first().cloned() else { return Ok(total) };
        let shrunk = shrink(&draw(failed.seed), &failed.failure, runner, SHRINK_RUNS_MAX);
        Err(Box::new(Counterexample { failed, shrunk, total }))
    }

    /// Runs the seeds and calls `progress` after each one.
    pub fn run(&self, runner: &Runner<'_>, progress: &(dyn Fn(&Total) + Sync)) -> Total {
        self.run_plans(&Plan::draw, runner, progress)
    }

    /// Like [`Campaign::run`], but uses `draw` to generate the plan for each seed.
    pub fn run_plans(
        &self,
        draw: &(dyn Fn(u64) -> Plan + Sync),
        runner: &Runner<'_>,
        progress: &(dyn Fn(&Total) + Sync),
    ) -> Total {
        let began = Instant::now();
        let next = AtomicU64::new(0);
        let stop = AtomicBool::new(false);
        let total = Mutex::new(Total::default());
        std::thread::scope(|scope| {
            for _ in 0..self.jobs.max(1) {
                scope.spawn(|| {
                    while !stop.load(Ordering::Relaxed)
                        && self.time.is_none_or(|time| began.elapsed() < time)
                    {
                        let number = next.fetch_add(1, Ordering::Relaxed);
                        if self.seeds.is_some_and(|seeds| number >= seeds) {
                            break;
                        }
                        let seed = self.first_seed.wrapping_add(number);
                        let (report, repeated) = run_seed(&draw(seed), runner);
                        if report.failure.is_some() && self.until_failure {
                            stop.store(true, Ordering::Relaxed);
                        }
                        let mut total = total.lock().unwrap_or_else(PoisonError::into_inner);
                        total.add(seed, report);
                        total.repeated += u64::from(repeated);
                        total.elapsed = began.elapsed();
                        progress(&total);
                    }
                });
            }
        });
        total.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs `plan`, and for some seeds repeats it to check that it is deterministic. Returns the report,
/// and whether the run was repeated.
pub fn run_seed(plan: &Plan, runner: &Runner<'_>) -> (Report, bool) {
    let mut report = run_caught(plan, runner, false);
    let repeated = plan.seed.is_multiple_of(REPEATED_ONE_IN) && report.failure.is_none();
    if repeated {
        let again = run_caught(plan, runner, false);
        if again.trace_hash != report.trace_hash {
            report.failure = Some(Failure {
                invariant: "determinism".to_owned(),
                message: format!(
                    "the same seed produced different traces: {:016x}, then {:016x}",
                    report.trace_hash, again.trace_hash
                ),
                at: report.simulated,
            });
        }
    }
    (report, repeated)
}
