//! Offers a machine the returned messages that it has refused. Its state or its program may have
//! changed.
//!
//! A *pass* offers each held message once. It runs at full speed while the machine takes them, and
//! is spread over time while the machine refuses them, because each offer is an entry of the log.

use std::rc::Rc;
use std::time::Duration;

use coracle_base::{ShardId, join_all};
use coracle_engine::intake::courier::{errand_of, report_trouble};
use coracle_shard::services::mail::{Entry, Question, Retried, Summary};

use super::Couriers;
use crate::client::ClientEnv;
use crate::limits::{HELD_PAUSE_TIMEOUTS_MAX, HELD_REFUSALS_MAX, HELD_REFUSALS_PAUSE};

/// The key of the report on held messages. No link has this turn.
const TROUBLE_TURN: u64 = 0;

/// The progress of the offers to one shard. Dropping it withdraws the report to health.
struct Offers<E: ClientEnv> {
    couriers: Rc<Couriers<E>>,
    shard: ShardId,
    /// The number from which the pass goes on.
    next: u64,
    /// The machine's last reason for a refusal.
    reason: Option<String>,
}

/// How far a pass has come.
enum Pass {
    /// Every held message has been offered.
    Complete,
    /// The machine has refused many messages, so the pass goes on after a pause.
    Unfinished,
}

/// Offers the held messages of `shard` in passes, until none is held.
pub(super) async fn offer(couriers: Rc<Couriers<impl ClientEnv>>, shard: ShardId) {
    let Couriers { env, core, election_timeout, .. } = &*couriers;
    let mut offers = Offers { couriers: couriers.clone(), shard, next: 0, reason: None };
    let mut timeouts_between_passes = 0;
    let mut next_offer_at = Duration::ZERO;
    loop {
        if env.now() >= next_offer_at {
            let pause = match offers.continue_pass().await {
                Ok(Pass::Complete) => {
                    // A machine that has refused a message will probably refuse it again.
                    let doubled = 2 * timeouts_between_passes;
                    timeouts_between_passes = doubled.clamp(1, HELD_PAUSE_TIMEOUTS_MAX);
                    timeouts_between_passes * *election_timeout
                }
                Ok(Pass::Unfinished) => HELD_REFUSALS_PAUSE,
                // The sleep below is pause enough.
                Err(_) => Duration::ZERO,
            };
            next_offer_at = env.now() + pause;
        }

        // The count is checked between passes too, because an operator may discard the messages.
        if let Ok(Summary { held, turns, .. }) = couriers.ask(shard, &Question::Summary).await {
            offers.report(held);
            if held == 0 {
                // A message that is held after this answer has a newer turn. That turn may have
                // found this task running, and then has started no other.
                let has_newer_turn =
                    errand_of(core, shard).is_some_and(|errand| errand.turns > turns);
                if !has_newer_turn {
                    return;
                }
            }
        }
        env.sleep(*election_timeout).await;
    }
}

impl<E: ClientEnv> Offers<E> {
    /// Offers messages until the pass is complete, or the machine has refused many.
    async fn continue_pass(&mut self) -> Result<Pass, String> {
        let couriers = &self.couriers;
        let shard = self.shard;
        let mut refusals = 0;
        while refusals < HELD_REFUSALS_MAX {
            let _permit = couriers.batches.take().await;
            let numbers: Vec<u64> = couriers.ask(shard, &Question::Held(self.next)).await?;
            if numbers.is_empty() {
                self.next = 0;
                return Ok(Pass::Complete);
            }

            let mut proposals = Vec::new();
            for &number in &numbers {
                proposals.push(couriers.propose::<Option<Retried>>(shard, &Entry::Retry(number)));
            }
            let replies = join_all(proposals).await;
            for (number, reply) in numbers.into_iter().zip(replies) {
                // After a failure, the pass goes on with this message.
                let retried = reply?;
                if let Some(Retried { refusal: Some(reason), .. }) = retried {
                    self.reason = Some(reason);
                    refusals += 1;
                }
                self.next = number + 1;
            }
        }
        Ok(Pass::Unfinished)
    }

    /// Makes health report this number of `held` messages, once a refusal has given a reason.
    fn report(&self, held: u64) {
        let text = match &self.reason {
            Some(reason) if held > 0 => Some(format!(
                "its machine has refused {held} of the messages that have returned: {reason}"
            )),
            _ => None,
        };
        report_trouble(&self.couriers.core, self.shard, TROUBLE_TURN, text);
    }
}

impl<E: ClientEnv> Drop for Offers<E> {
    fn drop(&mut self) {
        self.report(0);
    }
}
