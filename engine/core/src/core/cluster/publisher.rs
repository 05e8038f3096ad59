//! [`Publisher`]: announces changes to the cluster view, the node's other cores and subscribers.
//!
//! A shard's new leader or members are sent to the other cores immediately. If a mailbox is full,
//! the core resends the state of all its shards over several ticks, resuming where it stopped.
//! Every core therefore ends up current, however small the mailboxes are.

use std::rc::Rc;

use coracle_base::{NodeId, ShardId, Term};
use coracle_raft::membership::NodeSet;
use coracle_wal::sometimes;

use crate::core::config::CoreConfig;
use crate::intake::command::Command;
use crate::intake::events::{ClusterEvent, Subscribers};
use crate::intake::mailbox::Mailbox;
use crate::replica::Replica;
use crate::transport::cluster::Cluster;

/// The number of updates per shard: its leader, then its members.
const UPDATES: usize = 2;

/// The progress of a full resend, counted in updates.
#[derive(Debug, Default)]
struct MissedUpdates {
    next: usize,
    left: usize,
}

impl MissedUpdates {
    /// Schedules a resend of all updates, starting at the current position.
    fn begin(&mut self, shards: usize) {
        self.left = shards * UPDATES;
    }

    /// Calls `send` with the slot and update number of each remaining update, until it
    /// returns false.
    fn resume(&mut self, shards: usize, mut send: impl FnMut(usize, usize) -> bool) {
        while self.left > 0 && shards > 0 {
            let update = self.next % (shards * UPDATES);
            if !send(update / UPDATES, update % UPDATES) {
                return;
            }
            (self.next, self.left) = (update + 1, self.left - 1);
        }
    }
}

/// Publishes the leaders and members of a core's shards, and other cluster events.
pub(crate) struct Publisher {
    cluster: Rc<Cluster>,
    /// The mailboxes of the node's other cores.
    other_cores: Vec<Mailbox>,
    /// The number of this core's replicas of fixed shards.
    replica_count: usize,
    /// Updates that did not fit into the mailboxes of other cores.
    missed: MissedUpdates,
    pub(crate) subscribers: Subscribers,
}

impl Publisher {
    /// Records which nodes host each shard. The other cores assume that every node does, so this
    /// schedules an update for them if any shard differs.
    pub(crate) fn new(config: &CoreConfig, cluster: Rc<Cluster>, replicas: &[Replica]) -> Self {
        let mut missed = MissedUpdates::default();
        let mut view = cluster.view.borrow_mut();
        let all_nodes: NodeSet = view.members.iter().map(|member| member.id).collect();
        for shard in replicas {
            let nodes = shard.raft.configuration().members();
            if nodes != all_nodes {
                missed.begin(replicas.len());
            }
            view.replicas.note(shard.id, nodes);
        }
        drop(view);
        let mut other_cores = config.mailboxes.clone();
        other_cores.remove(usize::from(config.core.0));
        let subscribers = Subscribers::default();
        Self { cluster, other_cores, replica_count: replicas.len(), missed, subscribers }
    }

    /// Sends an event to the subscribers, if there are any.
    pub(crate) fn notify(&mut self, event: impl FnOnce() -> ClusterEvent) {
        self.subscribers.notify(event);
    }

    /// Records the leader of one of this core's shards, and notifies other cores and subscribers if
    /// it changed.
    pub(crate) fn publish_leader(&mut self, shard: ShardId, term: Term, leader: Option<NodeId>) {
        if !shard.is_fixed() {
            // The view has no room for these shards, so that a node pays only for its replicas.
            self.notify(|| ClusterEvent::Leader { shard, term, leader });
        } else if term >= self.cluster.view.borrow().leaders[shard.0 as usize].0 {
            self.replace_leader(shard, term, leader);
        }
    }

    /// Like [`Self::publish_leader`], but also accepts an older term. A replica that has left its
    /// shard may be in a later term than the shard's leader.
    pub(crate) fn replace_leader(&mut self, shard: ShardId, term: Term, leader: Option<NodeId>) {
        if self.cluster.view.borrow_mut().replace_leader(shard, term, leader) {
            tracing::debug!(%shard, %term, ?leader, "leadership changed");
            self.send_update(|| Command::NoteLeader { shard, term, leader });
            self.notify(|| ClusterEvent::Leader { shard, term, leader });
        }
    }

    /// Clears the leader of every shard after a log failure. The core no longer leads, and will not
    /// learn of new leaders.
    pub(crate) fn clear_leaders(&mut self, replicas: &[Replica]) {
        for replica in replicas {
            let (shard, (term, _)) = (replica.id, replica.leadership());
            // A leader hint from a peer may have published a later term than the replica knows.
            let published = self.cluster.view.borrow().leaders.get(shard.0 as usize).copied();
            self.publish_leader(shard, term.max(published.unwrap_or_default().0), None);
        }
    }

    /// Sends a replica's new configuration to the subscribers.
    pub(crate) fn publish_members(&mut self, replica: &Replica) {
        let (shard, configuration) = (replica.id, replica.raft.configuration().clone());
        self.notify(|| ClusterEvent::Members { shard, configuration });
    }

    /// Records the nodes that hold a shard, and notifies the other cores.
    pub(crate) fn publish_holders(&mut self, shard: ShardId, nodes: &NodeSet) {
        if !shard.is_fixed() {
            return;
        }
        self.send_update(|| Command::NoteReplicas { shard, nodes: nodes.clone() });
        self.cluster.view.borrow_mut().replicas.note(shard, nodes.clone());
    }

    /// Publishes that a replica has halted, and so knows no leader.
    pub(crate) fn publish_halt(&mut self, replica: &Replica, reason: &str) {
        let (shard, (term, _)) = (replica.id, replica.leadership());
        self.notify(|| ClusterEvent::ReplicaHalted { shard, reason: reason.to_owned() });
        self.publish_leader(shard, term, None);
    }

    /// Continues a pending resend. Called on each tick.
    pub(crate) fn resend_updates(&mut self, replicas: &[Replica]) {
        let view = self.cluster.view.borrow();
        self.missed.resume(replicas.len(), |slot, update| {
            let shard = replicas[slot].id;
            post_to_all(&self.other_cores, || match update {
                0 => {
                    let (term, leader) = view.leaders[shard.0 as usize];
                    Command::NoteLeader { shard, term, leader }
                }
                _ => {
                    let nodes = view.replicas.get(shard).cloned().unwrap_or_default();
                    Command::NoteReplicas { shard, nodes }
                }
            })
        });
    }

    /// Sends an update to the other cores, and schedules a resend if a mailbox is full.
    fn send_update(&mut self, command: impl Fn() -> Command) {
        if !post_to_all(&self.other_cores, command) {
            self.missed.begin(self.replica_count);
        }
    }
}

/// Posts a command to each mailbox. Returns false if any was full.
fn post_to_all(mailboxes: &[Mailbox], command: impl Fn() -> Command) -> bool {
    let refused = mailboxes.iter().filter(|mailbox| mailbox.post(command()).is_err()).count();
    sometimes!(other_core_missed_update, refused > 0);
    refused == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A resend that restarted at the first shard each time would never reach the last shards.
    #[test]
    fn a_resend_completes_however_small_the_mailboxes_are() {
        let shards = 5;
        let mut missed = MissedUpdates::default();
        missed.begin(shards);
        let (mut sent, mut ticks) = (Vec::new(), 0);
        while missed.left > 0 {
            let mut room = 3;
            missed.resume(shards, |slot, update| {
                if room == 0 {
                    return false;
                }
                room -= 1;
                sent.push((slot, update));
                true
            });
            ticks += 1;
        }
        assert_eq!(ticks, 4);
        let all: Vec<_> = (0..shards).flat_map(|slot| [(slot, 0), (slot, 1)]).collect();
        assert_eq!(sent, all);
    }

    #[test]
    fn a_second_resend_starts_at_the_current_position() {
        let mut missed = MissedUpdates::default();
        missed.begin(2);
        let mut sent = Vec::new();
        let mut send = |missed: &mut MissedUpdates, mut room: usize| {
            missed.resume(2, |slot, update| {
                let fits = room > 0;
                if fits {
                    room -= 1;
                    sent.push(slot * UPDATES + update);
                }
                fits
            });
        };
        send(&mut missed, 3);
        missed.begin(2);
        send(&mut missed, 9);
        assert_eq!(sent, [0, 1, 2, 3, 0, 1, 2]);
        missed.begin(0);
        missed.resume(0, |_, _| panic!("there is nothing to send"));
    }
}
