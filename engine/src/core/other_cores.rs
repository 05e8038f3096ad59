//! Propagates each shard's leader and members between the cores of a node.
//!
//! Each change is sent immediately. If a mailbox is full, the core resends the state of all its
//! shards over several ticks, resuming where it stopped. Every core therefore ends up current,
//! however small the mailboxes are.

use crate::client::command::Command;
use crate::core::Core;
use crate::env::Env;
use crate::raft::membership::NodeSet;
use crate::{NodeId, ShardId, Term};

/// The number of updates per shard: its leader, then its members.
const UPDATES: usize = 2;

/// The progress of a full resend, counted in updates.
#[derive(Debug, Default)]
pub(crate) struct MissedUpdates {
    next: usize,
    left: usize,
}

impl MissedUpdates {
    /// Schedules a resend of all updates, starting at the current position.
    fn begin(&mut self, shards: usize) {
        self.left = shards * UPDATES;
    }

    /// Calls `send` with the shard index and update number of each remaining update, until it
    /// returns false.
    fn go_on(&mut self, shards: usize, mut send: impl FnMut(usize, usize) -> bool) {
        while self.left > 0 && shards > 0 {
            let update = self.next % (shards * UPDATES);
            if !send(update / UPDATES, update % UPDATES) {
                return;
            }
            (self.next, self.left) = (update + 1, self.left - 1);
        }
    }
}

impl<E: Env> Core<E> {
    /// Records the members of all shards at startup. Other cores need an update if a shard is not
    /// on all nodes.
    pub(crate) fn note_all_replicas(&mut self) {
        let mut view = self.cluster.view.borrow_mut();
        let everybody: NodeSet = view.members.iter().map(|member| member.id).collect();
        for shard in &self.shards {
            let nodes = shard.raft.configuration().members();
            if nodes != everybody {
                self.missed_updates.begin(self.shards.len());
            }
            view.replicas.note(shard.id, nodes);
        }
    }

    /// Sends the other cores the leader of a shard.
    pub(crate) fn send_leader(&mut self, shard: ShardId, term: Term, leader: Option<NodeId>) {
        if !self.send_to_other_cores(|| Command::NoteLeader { shard, term, leader }) {
            self.missed_updates.begin(self.shards.len());
        }
    }

    /// Sends the other cores the members of a shard.
    pub(crate) fn send_replicas(&mut self, shard: ShardId, nodes: &NodeSet) {
        if !self.send_to_other_cores(|| Command::NoteReplicas { shard, nodes: nodes.clone() }) {
            self.missed_updates.begin(self.shards.len());
        }
    }

    /// Continues a pending resend. Called on each tick.
    pub(crate) fn resend_updates(&mut self) {
        let mut missed = std::mem::take(&mut self.missed_updates);
        let view = self.cluster.view.borrow();
        missed.go_on(self.shards.len(), |at, update| {
            let shard = self.shards[at].id;
            self.send_to_other_cores(|| match update {
                0 => {
                    let (term, leader) = view.leaders[shard.0 as usize];
                    Command::NoteLeader { shard, term, leader }
                }
                _ => {
                    let nodes = self.shards[at].raft.configuration().members();
                    Command::NoteReplicas { shard, nodes }
                }
            })
        });
        drop(view);
        self.missed_updates = missed;
    }

    /// Posts a command to all other cores. Returns false if any mailbox was full.
    fn send_to_other_cores(&self, command: impl Fn() -> Command) -> bool {
        let own = usize::from(self.config.core.0);
        let others = self.config.mailboxes.iter().enumerate().filter(|(core, _)| *core != own);
        let refused = others.filter(|(_, mailbox)| mailbox.post(command()).is_err()).count();
        sometimes!(other_core_missed_update, refused > 0);
        refused == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A resend that restarted at the first shard each time would never reach the last shards.
    #[test]
    fn all_is_told_however_little_room_there_is_each_time() {
        let shards = 5;
        let mut missed = MissedUpdates::default();
        missed.begin(shards);
        let (mut told, mut ticks) = (Vec::new(), 0);
        while missed.left > 0 {
            let mut room = 3;
            missed.go_on(shards, |at, update| {
                if room == 0 {
                    return false;
                }
                room -= 1;
                told.push((at, update));
                true
            });
            ticks += 1;
        }
        assert_eq!(ticks, 4);
        let all: Vec<_> = (0..shards).flat_map(|at| [(at, 0), (at, 1)]).collect();
        assert_eq!(told, all);
    }

    #[test]
    fn what_is_missed_meanwhile_is_told_once_more_from_where_it_is() {
        let mut missed = MissedUpdates::default();
        missed.begin(2);
        let mut told = Vec::new();
        let mut tell = |missed: &mut MissedUpdates, mut room: usize| {
            missed.go_on(2, |at, update| {
                let fits = room > 0;
                if fits {
                    room -= 1;
                    told.push(at * UPDATES + update);
                }
                fits
            });
        };
        tell(&mut missed, 3);
        missed.begin(2);
        tell(&mut missed, 9);
        assert_eq!(told, [0, 1, 2, 3, 0, 1, 2]);
        missed.begin(0);
        missed.go_on(0, |_, _| panic!("there is nothing to tell"));
    }
}
