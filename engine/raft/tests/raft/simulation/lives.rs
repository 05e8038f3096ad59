//! Simulates messages that outlive their sender or receiver, and nodes that never return.
//!
//! A process replies over whichever connection it has when the reply is ready. A late reply can
//! therefore reach the restarted successor of the requester, with or without its disk. Messages
//! from a stopped process may also linger in network or receiver buffers and be handled after
//! messages from its successor. The simulation lets any message be delayed into any later
//! incarnation of sender and receiver. This goes beyond real links, which close when either process
//! stops.

use coracle_raft::membership::Configuration;
use coracle_raft::{Append, Entry, Message};

use super::Run;
use crate::cluster::Envelope;

/// Maximum number of delayed messages.
const BEHIND_MAX: usize = 100;

impl Run {
    /// Randomly keeps a copy of a message that is about to be delivered, lost or delayed.
    pub(super) fn leave_behind(&mut self, envelope: &Envelope) {
        let elects = matches!(
            envelope.message,
            Message::PreVoteReply(_)
                | Message::Vote(_)
                | Message::VoteReply(_)
                | Message::TimeoutNow(_)
        );
        let chance = if elects { self.faults.behind } else { self.faults.behind / 10 };
        if self.random.percent(chance) {
            if self.behind.len() == BEHIND_MAX {
                let place = self.random.below(BEHIND_MAX);
                self.behind.swap_remove(place);
            }
            self.behind.push(envelope.clone());
        }
    }

    /// Puts one of the messages saved by `leave_behind` back in flight.
    pub(super) fn catch_up(&mut self) {
        if !self.behind.is_empty() {
            let place = self.random.below(self.behind.len());
            let envelope = self.behind.swap_remove(place);
            self.cluster.network.insert(0, envelope);
        }
    }

    /// Permanently stops a tolerable number of nodes. The remaining nodes whose votes count must
    /// form a majority of every configuration that is in effect in one of their logs, or that a
    /// message in flight may put there.
    pub(super) fn bury(&mut self) {
        for id in self.cluster.ids() {
            let gone = [&self.dead[..], &[id]].concat();
            let mut left = self.counting();
            left.retain(|node| !gone.contains(node));
            let enough = |own: &Configuration| own.has_quorum(|node| left.contains(&node));
            let coming = self.cluster.network.iter().chain(&self.behind);
            let coming = coming.filter(|envelope| !gone.contains(&envelope.from));
            let coming = coming.flat_map(|envelope| match &envelope.message {
                Message::Append(Append { entries, .. }) => entries.as_slice(),
                _ => &[],
            });
            let mut all: Vec<_> = coming.filter_map(Entry::configuration).collect();
            all.extend(self.configurations_but(&gone));
            if self.random.percent(50) && all.iter().all(enough) {
                self.crash(id);
                self.tell(|| format!("{id} NEVER RETURNS"));
                self.dead.push(id);
            }
        }
        let dead = &self.dead;
        self.cluster.network.retain(|envelope| !dead.contains(&envelope.from));
        self.behind.retain(|envelope| !dead.contains(&envelope.from));
    }
}
