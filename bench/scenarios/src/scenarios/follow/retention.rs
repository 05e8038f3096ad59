//! The phase `retention`: writes ten times the limit to shards with and without that limit.

use std::time::{Duration, Instant};

use coracle::{Log, Shard};
use coracle_bench::frame::{Fallible, Limit};
use coracle_bench::nodes::{Activity, TIMEOUT, finish};
use coracle_bench::report::{mib, peak};
use coracle_bench::usage::rss_bytes;

use super::message::{RETAINED_BYTES, Verifier};
use super::options::{FollowArgs, Phase, Settings, bytes};
use super::outcome::PhaseResult;
use super::readers::read_until;
use super::site::Site;
use super::writers::{Plan, Written};

/// The amount that is written, as a multiple of the limit.
const LIMITS_WRITTEN: u64 = 10;
/// The share of the messages that counts as the early part of the load, and as the late part.
const PART: f64 = 0.3;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// The limit on the resident memory in the late part, relative to the early part.
const MEMORY_RATIO_MAX: f64 = 1.1;
/// The lowest throughput, in percent of the throughput without retention.
const THROUGHPUT_PERCENT_MIN: f64 = 50.0;

/// The highest figures of any node at one time, in MiB.
struct Sample {
    /// The share of the messages that were acknowledged.
    progress: f64,
    resident: f64,
    state: f64,
    rest: f64,
    disk: f64,
}

/// Runs the phase.
pub fn run(args: &FollowArgs) -> Fallible<PhaseResult> {
    let settings @ Settings { shards, retention_mib, log_disk_mib, .. } = args.settings;
    let limit = bytes(retention_mib);
    let messages = (LIMITS_WRITTEN * limit).div_ceil(RETAINED_BYTES);
    let (unlimited, _) = fill(&Site::start(args, shards, "")?, &settings, messages)?;
    let site = Site::start(args, shards, &format!("--retention-bytes {limit}"))?;
    let (limited, samples) = fill(&site, &settings, messages)?;
    let logs = site.connect()?;
    // A new leader takes a moment to record its retention, which may outlast a short run.
    let deadline = Instant::now() + TIMEOUT;
    for log in &logs {
        while finish(log.feed_info())??.bytes > limit && Instant::now() < deadline {
            site.cluster.watch(SAMPLE_INTERVAL, || false)?;
        }
    }
    let verify = |log: &Shard<Log>| read_until(log, Verifier::after_drops(log.id()), messages);
    let verified = logs.iter().map(verify).sum::<Result<u64, _>>()?;

    let highest = |figure: fn(&Sample) -> f64| peak(samples.iter().map(figure));
    // The last sample has all messages, so neither part is empty.
    let early = &samples[..=samples.partition_point(|sample| sample.progress < PART)];
    let late = &samples[samples.partition_point(|sample| sample.progress < 1.0 - PART)..];
    let [early, late] = [early, late].map(|part| peak(part.iter().map(|sample| sample.resident)));
    let allowed = retention_mib * f64::from(shards) + f64::from(log_disk_mib);
    let (with, without) = (limited.per_second(), unlimited.per_second());
    let kept = 100.0 * with / without;
    Ok(PhaseResult::new(Phase::Retention, verified)
        .figure("appended", "appended messages", limited.count as f64)
        .figure("state_mib", "peak size of state/, MiB", highest(|it| it.state))
        .figure("rest_mib", "peak size of the other files, MiB", highest(|it| it.rest))
        .figure("resident_early_mib", "resident memory early, MiB", early)
        .figure("resident_late_mib", "resident memory late, MiB", late)
        .figure("limited_per_second", "with retention, messages/s", with)
        .figure("unlimited_per_second", "without retention, messages/s", without)
        .limit(Limit::at_most("peak disk use of a node", highest(|it| it.disk), allowed, "MiB"))
        .limit(Limit::at_most("memory late / early", late / early, MEMORY_RATIO_MAX, "x"))
        .limit(Limit::at_least("with / without retention", kept, THROUGHPUT_PERCENT_MIN, "%")))
}

/// Appends `messages` to each shard, and samples the nodes meanwhile and at the end.
fn fill(site: &Site, settings: &Settings, messages: u64) -> Fallible<(Written, Vec<Sample>)> {
    let writers =
        Plan::new(settings.shards, 0..messages, settings.in_flight).start(&site.connect()?);
    let (total, mut samples) = (messages * u64::from(settings.shards), Vec::new());
    loop {
        site.cluster.watch(SAMPLE_INTERVAL, || writers.has_ended())?;
        // Read this first, so that the last sample has the final count.
        let has_ended = writers.has_ended();
        let (progress, nodes) =
            (writers.count() as f64 / total as f64, site.cluster.take_activity()?);
        let highest = |bytes: fn(&Activity) -> u64| peak(nodes.iter().map(bytes).map(mib));
        samples.push(Sample {
            progress,
            resident: peak(site.cluster.pids().map(|pid| rss_bytes(pid).map_or(f64::NAN, mib))),
            state: highest(|node| node.state_bytes),
            rest: highest(|node| node.log_bytes),
            disk: highest(|node| node.state_bytes + node.log_bytes),
        });
        if has_ended {
            return Ok((writers.stop()?, samples));
        }
    }
}
