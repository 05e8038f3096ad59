//! Gives a created shard other voters, as an operator would.

use std::cell::RefCell;
use std::pin::pin;

use coracle_base::{NodeId, ShardId};
use futures_util::future::select;

use super::Tenants;
use crate::cluster::Cluster;
use crate::voters::next_step;

/// Maximum number of requests for one move.
const MOVE_REQUESTS_MAX: u32 = 24;

impl Tenants {
    /// Returns true if the shard has moved. It gives up unless all `voters` are undamaged and fit.
    pub(crate) async fn move_to(
        &self,
        cluster: &RefCell<Cluster>,
        (shard, voters): (ShardId, &[NodeId]),
        is_fit: impl Fn(NodeId) -> bool,
    ) -> bool {
        let (Self { world, replicas, .. }, timeout) = (self, self.settings.election_timeout());
        let place = |node: NodeId| node.0 as usize - 1;
        for requests in 0..MOVE_REQUESTS_MAX {
            let is_safe =
                voters.iter().all(|&it| !cluster.borrow().is_damaged(place(it)) && is_fit(it));
            let Some((leader, now)) = replicas.borrow().lead(shard).filter(|_| is_safe) else {
                break;
            };
            let Some(change) = next_step(&now, voters) else { return requests > 0 };
            world.story(|| format!("shard {shard} is asked for {change:?}"));
            let core = cluster.borrow().core_of(place(leader), shard);
            if let Some(core) = core {
                select(pin!(core.reconfigure(shard, change)), pin!(world.sleep(2 * timeout))).await;
            }
            world.sleep(timeout / 4).await;
        }
        false
    }
}
