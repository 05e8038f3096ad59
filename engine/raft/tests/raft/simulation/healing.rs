//! The end of a run, where the faults stop and the cluster must serve requests.

use coracle_base::{LogIndex, NodeId};
use coracle_raft::membership::Reconfiguration;
use coracle_raft::{Event, Message, Role, VotingStatus};

use super::Run;
use crate::cluster::Envelope;
use crate::render;

const ROUNDS_TO_HEAL: usize = 400;

/// Maximum number of deliveries before another node dies.
const STEPS_TO_DEATH: usize = 200;

impl Run {
    /// Ends all faults, except that some nodes may never return. The others must elect a leader,
    /// accept a proposal, answer a read and agree.
    pub(super) fn heal(&mut self) {
        self.tell(|| "HEALED".to_owned());
        self.side.clear();
        self.faults.loss = 0;
        self.faults.repeat = 0;
        self.faults.short_reign = 0;
        if self.random.percent(50) {
            self.bury();
        }
        self.cluster.network.append(&mut self.behind);
        for id in self.cluster.ids() {
            if self.cluster.raft(id).is_none() && !self.dead.contains(&id) {
                self.restart(id);
            }
        }
        self.serve();
    }

    /// Runs until the remaining nodes have elected a leader, accepted a proposal, answered a read
    /// and agreed.
    fn serve(&mut self) {
        let mut goal = None;
        for _ in 0..ROUNDS_TO_HEAL {
            self.settle();
            let leader = self.cluster.nodes.values().find_map(|node| {
                let raft = node.raft.as_ref()?;
                (raft.role() == Role::Leader).then_some((raft.term(), node.id))
            });
            if let Some((_, leader)) = leader
                && let raft = self.cluster.raft(leader).unwrap()
                && raft.configuration().is_joint()
                && !raft.configuration().auto_leave()
            {
                let change = Reconfiguration::Leave;
                self.step(leader, Event::Reconfigure { change, only_if_ready: true });
            }
            // Propose again in each new term, because a deposed leader's proposal may be lost.
            if let Some((term, leader)) = leader
                && goal.is_none_or(|(of, _)| of != term)
            {
                self.propose(leader);
                goal = Some((term, self.cluster.raft(leader).unwrap().last_index()));
                self.read(leader);
            }
            if goal.is_some_and(|(_, goal)| self.agree(goal)) {
                return;
            }
            for id in self.cluster.ids() {
                self.tick(id, 12);
            }
        }
        let rafts = self.cluster.nodes.values().filter_map(|node| node.raft.as_ref());
        let states = rafts.map(render::status);
        panic!("not at rest after healing:\n{}", states.collect::<Vec<_>>().join("\n"));
    }

    /// Erases one node's disk. While that node recovers, a second node dies at a random moment at
    /// which the cluster can tolerate the loss.
    pub(super) fn lose_two(&mut self) {
        for id in std::mem::take(&mut self.dead) {
            self.restart(id);
        }
        let ids = self.cluster.ids();
        let id = ids[self.random.below(ids.len())];
        self.wipe(id);
        if self.cluster.raft(id).is_none() {
            self.restart(id);
        }
        self.death_in = Some(self.random.below(STEPS_TO_DEATH));
        self.serve();
    }

    /// A leader transfers leadership, its successor crashes before storing its vote, and a voter
    /// loses its disk. The same successor is then asked to campaign again and receives the replies
    /// to its first campaign. Meanwhile the other nodes receive nothing from it and, for a while,
    /// nothing from each other.
    pub(super) fn hand_over_twice(&mut self) {
        for id in std::mem::take(&mut self.dead) {
            self.restart(id);
        }
        let ids = self.cluster.ids();
        let Some(leader) = self.leader() else { return };
        let mut others: Vec<NodeId> = ids.iter().copied().filter(|id| *id != leader).collect();
        if others.len() < 2 {
            return;
        }
        let to = others.swap_remove(self.random.below(others.len()));
        let voter = others[self.random.below(others.len())];
        self.hand_over(to);
        self.pass_on(|envelope| (envelope.from, envelope.to) == (to, voter));
        self.cluster.network.retain(|sent| sent.from != to);
        self.crash(to);
        self.restart(to);
        self.work(|envelope| envelope.to != to);
        let late = |envelope: &Envelope| envelope.to == to;
        let (late, others) = std::mem::take(&mut self.cluster.network).into_iter().partition(late);
        self.cluster.network = others;
        self.wipe(voter);
        if self.cluster.raft(voter).is_none() {
            self.restart(voter);
        }
        // Wait for the leader to abandon the transfer, dropping the requests to campaign that it
        // repeats until then.
        for _ in 0..40 {
            self.cluster.network.retain(|sent| !matches!(sent.message, Message::TimeoutNow(_)));
            self.work(|_| true);
            ids.iter().for_each(|id| self.tick(*id, 12));
        }
        self.serve();
        self.hand_over(to);
        self.cluster.network = late;
        for round in 0..200 {
            self.work(|envelope| envelope.to == to);
            for id in ids.iter().filter(|id| **id != to) {
                self.tick(*id, if round == 0 { 1000 } else { 12 });
            }
            self.work(|envelope| envelope.from != to);
        }
        self.serve();
    }

    fn leader(&self) -> Option<NodeId> {
        let leads =
            |id: &NodeId| self.cluster.raft(*id).is_some_and(|raft| raft.role() == Role::Leader);
        self.cluster.ids().into_iter().find(leads)
    }

    /// Makes the leader, if there is one, ask `to` to campaign.
    fn hand_over(&mut self, to: NodeId) {
        let Some(leader) = self.leader() else { return };
        self.proposals += 1;
        let name = self.proposals * 16 + leader.0;
        self.transfers.insert(name);
        self.step(leader, Event::TransferLeadership { id: name, to: Some(to) });
        self.pass_on(|envelope| envelope.to == to);
    }

    /// Completes pending writes and delivers the messages that `arrives` selects.
    fn work(&mut self, arrives: impl Fn(&Envelope) -> bool) {
        for id in self.cluster.ids() {
            self.write(id);
        }
        while !self.reports.is_empty() {
            self.report(0);
        }
        self.pass_on(arrives);
    }

    /// Delivers the messages that `arrives` selects and leaves the others in flight.
    fn pass_on(&mut self, arrives: impl Fn(&Envelope) -> bool) {
        let (now, later): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.cluster.network).into_iter().partition(arrives);
        self.cluster.network = later;
        for Envelope { from, to, message } in now {
            self.step(to, Event::Message { from, message });
        }
    }

    fn agree(&self, goal: LogIndex) -> bool {
        let rafts = self.cluster.nodes.values().filter_map(|node| node.raft.as_ref());
        let leaders = rafts.filter(|raft| raft.role() == Role::Leader);
        let Some(leader) = leaders.max_by_key(|raft| raft.term()) else { return false };
        let configuration = leader.configuration();
        self.reads.is_empty()
            && self.transfers.is_empty()
            && leader.is_configuration_committed()
            && !configuration.is_joint()
            && configuration.members().iter().filter(|id| !self.dead.contains(id)).all(|id| {
                let raft = self.cluster.raft(id).unwrap();
                let member = raft.voting_status() == Some(VotingStatus::Member);
                member && raft.commit() >= goal && raft.commit() == raft.last_index()
            })
    }

    /// Delivers messages and completes writes until nothing is in flight.
    fn settle(&mut self) {
        loop {
            match self.death_in {
                Some(0) => {
                    self.death_in = None;
                    self.bury();
                }
                Some(steps) => self.death_in = Some(steps - 1),
                None => {}
            }
            for id in self.cluster.ids() {
                self.write(id);
                self.fetch(id, true);
                self.pull(id);
            }
            if !self.reports.is_empty() {
                self.report(0);
            } else if !self.cluster.network.is_empty() {
                let envelope = self.cluster.network.remove(0);
                let (from, message) = (envelope.from, envelope.message);
                self.step(envelope.to, Event::Message { from, message });
            } else if self.cluster.nodes.values().all(|node| node.writes.is_empty()) {
                return;
            }
        }
    }
}
