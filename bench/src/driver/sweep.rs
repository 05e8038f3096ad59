//! `--sweep`: raises the rate step by step, and finds the highest rate that keeps a given p99.

use clap::Args;
use serde::Serialize;
use thiserror::Error;

use crate::latency::LatencySummary;
use crate::report::{self, Table, grouped, micros, three_digits};
use crate::{interrupt, page};

/// The share of its rate that a step must achieve.
const REACHED_SHARE: f64 = 0.95;
/// The highest rate of a step, in requests per second.
const RATE_MAX: u64 = 100_000_000;

/// The options of a sweep.
#[derive(Args, Clone, Debug, Serialize)]
pub struct SweepArgs {
    /// Raise the rate step by step, for --seconds each, and name the highest rate that is sustained
    #[arg(long, help_heading = "Sweep")]
    #[serde(skip)]
    sweep: bool,
    /// Number of equal steps
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10,
        requires = "sweep",
        help_heading = "Sweep"
    )]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100))]
    sweep_steps: u64,
    /// Requests per second of the last step; default: the throughput of a closed loop
    #[arg(long, value_name = "RATE", requires = "sweep", help_heading = "Sweep")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=RATE_MAX))]
    sweep_max: Option<u64>,
    /// Count only the steps whose p99 latency is at most this many milliseconds
    #[arg(long, value_name = "MS", requires = "sweep", help_heading = "Sweep")]
    #[arg(value_parser = parse_millis)]
    pub p99_ms: Option<f64>,
}

impl SweepArgs {
    /// Returns true if a sweep was requested.
    pub fn is_on(&self) -> bool {
        self.sweep
    }
}

fn parse_millis(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(millis) if (0.001..=600_000.0).contains(&millis) => Ok(millis),
        _ => Err("expected milliseconds, from 0.001 to 600000".to_owned()),
    }
}

/// The measurements of one step.
#[derive(Clone, Debug, Serialize)]
pub struct Step {
    /// Successful requests per second.
    pub per_second: f64,
    /// Requests that failed or got no reply.
    pub failed: u64,
    /// The latency. In an open loop, it starts when the request is due.
    pub latency: LatencySummary,
    /// Absent, as is `read_latency`, unless the load has both writes and reads.
    pub write_latency: Option<LatencySummary>,
    pub read_latency: Option<LatencySummary>,
    /// Whether the load generator was the bottleneck.
    pub is_generator_bound: bool,
}

impl Step {
    /// Returns true if the target has kept up with `rate`.
    pub fn reaches(&self, rate: f64) -> bool {
        self.per_second >= rate * REACHED_SHARE
    }
}

/// Whether a step counts, or why it does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Verdict {
    Sustained,
    RequestsFailed,
    NoSamples,
    RateNotReached,
    TooSlow,
}

impl Verdict {
    fn of(step: &Step, rate: u64, p99_ms: Option<f64>) -> Self {
        if step.failed > 0 {
            Self::RequestsFailed
        } else if step.latency.count == 0 {
            Self::NoSamples
        } else if !step.reaches(rate as f64) {
            Self::RateNotReached
        } else if p99_ms.is_some_and(|limit| step.latency.p99_us > limit * 1e3) {
            Self::TooSlow
        } else {
            Self::Sustained
        }
    }

    fn text(self) -> &'static str {
        match self {
            Self::Sustained => "ok",
            Self::RequestsFailed => "requests failed",
            Self::NoSamples => "no samples",
            Self::RateNotReached => "rate not reached",
            Self::TooSlow => "p99 too high",
        }
    }
}

/// A step in an open loop.
#[derive(Clone, Debug, Serialize)]
struct RatedStep {
    /// The requests per second that were scheduled.
    rate: u64,
    #[serde(flatten)]
    step: Step,
    verdict: Verdict,
}

/// The result of a sweep.
#[derive(Clone, Debug, Serialize)]
pub struct Sweep {
    pub asked: SweepArgs,
    /// The closed loop. Absent with `--sweep-max`.
    capacity: Option<Step>,
    steps: Vec<RatedStep>,
    /// The highest rate of a step that counts.
    pub best_per_second: Option<u64>,
    #[serde(skip)]
    is_interrupted: bool,
    /// Whether an error has ended the sweep early.
    #[serde(skip)]
    has_failed: bool,
}

/// No step of a sweep counts.
#[derive(Debug, Error)]
#[error("the sweep found no rate that is sustained: {0}")]
pub struct NoRate(String);

/// Runs a sweep, prints its table and draws its chart.
///
/// `measure(None)` must run a closed loop, and `measure(Some(rate))` an open loop. An interrupt
/// ends the sweep, and discards the step that it has cut short.
///
/// The first error of `measure` also ends the sweep. It is returned with the steps before it.
pub fn run<E>(
    args: &SweepArgs,
    measure: impl FnMut(Option<f64>) -> Result<Step, E>,
) -> (Sweep, Result<(), E>) {
    let mut sweep = Sweep::new(args);
    let result = sweep.climb(measure, interrupt::is_requested);
    if sweep.capacity.is_some() || !sweep.steps.is_empty() {
        sweep.table().print();
        report::print(&sweep.doubts());
        sweep.plot();
    }
    (sweep, result)
}

impl Sweep {
    fn new(args: &SweepArgs) -> Self {
        let (asked, steps) = (args.clone(), Vec::new());
        Self {
            asked,
            capacity: None,
            steps,
            best_per_second: None,
            is_interrupted: false,
            has_failed: false,
        }
    }

    fn climb<E>(
        &mut self,
        mut measure: impl FnMut(Option<f64>) -> Result<Step, E>,
        is_interrupted: impl Fn() -> bool,
    ) -> Result<(), E> {
        let mut measure = |rate: Option<u64>| {
            let step = measure(rate.map(|rate| rate as f64));
            self.is_interrupted = is_interrupted();
            self.has_failed = step.is_err();
            if self.is_interrupted { Ok(None) } else { step.map(Some) }
        };
        let highest = match self.asked.sweep_max {
            Some(rate) => rate,
            None => {
                eprintln!("sweep: measuring the capacity in a closed loop");
                let Some(step) = measure(None)? else { return Ok(()) };
                (self.capacity.insert(step).per_second as u64).min(RATE_MAX)
            }
        };
        let count = self.asked.sweep_steps.min(highest);
        for number in 1..=count {
            let rate = highest * number / count;
            eprintln!("sweep: step {number} of {count}, {} requests/s", grouped(rate));
            let Some(step) = measure(Some(rate))? else { break };
            let verdict = Verdict::of(&step, rate, self.asked.p99_ms);
            if verdict == Verdict::Sustained {
                self.best_per_second = Some(rate);
            }
            self.steps.push(RatedStep { rate, step, verdict });
        }
        Ok(())
    }

    /// Checks that the sweep has found a rate, unless it was interrupted.
    ///
    /// # Errors
    /// [`NoRate`].
    pub fn check(&self) -> Result<(), NoRate> {
        if self.best_per_second.is_some() || self.is_interrupted {
            return Ok(());
        }
        Err(NoRate(match self.steps.first() {
            Some(RatedStep { rate, verdict, .. }) => format!(
                "even the first step, at {} requests/s, ended with \"{}\"; try a lower --sweep-max",
                grouped(*rate),
                verdict.text()
            ),
            None => "the closed loop completed less than one request per second".to_owned(),
        }))
    }

    fn table(&self) -> Table {
        let is_mixed = self.steps.iter().any(|rated| rated.step.read_latency.is_some());
        let kinds: &[_] = if is_mixed { &["write p99", "read p99"] } else { &[] };
        let heads = [&["rate", "achieved", "p50", "p99", "p99.9"], kinds, &["failed", ""]].concat();
        let mut table = Table::new("sweep, in requests per second", &heads);
        let mut row = |rate: String, step: &Step, verdict: Option<Verdict>| {
            let LatencySummary { count, p50_us, p99_us, p999_us, .. } = step.latency;
            let all = [p50_us, p99_us, p999_us].map(|us| (count > 0).then_some(us));
            let each =
                [&step.write_latency, &step.read_latency].map(|it| Some(it.as_ref()?.p99_us));
            let latencies = all.iter().chain(&each[..kinds.len()]);
            let bound = step.is_generator_bound.then_some("generator at its limit");
            let notes = Vec::from_iter(verdict.map(Verdict::text).into_iter().chain(bound));
            let mut cells = vec![rate, three_digits(step.per_second)];
            cells.extend(latencies.map(|us| us.map_or("-".to_owned(), micros)));
            table.row(cells.into_iter().chain([grouped(step.failed), notes.join(", ")]));
        };
        if let Some(step) = &self.capacity {
            row("closed loop".to_owned(), step, None);
        }
        for RatedStep { rate, step, verdict } in &self.steps {
            row(grouped(*rate), step, Some(*verdict));
        }
        table
    }

    /// Returns the question of the sweep, and its answer.
    pub fn answer(&self) -> [String; 2] {
        let limit = self.asked.p99_ms.map(|ms| format!(" with a p99 of at most {ms} ms"));
        let best = self.best_per_second.map(|rate| format!("{} requests/s", grouped(rate)));
        let question = format!("highest sustained rate{}", limit.unwrap_or_default());
        [question, best.unwrap_or("none".to_owned())]
    }

    /// Returns a line for each reason why the answer may be wrong.
    fn doubts(&self) -> String {
        let mut text = String::new();
        let is_below_best = |rated: &RatedStep| Some(rated.rate) < self.best_per_second;
        if self
            .steps
            .iter()
            .any(|rated| is_below_best(rated) && rated.verdict != Verdict::Sustained)
        {
            text += "a lower rate was not sustained, so the result is uncertain; raise --seconds\n";
        }
        let upper = self.steps.iter().filter(|rated| !is_below_best(rated));
        if upper.map(|rated| &rated.step).chain(&self.capacity).any(|step| step.is_generator_bound)
        {
            text += "the load generator was the bottleneck, so the system may sustain more\n";
        }
        if self.is_interrupted {
            text += "the sweep was interrupted, so the higher rates were not measured\n";
        } else if self.has_failed {
            text += "an error ended the sweep, so the higher rates were not measured\n";
        } else if self.steps.last().is_some_and(|last| last.verdict == Verdict::Sustained) {
            text += "the last step was sustained; try a higher --sweep-max\n";
        }
        text
    }

    /// Returns the series that marks a step in the chart, if there is one.
    fn marker(&self, rated: &RatedStep) -> Option<&'static str> {
        if rated.verdict == Verdict::Sustained {
            (self.best_per_second == Some(rated.rate)).then_some(page::BEST_STEP)
        } else {
            Some(page::REJECTED_STEPS)
        }
    }

    fn plot(&self) {
        for rated in self.steps.iter().filter(|rated| rated.step.latency.count > 0) {
            let Step { per_second, latency, .. } = &rated.step;
            if let Some(series) = self.marker(rated) {
                page::latency_at_rate(series, *per_second, latency.p99_us);
            }
            page::latency_at_rate("p50", *per_second, latency.p50_us);
            page::latency_at_rate("p99", *per_second, latency.p99_us);
            page::latency_at_rate("p99.9", *per_second, latency.p999_us);
            if let Some(ms) = self.asked.p99_ms {
                page::latency_at_rate("limit for p99", *per_second, ms * 1e3);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::cell::Cell;

    use super::*;
    use crate::latency::latency_histogram;
    use crate::testing::parse;

    fn arguments(options: &str) -> SweepArgs {
        parse(["test", "--sweep"].into_iter().chain(options.split_whitespace()))
    }

    /// Models a system that serves 1,000 requests/s, with 1 ms of latency per 100 requests/s.
    fn model(rate: Option<f64>) -> Step {
        let per_second = rate.unwrap_or(f64::MAX).min(1000.0);
        let mut latencies = latency_histogram();
        latencies.record(per_second as u64 * 10_000).unwrap();
        Step {
            per_second,
            failed: 0,
            latency: (&latencies).into(),
            write_latency: None,
            read_latency: None,
            is_generator_bound: false,
        }
    }

    fn sweep(options: &str, change: fn(&mut Step)) -> Sweep {
        let measure = |rate| {
            let mut step = model(rate);
            change(&mut step);
            Ok::<_, ()>(step)
        };
        let mut found = Sweep::new(&arguments(options));
        found.climb(measure, || false).unwrap();
        found
    }

    #[test]
    fn the_highest_rate_within_the_limit_is_named() {
        let found = sweep("--sweep-steps 4 --p99-ms 8", |_| {});
        assert_eq!(Vec::from_iter(found.steps.iter().map(|step| step.rate)), [250, 500, 750, 1000]);
        let expected = "highest sustained rate with a p99 of at most 8 ms: 750 requests/s";
        assert_eq!(found.answer().join(": ") + &found.doubts(), expected);
        found.check().unwrap();
    }

    #[test]
    fn a_rate_that_is_not_reached_does_not_count() {
        let found = sweep("--sweep-steps 4 --sweep-max 2000", |_| {});
        assert!(found.capacity.is_none());
        assert_eq!(found.best_per_second, Some(1000));
    }

    #[test]
    fn a_sweep_without_a_good_step_fails() {
        let reason = |options, change| sweep(options, change).check().unwrap_err().to_string();
        assert!(reason("", |step| step.failed = 1).contains("requests failed"));
        assert!(reason("", |step| step.latency.count = 0).contains("no samples"));
        assert!(reason("", |step| step.per_second = 0.0).contains("closed loop"));
        assert!(reason("--p99-ms 0.5", |_| {}).contains("p99 too high"));
    }

    #[test]
    fn doubts_about_the_result_are_reported() {
        let bound = sweep("", |step| step.is_generator_bound = step.per_second > 900.0);
        assert!(bound.doubts().contains("the load generator was the bottleneck"));
        let uneven = sweep("", |step| step.failed = u64::from(step.per_second < 200.0));
        assert!(uneven.doubts().contains("a lower rate was not sustained"));
    }

    #[test]
    fn an_interrupt_keeps_the_complete_steps() {
        let (mut found, calls) = (Sweep::new(&arguments("--p99-ms 0.5")), Cell::new(0));
        let measure = |rate| {
            calls.set(calls.get() + 1);
            if calls.get() < 4 { Ok(model(rate)) } else { Err("cut short") }
        };
        found.climb(measure, || calls.get() == 4).unwrap();
        assert_eq!((found.steps.len(), calls.get()), (2, 4));
        found.check().unwrap();
    }

    #[test]
    fn an_error_keeps_the_complete_steps() {
        let measure = |rate| if rate < Some(250.0) { Ok(model(rate)) } else { Err("broken") };
        let (found, ending) = run(&arguments(""), measure);
        assert_eq!((found.steps.len(), ending), (2, Err("broken")));
        assert!(found.doubts().contains("an error ended the sweep"));
    }

    #[test]
    fn the_chart_marks_the_best_step_and_those_that_do_not_count() {
        let found = sweep("--sweep-steps 3 --sweep-max 1500", |_| {});
        let markers = Vec::from_iter(found.steps.iter().map(|step| found.marker(step)));
        assert_eq!(markers, [None, Some(page::BEST_STEP), Some(page::REJECTED_STEPS)]);
    }
}
