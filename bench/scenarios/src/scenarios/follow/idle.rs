//! The phase `idle`: the CPU time of the nodes, without and with followers that get no messages.

use coracle_bench::frame::{Fallible, Limit};

use super::options::{FollowArgs, Phase};
use super::outcome::PhaseResult;
use super::readers::Followers;
use super::site::Site;
use super::writers::Plan;

/// The limit on the cost of the followers, in percent of one core.
const COST_PERCENT_MAX: f64 = 1.0;

/// Runs the phase.
pub fn run(args: &FollowArgs) -> Fallible<PhaseResult> {
    let settings = &args.settings;
    let site = Site::start(args, settings.shards, "")?;
    let logs = site.connect()?;
    let cpu_percent = |length| {
        site.cluster.pass(settings.warm_up())?;
        Fallible::<f64>::Ok(site.cluster.cpu_percent(length)?.iter().sum())
    };
    let without = cpu_percent(settings.length())?;
    let followers = Followers::start(&logs, settings.idle_followers)?;
    // A follower renews its read every 30 seconds. By default, the measurement includes that.
    let with = cpu_percent(3 * settings.length())?;
    // One message for each follower shows that all of them were waiting.
    Plan::new(settings.shards, 0..1, settings.in_flight).complete(&logs, &site.cluster)?;
    let consumed = followers.drain(settings.idle_followers.into(), &site.cluster)?;

    let what = format!("cost of {} idle followers", settings.idle_followers);
    Ok(PhaseResult::new(Phase::Idle, consumed.count)
        .figure("cpu_percent_without", "all nodes without followers, % of a core", without)
        .figure("cpu_percent_with", "all nodes with followers, % of a core", with)
        .limit(Limit::at_most(what, with - without, COST_PERCENT_MAX, "% of a core")))
}
