//! The phases `stream` and `latency`: one producer and one follower on each shard.

use coracle_bench::frame::{Fallible, Limit};
use coracle_bench::latency::LatencySummary;
use coracle_bench::page;

use super::options::{FollowArgs, Phase};
use super::outcome::PhaseResult;
use super::probes;
use super::readers::Followers;
use super::site::Site;
use super::writers::{ENDLESS, Plan};

/// The limit on the median time until a reader has a message, in median commit latencies.
const DELIVERY_RATIO_MAX: f64 = 1.5;

/// Runs the phase `stream`. Also returns the messages per second that were appended and consumed.
pub fn throughput(args: &FollowArgs) -> Fallible<(PhaseResult, f64)> {
    let settings = &args.settings;
    let site = Site::start(args, settings.shards, "")?;
    let followers = Followers::start(&site.connect()?, settings.shards)?;
    let writers = Plan::new(settings.shards, ENDLESS, settings.in_flight).start(&site.connect()?);
    site.cluster.watch(settings.length(), || writers.has_ended() || followers.have_failed())?;
    let written = writers.stop()?;
    let consumed = followers.drain(written.count, &site.cluster)?;

    let (appended, verified) = (written.count as f64, consumed.count as f64);
    let rate = verified / (consumed.ended - written.began).as_secs_f64();
    let result = PhaseResult::new(Phase::Stream, consumed.count)
        .figure("appended_per_second", "appended, messages/s", written.per_second())
        .figure("consumed_per_second", "consumed, messages/s", rate)
        .limit(Limit::at_least("consumed in order", verified, appended, "messages"));
    Ok((result, rate))
}

/// Runs the phase `latency` at half of `full_rate`.
pub fn latency(args: &FollowArgs, full_rate: f64) -> Fallible<PhaseResult> {
    let (settings, rate) = (&args.settings, full_rate / 2.0);
    let site = Site::start(args, settings.shards, "")?;
    let followers = Followers::start(&site.connect()?, settings.shards)?;
    let logs = site.connect()?;
    let plan = Plan { rate: Some(rate), ..Plan::new(settings.shards, ENDLESS, settings.in_flight) };
    let writers = plan.start(&logs);
    let has_failed = || writers.has_ended() || followers.have_failed();
    site.cluster.watch(settings.warm_up(), has_failed)?;
    let probes = probes::start(logs.clone());
    site.cluster.watch(settings.length(), || has_failed() || probes.has_ended())?;
    let (commits, written) = (probes.stop()?, writers.stop()?);
    let consumed = followers.drain(written.count + commits.len(), &site.cluster)?;

    page::distribution(page::DISTRIBUTION, "commit", &commits);
    page::distribution(page::DISTRIBUTION, "delivery", &consumed.latency);
    let commit = LatencySummary::from(&commits);
    let delivery = LatencySummary::from(&consumed.latency);
    let ratio = delivery.p50_us / commit.p50_us;
    Ok(PhaseResult::new(Phase::Latency, consumed.count)
        .figure("offered_per_second", "offered, messages/s", rate)
        .figure("appended_per_second", "appended, messages/s", written.per_second())
        .figure("probes", "timed messages", commit.count as f64)
        .figure("commit_p50_us", "commit p50, us", commit.p50_us)
        .figure("commit_p99_us", "commit p99, us", commit.p99_us)
        .figure("delivery_p50_us", "delivery p50, us", delivery.p50_us)
        .figure("delivery_p99_us", "delivery p99, us", delivery.p99_us)
        .limit(Limit::at_most("delivery / commit latency, p50", ratio, DELIVERY_RATIO_MAX, "x")))
}
