//! `--sweep`: raises the rate step by step, and finds the highest rate that keeps a given p99.

use clap::Args;
use serde::Serialize;
use thiserror::Error;

use crate::latency::LatencySummary;
use crate::report::{self, Table, grouped, micros, three_digits};
use crate::{frame, interrupt, page};

/// The share of its rate that a step must achieve.
const REACHED_SHARE: f64 = 0.95;
/// The highest rate of a step, in requests per second.
const RATE_MAX: u64 = 100_000_000;
/// The default number of steps, and the most that a search takes.
const STEPS: u64 = 10;
/// The steps of a search that halve the gap above the best rate.
const HALVINGS: u64 = 3;
/// The steps in a row that must miss for a search to stop rising.
const MISSES_MAX: u64 = 2;

/// The options of a sweep.
#[derive(Args, Clone, Debug, Serialize)]
pub struct SweepArgs {
    /// Raise the rate step by step, for --seconds each, and name the highest rate that is sustained
    #[arg(long, help_heading = "Sweep")]
    #[serde(skip)]
    sweep: bool,
    /// Run this many equal steps instead of a search [default with --sweep-max: 10]
    #[arg(long, value_name = "N", requires = "sweep", help_heading = "Sweep")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100))]
    sweep_steps: Option<u64>,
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
    /// Ordered by rate.
    steps: Vec<RatedStep>,
    /// The highest rate of a step that counts.
    pub best_per_second: Option<u64>,
    /// Whether the results so far choose the next rate.
    #[serde(skip)]
    is_search: bool,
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
        sweep.doubts().into_iter().for_each(frame::warn);
        report::print(sweep.ending());
        sweep.plot();
    }
    (sweep, result)
}

impl Sweep {
    fn new(args: &SweepArgs) -> Self {
        let (mut asked, steps) = (args.clone(), Vec::new());
        let is_search = args.sweep_steps.is_none() && args.sweep_max.is_none();
        asked.sweep_steps.get_or_insert(if is_search { STEPS - HALVINGS } else { STEPS });
        Self {
            asked,
            is_search,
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
        let mut measure = |sweep: &mut Self, rate: Option<u64>| {
            let step = measure(rate.map(|rate| rate as f64));
            sweep.is_interrupted = is_interrupted();
            sweep.has_failed = step.is_err();
            if sweep.is_interrupted { Ok(None) } else { step.map(Some) }
        };
        let highest = match self.asked.sweep_max {
            Some(rate) => rate,
            None => {
                eprintln!("sweep: measuring the capacity in a closed loop");
                let Some(step) = measure(self, None)? else { return Ok(()) };
                (self.capacity.insert(step).per_second as u64).min(RATE_MAX)
            }
        };
        let (count, mut misses) = (self.asked.sweep_steps.unwrap_or(STEPS).min(highest), 0);
        for number in 1..=count {
            let rate = highest * number / count;
            eprintln!("sweep: step {number} of {count}, {} requests/s", grouped(rate));
            let Some(step) = measure(self, Some(rate))? else { return Ok(()) };
            misses = if self.add(rate, step) == Verdict::Sustained { 0 } else { misses + 1 };
            if self.is_search && misses == MISSES_MAX {
                break;
            }
        }
        for _ in 0..HALVINGS {
            let Some(rate) = self.halfway().filter(|_| self.is_search) else { break };
            eprintln!("sweep: refining, {} requests/s", grouped(rate));
            let Some(step) = measure(self, Some(rate))? else { break };
            self.add(rate, step);
        }
        Ok(())
    }

    fn add(&mut self, rate: u64, step: Step) -> Verdict {
        let verdict = Verdict::of(&step, rate, self.asked.p99_ms);
        if verdict == Verdict::Sustained {
            self.best_per_second = Some(rate);
        }
        let place = self.steps.partition_point(|it| it.rate < rate);
        self.steps.insert(place, RatedStep { rate, step, verdict });
        verdict
    }

    /// Returns the lowest step above the best rate.
    fn above_best(&self) -> Option<&RatedStep> {
        self.steps.iter().find(|it| Some(it.rate) > self.best_per_second)
    }

    /// Returns the middle between the best rate, or zero, and the next step, if there is a gap.
    fn halfway(&self) -> Option<u64> {
        let best = self.best_per_second.unwrap_or(0);
        Some(best.midpoint(self.above_best()?.rate)).filter(|&rate| rate > best)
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
                "even the lowest step, at {} requests/s, ended with \"{}\"; try a lower --sweep-max",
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
        let bound = if self.above_best().is_none() { "at least " } else { "" };
        let best = self.best_per_second.map(|rate| format!("{bound}{} requests/s", grouped(rate)));
        let question = format!("highest sustained rate{}", limit.unwrap_or_default());
        [question, best.unwrap_or("none".to_owned())]
    }

    /// Returns the reasons why the answer may be wrong.
    fn doubts(&self) -> Vec<&'static str> {
        let mut doubts = Vec::new();
        let mut lower = self.steps.iter().filter(|it| Some(it.rate) < self.best_per_second);
        if lower.any(|it| it.verdict != Verdict::Sustained) {
            doubts.push(
                "a lower rate was not sustained, so the result is uncertain; raise --seconds",
            );
        }
        let best = self.steps.iter().filter(|it| Some(it.rate) == self.best_per_second);
        let limit = self.above_best().map(|it| &it.step).or(self.capacity.as_ref());
        if best.map(|it| &it.step).chain(limit).any(|step| step.is_generator_bound) {
            doubts.push("the load generator was the bottleneck, so the system may sustain more");
        }
        doubts
    }

    /// Returns a line if the sweep has ended before it found the limit.
    fn ending(&self) -> &'static str {
        if self.is_interrupted {
            "the sweep was interrupted, so some rates were not measured\n"
        } else if self.has_failed {
            "an error ended the sweep, so some rates were not measured\n"
        } else if self.steps.last().is_some_and(|last| last.verdict == Verdict::Sustained) {
            if self.asked.sweep_max.is_some() {
                "the last step was sustained; try a higher --sweep-max\n"
            } else {
                "the last step was sustained; raise --in-flight (for `load`, --clients), or pass \
                 --sweep-max with a higher rate\n"
            }
        } else {
            ""
        }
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
mod tests;
