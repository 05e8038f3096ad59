//! A program that trims logs, sets their retention, and checks the reported bounds.

use std::time::Duration;

use coracle_base::LogIndex;
use fastrand::Rng;

use super::context::Context;
use crate::durable_model::draw_retention;
use crate::env::SimEnv;

/// Runs the program until `end`.
pub(super) async fn work(
    context: &Context,
    env: &SimEnv,
    rng: &mut Rng,
    end: Duration,
) -> Result<(), String> {
    let Context { world, settings, oracle, .. } = context;
    // A change justifies drops for the rest of the run, so many runs go without one kind or both.
    let mut kinds = world.rng_for("log changes");
    let (trims, sets_retention) = (kinds.u8(..3) > 0, kinds.u8(..3) == 0);
    let client = context.connect(env, rng).await;
    loop {
        let at = world.now() + settings.election_timeout().mul_f64(3.0 * rng.f64());
        if at >= end {
            return Ok(());
        }
        world.sleep_until(at).await;
        let log = context.draw_log(&client, rng).await;
        let (shard, mut trimmed) = (log.id(), LogIndex(0));
        if trims && rng.bool() {
            let before = LogIndex(rng.u64(..=oracle.end(shard).0));
            oracle.allow_trim(shard, before);
            world.story(|| format!("log {shard} is to be trimmed before {before}"));
            if context.tolerate(log.trim(before.0).await)?.is_some() {
                world.count("durable.log.trimmed");
                trimmed = before;
            }
        } else if sets_retention {
            let retention = (rng.u8(..4) > 0).then(|| draw_retention(rng, settings));
            retention.iter().for_each(|retention| oracle.allow_retention(shard, *retention));
            world.story(|| format!("log {shard} is to get the retention {retention:?}"));
            if context.tolerate(log.set_retention(retention).await)?.is_some() {
                world.count("durable.log.retention_set");
            }
        }
        let least_end = oracle.end(shard);
        if let Some(info) = context.tolerate(log.feed_info().await)? {
            oracle.check_info(shard, &info, trimmed, least_end)?;
        }
    }
}
