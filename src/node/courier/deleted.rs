//! Makes the shards of a core drop what they keep about senders and targets that were deleted.

use std::collections::BTreeSet;

use coracle_base::ShardId;
use coracle_shard::limits::MAIL_PAGE;
use coracle_shard::services::mail::{Entry, Question, Target};

use super::Couriers;
use crate::client::ClientEnv;
use crate::limits::{CATALOG_PAGE_SHARDS, SENDERS_PAUSE_TIMEOUTS};

// One question to the catalog must cover a page of senders or targets.
const _: () = assert!(MAIL_PAGE <= CATALOG_PAGE_SHARDS);

/// After a round of searches, the core rests for this multiple of the time that they took.
const REST_FACTOR: u32 = 10;

/// Searches each shard when it gets a leader here, and all of them after deletions.
pub(super) async fn forget_deleted(couriers: &Couriers<impl ClientEnv>) {
    let Couriers { env, switchboard, linked, unsearched, .. } = couriers;
    let pause = SENDERS_PAUSE_TIMEOUTS * couriers.election_timeout;
    let mut deletions_seen = 0;
    loop {
        env.sleep(pause).await;
        let began = env.now();

        let mut shards = unsearched.take();
        let deletions = switchboard.deletions();
        if deletions != deletions_seen {
            // Any shard may know the deleted ones.
            deletions_seen = deletions;
            shards.clone_from(&linked.borrow());
        }

        let mut round = Round { couriers, alive: BTreeSet::new() };
        for shard in shards {
            // The shard may have lost its leader here while others were searched.
            if !linked.borrow().contains(&shard) {
                continue;
            }
            if round.search(shard).await.is_err() {
                unsearched.borrow_mut().insert(shard);
            }
        }

        // A cluster that deletes shards all the time must not be searched all the time.
        let elapsed = env.now().saturating_sub(began);
        env.sleep(REST_FACTOR * elapsed).await;
    }
}

/// One round of searches through the shards of a core.
struct Round<'a, E: ClientEnv> {
    couriers: &'a Couriers<E>,
    /// The shards that the catalog has confirmed in this round. They need no second question.
    alive: BTreeSet<ShardId>,
}

impl<E: ClientEnv> Round<'_, E> {
    /// Makes `shard` forget its deleted senders and targets. Stops at the first failure.
    async fn search(&mut self, shard: ShardId) -> Result<(), String> {
        self.forget_senders(shard).await?;
        self.unlink_targets(shard).await
    }

    /// Drops the positions that `shard` keeps for deleted senders.
    async fn forget_senders(&mut self, shard: ShardId) -> Result<(), String> {
        let mut next = Some(ShardId(0));
        while let Some(from) = next {
            let senders: Vec<ShardId> = self.couriers.ask(shard, &Question::Senders(from)).await?;
            // Only a full page can be followed by another.
            let last_of_full_page = senders.get(MAIL_PAGE - 1);
            next = last_of_full_page.map(|last| ShardId(last.0.saturating_add(1)));

            let deleted = self.deleted_among(senders).await?;
            for sender in deleted {
                self.propose(shard, Entry::Forget(sender)).await?;
            }
        }
        Ok(())
    }

    /// Drops the idle links from `shard` to deleted targets, if it has at least a page of links.
    async fn unlink_targets(&mut self, shard: ShardId) -> Result<(), String> {
        let mut next = Some(String::new());
        while let Some(from) = next {
            let is_first_page = from.is_empty();
            let targets: Vec<Target> = self.couriers.ask(shard, &Question::Targets(from)).await?;
            // Appending a zero byte gives the next name in order.
            let last_of_full_page = targets.get(MAIL_PAGE - 1);
            next = last_of_full_page.map(|last| format!("{}\0", last.name));
            if is_first_page && next.is_none() {
                // A few links stay, because they tell exactly what a target has lost if it is
                // restored.
                break;
            }

            let idle_targets = targets.iter().filter_map(|target| target.idle).collect();
            let deleted = self.deleted_among(idle_targets).await?;
            for Target { name, idle } in targets {
                if let Some(target) = idle
                    && deleted.contains(&target)
                {
                    self.propose(shard, Entry::Unlink(name, target)).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the `shards` that are deleted, and remembers the others as alive.
    async fn deleted_among(&mut self, mut shards: Vec<ShardId>) -> Result<Vec<ShardId>, String> {
        shards.retain(|shard| !self.alive.contains(shard));
        let deleted = self.couriers.carrier.deleted_among(&shards).await;
        let deleted = deleted.map_err(|error| error.to_string())?;
        for shard in shards {
            if !deleted.contains(&shard) {
                self.alive.insert(shard);
            }
        }
        Ok(deleted)
    }

    /// Proposes an entry whose reply does not matter.
    async fn propose(&self, shard: ShardId, entry: Entry) -> Result<(), String> {
        match self.couriers.core.propose(shard, entry.to_payload()).await {
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }
}
