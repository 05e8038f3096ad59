//! Makes the shards of a core drop the positions of senders that were deleted.

use std::collections::BTreeSet;

use coracle_engine::ShardId;
use coracle_engine::limits::MAIL_PAGE;
use coracle_engine::mail::{Entry, Question};

use super::Couriers;
use crate::client::ClientEnv;
use crate::limits::{CATALOG_PAGE_SHARDS, SENDERS_PAUSE_TIMEOUTS};

const _: () = assert!(MAIL_PAGE <= CATALOG_PAGE_SHARDS);

/// Searches each shard when it gets a leader here, and all of them after deletions.
pub(super) async fn forget_deleted(couriers: &Couriers<impl ClientEnv>) {
    let (mut deletions, pause) = (0, SENDERS_PAUSE_TIMEOUTS * couriers.election_timeout);
    loop {
        couriers.env.sleep(pause).await;
        let (began, mut alive) = (couriers.env.now(), BTreeSet::new());
        let mut shards = couriers.unsearched.take();
        if std::mem::replace(&mut deletions, couriers.switchboard.deletions()) != deletions {
            shards.clone_from(&couriers.receivers.borrow());
        }
        for shard in shards {
            let is_led = couriers.receivers.borrow().contains(&shard);
            if is_led && search(couriers, shard, &mut alive).await.is_none() {
                couriers.unsearched.borrow_mut().insert(shard);
            }
        }
        // A cluster that deletes shards all the time must not be searched all the time.
        couriers.env.sleep(10 * couriers.env.now().saturating_sub(began)).await;
    }
}

/// Returns `None` after a failure. The senders in `alive` need no question to the catalog.
async fn search(
    couriers: &Couriers<impl ClientEnv>,
    shard: ShardId,
    alive: &mut BTreeSet<ShardId>,
) -> Option<()> {
    let mut next = Some(ShardId::CATALOG);
    while let Some(from) = next {
        let mut senders: Vec<ShardId> = couriers.ask(shard, &Question::Senders(from)).await.ok()?;
        next = senders.get(MAIL_PAGE - 1).map(|last| ShardId(last.0.saturating_add(1)));
        senders.retain(|it| !alive.contains(it));
        let deleted = couriers.carrier.deleted_among(&senders).await.ok()?;
        alive.extend(senders.into_iter().filter(|it| !deleted.contains(it)));
        for sender in deleted {
            couriers.core.propose(shard, Entry::Forget(sender).to_payload()).await.ok()?;
        }
    }
    Some(())
}
