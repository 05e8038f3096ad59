//! [`LeaderAnnouncer`]: announces the fixed shards that a core leads to the nodes that are not members
//! of them, and so get no Raft messages.
//!
//! A new connection gets all such shards. After that, a shard is sent again only if its leader or
//! members change, and is withdrawn when this core stops leading it or the peer joins it. A shard
//! stays pending until the connection has accepted its frame, and a connection that loses a frame
//! closes. Nothing therefore has to be repeated, and an idle core sends nothing.

use std::collections::{BTreeMap, BTreeSet};

use coracle_base::ShardId;
use coracle_base::env::Env;
use coracle_raft::Role;

use crate::core::cluster::peers::Peers;
use crate::core::replicas::ReplicaSet;
use crate::limits::ANNOUNCED_SHARDS_MAX;
use crate::replica::Replica;
use crate::transport::connection::{PeerConnection, PeerCore};
use crate::transport::view::ClusterView;
use crate::transport::wire::{LeaderAnnouncement, Leadership};

/// The announcements of a core, for each connected peer core that supports them.
#[derive(Debug, Default)]
pub(crate) struct LeaderAnnouncer {
    outboxes: BTreeMap<PeerCore, Outbox>,
}

impl LeaderAnnouncer {
    /// Schedules the full list for a new connection.
    pub(crate) fn on_connected(
        &mut self,
        connection: &PeerConnection,
        view: &ClusterView,
        replicas: &[Replica],
    ) {
        let peer = connection.peer;
        let due = replicas.iter().filter(|replica| leads_without(replica, peer, view));
        let pending = due.map(|replica| replica.id).collect();
        self.outboxes.insert(peer, Outbox { pending, ..Outbox::default() });
    }

    /// Schedules the announcements for a replica whose role or members have changed.
    pub(crate) fn note_change(&mut self, replica: &Replica, view: &ClusterView) {
        for (peer, outbox) in &mut self.outboxes {
            outbox.note_change(replica.id, leads_without(replica, *peer, view));
        }
    }

    /// Sends at most one frame to each peer. Called on each tick.
    pub(crate) fn send<E: Env>(&mut self, peers: &Peers<E>, replicas: &ReplicaSet<E>) {
        let view = peers.cluster.view.borrow();
        self.outboxes.retain(|peer, outbox| {
            let Some(connection) = peers.connection(*peer) else { return false };
            let current = |shard| {
                let replica = &replicas[replicas.slot_of(shard)?];
                leads_without(replica, *peer, &view).then(|| Leadership {
                    term: replica.raft.term(),
                    members: replica.raft.configuration().members(),
                })
            };
            outbox.send(current, |frame| connection.send_leader_announcement(frame));
            true
        });
    }
}

/// Returns true if `replica` leads a shard that `peer` hosts but is not a member of.
fn leads_without(replica: &Replica, peer: PeerCore, view: &ClusterView) -> bool {
    replica.raft.role() == Role::Leader
        && replica.id.is_fixed()
        && replica.halted().is_none()
        && !replica.raft.configuration().is_member(peer.node)
        && view.core_of(peer.node, replica.id) == Some(peer.core)
}

/// The announcements on one connection.
#[derive(Debug, Default)]
struct Outbox {
    /// The shards that were announced and not withdrawn.
    announced: BTreeSet<ShardId>,
    /// The shards whose current state has yet to be sent.
    pending: BTreeSet<ShardId>,
}

impl Outbox {
    /// Records a change of `shard`. `is_due` says whether the peer should now have an announcement.
    fn note_change(&mut self, shard: ShardId, is_due: bool) {
        if is_due || self.announced.contains(&shard) {
            self.pending.insert(shard);
        } else {
            self.pending.remove(&shard);
        }
    }

    /// Passes the `current` state of the first pending shards to `send`. They stay pending if
    /// `send` returns false.
    fn send(
        &mut self,
        current: impl Fn(ShardId) -> Option<Leadership>,
        send: impl FnOnce(&LeaderAnnouncement) -> bool,
    ) {
        let shards = self.pending.iter().take(ANNOUNCED_SHARDS_MAX);
        let frame = LeaderAnnouncement(shards.map(|shard| (*shard, current(*shard))).collect());
        if frame.0.is_empty() || !send(&frame) {
            return;
        }
        for (shard, leadership) in frame.0 {
            self.pending.remove(&shard);
            match leadership {
                Some(_) => self.announced.insert(shard),
                None => self.announced.remove(&shard),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_base::{NodeId, Term};

    use super::*;

    /// Returns the shards in the next frame, each with whether it is announced or withdrawn.
    fn next_frame(outbox: &mut Outbox, leads: bool, has_room: bool) -> Vec<(u32, bool)> {
        let leadership = Leadership { term: Term(1), members: [NodeId(1)].into_iter().collect() };
        let mut sent = Vec::new();
        outbox.send(
            |_| leads.then(|| leadership.clone()),
            |frame| {
                assert!(!frame.0.is_empty());
                sent.extend(frame.0.iter().map(|(shard, it)| (shard.0, it.is_some())));
                has_room
            },
        );
        sent
    }

    #[test]
    fn a_change_is_sent_until_the_connection_accepts_it_and_never_again() {
        let mut outbox = Outbox::default();
        for leads in [true, false] {
            outbox.note_change(ShardId(7), leads);
            assert_eq!(next_frame(&mut outbox, leads, false), [(7, leads)]);
            assert_eq!(next_frame(&mut outbox, leads, true), [(7, leads)]);
            assert_eq!(next_frame(&mut outbox, leads, true), []);
        }
        assert!(outbox.announced.is_empty());
    }

    #[test]
    fn a_shard_that_was_never_announced_is_not_withdrawn() {
        let mut outbox = Outbox::default();
        outbox.note_change(ShardId(1), false);
        outbox.note_change(ShardId(2), true);
        outbox.note_change(ShardId(2), false);
        assert_eq!(next_frame(&mut outbox, false, true), []);
    }

    #[test]
    fn a_long_list_is_split_into_frames() {
        let mut outbox = Outbox::default();
        (0..=ANNOUNCED_SHARDS_MAX as u32).for_each(|id| outbox.note_change(ShardId(id), true));
        let lengths = [(); 3].map(|()| next_frame(&mut outbox, true, true).len());
        assert_eq!(lengths, [ANNOUNCED_SHARDS_MAX, 1, 0]);
    }
}
