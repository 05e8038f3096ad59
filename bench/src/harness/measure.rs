//! Runs one load or a sweep against a [`Site`], and records the timeline.

use std::time::Duration;

use super::drive::{Demand, Plan};
use super::error::HarnessError;
use super::fault::Injector;
use super::meter::{Driven, Mark};
use super::options::RunArgs;
use super::results::{Results, Second};
use super::site::Site;
use crate::interval_log::LatencyLog;
use crate::nodes::Cluster as Processes;
use crate::report::{Progress, grouped, micros};
use crate::{frame, interrupt, page, sweep};

/// Receives the marks of a load.
pub type OnMark<'a> = &'a mut dyn FnMut(Mark<'_>);

/// Measures `load` as `args` ask: once, or once per step of a sweep.
///
/// # Errors
/// Fails if nothing could be measured. Later errors are in [`Results::error`], and
/// [`Results::check`] reports the commands that failed.
pub fn measure(
    args: &RunArgs,
    site: &Site,
    load: impl FnMut(Plan, OnMark<'_>) -> Result<Driven, HarnessError>,
) -> Result<Results, HarnessError> {
    measure_shards(args, site, (coracle::ShardId(0), site.shards()), load)
}

/// Like [`measure`], for a load that chooses its own `shards`.
pub fn measure_shards(
    args: &RunArgs,
    site: &Site,
    (first, shards): (coracle::ShardId, u32),
    mut load: impl FnMut(Plan, OnMark<'_>) -> Result<Driven, HarnessError>,
) -> Result<Results, HarnessError> {
    let plan = args.plan(shards);
    frame::profiled(|| {
        if args.sweep.is_on() {
            run_sweep(args, site, plan, &mut load)
        } else {
            measure_once(args, site, first, plan, &mut load)
        }
    })
}

/// Returns the results of the sweep's first load, with all steps attached.
fn run_sweep(
    args: &RunArgs,
    site: &Site,
    plan: Plan,
    load: &mut impl FnMut(Plan, OnMark<'_>) -> Result<Driven, HarnessError>,
) -> Result<Results, HarnessError> {
    let (mut first, mut has_failures) = (None::<Results>, false);
    let (sweep, ending) = sweep::run(&args.sweep, |rate| {
        let results = measure_once(args, site, coracle::ShardId(0), Plan { rate, ..plan }, load)?;
        let step = results.step();
        has_failures = step.failed > 0;
        match &mut first {
            Some(first) => first.add_totals(&results),
            None => first = Some(results),
        }
        Ok(step)
    });
    let Some(mut results) = first else {
        return Err(ending.err().unwrap_or(HarnessError::Interrupted));
    };
    results.sweep = Some(sweep);
    // A sweep overloads the cluster on purpose, so failures alone are no outage.
    if has_failures && ending.is_ok() && !interrupt::is_requested() {
        eprintln!("sweep: checking that the cluster still commits");
        let demand = Demand { warmup: Duration::ZERO, duration: Duration::ZERO, ..plan.demand };
        let plan = Plan { demand, rate: Some(1.0), ..plan };
        // Every load begins with one commit in each shard.
        let outage = match load(plan, &mut |_| {}) {
            Ok(driven) => {
                let outage = (driven.committed_ever == 0).then(|| "no answer".to_owned());
                let probe = (driven, Duration::ZERO);
                results.add_totals(&Results::new(args, site, plan, probe, Vec::new(), None));
                outage
            }
            Err(error) => Some(error.to_string()),
        };
        results.error = outage.filter(|_| !interrupt::is_requested()).map(HarnessError::Outage);
    }
    results.defer(ending);
    Ok(results)
}

fn measure_once(
    args: &RunArgs,
    site: &Site,
    first: coracle::ShardId,
    plan: Plan,
    load: &mut impl FnMut(Plan, OnMark<'_>) -> Result<Driven, HarnessError>,
) -> Result<Results, HarnessError> {
    let mut log = LatencyLog::create(args.hdr_log.as_deref())?;
    let mut injector =
        site.processes().map(|processes| Injector::new(&args.faults, processes, first));
    let children_time = || site.processes().map_or(Duration::ZERO, Processes::processor_time);
    let (mut children_used, mut timeline) = (Duration::ZERO, Vec::new());
    let progress = Progress::new("load", args.seconds.into());
    let driven = load(plan, &mut |mark| {
        let fault = injector.as_mut().and_then(|injector| injector.follow(mark));
        match mark {
            Mark::Begin => children_used = children_time(),
            Mark::End => children_used = children_time().saturating_sub(children_used),
            Mark::Second(number, interval) => {
                log.write(Duration::from_secs(1), &interval.latency);
                let second = Second::new(number, interval, fault.map(|fault| fault.action()));
                show(&second, &progress);
                timeline.push(second);
            }
            Mark::Drained(length, interval) => log.write(length, &interval.latency),
        }
    })?;
    drop(progress);
    let fault = injector.and_then(|injector| injector.finish(&driven));
    if let Some(fault) = &fault {
        let label = format!("{}: outage of {}", fault.action(), fault.outage());
        page::mark(fault.outage_from, fault.outage_to, &label);
    }
    if timeline.iter().any(|second| second.failed > 0) {
        timeline.iter().for_each(|second| page::rate("failed", second.second, second.failed));
    }
    page::distribution(page::DISTRIBUTION, "commit", &driven.latency);
    let mut results = Results::new(args, site, plan, (driven, children_used), timeline, fault);
    results.defer(log.finish());
    Ok(results)
}

/// Shows one second on the terminal and in the charts.
fn show(second: &Second, progress: &Progress) {
    let mut line = format!("{:>9} commits/s", grouped(second.ok));
    page::rate("commits", second.second, second.ok);
    if let Some((p50, p99)) = second.p50_us.zip(second.p99_us) {
        page::latency("p50", second.second, p50);
        page::latency("p99", second.second, p99);
        line += &format!("  p99 {:>9}", micros(p99));
    }
    if second.failed > 0 {
        line += &format!("  {} failed", grouped(second.failed));
    }
    progress.step(second.second, &line);
    if let Some(fault) = &second.fault {
        progress.note(fault);
    }
}
