//! Makes the shards of a core drop what they keep about senders and targets that were deleted.

use std::collections::BTreeSet;

use coracle_engine::ShardId;
use coracle_engine::limits::MAIL_PAGE;
use coracle_engine::mail::{Entry, Question, Target};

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
            shards.clone_from(&couriers.linked.borrow());
        }
        for shard in shards {
            let is_led = couriers.linked.borrow().contains(&shard);
            if is_led && search(couriers, shard, &mut alive).await.is_none() {
                couriers.unsearched.borrow_mut().insert(shard);
            }
        }
        // A cluster that deletes shards all the time must not be searched all the time.
        couriers.env.sleep(10 * couriers.env.now().saturating_sub(began)).await;
    }
}

/// Returns `None` after a failure. The shards in `alive` need no question to the catalog.
async fn search(
    couriers: &Couriers<impl ClientEnv>,
    shard: ShardId,
    alive: &mut BTreeSet<ShardId>,
) -> Option<()> {
    let mut deleted_among = async |mut shards: Vec<ShardId>| {
        shards.retain(|it| !alive.contains(it));
        let deleted = couriers.carrier.deleted_among(&shards).await.ok()?;
        alive.extend(shards.into_iter().filter(|it| !deleted.contains(it)));
        Some(deleted)
    };
    let propose = |entry: Entry| couriers.core.propose(shard, entry.to_payload());
    let mut next = Some(ShardId(0));
    while let Some(from) = next {
        let senders: Vec<ShardId> = couriers.ask(shard, &Question::Senders(from)).await.ok()?;
        next = senders.get(MAIL_PAGE - 1).map(|last| ShardId(last.0.saturating_add(1)));
        for sender in deleted_among(senders).await? {
            propose(Entry::Forget(sender)).await.ok()?;
        }
    }
    let mut next = Some(String::new());
    while let Some(from) = next {
        let targets: Vec<Target> =
            couriers.ask(shard, &Question::Targets(from.clone())).await.ok()?;
        next = targets.get(MAIL_PAGE - 1).map(|last| format!("{}\0", last.name));
        // A few links stay, because they tell exactly what a target has lost if it is restored.
        if from.is_empty() && next.is_none() {
            break;
        }
        let deleted = deleted_among(targets.iter().filter_map(|it| it.idle).collect()).await?;
        for Target { name, idle } in targets {
            if let Some(target) = idle.filter(|it| deleted.contains(it)) {
                propose(Entry::Unlink(name, target)).await.ok()?;
            }
        }
    }
    Some(())
}
