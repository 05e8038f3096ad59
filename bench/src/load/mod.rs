//! `coracle-bench load`: measures throughput and latency over RESP.
//!
//! There are two kinds of run:
//!
//! * **Closed loop** (default): each client sends `--pipeline` commands and waits for all replies
//!   before it sends more. This finds the maximum throughput, and the latencies are those of a
//!   saturated server.
//! * **Open loop** (`--rate`): requests follow a fixed schedule, regardless of the server. If a
//!   request has to wait for its client, the delay counts: `intended` latency is measured from the
//!   scheduled time (no coordinated omission), and `service` latency from the time at which the
//!   client was free to send it.
//!
//! The target is a Redis Cluster, discovered through any of its members, or with `--single` any
//! single RESP server. The run continues when servers fail, restart or redirect, and the report
//! accounts for every request (see [`session`]).
//!
//! Failed requests alone do not fail a run. A run fails if no request succeeded, if `--check` found
//! an incorrect value or could not read a key back, or if the servers had not recovered at the end.
//! They have not recovered if some slots have no leader that answers after the run, or if reads or
//! writes that began more than a second after the last successful one have failed.
//!
//! The tool is designed to take little CPU from servers on the same machine: one thread by default,
//! no runtime, one `read` and one `write` per client and batch, and no allocation per request.

pub mod access;
mod args;
pub mod background;
pub mod client;
mod drive;
mod error;
mod findings;
mod ledger;
mod mix;
mod outcome;
mod own_server;
mod plan;
mod prepare;
mod read_back;
mod reader;
mod request;
mod session;
mod sizes;
pub mod slots;
mod spec;
mod spec_file;
mod stats;
mod timeline;
pub mod topology;
mod worker;
pub mod workload;

#[cfg(test)]
mod fake;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use drive::drive;
use findings::{Findings, probe};
use mix::Mix;
use outcome::Asked;
use own_server::OwnServer;
use plan::{Plan, UNLIMITED};
use prepare::prepare;
use serde::Serialize;
use spec::Spec;
use timeline::Second;

use crate::interval_log::LatencyLog;
use crate::report::{self, Progress, grouped};
use crate::sweep::{self, Sweep};
use crate::{frame, interrupt};

pub use args::LoadArgs;
pub use error::LoadError;
pub use outcome::Outcome;

/// Bytes in flight during the preload, unless one value per client is more.
const PRELOAD_WINDOW_BYTES: usize = 4 << 20;
/// Maximum pipeline depth of the preload.
const PRELOAD_PIPELINE_MAX: usize = 16;

/// Runs the command: measures, prints the table, writes the JSON.
///
/// # Errors
/// [`LoadError`]. The module documentation says when a run counts as failed.
pub fn run(args: &LoadArgs) -> Result<(), LoadError> {
    let spec = args.resolve()?;
    report::check_output(args.hdr_log.as_deref())?;
    frame::begin();
    if !args.addr.is_empty() {
        return frame::profiled(|| load(args, &spec));
    } else if !frame::is_profiled() {
        return load(&LoadArgs { addr: vec!["127.0.0.1:7001".to_owned()], ..args.clone() }, &spec);
    }
    let server = OwnServer::start()?;
    let args = LoadArgs { addr: vec![server.address.clone()], ..args.clone() };
    let result = frame::profiled(|| load(&args, &spec));
    server.cluster.stop();
    result
}

fn load(args: &LoadArgs, spec: &Spec) -> Result<(), LoadError> {
    let plan = prepare(args, spec)?;
    if spec.preload {
        preload(&plan)?;
    }
    let mut log = LatencyLog::create(args.hdr_log.as_deref())?;
    let verdict = if args.sweep.is_on() {
        let (outcome, ending) = run_sweep(args, &plan, &mut log);
        report::print(&outcome.findings.render());
        frame::record(&outcome);
        outcome.findings.verdict().and(ending).and(outcome.sweep.check().map_err(Into::into))
    } else {
        let mut outcome = execute(&plan, &mut log)?;
        outcome.print();
        outcome.examine(&plan);
        report::print(&outcome.findings.render());
        frame::record(&outcome);
        outcome.verdict()
    };
    verdict.and(log.finish().map_err(Into::into))
}

/// Writes every key once.
fn preload(plan: &Plan) -> Result<(), LoadError> {
    let keys = plan.keys.len();
    let pipeline = PRELOAD_WINDOW_BYTES / plan.codec.sizes().max() / plan.clients as usize;
    let progress = Progress::new("preload", keys.into());
    progress.note(&format!("preloading {} keys", grouped(keys.into())));
    let plan = Plan {
        warmup: Duration::ZERO,
        duration: UNLIMITED,
        requests: Some(keys.into()),
        pipeline: pipeline.clamp(1, PRELOAD_PIPELINE_MAX),
        rate: None,
        mix: Arc::new(Mix::updates(keys)),
        in_turn: true,
        ..plan.restarted()
    };
    let (mut written, has_failed) = (0, Cell::new(false));
    let must_stop = || has_failed.get() || interrupt::is_requested();
    let totals = drive(&plan, must_stop, |_, stats| {
        written += stats.ok;
        has_failed.set(has_failed.get() || !stats.errors.is_empty());
        progress.step(written, "keys written");
    })?;
    if totals.stats.errors.is_empty() || interrupt::is_requested() {
        return Ok(());
    }
    Err(LoadError::Preload(error::reasons(&totals.stats.errors, &totals.stats.notices)))
}

/// Runs `plan` and prints a progress line every second.
fn execute(plan: &Plan, log: &mut LatencyLog) -> Result<Outcome, LoadError> {
    let whole_seconds = |time: Duration| time.as_secs_f64().ceil() as u64;
    let progress = Progress::new("load", whole_seconds(plan.warmup + plan.duration));
    if !plan.warmup.is_zero() {
        progress.note(&format!("warming up for {}", report::duration(plan.warmup)));
    }
    let plan = plan.restarted();
    let mut seconds = Vec::new();
    let totals = drive(&plan, interrupt::is_requested, |number, stats| {
        let second = Second::new(number, stats);
        progress.step(whole_seconds(plan.warmup) + number, &second.line());
        log.write(plan.interval, stats.latency());
        seconds.push(second);
    })?;
    if !totals.remainder.latency().is_empty() {
        let logged = plan.warmup + plan.interval * seconds.len() as u32;
        log.write(plan.start.elapsed().saturating_sub(logged), totals.remainder.latency());
    }
    Ok(Outcome::new(&plan, totals, seconds))
}

/// The result of `--sweep`.
#[derive(Serialize)]
struct SweepOutcome {
    asked: Asked,
    sweep: Sweep,
    #[serde(flatten)]
    findings: Findings,
}

/// Runs `plan` at each rate of the sweep. The check covers all steps. Also returns the error of a
/// step that has ended the sweep early.
fn run_sweep(
    args: &LoadArgs,
    plan: &Plan,
    log: &mut LatencyLog,
) -> (SweepOutcome, Result<(), LoadError>) {
    let asked = Asked::new(plan);
    report::print(&format!("{asked}\n"));
    let (mut findings, mut has_failures) = (Findings::default(), false);
    let (sweep, ending) = sweep::run(&args.sweep, |rate| {
        let outcome = execute(&Plan { rate, ..plan.clone() }, log)?;
        outcome.findings.violations.iter().for_each(|more| findings.add_violations(more));
        has_failures = !outcome.errors.is_empty();
        findings.outage.clone_from(&outcome.findings.outage);
        Ok(outcome.into_step())
    });
    // A sweep overloads the servers on purpose, so failures alone are no outage. It is one if
    // requests kept failing in the last step, or if the servers do not answer afterwards.
    if has_failures && findings.outage.is_none() {
        findings.outage = probe(plan);
    }
    findings.read_back(plan);
    (SweepOutcome { asked, sweep, findings }, ending)
}
