//! Membership changes and disk losses, limited to what a cluster can tolerate.

use coracle_base::{LogIndex, NodeId, Term};
use coracle_raft::membership::{Change, Configuration, Reconfiguration, Transition};
use coracle_raft::{Entry, Event, Role, VotingStatus};

use super::Run;

impl Run {
    /// Returns the nodes whose votes count, and would still count after a crash.
    pub(super) fn counting(&self) -> Vec<NodeId> {
        let ids = self.cluster.ids();
        let counts = |id: &NodeId| {
            let node = self.cluster.node(*id);
            let asks = self.faults.bootstrap_probe || !self.initial.is_voter(*id);
            let stored = node.disk.written || !asks && node.lost.is_empty();
            node.counts && stored && node.disk.hard_state.voting_status() == VotingStatus::Member
        };
        ids.into_iter().filter(counts).collect()
    }

    /// Checks that a replica's configuration is the one in its log, or else its initial one.
    pub(super) fn check_configuration(&self, id: NodeId) {
        let Some(raft) = self.cluster.raft(id) else { return };
        let (base, last) = (raft.log().base_index(), raft.last_index());
        let mut own = (base.0 + 1..=last.0).rev().map(|index| self.entry(id, LogIndex(index)));
        let own = own.find_map(|entry| entry?.configuration());
        let mut below = self.committed.range(..=base).rev();
        let begins = base > LogIndex(0) || self.initial.is_voter(id);
        let initial = if begins { self.initial.clone() } else { Configuration::default() };
        let below = || below.find_map(|(_, entry)| entry.configuration());
        let expected = own.or_else(below).unwrap_or(initial);
        assert_eq!(*raft.configuration(), expected, "the configuration of {id}");
    }

    /// Checks that every committed configuration is a valid successor of the previous one.
    pub(super) fn check_changes(&self) {
        let mut before = self.initial.clone();
        for configuration in self.committed.values().filter_map(Entry::configuration) {
            if before.is_joint() {
                assert_eq!(configuration, before.leave_joint().unwrap(), "after {before}");
            } else if configuration.is_joint() {
                assert_eq!(configuration.outgoing(), before.incoming(), "after {before}");
            } else {
                let (old, new) = (before.incoming(), configuration.incoming());
                let gone = old.iter().filter(|node| !new.contains(*node)).count();
                let come = new.iter().filter(|node| !old.contains(*node)).count();
                assert!(gone + come <= 1, "{before} is followed by {configuration}");
            }
            before = configuration;
        }
    }

    /// Returns every configuration that is in effect on some node, or was when the node stopped.
    pub(super) fn configurations(&self) -> Vec<Configuration> {
        self.configurations_but(&[])
    }

    /// Like `configurations`, but omits uncommitted configurations that only the nodes in `gone`
    /// have.
    pub(super) fn configurations_but(&self, gone: &[NodeId]) -> Vec<Configuration> {
        let mut all = vec![self.initial.clone()];
        for node in self.cluster.nodes.values().filter(|node| !gone.contains(&node.id)) {
            match &node.raft {
                Some(raft) => {
                    all.push(raft.configuration().clone());
                    all.push(raft.log().configuration_at(raft.commit()).clone());
                }
                None => all.push(node.disk.log().configuration().clone()),
            }
        }
        let newest = self.committed.values().rev().find_map(Entry::configuration);
        if let Some(newest) = newest {
            all.push(newest);
            all.swap_remove(0); // long gone
        }
        all.retain(|configuration| !configuration.incoming().is_empty());
        all
    }

    pub(super) fn change_members(&mut self) {
        let ids = self.cluster.ids();
        let leads = |id: &NodeId| self.cluster.raft(*id).is_some_and(|r| r.role() == Role::Leader);
        let Some(id) = ids.iter().copied().find(leads) else { return };
        let count = [1, 1, 1, 1, 2, 3][self.random.below(6)];
        let change = match self.random.below(8) {
            0 => Reconfiguration::Leave,
            kind => {
                let changes = (0..count).map(|_| {
                    let node = ids[self.random.below(ids.len())];
                    match self.random.below(3) {
                        0 => Change::AddVoter(node),
                        1 => Change::AddLearner(node),
                        _ => Change::Remove(node),
                    }
                });
                let changes = changes.collect();
                let transition = match kind {
                    1 => Transition::JointUntilLeft,
                    2 => Transition::Joint,
                    _ => Transition::Auto,
                };
                Reconfiguration::Change { changes, transition }
            }
        };
        // The leader cannot detect lost disks immediately, so skip changes that would leave no
        // quorum.
        let (raft, counting) = (self.cluster.raft(id).unwrap(), self.counting());
        let enough = |own: &Configuration| own.has_quorum(|node| counting.contains(&node));
        if !raft.configuration().after(&change).is_ok_and(|after| enough(&after)) {
            return;
        }
        let before = self.cluster.raft(id).map(|raft| raft.log().configuration_index());
        self.step(id, Event::Reconfigure { change, only_if_ready: true });
        let after = self.cluster.raft(id).map(|raft| raft.log().configuration_index());
        self.changes += usize::from(before != after);
    }

    /// Erases a node's disk, if the other nodes whose votes count still form a majority.
    pub(super) fn wipe(&mut self, id: NodeId) {
        let left: Vec<NodeId> = self.counting().into_iter().filter(|other| *other != id).collect();
        let enough = |own: &Configuration| own.has_quorum(|node| left.contains(&node));
        if !self.configurations().iter().all(enough) {
            return;
        }
        // If all initial voters are blank, they bootstrap a different shard. Real nodes detect this
        // by the cluster identity. Here, one initial voter keeps its disk until others have data.
        let is_blank = |node: NodeId| {
            let disk = &self.cluster.node(node).disk;
            node == id || (disk.hard_state.term == Term(0) && disk.last() == LogIndex(0))
        };
        if self.initial.voters().iter().all(is_blank) {
            return;
        }
        self.crash(id);
        self.tell(|| format!("{id} LOSES ITS DISK"));
        self.wipes += 1;
        self.cluster.wipe(id);
    }
}
