//! The phase `idle`: the CPU time of the nodes, without and with followers that get no messages.

use std::time::{Duration, Instant};

use super::error::FollowError;
use super::options::{FollowArgs, Phase};
use super::outcome::PhaseResult;
use super::readers::Followers;
use super::site::Site;
use super::writers::Plan;
use crate::frame::Limit;
use crate::nodes::Cluster;
use crate::usage::cpu_seconds;

/// The limit on the cost of the followers, in percent of one core.
const COST_PERCENT_MAX: f64 = 1.0;

/// Runs the phase.
///
/// # Errors
/// A node, a write or a read failed.
pub fn run(args: &FollowArgs) -> Result<PhaseResult, FollowError> {
    let settings = &args.settings;
    let mut site = Site::start(args, settings.shards, None)?;
    let client = site.connect()?;
    let without = cpu_percent(&mut site.cluster, settings.warm_up(), settings.length())?;
    let followers = Followers::start(&client, settings.idle_followers)?;
    // A follower renews its read every 30 seconds. By default, the measurement includes that.
    let with = cpu_percent(&mut site.cluster, settings.warm_up(), 3 * settings.length())?;
    // One message for each follower shows that all of them were waiting.
    Plan::new(settings.shards, 0..1, settings.in_flight).complete(&client, &mut site.cluster)?;
    let consumed = followers.drain(settings.idle_followers.into(), &mut site.cluster)?;

    let what = format!("cost of {} idle followers", settings.idle_followers);
    Ok(PhaseResult::new(Phase::Idle, consumed.count)
        .figure("cpu_percent_without", "all nodes without followers, % of a core", without)
        .figure("cpu_percent_with", "all nodes with followers, % of a core", with)
        .target(Limit::at_most(what, with - without, COST_PERCENT_MAX, "% of a core")))
}

/// Returns the CPU time of all nodes in percent of one core, or NaN if the kernel reports none.
fn cpu_percent(
    cluster: &mut Cluster,
    warm_up: Duration,
    length: Duration,
) -> Result<f64, FollowError> {
    let used = |cluster: &Cluster| -> f64 {
        cluster.pids().map(|pid| cpu_seconds(pid).unwrap_or(f64::NAN)).sum()
    };
    cluster.watch(warm_up, || false)?;
    let (before, began) = (used(cluster), Instant::now());
    cluster.watch(length, || false)?;
    Ok(100.0 * (used(cluster) - before) / began.elapsed().as_secs_f64())
}
