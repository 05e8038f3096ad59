//! The phase `many`: thousands of logs with a limit on open files. A tenth of them are busy.

use std::cell::Cell;

use coracle::{Log, Shard, Start};
use coracle_bench::frame::{Fallible, Limit};
use coracle_bench::nodes::finish;
use coracle_bench::usage::{open_files, threads};
use futures_util::future::try_join_all;

use super::message::{Verifier, message};
use super::options::{FollowArgs, Phase};
use super::outcome::PhaseResult;
use super::readers::Followers;
use super::site::{CALLS_MAX, Site};
use super::writers::{ENDLESS, Plan};

/// The limit on the threads of a node with one core.
const THREADS_MAX: f64 = 32.0;

/// Runs the phase.
pub fn run(args: &FollowArgs) -> Fallible<PhaseResult> {
    let (settings, busy) = (&args.settings, args.settings.logs.div_ceil(10));
    let limit = format!("--open-files {}", settings.open_files);
    let site = Site::start(args, settings.logs, &limit)?;
    let (logs, pids) = (site.connect()?, Vec::from_iter(site.cluster.pids()));
    let (most_files, most_threads) = (Cell::new(0), Cell::new(0));
    let sample = || {
        for &pid in &pids {
            most_files.update(|most| open_files(pid).max(most));
            most_threads.update(|most| threads(pid).max(most));
        }
    };

    let quiet = &logs[busy as usize..];
    let write_and_read = async |log: &Shard<Log>| {
        log.write(message(log.id(), 0, None)).await?;
        let event = log.read_batch(Start::First, 0).await?.next();
        Verifier::new(log.id()).verify(&event.ok_or("a log has lost its message")??.value)
    };
    for shards in quiet.chunks(CALLS_MAX) {
        finish(try_join_all(shards.iter().map(&write_and_read)))??;
        sample();
    }

    let followers = Followers::start(&logs, busy)?;
    let writers = Plan::new(busy, ENDLESS, settings.in_flight).start(&logs);
    site.cluster.watch(settings.length(), || {
        sample();
        writers.has_ended() || followers.have_failed()
    })?;
    let written = writers.stop()?;
    let consumed = followers.drain(written.count, &site.cluster)?;

    let (files, files_max) = (most_files.get() as f64, settings.open_files as f64 / 2.0);
    Ok(PhaseResult::new(Phase::Many, consumed.count + quiet.len() as u64)
        .figure("appended_per_second", "appended, messages/s", written.per_second())
        .limit(Limit::at_most("open files of a node", files, files_max, "files"))
        .limit(Limit::at_most(
            "threads of a node",
            most_threads.get() as f64,
            THREADS_MAX,
            "threads",
        )))
}
