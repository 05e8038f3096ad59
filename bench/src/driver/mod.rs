//! The driver of all loads. A run is a target, a workload, and optional faults at given times.
//!
//! ```text
//! Driver --Plan--> the target's sender, with a Meter --requests--> the target
//!   |    <--Marks--                                                   ^
//!   |--> Injector ------------------- faults -------------------------'
//!   '--> Results
//! ```
//!
//! To the [`Driver`], a target with its workload is a function that follows a [`Plan`] and reports
//! [`Mark`]s. The driver calls it once, or once for each step of a sweep. The function is a
//! *sender*: a loop that asks its [`Meter`] which requests are due, and reports their outcomes to
//! it. [`calls`] and [`clients`] are senders for futures, and [`parallel`] combines several senders.

pub mod calls;
pub mod clients;
mod fault;
mod injector;
mod interval_log;
mod meter;
pub mod parallel;
mod plan;
mod results;
mod schedule;
mod stall;
mod stats;
mod sweep;
mod timeline;
mod trend;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;

use self::fault::FaultArgs;
use self::injector::Injector;
pub use self::injector::{Injected, Nodes};
use self::interval_log::LatencyLog;
pub use self::meter::{Meter, TIMED_OUT};
pub use self::plan::{Nanos, PaceArgs, Plan, Stop, UNLIMITED, nanos, parse_rate};
pub use self::results::Results;
pub use self::schedule::Schedule;
pub use self::stats::{Counts, Kind, Mark, OnMark, Stats, count, total};
use self::sweep::SweepArgs;
use self::timeline::Second;
use crate::frame::{self, Fallible};
use crate::interrupt::{self, Interrupted};
use crate::page;
use crate::report::{Progress, check_output, grouped};

/// A target with its workload.
pub type Load<'a> = &'a mut dyn FnMut(&Plan, OnMark<'_>) -> Fallible;

/// The options that every run has besides its [`PaceArgs`].
#[derive(Args, Clone, Debug)]
pub struct DriverArgs {
    /// The options of the search for the highest rate.
    #[command(flatten)]
    pub sweep: SweepArgs,
    #[command(flatten)]
    faults: FaultArgs,
    /// Write the latencies of each second to this HdrHistogram interval log
    #[arg(long, value_name = "FILE", help_heading = "Report")]
    hdr_log: Option<PathBuf>,
}

impl DriverArgs {
    /// Returns true if the run searches for a rate or injects faults.
    pub fn has_sweep_or_faults(&self) -> bool {
        self.sweep.is_on() || !self.faults.list().is_empty()
    }

    /// Rejects options that contradict `plan`, and a log that cannot be written. `processes` is the
    /// number of nodes that run in child processes of their own.
    pub fn check(&self, plan: &Plan, processes: u16) -> Fallible {
        if self.sweep.is_on() && (plan.rate.is_some() || plan.requests.is_some()) {
            Err("--sweep cannot be combined with --rate or --requests")?;
        }
        self.faults.check(processes, plan.duration.as_secs_f64())?;
        Ok(check_output(self.hdr_log.as_deref())?)
    }
}

/// Runs loads. They follow each other in the charts and in the interval log.
pub struct Driver<'a> {
    args: &'a DriverArgs,
    /// The name of the next load, in the progress bar and in the chart of the latencies.
    pub name: String,
    log: LatencyLog,
    /// The seconds that the charts have so far.
    plotted: u64,
}

impl<'a> Driver<'a> {
    /// Creates a driver, and the interval log if the options ask for one.
    pub fn new(args: &'a DriverArgs) -> Fallible<Self> {
        let log = LatencyLog::create(args.hdr_log.as_deref())?;
        Ok(Self { args, name: "requests".to_owned(), log, plotted: 0 })
    }

    /// Runs `load` with the sweep and the faults that the options ask for. Fails only if nothing
    /// was measured; [`Results::check`] reports later errors.
    pub fn run(&mut self, plan: &Plan, nodes: Nodes<'_>, load: Load<'_>) -> Fallible<Results> {
        let injector = Injector::new(&self.args.faults, nodes);
        frame::profiled(|| match self.args.sweep.is_on() {
            true => self.sweep(plan, injector, load),
            false => self.measure(plan, injector, load).inspect(|results| {
                self.plot(results);
                warn_of_lost_samples(results);
            }),
        })
    }

    /// Like [`Driver::run`], without the sweep and the faults.
    pub fn run_once(&mut self, plan: &Plan, load: Load<'_>) -> Fallible<Results> {
        frame::profiled(|| self.measure(plan, Injector::default(), load))
            .inspect(|it| self.plot(it))
    }

    fn sweep(&mut self, plan: &Plan, injector: Injector<'_>, load: Load<'_>) -> Fallible<Results> {
        let (args, at) = (&self.args.sweep, |rate| Plan { rate, ..plan.clone() });
        let (mut first, mut whole, mut last) = (None, Stats::default(), Stats::default());
        let (sweep, mut ending) = sweep::run(args, |rate| {
            let results = self.measure(&at(rate), Injector::default(), load)?;
            let step = results.step();
            whole.add(&results.stats);
            last = results.stats.clone();
            first.get_or_insert(results);
            Fallible::Ok(step)
        });
        let Some(mut results) = first else { return ending.and(Err(Interrupted.into())) };
        let goes_on = injector.has_faults() && ending.is_ok() && !interrupt::is_requested();
        if let Some(rate) = sweep.best_per_second.filter(|_| goes_on) {
            eprintln!("injecting the faults at {} requests/s", grouped(rate));
            ending = self.measure(&at(Some(rate as f64)), injector, load).map(|faulty| {
                self.plot(&faulty);
                whole.add(&faulty.stats);
                (last, results) = (faulty.stats.clone(), faulty);
            });
        }
        (results.sweep, results.whole, results.last) = (Some(sweep), whole, last);
        results.defer(ending);
        results.defer(self.log.check());
        Ok(results)
    }

    fn measure(
        &mut self,
        plan: &Plan,
        mut injector: Injector<'_>,
        load: Load<'_>,
    ) -> Fallible<Results> {
        let plan = Plan { has_faults: injector.has_faults(), ..plan.clone() };
        if plan.has_faults {
            injector.nodes.iter().for_each(|(cluster, _)| cluster.take_samples());
        }
        let length = (plan.duration < UNLIMITED).then(|| plan.duration.as_secs_f64().ceil() as u64);
        let progress = Progress::new(&self.name, length.unwrap_or(0));
        let (mut seconds, mut logged_at) = (Vec::<Second>::new(), None::<Instant>);
        let each = |mark: &Mark| match mark {
            Mark::Begin => {}
            Mark::Interval(stats) => {
                let number = seconds.len() as u64 + 1;
                injector.observe(stats);
                let second = Second::new(number, stats, injector.advance(number));
                progress.step(number, &second.line());
                self.log.write(plan.interval, || stats.latencies.all());
                logged_at = Some(Instant::now());
                seconds.push(second);
            }
            Mark::End => injector.resume(u64::MAX),
            Mark::Rest(stats) => {
                injector.observe(stats);
                let length: Duration = logged_at.map_or(stats.elapsed, |time| time.elapsed());
                self.log.write(length, || stats.latencies.all());
            }
        };
        let mut results = Results::new(plan.rate, total(|mark| load(&plan, mark), each)?);
        let (mut faults, injected) = injector.finish(&results.stats);
        let times = Vec::from_iter(faults.iter().map(|it| it.second));
        for fault in &mut faults {
            let next = times.iter().find(|&&it| it > fault.second).unwrap_or(&u64::MAX);
            let affected = fault.second + 1..=(fault.outage_to.ceil() as u64).max(*next);
            let bound = self.args.sweep.p99_ms;
            fault.within_bound_from =
                bound.and_then(|ms| timeline::within_bound_from(&seconds, affected, ms * 1e3));
        }
        (results.progress, results.faults) = (seconds, faults);
        results.defer(injected);
        results.defer(self.log.check());
        Ok(results)
    }

    fn plot(&mut self, results: &Results) {
        page::distribution(page::DISTRIBUTION, &self.name, &results.stats.latencies.all());
        timeline::plot(&results.progress, self.plotted);
        for fault in &results.faults {
            let [from, to] =
                [fault.outage_from, fault.outage_to].map(|it| it + self.plotted as f64);
            page::mark(from, to, &format!("{}: {}", fault.action, fault.outage()));
        }
        self.plotted += results.progress.len() as u64;
    }
}

/// A node is not asked for its samples just before a kill, because that would distort the outage.
fn warn_of_lost_samples(results: &Results) {
    for node in results.faults.iter().filter_map(Injected::killed).filter(|_| frame::is_profiled())
    {
        frame::warn(&format!(
            "the flame graph lacks node {node} until it was killed: add --sweep, or profile a run \
             without kill-leader"
        ));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::parse;

    /// Runs a model that takes 1 ms for each 100 requests/s, and breaks above 1,000 requests/s.
    /// Also returns the rate of each load, and whether it had faults.
    fn run(options: &str) -> (Results, Vec<(u64, bool)>) {
        let (args, mut loads) = (parse(["test"].into_iter().chain(options.split(' '))), Vec::new());
        let mut model = |plan: &Plan, mark: OnMark<'_>| {
            let ok =
                Some(plan.rate.unwrap_or(1e3) as u64).filter(|&it| it <= 1000).ok_or("broken")?;
            loads.push((ok, plan.has_faults));
            let mut stats = Box::new(Stats { ok, ..Stats::default() });
            stats.trend.record(ok, Duration::from_secs(1));
            stats.latencies.by_kind[0].record_n(ok * 10_000, ok)?;
            (0..2).for_each(|_| mark(Mark::Interval(stats.clone())));
            mark(Mark::Rest(Box::new(Stats {
                elapsed: Duration::from_secs(2),
                ..Stats::default()
            })));
            Ok(())
        };
        (Driver::new(&args).unwrap().run(&Plan::unlimited(1), None, &mut model).unwrap(), loads)
    }

    #[test]
    fn the_faults_of_a_sweep_hit_one_more_load_at_the_rate_that_it_found() {
        let (results, loads) = run("--sweep --sweep-steps 2 --p99-ms 6 --fault run@1:true");
        assert_eq!(loads, [(1000, false), (500, false), (1000, false), (500, true)]);
        assert_eq!((results.rate, results.ok, results.whole.ok), (Some(500.0), 1000, 6000));
        assert_eq!(results.progress[0].fault.as_deref(), Some("ran `true`"));
        assert_eq!(results.faults[0].within_bound_from, Some(2));
        results.check().unwrap();
    }

    #[test]
    fn errors_during_a_run_fail_it_and_keep_its_results() {
        for (options, cause) in [
            ("--sweep --sweep-steps 2 --sweep-max 2000", "broken"),
            ("--hdr-log /dev/full", "/dev/full"),
            ("--fault run@1:false", "`false` failed"),
            ("--fault run@3:true", "second 3"),
        ] {
            let results = run(options).0;
            let error = results.check().unwrap_err().to_string();
            assert!(results.ok == 2000 && error.contains(cause), "{error}");
        }
    }

    #[test]
    fn a_step_leaves_out_the_wait_for_the_first_replies_and_notes_a_busy_generator() {
        let [elapsed, busy] = [1000, 950].map(Duration::from_millis);
        let mut stats = Stats { ok: 800, elapsed, busy, ..Stats::default() };
        (200..1000).for_each(|ms| stats.trend.record(1, Duration::from_millis(ms)));
        for (rate, expected) in [(Some(1000.0), 1000.0), (None, 800.0)] {
            let step = Results::new(rate, stats.clone()).step();
            assert_eq!((step.per_second.round(), step.is_generator_bound), (expected, true));
        }
    }
}
