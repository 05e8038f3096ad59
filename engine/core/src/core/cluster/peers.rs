//! [`Peers`]: a core's connections to the cores of other nodes, and their liveness.
//!
//! When a peer falls silent or its connection breaks, every shard with a replica on that peer gets
//! an event. Quiescent shards wake only if they depend on that node. When the two cores disagree
//! about which shards are quiescent, every shard that they share gets [`raft::Event::PeerDoubted`].
//! Quiescent followers of that peer then wake and report to it.
//!
//! The replicas also learn which nodes keep failing (`outages.rs`), and do not move leadership to
//! those nodes.

use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{CoreId, NodeId, ShardId, Term};
use coracle_raft as raft;
use coracle_raft::membership::Configuration;
use coracle_raft::{Message, Role};
use coracle_shard::memory::Headroom;
use coracle_wal::sometimes;

use crate::core::cluster::outages::{BackOff, Contact, Outages};
use crate::core::cluster::publisher::Publisher;
use crate::core::config::CoreConfig;
use crate::core::replicas::ReplicaSet;
use crate::intake::events::ClusterEvent;
use crate::intake::status::CoreCounters;
use crate::limits::REPORTED_LEADERS_MAX;
use crate::replica::Replica;
use crate::replica::grace::Grace;
use crate::transport::clocks::{Company, OwnClocks};
use crate::transport::cluster::Cluster;
use crate::transport::connection::{PeerConnection, PeerCore};
use crate::transport::detector::DetectorFactory;
use crate::transport::liveness::{Connections, Found, Liveness, Sleepers};
use crate::transport::view::ClusterView;
use crate::transport::wire::{LeaderReport, Note, Topic};

/// The established connections of a core.
pub(crate) struct Peers<E> {
    env: E,
    node: NodeId,
    heartbeat_interval: Duration,
    pub(crate) cluster: Rc<Cluster>,
    connections: Connections,
    liveness: Liveness,
    outages: Outages,
    /// Replaces the configured kind of failure detector.
    pub(crate) detectors: Option<DetectorFactory>,
}

impl<E: Env> Peers<E> {
    pub(crate) fn new(env: E, config: &CoreConfig, cluster: Rc<Cluster>) -> Self {
        Self {
            node: config.node,
            heartbeat_interval: config.heartbeat_interval,
            cluster,
            connections: Connections::new(),
            liveness: Liveness::new(env.now()),
            outages: Outages::new(config.election_timeout, env.now()),
            detectors: None,
            env,
        }
    }

    pub(crate) fn connections(&self) -> impl ExactSizeIterator<Item = &PeerConnection> {
        self.connections.values().map(Rc::as_ref)
    }

    pub(crate) fn connection(&self, peer: PeerCore) -> Option<&PeerConnection> {
        self.connections.get(&peer).map(Rc::as_ref)
    }

    /// Returns the peer cores that are connected and not suspected, in ascending order.
    pub(crate) fn responsive(&self) -> impl Iterator<Item = PeerCore> + Clone {
        self.connections.keys().copied().filter(|peer| !self.liveness.suspects(*peer))
    }

    /// Answers the query of `to` about the shards that `node` leads, if this core reaches `node`.
    /// `leadership` returns the term and leader of a replica's shard.
    pub(crate) fn answer_leader_query(
        &self,
        to: PeerCore,
        node: NodeId,
        replicas: &[Replica],
        leadership: impl Fn(&Replica) -> (Term, Option<NodeId>),
    ) {
        let view = self.cluster.view.borrow();
        let cores = view.member(node).and_then(|member| member.cores);
        let Some(cores) = cores.filter(|_| self.reaches(node)) else { return };
        let led = replicas.iter().filter(|shard| {
            shard.halted().is_none()
                && leadership(shard).1 == Some(node)
                && view.core_of(to.node, shard.id) == Some(to.core)
        });
        let shards = led.map(|shard| (shard.id, leadership(shard).0)).take(REPORTED_LEADERS_MAX);
        if let Some(connection) = self.connections.get(&to) {
            connection.send_leader_report(&LeaderReport { node, cores, shards: shards.collect() });
        }
    }

    /// Returns true if `peer` is connected and not suspected.
    pub(crate) fn is_responsive(&self, peer: PeerCore) -> bool {
        self.connections.contains_key(&peer) && !self.liveness.suspects(peer)
    }

    /// Returns true if any core of `node` is responsive.
    pub(crate) fn reaches(&self, node: NodeId) -> bool {
        self.connections.keys().any(|peer| peer.node == node && !self.liveness.suspects(*peer))
    }

    /// Returns the other members to which this core has no connection.
    fn disconnected(&self) -> Vec<NodeId> {
        let view = self.cluster.view.borrow();
        let down = view.members.iter().filter(|member| member.id != self.node && !member.up);
        down.map(|member| member.id).collect()
    }

    /// Returns the nodes with which this core could compare its clock.
    pub(crate) fn company(&self) -> Company {
        if self.cluster.view.borrow().members.len() == 1 {
            // A node that joins a cluster also knows only itself at first.
            let has_cluster = self.cluster.identity.get().is_some();
            return if has_cluster { Company::Sole } else { Company::Unable };
        }
        let has_new = self.connections().any(PeerConnection::compares_clocks);
        let has_old = !self.connections().all(PeerConnection::compares_clocks);
        match (has_new, has_old) {
            _ if self.cluster.defers_handshakes() => Company::Expected,
            (true, false) => Company::Expected,
            (true, true) => Company::Mixed,
            (false, true) => Company::Unable,
            (false, false) => Company::Absent,
        }
    }

    /// Asks each connected node for its time, on one responsive connection.
    pub(crate) fn ask_for_time(&self, now: Duration) {
        let mut asked = None;
        for (peer, connection) in &self.connections {
            if asked != Some(peer.node) && !self.liveness.suspects(*peer) {
                asked = Some(peer.node);
                connection.ask_for_time(now);
            }
        }
    }

    /// Returns the nodes that have failed at least three times recently and have not been stable
    /// since, each with its number of failures.
    pub(crate) fn flapping(&self, now: Duration) -> Vec<(NodeId, u32)> {
        self.outages.flapping(now)
    }

    pub(crate) fn on_connected(
        &mut self,
        connection: Rc<PeerConnection>,
        config: &CoreConfig,
        replicas: &mut ReplicaSet<E>,
        publisher: &mut Publisher,
    ) {
        let peer = connection.peer;

        if self.connections.insert(peer, connection).is_some() {
            self.forget_lag_behind(peer, replicas);
        }
        let (interval, timeout) = (config.heartbeat_interval, config.election_timeout);
        let detector = match &self.detectors {
            Some(make) => make(peer.node, self.env.now()),
            None => config.detection.detector(interval, timeout, self.env.now()),
        };
        self.liveness.begin_watch(peer, detector);
        self.cluster.clock.note_company(self.company(), OwnClocks::read(&self.env));
        self.publish_member_state(peer.node, publisher);
        replicas.publish(peer, raft::Event::PeerReachable { node: peer.node });
    }

    pub(crate) fn on_disconnected(
        &mut self,
        connection: &Rc<PeerConnection>,
        replicas: &mut ReplicaSet<E>,
        publisher: &mut Publisher,
    ) {
        let peer = connection.peer;
        if self.connections.get(&peer).is_none_or(|current| !Rc::ptr_eq(current, connection)) {
            sometimes!(link_end_outdated);
            return; // replaced by a newer connection before this one was gone
        }
        self.connections.remove(&peer);
        self.liveness.end_watch(peer);
        self.publish_member_state(peer.node, publisher);
        self.forget_lag_behind(peer, replicas);
        let heard = connection.heard_at.get();
        replicas.publish(peer, raft::Event::PeerSuspected { node: peer.node, heard });
        replicas.publish(peer, raft::Event::PeerUnreachable { node: peer.node });
    }

    /// Resets the lag of the replicas that follow a leader on `peer`, after messages from it may
    /// have been lost.
    fn forget_lag_behind(&self, peer: PeerCore, replicas: &mut [Replica]) {
        let view = self.cluster.view.borrow();
        for shard in replicas {
            let is_there = view.core_of(peer.node, shard.id) == Some(peer.core);
            if is_there && shard.raft.leader() == Some(peer.node) {
                shard.forget_lag();
            }
        }
    }

    /// Records whether `node` is connected, and notifies subscribers if that has changed.
    fn publish_member_state(&self, node: NodeId, publisher: &mut Publisher) {
        let up = self.connections.keys().any(|peer| peer.node == node);
        let mut view = self.cluster.view.borrow_mut();
        let member = view.members.iter_mut().find(|member| member.id == node);
        if member.is_some_and(|member| std::mem::replace(&mut member.up, up) != up) {
            let core = view.core;
            publisher.notify(|| ClusterEvent::Peer { core, node, up });
        }
    }

    /// Passes a shard's outgoing messages to the connections.
    #[inline]
    pub(crate) fn send_messages(&self, shard: &mut Replica, counters: &mut CoreCounters) {
        if !shard.ready.messages.is_empty() {
            self.send_all(shard, counters);
        }
    }

    fn send_all(&self, shard: &mut Replica, counters: &mut CoreCounters) {
        let (view, id) = (self.cluster.view.borrow(), shard.id);
        let raft::Ready { messages, fetches, .. } = &mut *shard.ready;
        let mut refused = Vec::new();
        shard.raft.take_attached(|attached| {
            let mut attached = attached.iter().peekable();
            for (position, (to, message)) in messages.iter().enumerate() {
                debug_assert_ne!(*to, self.node, "a replica's own vote must wait for the log");
                let runs = attached.next_if(|(of, _)| *of == position);
                let runs = runs.map_or(&[][..], |(_, runs)| runs);
                let connection = connection_to(&self.connections, &view, *to, id);
                let is_sent = connection.is_some_and(|it| it.send(id, message, runs));
                if !is_sent && !runs.is_empty() && connection.is_some_and(|it| it.wait_for_room(id))
                {
                    refused.push(position);
                } else {
                    count(is_sent, counters);
                }
            }
        });
        for position in refused {
            if let (to, Message::Append(append)) = &messages[position] {
                shard.raft.take_back(*to, append, fetches);
            }
        }
        messages.clear();
    }

    /// Lets the leaders that have waited for room on `connection` send their entries.
    pub(crate) fn on_room(
        &self,
        connection: &PeerConnection,
        replicas: &mut ReplicaSet<E>,
        counters: &mut CoreCounters,
    ) {
        let to = connection.peer.node;
        connection.resume_waiting(|shard| {
            let Some(slot) = replicas.running(shard) else { return 0 };
            replicas.touch(slot);
            let shard = &mut replicas[slot];
            shard.raft.resume_sending(to, &mut shard.ready);
            self.send_messages(shard, counters);
            shard.ready.fetches.iter().filter(|it| it.to == to).map(|it| it.bytes_max).sum()
        });
    }

    /// Sends a leader's commit index to the followers that lack it.
    pub(crate) fn announce_commit(&self, shard: &mut Replica, counters: &mut CoreCounters) {
        let (view, id) = (self.cluster.view.borrow(), shard.id);
        shard.raft.announce_commit(|to, message| {
            if let Some(connection) = connection_to(&self.connections, &view, to, id) {
                count(connection.send(id, &message, &[]), counters);
            }
        });
    }

    /// Sends a note about a replica's state machine with the next [`Self::flush_notes`].
    pub(crate) fn send_note(&self, to: NodeId, replica: &Replica, topic: Topic) {
        let (shard, version) = (replica.id, replica.machine().supported_version());
        if let Some(connection) =
            connection_to(&self.connections, &self.cluster.view.borrow(), to, shard)
        {
            connection.send_note(Note { shard, version, topic });
        }
    }

    /// Like [`Self::send_note`], to all other members of the shard.
    pub(crate) fn broadcast_note(&self, replica: &Replica, topic: Topic) {
        let members = replica.raft.configuration().members();
        for to in members.iter().filter(|node| *node != self.node) {
            self.send_note(to, replica, topic);
        }
    }

    pub(crate) fn flush_notes(&self) {
        self.connections().for_each(PeerConnection::flush_notes);
    }

    /// Sends a message without entries.
    pub(crate) fn send(
        &self,
        slot: usize,
        to: NodeId,
        message: Message,
        replicas: &mut ReplicaSet<E>,
        counters: &mut CoreCounters,
    ) {
        if to == self.node {
            replicas.touch(slot);
            return replicas[slot].message(to, message);
        }
        let shard = replicas[slot].id;
        let connection = connection_to(&self.connections, &self.cluster.view.borrow(), to, shard);
        count(connection.is_some_and(|it| it.send(shard, &message, &[])), counters);
    }

    /// Wakes the connections that have queued messages.
    pub(crate) fn flush(&self) {
        self.connections().for_each(PeerConnection::flush);
    }

    /// Records that a tick is `late` by so much, and updates what `grace` knows about the cluster.
    pub(crate) fn adapt_grace(&mut self, grace: &mut Grace, late: Duration, timeout: Duration) {
        grace.late = self.liveness.adapt_grace(late, timeout);
        grace.disconnected = self.disconnected();
        let suspected = self.connections.keys().filter(|peer| self.liveness.suspects(**peer));
        grace.silent = suspected.map(|peer| peer.node).collect();
        grace.silent.extend(&grace.disconnected);
    }

    /// Checks the liveness of peers and sends node heartbeats. Called on each tick.
    pub(crate) fn check_liveness(
        &mut self,
        now: Duration,
        config: &CoreConfig,
        replicas: &mut ReplicaSet<E>,
    ) {
        let silence_max = config.silence_max();
        self.connections.values().for_each(|connection| connection.watch(now, silence_max));
        let Found { suspected, doubted } = self.liveness.look(
            &self.connections,
            now,
            (config.heartbeat_interval, config.election_timeout),
        );
        for (peer, heard) in suspected {
            tracing::info!(%peer, "the peer is not responding");
            replicas.publish(peer, raft::Event::PeerSuspected { node: peer.node, heard });
        }
        for peer in doubted {
            if replicas.is_informing(peer) {
                continue; // the digests are bound to differ
            }
            sometimes!(peer_doubted);
            tracing::debug!(%peer, "this core and the peer disagree about which shards are \
                quiescent");
            replicas.publish(peer, raft::Event::PeerDoubted { node: peer.node });
        }
        self.send_heartbeats(now);
        for (node, change) in self.record_outages(now) {
            if let BackOff::Began(uptime) = change {
                sometimes!(back_off_began);
                coracle_wal::log_warn!(core = %config.core, "node {node} keeps failing: leadership will \
                    not move to it automatically until it has stayed up for {uptime:?}, or longer \
                    if it fails again");
            }
            // Repeat this for an extended back-off, because the node may have joined more shards.
            set_back_off(replicas, node, change != BackOff::Ended);
        }
    }

    fn record_outages(&mut self, now: Duration) -> Vec<(NodeId, BackOff)> {
        let contact = |node| {
            let all = self.connections.range(PeerCore { node, core: CoreId(0) }..);
            let of_node = all.take_while(|(peer, _)| peer.node == node);
            let contacts =
                of_node.map(|(_, it)| Contact { heard: it.heard_at.get(), instance: it.instance });
            contacts.min_by_key(|contact| contact.heard)
        };
        let view = self.cluster.view.borrow();
        let others = view.members.iter().filter(|member| member.id != self.node);
        self.outages.observe(now, others.map(|member| (member.id, contact(member.id))))
    }

    fn send_heartbeats(&mut self, now: Duration) {
        self.liveness.send_heartbeats(&self.connections, now, self.heartbeat_interval);
    }

    /// Updates the digests of quiescent shards, which node heartbeats carry, for a replica that may
    /// have changed.
    #[inline]
    pub(crate) fn update_digests(&mut self, shard: &mut Replica) {
        if !shard.sleepers.is_empty() || shard.raft.has_quiescent_peers() {
            self.recount_sleepers(shard);
        }
    }

    fn recount_sleepers(&mut self, shard: &mut Replica) {
        let (id, raft) = (shard.id, &shard.raft);
        let live = shard.halted().is_none();
        let view = self.cluster.view.borrow();
        let peers = || {
            let nodes = raft.sleeps_with().filter(|_| live);
            nodes.filter_map(|node| Some(PeerCore { node, core: view.core_of(node, id)? }))
        };
        let (term, leads) = (raft.term(), raft.role() == Role::Leader);
        if shard.sleepers.is(term, leads, peers()) {
            return;
        }
        let sleepers = Sleepers::new(term, leads, peers());
        self.liveness.recount(id, &shard.sleepers, &sleepers);
        shard.sleepers = sleepers;
    }

    /// Warns peers as soon as the log runs low on space. Called at the end of each turn.
    ///
    /// Entries that leaders sent before the warning must still fit, because deletes cannot overtake
    /// them.
    pub(crate) fn report_disk_space(
        &mut self,
        (lacks_space, has_reserve): (bool, bool),
        log_failed: bool,
    ) {
        if self.liveness.note_space(lacks_space, has_reserve) && !log_failed {
            self.send_heartbeats(self.env.now());
        }
    }

    /// Sets the memory headroom that node heartbeats report. Sends heartbeats at once if peers need
    /// the new value urgently.
    pub(crate) fn report_memory_room(
        &mut self,
        room: Option<Headroom>,
        now: Duration,
        log_failed: bool,
    ) {
        if self.liveness.note_memory_room(room) && !log_failed {
            self.send_heartbeats(now);
        }
    }

    /// Returns true if any peer has warned that its log is low on space.
    pub(crate) fn is_any_full(&self) -> bool {
        self.connections.values().any(|connection| connection.lacks_space.get())
    }

    /// Returns true if a voter's log is low on space and no majority is known to have space.
    /// Disconnected peers do not count as having space.
    pub(crate) fn is_majority_full(&self, shard: &Replica) -> bool {
        let is_full = self.does_majority_lack(shard, |it| it.lacks_space.get());
        sometimes!(majority_full, is_full);
        is_full
    }

    /// Returns true if enough of the other voters have the space for timers and messages.
    pub(crate) fn have_room_for_messages(&self, shard: &Replica) -> bool {
        !self.does_majority_lack(shard, |it| it.lacks_space.get() && !it.reserves.get().has_disk)
    }

    fn does_majority_lack(&self, shard: &Replica, lacks: fn(&PeerConnection) -> bool) -> bool {
        let view = self.cluster.view.borrow();
        is_majority_full(shard.raft.configuration(), |node| {
            if node == self.node {
                return Some(false); // the caller has checked local space
            }
            let core = view.core_of(node, shard.id)?;
            let connection = self.connections.get(&PeerCore { node, core })?;
            Some(lacks(connection))
        })
    }
}

/// Starts or ends the back-off from `node` in all replicas. Wakes only the quiescent leaders that
/// must now transfer leadership to the node.
fn set_back_off<E: Env>(replicas: &mut ReplicaSet<E>, node: NodeId, backs_off: bool) {
    for slot in 0..replicas.len() {
        let shard = &mut replicas[slot];
        let is_preferred = shard.raft.set_back_off(node, backs_off);
        if is_preferred && shard.halted().is_none() {
            sometimes!(back_off_woke_leader, shard.raft.is_asleep());
            replicas.touch(slot);
            let shard = &mut replicas[slot];
            shard.raft.wake_for_heartbeats(&mut shard.ready);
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

/// Returns true if a voter is low on space and no quorum is known to have space. `lacks_space`
/// returns whether a node's log is low on space, or `None` if the node is not connected.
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
