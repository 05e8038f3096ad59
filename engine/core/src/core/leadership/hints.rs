//! Learns the leaders that this core's replicas do not hear from, so that clients can still be
//! redirected to them. Hints change only the [`ClusterView`](crate::core::ClusterView), and Raft never
//! sees them.
//!
//! # Shards that this node is not a member of
//! Their leaders announce themselves (`announcer.rs`, `announced.rs`).
//!
//! # Unreachable leaders
//! While a core cannot reach a member, it asks its other peers about that member twice per election
//! timeout. A peer that reaches the member reports its core count and the shards that it leads.
//! Peers report only what they have from the leader itself, so hints cannot circulate, and a hint
//! expires unless it is renewed. It applies only while no leader is known otherwise. No queries are
//! sent while all members are reachable.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{NodeId, ShardId, Term};
use coracle_wal::sometimes;

use crate::core::cluster::peers::Peers;
use crate::core::cluster::publisher::Publisher;
use crate::core::config::CoreConfig;
use crate::core::leadership::announced::AnnouncedLeaders;
use crate::core::leadership::announcer::LeaderAnnouncer;
use crate::core::replicas::ReplicaSet;
use crate::limits::LEADER_HINT_QUERIES;
use crate::replica::Replica;
use crate::transport::cluster::Cluster;
use crate::transport::connection::{PeerConnection, PeerCore};
use crate::transport::wire::{LeaderReport, Leadership};

/// The announcements of leaders, and the reports of peers about unreachable nodes.
#[derive(Debug, Default)]
pub(crate) struct LeaderHints {
    announcer: LeaderAnnouncer,
    announced: AnnouncedLeaders,
    hints: BTreeMap<ShardId, Hint>,
    /// The nodes that peers reach and this core does not.
    links: BTreeMap<NodeId, FailedLink>,
    next_query: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Hint {
    term: Term,
    leader: NodeId,
    expires: Duration,
}

#[derive(Debug)]
struct FailedLink {
    since: Duration,
    expires: Duration,
    /// Whether the link has been down for longer than connecting takes, and a warning was logged.
    is_confirmed: bool,
}

impl LeaderHints {
    /// Returns the term and leader to show to clients: those that the replica knows, or a hint if
    /// the replica knows no leader.
    fn complete(
        &self,
        shard: ShardId,
        (term, leader): (Term, Option<NodeId>),
    ) -> (Term, Option<NodeId>) {
        match self.hints.get(&shard) {
            Some(hint) if leader.is_none() && hint.term >= term => (hint.term, Some(hint.leader)),
            _ => (term, leader),
        }
    }

    /// Returns the nodes that other nodes reach and this core does not.
    pub(crate) fn failed_links(&self) -> Vec<NodeId> {
        self.links.iter().filter(|(_, link)| link.is_confirmed).map(|(node, _)| *node).collect()
    }

    /// Stores a hint, unless there is one of a later term.
    fn insert(&mut self, shard: ShardId, hint: Hint) {
        let known = self.hints.entry(shard).or_insert(hint);
        if hint.term >= known.term {
            *known = hint;
        }
    }

    /// Returns true if the leader of `shard` has announced that this node is not a member.
    pub(crate) fn is_excluded_from(&self, shard: ShardId) -> bool {
        self.announced.members(shard).is_some()
    }

    /// Returns the term and leader of a replica's shard, without the reports of third nodes.
    fn first_hand(&self, replica: &Replica) -> (Term, Option<NodeId>) {
        self.announced.leadership(replica.id).unwrap_or_else(|| replica.leadership())
    }

    /// Publishes and announces a change of a replica's term, role or leader.
    pub(crate) fn on_leadership(
        &mut self,
        replica: &Replica,
        cluster: &Cluster,
        publisher: &mut Publisher,
    ) {
        self.announcer.note_change(replica, &cluster.view.borrow());
        self.publish(replica, publisher);
    }

    /// Publishes and announces a change of a replica's configuration.
    pub(crate) fn on_members(
        &mut self,
        replica: &Replica,
        cluster: &Cluster,
        publisher: &mut Publisher,
    ) {
        self.announcer.note_change(replica, &cluster.view.borrow());
        if !self.is_excluded_from(replica.id) {
            publisher.publish_holders(replica.id, &replica.raft.configuration().members());
        }
    }

    /// Withdraws the announcements of a replica that has halted, and keeps the announced leader of
    /// its shard published.
    pub(crate) fn on_halt(
        &mut self,
        replica: &Replica,
        cluster: &Cluster,
        publisher: &mut Publisher,
    ) {
        self.announcer.note_change(replica, &cluster.view.borrow());
        if let Some((term, leader)) = self.announced.leadership(replica.id) {
            publisher.replace_leader(replica.id, term, leader);
        }
    }

    /// Restarts the announcements in both directions for a new connection.
    pub(crate) fn on_connected<E: Env>(
        &mut self,
        connection: &PeerConnection,
        cluster: &Cluster,
        replicas: &ReplicaSet<E>,
        publisher: &mut Publisher,
    ) {
        self.announcer.on_connected(connection, &cluster.view.borrow(), replicas);
        for shard in self.announced.withdraw_all(connection.peer) {
            self.publish_announced(shard, replicas, publisher);
        }
    }

    /// Publishes the best known leader of a running replica's shard.
    fn publish(&mut self, replica: &Replica, publisher: &mut Publisher) {
        let shard = replica.id;
        if self.announced.forget_if_superseded(shard, replica.leadership()) {
            sometimes!(announcement_superseded);
            publisher.publish_holders(shard, &replica.raft.configuration().members());
        }
        let (term, leader) = self.complete(shard, self.first_hand(replica));
        if self.is_excluded_from(shard) {
            publisher.replace_leader(shard, term, leader);
        } else {
            publisher.publish_leader(shard, term, leader);
        }
    }

    /// Publishes the leader of a shard whose announcement has changed.
    fn publish_announced<E: Env>(
        &mut self,
        shard: ShardId,
        replicas: &ReplicaSet<E>,
        publisher: &mut Publisher,
    ) {
        if let Some(slot) = replicas.running(shard) {
            self.publish(&replicas[slot], publisher);
        } else if let Some((term, leader)) = self.announced.leadership(shard) {
            publisher.publish_leader(shard, term, leader);
        }
    }

    /// Stores and publishes an announcement, or a withdrawal if `leadership` is `None`.
    fn note_announcement<E: Env>(
        &mut self,
        from: PeerCore,
        (shard, leadership): (ShardId, Option<Leadership>),
        replicas: &ReplicaSet<E>,
        publisher: &mut Publisher,
    ) {
        let before = self.announced.members(shard).cloned();
        if !self.announced.receive(from, shard, leadership) {
            return;
        }
        self.publish_announced(shard, replicas, publisher);
        if let Some(members) =
            self.announced.members(shard).filter(|it| before.as_ref() != Some(it))
        {
            let believes_itself_member = |slot: usize| {
                let raft = &replicas[slot].raft;
                raft.leader().is_none() && raft.configuration().is_member(raft.config().id)
            };
            sometimes!(
                removal_learned_from_announcement,
                replicas.running(shard).is_some_and(believes_itself_member)
            );
            publisher.publish_holders(shard, members);
        }
    }

    /// Handles the frames about leaders that have arrived, and sends those that are due. Called
    /// every tick.
    pub(crate) fn exchange<E: Env>(
        &mut self,
        now: Duration,
        config: &CoreConfig,
        peers: &Peers<E>,
        replicas: &ReplicaSet<E>,
        publisher: &mut Publisher,
    ) {
        let cluster = &peers.cluster;
        self.announcer.send(peers, replicas);
        for shard in self.announced.set_responsive(peers.responsive()) {
            self.publish_announced(shard, replicas, publisher);
        }
        let inboxes = peers.connections().map(|link| (link.peer, link.leader_inbox.take()));
        let inboxes: Vec<_> = inboxes.filter(|(_, inbox)| !inbox.is_empty()).collect();
        for (peer, inbox) in inboxes {
            for announcement in inbox.announced {
                self.note_announcement(peer, announcement, replicas, publisher);
            }
            for node in inbox.queries {
                peers.answer_leader_query(peer, node, replicas.fixed(), |it| self.first_hand(it));
            }
            for report in inbox.reports.into_values() {
                if report.node != config.node
                    && !peers.reaches(report.node)
                    && let Some(expires) =
                        self.note_failed_link(peer, &report, now, config, cluster)
                {
                    self.note_leaders(&report, expires, replicas, publisher);
                }
            }
        }
        if now < self.next_query {
            return;
        }
        self.next_query = now + query_interval(config);
        self.links.retain(|node, link| {
            let is_up = peers.reaches(*node);
            if is_up && link.is_confirmed {
                tracing::info!(core = %config.core, "the link to node {node} is up again");
            }
            !is_up && now < link.expires
        });

        for (shard, hint) in std::mem::take(&mut self.hints) {
            if now < hint.expires {
                self.insert(shard, hint);
                continue;
            }
            if self.is_excluded_from(shard) {
                self.publish_announced(shard, replicas, publisher);
                continue;
            }
            let Some(slot) = replicas.slot_of(shard) else { continue };
            let (term, leader) = cluster.view.borrow().leaders[shard.0 as usize];
            if term <= hint.term && replicas[slot].leadership() != (term, leader) {
                publisher.publish_leader(shard, term, None);
            }
        }
        let view = cluster.view.borrow();
        let others = view.members.iter().map(|member| member.id).filter(|id| *id != view.node);
        for node in others.filter(|node| !peers.reaches(*node)) {
            let links = peers.connections().filter(|link| link.peer.node != node);
            links.for_each(|link| link.send_leader_query(node));
        }
    }

    /// Records that `from` reaches a node that this core does not. Returns when the report expires,
    /// or `None` if the node is not a member.
    fn note_failed_link(
        &mut self,
        from: PeerCore,
        report: &LeaderReport,
        now: Duration,
        config: &CoreConfig,
        cluster: &Cluster,
    ) -> Option<Duration> {
        let node = report.node;
        let mut view = cluster.view.borrow_mut();
        let member = view.members.iter_mut().find(|member| member.id == node)?;
        if !member.up {
            member.cores = Some(report.cores);
        }
        drop(view);
        let expires = now + query_interval(config) * LEADER_HINT_QUERIES;
        let new = FailedLink { since: now, expires, is_confirmed: false };
        let link = self.links.entry(node).or_insert(new);
        link.expires = expires;
        if !link.is_confirmed && now >= link.since + config.silence_max() {
            link.is_confirmed = true;
            coracle_wal::log_warn!(
                core = %config.core,
                "the link to node {node} is down, but node {} reaches it: check the network, \
                 firewall and peer addresses between nodes {} and {node}",
                from.node, config.node
            );
        }
        Some(expires)
    }

    /// Stores the leaders in a report as hints, and publishes them for replicas that know no
    /// leader.
    fn note_leaders<E: Env>(
        &mut self,
        report: &LeaderReport,
        expires: Duration,
        replicas: &ReplicaSet<E>,
        publisher: &mut Publisher,
    ) {
        for &(shard, term) in report.shards.iter().filter(|(shard, _)| shard.is_fixed()) {
            let Some(slot) = replicas.running(shard) else { continue };
            self.insert(shard, Hint { term, leader: report.node, expires });
            let (own_term, own_leader) = self.first_hand(&replicas[slot]);
            if own_leader.is_none() && term >= own_term {
                sometimes!(leader_learned_through_peer);
                self.publish(&replicas[slot], publisher);
            }
        }
    }
}

fn query_interval(config: &CoreConfig) -> Duration {
    config.election_timeout / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_fills_in_only_for_a_missing_leader_of_no_later_term() {
        let hint = |term, leader| Hint {
            term: Term(term),
            leader: NodeId(leader),
            expires: Duration::MAX,
        };
        let mut hints = LeaderHints::default();
        hints.insert(ShardId(0), hint(4, 2));
        hints.insert(ShardId(0), hint(5, 3));
        hints.insert(ShardId(0), hint(4, 2));
        let state = |term, leader: Option<u64>| (Term(term), leader.map(NodeId));
        for (shard, own, shown) in [
            (0, state(4, None), state(5, Some(3))),
            (0, state(5, None), state(5, Some(3))),
            (0, state(6, None), state(6, None)),
            (0, state(4, Some(1)), state(4, Some(1))),
            (1, state(4, None), state(4, None)),
        ] {
            assert_eq!(hints.complete(ShardId(shard), own), shown, "{own:?}");
        }
    }
}
