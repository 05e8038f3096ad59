//! Handles a core's peer messages, peer connections and peer failures.
//!
//! When a peer falls silent or its connection breaks, every shard with a replica on that peer gets
//! an event. Quiescent shards wake only if they depend on that node. When the two cores disagree
//! about which shards are quiescent, every shard that they share gets [`raft::Event::PeerDoubted`].
//! Quiescent followers of that peer then wake and report to it.

use std::rc::Rc;
use std::time::Duration;

use crate::client::events::ClusterEvent;
use crate::client::status::CoreCounters;
use crate::core::{Core, silence_max};
use crate::env::Env;
use crate::raft::membership::Configuration;
use crate::raft::{self, AppendOutcome, AppendReply, EntryRun, Envelope, Message, cost_of};
use crate::transport::connection::{PeerConnection, PeerCore};
use crate::transport::liveness::{Connections, Found};
use crate::transport::view::ClusterView;
use crate::{NodeId, ShardId};

impl<E: Env> Core<E> {
    pub(crate) fn on_message(
        &mut self,
        connection: &PeerConnection,
        shard: ShardId,
        envelope: Envelope,
    ) {
        let message = &envelope.message;
        let at = self.position_of(shard);
        let Some(at) = at.filter(|at| self.shards[*at].halted().is_none()) else {
            return self.note_leader_elsewhere(connection, shard, message);
        };
        // Track lag even for dropped messages, because a replica with a full disk falls behind.
        if let Some(request) = self.shards[at].observe_leader(message) {
            self.send(at, connection.peer.node, request);
        }
        if self.failed || !self.can_take(&envelope.runs) {
            self.counters.messages_dropped += 1;
            return;
        }
        let from = connection.peer.node;
        if let Message::AppendReply(AppendReply {
            outcome: AppendOutcome::Accepted { .. }, ..
        }) = message
        {
            return self.acknowledge(at, |shard| shard.receive(from, envelope));
        }
        self.touch(at);
        self.shards[at].receive(from, envelope);
    }

    /// Records the leader of a shard whose local replica is not running, so that clients can still
    /// be redirected.
    pub(crate) fn note_leader_elsewhere(
        &mut self,
        connection: &PeerConnection,
        shard: ShardId,
        message: &Message,
    ) {
        if self.position_of(shard).is_none() && !self.lost.contains_key(&shard) {
            return tracing::debug!(peer = %connection.peer, %shard, "message for a shard that is \
                not on this core");
        }
        if let Message::Append(_) | Message::Heartbeat(_) = message {
            self.note_leader(shard, message.term(), Some(connection.peer.node));
        }
    }

    /// Returns true if the log can accept the writes that a message may cause.
    ///
    /// Entries that the log cannot accept are dropped rather than queued, and the leader resends
    /// them. On a full disk, entries may use the reserve: the leader refuses proposals that consume
    /// space, and space-freeing ones must not be blocked by followers that are equally full. The
    /// remaining room is for votes and for the writes that compaction needs.
    pub(crate) fn can_take(&self, runs: &[EntryRun]) -> bool {
        if !runs.is_empty() {
            let has_room = !self.is_full() || self.has_reserve(cost_of(runs));
            let can = self.storage.is_accepting() && has_room;
            sometimes!(message_dropped_log_full, !can);
            can
        } else {
            sometimes!(message_dropped_overdue, self.storage.is_overdue());
            !self.storage.is_overdue()
        }
    }

    pub(crate) fn on_connected(&mut self, connection: Rc<PeerConnection>) {
        let peer = connection.peer;
        if self.failed {
            return connection.close();
        }
        self.send_member_table(&connection);
        if self.connections.insert(peer, connection).is_some() {
            self.forget_lag_behind(peer);
        }
        let (interval, timeout) = (self.config.heartbeat_interval, self.config.election_timeout);
        let detector = match &self.detectors {
            Some(make) => make(peer.node, self.env.now()),
            None => self.config.detection.detector(interval, timeout, self.env.now()),
        };
        self.liveness.begin_watch(peer, detector);
        self.note_member_up(peer.node);
        self.step_shards_of(peer, |node| raft::Event::PeerReachable { node });
    }

    pub(crate) fn on_disconnected(&mut self, connection: &Rc<PeerConnection>) {
        let peer = connection.peer;
        if self.connections.get(&peer).is_none_or(|current| !Rc::ptr_eq(current, connection)) {
            sometimes!(link_end_outdated);
            return; // replaced by a newer connection before this one was gone
        }
        self.connections.remove(&peer);
        self.liveness.end_watch(peer);
        self.note_member_up(peer.node);
        self.forget_lag_behind(peer);
        let heard = connection.heard_at.get();
        self.step_shards_of(peer, |node| raft::Event::PeerSuspected { node, heard });
        self.step_shards_of(peer, |node| raft::Event::PeerUnreachable { node });
    }

    /// Resets the lag of the replicas that follow a leader on `peer`, after messages from it may
    /// have been lost.
    fn forget_lag_behind(&mut self, peer: PeerCore) {
        let view = self.cluster.view.borrow();
        for shard in &mut self.shards {
            let is_there = view.core_of(peer.node, shard.id) == Some(peer.core);
            if is_there && shard.raft.leader() == Some(peer.node) {
                shard.forget_lag();
            }
        }
    }

    pub(crate) fn note_member_up(&mut self, node: NodeId) {
        let up = self.connections.keys().any(|peer| peer.node == node);
        let mut view = self.cluster.view.borrow_mut();
        let member = view.members.iter_mut().find(|member| member.id == node);
        if member.is_some_and(|member| std::mem::replace(&mut member.up, up) != up) {
            let core = self.config.core;
            self.subscribers.tell(|| ClusterEvent::Peer { core, node, up });
        }
    }

    /// Passes a shard's outgoing messages to the connections.
    pub(crate) fn send_messages(&mut self, at: usize) {
        let shard = &mut self.shards[at];
        if shard.ready.messages.is_empty() {
            return;
        }
        let view = self.cluster.view.borrow();
        let mut attached = shard.raft.take_attached().peekable();
        for (position, (to, message)) in shard.ready.messages.drain(..).enumerate() {
            debug_assert_ne!(to, self.config.node, "a replica's own vote must wait for the log");
            let runs = attached.next_if(|(of, _)| *of == position);
            let runs = runs.as_ref().map_or(&[][..], |(_, runs)| runs);
            let connection = connection_to(&self.connections, &view, to, shard.id);
            count(
                connection.is_some_and(|it| it.send(shard.id, &message, runs)),
                &mut self.counters,
            );
        }
    }

    /// Sends a message without entries.
    pub(crate) fn send(&mut self, at: usize, to: NodeId, message: Message) {
        if to == self.config.node {
            self.touch(at);
            return self.shards[at].message(to, message);
        }
        let shard = self.shards[at].id;
        let connection = connection_to(&self.connections, &self.cluster.view.borrow(), to, shard);
        count(connection.is_some_and(|it| it.send(shard, &message, &[])), &mut self.counters);
    }

    /// Checks the liveness of peers and sends node heartbeats. Called on each tick.
    pub(crate) fn watch_peers(&mut self, now: Duration) {
        let silence_max = silence_max(&self.config);
        self.connections.values().for_each(|connection| connection.watch(now, silence_max));
        let Found { suspected, doubted } =
            self.liveness.look(&self.connections, now, self.config.election_timeout);
        for (peer, heard) in suspected {
            tracing::info!(%peer, "the peer is not responding");
            self.step_shards_of(peer, |node| raft::Event::PeerSuspected { node, heard });
        }
        for peer in doubted {
            sometimes!(peer_doubted);
            tracing::debug!(%peer, "this core and the peer disagree about which shards are quiescent");
            self.step_shards_of(peer, |node| raft::Event::PeerDoubted { node });
        }
        self.liveness.send_heartbeats(&self.connections, now, self.config.heartbeat_interval);
    }

    /// Warns peers as soon as the log runs low on space. Called at the end of each turn.
    ///
    /// Entries that leaders sent before the warning must still fit, because deletes cannot overtake
    /// them.
    pub(crate) fn warn_of_full_disk(&mut self) {
        let lacks_space = self.is_log_full() || self.maintenance.refuses();
        if self.liveness.note_space(lacks_space) && !self.failed {
            let (now, interval) = (self.env.now(), self.config.heartbeat_interval);
            self.liveness.send_heartbeats(&self.connections, now, interval);
        }
    }

    /// Returns true if any peer has warned that its log is low on space.
    pub(crate) fn is_any_peer_full(&self) -> bool {
        self.connections.values().any(|connection| connection.lacks_space.get())
    }

    /// Returns true if a voter's log is low on space and no majority is known to have space.
    /// Disconnected peers do not count as having space.
    pub(crate) fn is_majority_full(&self, at: usize) -> bool {
        let shard = &self.shards[at];
        let view = self.cluster.view.borrow();
        let is_full = is_majority_full(shard.raft.configuration(), |node| {
            if node == self.config.node {
                return Some(false); // the caller has checked local space
            }
            let core = view.core_of(node, shard.id)?;
            let connection = self.connections.get(&PeerCore { node, core })?;
            Some(connection.lacks_space.get())
        });
        sometimes!(majority_full, is_full);
        is_full
    }

    /// Delivers an event to every shard with a replica on `peer`, except quiescent shards that do
    /// not depend on that peer.
    pub(crate) fn step_shards_of(&mut self, peer: PeerCore, event: impl Fn(NodeId) -> raft::Event) {
        for at in 0..self.shards.len() {
            let shard = &self.shards[at];
            let concerned = !shard.raft.is_asleep() || shard.raft.depends_on(peer.node);
            let live = shard.halted().is_none();
            let core = self.cluster.view.borrow().core_of(peer.node, shard.id);
            if live && concerned && core == Some(peer.core) {
                self.step(at, event(peer.node));
            }
        }
    }
}

/// Returns the connection to the core of `node` that hosts `shard`.
fn connection_to<'a>(
    connections: &'a Connections,
    view: &ClusterView,
    node: NodeId,
    shard: ShardId,
) -> Option<&'a PeerConnection> {
    let core = view.core_of(node, shard);
    let connection = core.and_then(|core| connections.get(&PeerCore { node, core }));
    sometimes!(link_missing, connection.is_none());
    connection.map(Rc::as_ref)
}

fn count(is_sent: bool, counters: &mut CoreCounters) {
    *if is_sent { &mut counters.messages_out } else { &mut counters.messages_dropped } += 1;
}

/// `lacks_space` returns whether the log of a node runs out of space, or `None` if the node is not
/// connected.
fn is_majority_full(
    configuration: &Configuration,
    lacks_space: impl Fn(NodeId) -> Option<bool>,
) -> bool {
    configuration.voters().iter().any(|node| lacks_space(node) == Some(true))
        && !configuration.has_quorum(|node| lacks_space(node) == Some(false))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn writes_stop_when_no_majority_has_space() {
        let three = Configuration::of_voters([1, 2, 3].map(NodeId)).unwrap();
        let is_full = |full: &[u64], gone: &[u64]| {
            is_majority_full(&three, |node| {
                (!gone.contains(&node.0)).then(|| full.contains(&node.0))
            })
        };
        assert!(!is_full(&[], &[]));
        assert!(!is_full(&[2], &[]), "two have space");
        assert!(is_full(&[2, 3], &[]));
        assert!(is_full(&[2], &[3]), "the one that is there can't store it");
        assert!(!is_full(&[], &[2, 3]), "a node that reconnects may have space");
    }
}
