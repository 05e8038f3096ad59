//! Compares the timers of clients with a peer of protocol 9, whose greeting does not have them.
//!
//! A node that starts with an empty directory while no member responds assumes that no fixed shard has
//! such timers (`legacy/stored_timers.rs`). If that is wrong, its replicas would differ from the others.
//! Its record does not show that it has guessed, so every core asks before each connection that would
//! carry Raft messages. Snapshots need no check, because only such a connection can offer one.

use coracle_base::ShardId;
use coracle_base::env::Env;
use coracle_shard::machine::layers::{Layer, LayerMap};

use super::state::{ConnectionManager, Purpose};
use crate::limits::PEER_LAYERS_TIMEOUT;
use crate::transport::question::ask_once;
use crate::transport::wire::client::Request;
use crate::transport::wire::{CLIENT_TIMERS_SINCE, Hello, RefuseReason};

impl ConnectionManager {
    /// Returns a rejection unless the core that sent `hello` is known to have the same timers in the
    /// fixed shards that it shares with this one.
    pub(super) async fn other_timers<E: Env>(
        &self,
        env: &E,
        hello: &Hello,
        purpose: Purpose,
    ) -> Option<(RefuseReason, String)> {
        if hello.protocol >= CLIENT_TIMERS_SINCE || purpose != Purpose::PeerConnection {
            return None;
        }
        let (own, node) = (self.own.node, hello.node);
        // Every node of protocol 9 answers, so a later attempt can succeed.
        let Some(theirs) = self.ask_for_layers(env, hello).await else {
            let text = format!(
                "node {own} has asked core {} of node {node} for its kinds of shards, and got no \
                 answer from its peer port",
                hello.core
            );
            return Some((RefuseReason::Busy, text));
        };
        // The core may have closed its connections while it waited.
        if self.closing.is_cancelled() {
            return Some((RefuseReason::Busy, format!("node {own} is no longer serving")));
        }
        let shard = first_with_other_timers(&self.fixed_layers, &theirs)?;
        let text = format!(
            "nodes {own} and {node} have different kinds of shards: they disagree on the timers of \
             clients in shard {shard}; start the one that is new with an empty data directory, while \
             another member runs"
        );
        Some((RefuseReason::Cluster, text))
    }

    async fn ask_for_layers<E: Env>(&self, env: &E, hello: &Hello) -> Option<LayerMap> {
        let address = self.address(hello.node, hello.core)?;
        let response = ask_once(env, &address, &Request::Layers, PEER_LAYERS_TIMEOUT).await?;
        response.layers()
    }
}

/// Finds a shard that both cores host, but not with the same timers. Its other layers may differ,
/// because an upgrade can add some.
fn first_with_other_timers(ours: &LayerMap, theirs: &LayerMap) -> Option<ShardId> {
    for (shard, own_layers) in ours.iter() {
        let Some(their_layers) = theirs.get(shard) else { continue };
        if timers_in(own_layers) != timers_in(their_layers) {
            return Some(shard);
        }
    }
    None
}

fn timers_in(layers: &[Layer]) -> Option<Layer> {
    layers.iter().copied().find(|layer| layer.kind() == Layer::Timers)
}

#[cfg(test)]
mod tests {
    use coracle_shard::machine::layers::Layer::{
        Sessions, SessionsOverOldLog, Timers, TimersOverOldLog,
    };

    use super::*;

    #[test]
    fn only_the_timers_of_shared_shards_are_compared() {
        let cases: [(&[Layer], &[Layer], bool); 5] = [
            (&[Sessions, Timers], &[Sessions, Timers], false),
            (&[SessionsOverOldLog], &[], false),
            (&[Sessions], &[Sessions, Timers], true),
            (&[Sessions], &[Sessions, TimersOverOldLog], true),
            (&[Timers], &[TimersOverOldLog], true),
        ];
        for (one, other, differs) in cases {
            let ours = LayerMap::from_iter([(ShardId(0), &[Timers][..]), (ShardId(1), one)]);
            let theirs = LayerMap::from_iter([(ShardId(1), other), (ShardId(2), &[Timers][..])]);
            let expected = differs.then_some(ShardId(1));
            assert_eq!(first_with_other_timers(&ours, &theirs), expected, "{one:?}, {other:?}");
            assert_eq!(first_with_other_timers(&theirs, &ours), expected, "{other:?}, {one:?}");
        }
    }
}
