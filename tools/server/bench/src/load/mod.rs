//! `coracle-bench load`: RESP servers as a target of the [driver](coracle_bench::driver).
//!
//! In a closed loop, each client sends `--pipeline` commands and waits for all replies before it
//! sends more. In an open loop, the clients take turns, and a request may have to wait for its client.
//!
//! The target is a Redis Cluster, discovered through any of its members, or with `--single` any
//! single RESP server. The run continues when servers fail, restart or redirect, and the report
//! accounts for every request (see [`session`]).
//!
//! The tool is designed to take little CPU from servers on the same machine: one thread by default,
//! no runtime, one `read` and one `write` per client and batch, and no allocation per request.

pub mod access;
mod args;
pub mod background;
pub mod client;
mod error;
mod findings;
mod ledger;
mod mix;
mod outcome;
mod own_server;
mod prepare;
mod read_back;
mod reader;
mod request;
mod session;
mod setup;
mod sizes;
pub mod slots;
mod spec;
mod spec_file;
pub mod topology;
mod worker;
pub mod workload;

#[cfg(test)]
mod fake;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use self::access::Access;
pub use self::args::LoadArgs;
use coracle_bench::driver::{Driver, Mark, Plan, total};
use coracle_bench::frame::{self, Fallible};
use coracle_bench::interrupt;
use coracle_bench::report::{Progress, grouped};

use self::error::LoadError;
use self::mix::Mix;
use self::outcome::Outcome;
use self::own_server::OwnServer;
use self::prepare::prepare;
use self::setup::Setup;
use self::spec::Spec;

/// Bytes in flight during the preload, unless one value per client is more.
const PRELOAD_WINDOW_BYTES: usize = 4 << 20;
/// Maximum pipeline depth of the preload.
const PRELOAD_PIPELINE_MAX: usize = 16;

/// Runs the command.
pub fn run(args: &LoadArgs) -> Fallible {
    let spec = args.resolve()?;
    args.driver.check(&spec.plan(), 0)?;
    frame::check_addresses(&args.addr)?;
    let access = Access::new(&args.access)?;
    frame::begin();
    let load_at = |address: &str, access| {
        load(&LoadArgs { addr: vec![address.into()], ..args.clone() }, &spec, access)
    };
    if !args.addr.is_empty() {
        return load(args, &spec, access);
    } else if !frame::is_profiled() {
        return load_at("127.0.0.1:7001", access);
    }
    let server = OwnServer::start()?;
    let result = load_at(&server.address, access);
    server.cluster.stop();
    result
}

fn load(args: &LoadArgs, spec: &Spec, access: Access) -> Fallible {
    let setup = prepare(args, spec, access)?;
    if spec.preload {
        preload(&setup)?;
    }
    let mut outcome = execute(args, &setup, &spec.plan())?;
    outcome.print();
    outcome.findings.examine(&setup, &outcome.results);
    outcome.findings.print();
    // Programs that read these results expect a number even for a second without requests.
    for it in &mut outcome.results.progress {
        [it.p50_us, it.p99_us, it.max_us] =
            [it.p50_us, it.p99_us, it.max_us].map(|us| us.or(Some(0.0)));
    }
    frame::record(&outcome);
    outcome.verdict()
}

fn execute(args: &LoadArgs, setup: &Setup, plan: &Plan) -> Fallible<Outcome> {
    let mut driver = Driver::new(&args.driver)?;
    Ok(Outcome::new(
        setup,
        driver.run(plan, None, &mut |plan, mark| worker::run(setup, plan, mark))?,
    ))
}

/// Writes every key once.
fn preload(setup: &Setup) -> Fallible {
    let keys = setup.keys.len();
    let pipeline = PRELOAD_WINDOW_BYTES / setup.codec.sizes().max() / setup.clients as usize;
    let (pipeline, mix) = (pipeline.clamp(1, PRELOAD_PIPELINE_MAX), Arc::new(Mix::updates(keys)));
    let setup = Setup { pipeline, mix, in_turn: true, ..setup.clone() };
    let plan = Plan { requests: Some(keys.into()), ..Plan::unlimited(setup.clients) };
    let (progress, mut written) = (Progress::new("preload", keys.into()), 0);
    progress.note(&format!("preloading {} keys", grouped(keys.into())));
    let each = |mark: &Mark| match mark {
        Mark::Interval(stats) if stats.errors.is_empty() => {
            written += stats.ok;
            progress.step(written, "keys written");
        }
        _ => plan.stop.request(),
    };
    let stats = total(|mark| worker::run(&setup, &plan, mark), each)?;
    if stats.errors.is_empty() || interrupt::is_requested() {
        return Ok(());
    }
    Err(LoadError::Preload(stats.reasons()).into())
}
