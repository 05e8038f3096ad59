//! Learns through other nodes which shards an unreachable node leads, so that clients can still be
//! redirected to it.
//!
//! While a core cannot reach a member, it asks its other peers about that member twice per election
//! timeout. A peer that reaches the member reports its core count and the shards that it leads.
//! Peers report only what their own replicas see, so hints cannot circulate, and a hint expires
//! unless it is renewed.
//!
//! Hints change only the [`ClusterView`](super::ClusterView), and only while the local replica
//! knows no leader. Raft never sees them. Nothing is sent while all members are reachable.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::core::{Core, silence_max};
use crate::env::Env;
use crate::limits::{LEADER_HINT_QUERIES, REPORTED_LEADERS_MAX};
use crate::transport::connection::PeerCore;
use crate::transport::wire::LeaderReport;
use crate::{NodeId, ShardId, Term};

/// The reports of peers about unreachable nodes.
#[derive(Debug, Default)]
pub(crate) struct LeaderHints {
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
    /// The failure has lasted longer than connecting takes, and was logged.
    is_confirmed: bool,
}

impl LeaderHints {
    /// Returns the leadership to show to clients, given the local replica's view.
    pub(crate) fn complete(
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
}

impl<E: Env> Core<E> {
    /// Handles the queries and reports that have arrived, and sends queries when they are due.
    /// Called every tick.
    pub(crate) fn exchange_leader_hints(&mut self, now: Duration) {
        let inboxes = self.connections.values().map(|link| (link.peer, link.leader_inbox.take()));
        let inboxes: Vec<_> = inboxes.filter(|(_, inbox)| !inbox.is_empty()).collect();
        for (peer, inbox) in inboxes {
            inbox.queries.into_iter().for_each(|node| self.report_leaders(peer, node));
            inbox.reports.into_values().for_each(|report| self.on_report(peer, &report, now));
        }
        if now < self.leader_hints.next_query {
            return;
        }
        self.leader_hints.next_query = now + self.query_interval();
        self.expire_hints(now);
        let view = self.cluster.view.borrow();
        let others = view.members.iter().map(|member| member.id).filter(|id| *id != view.node);
        for node in others.filter(|node| !self.reaches(*node)) {
            let peers = self.connections.values().filter(|link| link.peer.node != node);
            peers.for_each(|link| link.send_leader_query(node));
        }
    }

    fn query_interval(&self) -> Duration {
        self.config.election_timeout / 2
    }

    /// Returns whether this core has a live connection to any core of `node`.
    fn reaches(&self, node: NodeId) -> bool {
        self.connections.keys().any(|peer| peer.node == node && !self.liveness.suspects(*peer))
    }

    /// Answers a query about `node`, if this core reaches it.
    fn report_leaders(&self, to: PeerCore, node: NodeId) {
        let view = self.cluster.view.borrow();
        let cores = view.member(node).and_then(|member| member.cores);
        let Some(cores) = cores.filter(|_| self.reaches(node)) else { return };
        let led = self.shards.iter().filter(|shard| {
            shard.halted().is_none()
                && shard.raft.leader() == Some(node)
                && view.core_of(to.node, shard.id) == Some(to.core)
        });
        let shards = led.map(|shard| (shard.id, shard.raft.term())).take(REPORTED_LEADERS_MAX);
        if let Some(connection) = self.connections.get(&to) {
            connection.send_leader_report(&LeaderReport { node, cores, shards: shards.collect() });
        }
    }

    fn on_report(&mut self, from: PeerCore, report: &LeaderReport, now: Duration) {
        let node = report.node;
        if node == self.config.node || self.reaches(node) {
            return;
        }
        let mut view = self.cluster.view.borrow_mut();
        let Some(member) = view.members.iter_mut().find(|member| member.id == node) else { return };
        if !member.up {
            member.cores = Some(report.cores);
        }
        drop(view);
        let expires = now + self.query_interval() * LEADER_HINT_QUERIES;
        let new = FailedLink { since: now, expires, is_confirmed: false };
        let link = self.leader_hints.links.entry(node).or_insert(new);
        link.expires = expires;
        if !link.is_confirmed && now >= link.since + silence_max(&self.config) {
            link.is_confirmed = true;
            tracing::warn!(
                core = %self.config.core,
                "the link to node {node} is down, but node {} reaches it: check the network, firewall and peer \
                 addresses between nodes {} and {node}",
                from.node, self.config.node
            );
        }
        for &(shard, term) in &report.shards {
            let at = self.position_of(shard).filter(|at| self.shards[*at].halted().is_none());
            let Some(at) = at else { continue };
            self.leader_hints.insert(shard, Hint { term, leader: node, expires });
            let (own_term, own_leader) = self.shards[at].leadership();
            if own_leader.is_none() && term >= own_term {
                sometimes!(leader_learned_through_peer);
                self.publish_leadership(at);
            }
        }
    }

    fn expire_hints(&mut self, now: Duration) {
        let mut links = std::mem::take(&mut self.leader_hints.links);
        links.retain(|node, link| {
            let is_up = self.reaches(*node);
            if is_up && link.is_confirmed {
                tracing::info!(core = %self.config.core, "the link to node {node} is up again");
            }
            !is_up && now < link.expires
        });
        self.leader_hints.links = links;
        for (shard, hint) in std::mem::take(&mut self.leader_hints.hints) {
            if now < hint.expires {
                self.leader_hints.insert(shard, hint);
                continue;
            }
            let Some(at) = self.position_of(shard) else { continue };
            let (term, leader) = self.cluster.view.borrow().leaders[shard.0 as usize];
            if term <= hint.term && self.shards[at].leadership() != (term, leader) {
                self.note_leader(shard, term, None);
            }
        }
    }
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
