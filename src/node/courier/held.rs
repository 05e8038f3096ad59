//! Offers a machine the returned messages that it has refused. Its state or its program may have changed.

use std::rc::Rc;

use coracle_engine::ShardId;
use coracle_engine::mail::{Entry, Question, Retried, Summary};

use super::{Couriers, Trouble};
use crate::client::ClientEnv;
use crate::limits::{HELD_PAUSE_TIMEOUTS_MAX, HELD_REFUSALS_MAX};

/// Runs until no message is held.
pub(super) async fn offer(couriers: Rc<Couriers<impl ClientEnv>>, shard: ShardId) {
    let trouble = Trouble { core: &couriers.core, shard, turn: 0 };
    let (mut next, mut reason, mut pause, mut waited) = (0, None, 0, 0);
    loop {
        if waited >= pause {
            reason = offer_some(&couriers, shard, &mut next).await.or(reason);
            (pause, waited) = ((2 * pause).clamp(1, HELD_PAUSE_TIMEOUTS_MAX), 0);
        }
        // An operator may have discarded them.
        match couriers.ask::<Summary>(shard, &Question::Summary).await {
            // A message that is held after this answer has a newer turn, which may have found this task running.
            Ok(Summary { held: 0, turns, .. }) => {
                trouble.set(None);
                if couriers.core.errand(shard).is_none_or(|it| it.turns <= turns) {
                    return;
                }
            }
            Ok(Summary { held, .. }) => trouble.set(reason.as_ref().map(|reason| {
                format!(
                    "its machine has refused {held} of the messages that have returned: {reason}"
                )
            })),
            Err(_) => {}
        }
        couriers.env.sleep(couriers.election_timeout).await;
        waited += 1;
    }
}

/// Offers the messages from the number `next` on. Returns the machine's last reason for a refusal.
async fn offer_some(
    couriers: &Couriers<impl ClientEnv>,
    shard: ShardId,
    next: &mut u64,
) -> Option<String> {
    let mut reasons = Vec::new();
    while reasons.len() < HELD_REFUSALS_MAX {
        let Ok(Some(Retried { number, refusal })) =
            couriers.propose(shard, &Entry::Retry(*next)).await
        else {
            *next = 0;
            break;
        };
        *next = number + 1;
        reasons.extend(refusal);
    }
    reasons.pop()
}
