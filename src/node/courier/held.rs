//! Offers a machine the returned messages that it has refused. Its state or its program may have changed.
//!
//! A *pass* offers each held message once. It runs at full speed while the machine takes them, and is
//! spread over time while the machine refuses them, because each offer is an entry of the log.

use std::rc::Rc;
use std::time::Duration;

use coracle_engine::mail::{Entry, Question, Retried, Summary};
use coracle_engine::{ShardId, join_all};

use super::Couriers;
use crate::client::ClientEnv;
use crate::limits::{HELD_PAUSE_TIMEOUTS_MAX, HELD_REFUSALS_MAX, HELD_REFUSALS_PAUSE};

/// The key of the report on held messages. No link has this turn.
const TROUBLE_TURN: u64 = 0;

struct Offers<E: ClientEnv> {
    couriers: Rc<Couriers<E>>,
    shard: ShardId,
    /// The number from which the pass goes on.
    next: u64,
    /// The machine's last reason for a refusal.
    reason: Option<String>,
}

enum Pass {
    Complete,
    Unfinished,
}

/// Runs until no message is held.
pub(super) async fn offer(couriers: Rc<Couriers<impl ClientEnv>>, shard: ShardId) {
    let mut offers = Offers { couriers: couriers.clone(), shard, next: 0, reason: None };
    let mut timeouts_between_passes = 0;
    let mut next_at = Duration::ZERO;
    loop {
        if couriers.env.now() >= next_at {
            let pause = match offers.continue_pass().await {
                Ok(Pass::Complete) => {
                    timeouts_between_passes =
                        (2 * timeouts_between_passes).clamp(1, HELD_PAUSE_TIMEOUTS_MAX);
                    timeouts_between_passes * couriers.election_timeout
                }
                Ok(Pass::Unfinished) => HELD_REFUSALS_PAUSE,
                Err(_) => Duration::ZERO,
            };
            next_at = couriers.env.now() + pause;
        }
        // An operator may have discarded them.
        if let Ok(Summary { held, turns, .. }) = couriers.ask(shard, &Question::Summary).await {
            offers.report(held);
            // A message that is held after this answer has a newer turn, which may have found this task running.
            if held == 0 && couriers.core.errand(shard).is_none_or(|errand| errand.turns <= turns) {
                return;
            }
        }
        couriers.env.sleep(couriers.election_timeout).await;
    }
}

impl<E: ClientEnv> Offers<E> {
    /// Offers messages until the pass is complete, or the machine has refused many.
    async fn continue_pass(&mut self) -> Result<Pass, String> {
        let (couriers, shard) = (&self.couriers, self.shard);
        let mut refusals = 0;
        while refusals < HELD_REFUSALS_MAX {
            let _permit = couriers.batches.take().await;
            let numbers: Vec<u64> = couriers.ask(shard, &Question::Held(self.next)).await?;
            if numbers.is_empty() {
                self.next = 0;
                return Ok(Pass::Complete);
            }
            let mut replies = Vec::new();
            for &number in &numbers {
                replies.push(couriers.propose::<Option<Retried>>(shard, &Entry::Retry(number)));
            }
            for (number, reply) in numbers.into_iter().zip(join_all(replies).await) {
                if let Some(Retried { refusal: Some(reason), .. }) = reply? {
                    self.reason = Some(reason);
                    refusals += 1;
                }
                self.next = number + 1;
            }
        }
        Ok(Pass::Unfinished)
    }

    /// Makes health report this number of `held` messages.
    fn report(&self, held: u64) {
        let text = match &self.reason {
            Some(reason) if held > 0 => Some(format!(
                "its machine has refused {held} of the messages that have returned: {reason}"
            )),
            _ => None,
        };
        self.couriers.core.report_trouble(self.shard, TROUBLE_TURN, text);
    }
}

impl<E: ClientEnv> Drop for Offers<E> {
    fn drop(&mut self) {
        self.report(0);
    }
}
