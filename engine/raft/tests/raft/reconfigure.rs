//! Tests of membership changes in small, scripted clusters.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{LogIndex, NodeId, Term};
use coracle_raft::membership::{Change, Configuration, Reconfiguration, Transition};
use coracle_raft::{
    AppendOutcome, AppendReply, Config, EntryKind, Event, HardState, Membership, Message, Raft,
    RaftLog, Readiness, Ready, ReconfigureRefusal, Reconfigured, Role, TransferOutcome,
    TransferRefusal, VoteReply, VotingStatus,
};

use crate::cluster::{Cluster, Envelope};
use crate::support::{accepted, config, heartbeat_reply, pre_vote_reply, start_empty, vote_reply};

const OWN: NodeId = NodeId(1);

/// A small cluster whose first few nodes are voters. The others join with blank disks.
struct World {
    cluster: Cluster,
    /// Nodes that are partitioned from the rest.
    cut: Vec<u64>,
}

impl World {
    fn new(nodes: u64, voters: u64) -> Self {
        let cluster = Cluster::with_spares(voters, nodes - voters, 7, |_| {});
        let mut world = Self { cluster, cut: Vec::new() };
        world.elect(1);
        world
    }

    /// Returns three voters and node 4 as a learner that has caught up.
    fn with_learner() -> Self {
        let mut world = Self::new(4, 3);
        world.change(1, auto(&[learner(4)]));
        world.pass(600);
        world
    }

    fn raft(&self, id: u64) -> &Raft {
        self.cluster.raft(NodeId(id)).unwrap()
    }

    fn tick(&mut self, id: u64, ms: u64) {
        let now = self.cluster.node(NodeId(id)).now + Duration::from_millis(ms);
        self.cluster.step(NodeId(id), Event::Tick { now });
    }

    /// Advances time on all running nodes and delivers all messages in flight.
    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 50 {
            for id in self.cluster.ids() {
                self.tick(id.0, 50);
            }
            self.settle();
        }
    }

    fn elect(&mut self, id: u64) {
        for _ in 0..40 {
            self.tick(id, 100);
            self.settle();
            if self.raft(id).role() == Role::Leader {
                return;
            }
        }
        panic!("{id} is not elected");
    }

    fn write(&mut self, id: NodeId) -> bool {
        let Some(write) = self.cluster.write_one(id) else { return false };
        for (to, message) in write.after_durable {
            self.cluster.network.push(Envelope { from: id, to, message });
        }
        if let Some(mark) = write.mark {
            self.cluster.step(id, Event::Durable(mark));
        }
        true
    }

    fn settle(&mut self) {
        loop {
            let ids = self.cluster.ids();
            let wrote = ids.iter().filter(|id| self.write(**id)).count();
            if let Some(event) = ids
                .iter()
                .find_map(|id| self.cluster.finish_pull(*id, false).map(|event| (*id, event)))
            {
                self.cluster.step(event.0, event.1);
            }
            let network = std::mem::take(&mut self.cluster.network);
            if network.is_empty() && wrote == 0 {
                return;
            }
            for Envelope { from, to, message } in network {
                let cut = self.cut.contains(&from.0) != self.cut.contains(&to.0);
                if !cut && self.cluster.nodes.contains_key(&to) {
                    self.cluster.step(to, Event::Message { from, message });
                }
            }
        }
    }

    fn propose(&mut self, id: u64) {
        let payloads = vec![Bytes::from_static(b"x")];
        self.cluster.step(NodeId(id), Event::Propose { payloads });
    }

    fn ask(
        &mut self,
        id: u64,
        change: Reconfiguration,
        only_if_ready: bool,
    ) -> Result<Reconfigured, ReconfigureRefusal> {
        let event = Event::Reconfigure { change, only_if_ready };
        self.cluster.step(NodeId(id), event).reconfigured.unwrap()
    }

    /// Requests a change and lets the cluster settle.
    fn change(&mut self, id: u64, change: Reconfiguration) {
        self.ask(id, change, false).unwrap();
        self.settle();
    }

    fn says(&self, id: u64) -> String {
        self.raft(id).configuration().to_string()
    }
}

fn auto(changes: &[Change]) -> Reconfiguration {
    Reconfiguration::Change { changes: changes.to_vec(), transition: Transition::Auto }
}

fn voter(id: u64) -> Change {
    Change::AddVoter(NodeId(id))
}

fn learner(id: u64) -> Change {
    Change::AddLearner(NodeId(id))
}

fn remove(id: u64) -> Change {
    Change::Remove(NodeId(id))
}

#[test]
fn a_node_joins_as_a_learner_and_is_promoted_when_it_is_ready() {
    let mut world = World::new(4, 3);
    world.propose(1);
    world.settle();
    assert_eq!(world.raft(4).voting_status(), None, "it has not received any message");
    assert!(!world.cluster.node(NodeId(4)).disk.written);
    let promote = auto(&[voter(4)]);
    let refusal = |readiness| ReconfigureRefusal::NotReady { node: NodeId(4), readiness };
    assert_eq!(world.ask(1, promote.clone(), true), Err(refusal(Readiness::Stranger)));
    world.ask(1, auto(&[learner(4)]), true).unwrap();
    assert_ne!(world.raft(1).readiness(NodeId(4)), Readiness::Ready);
    world.settle();
    world.pass(600);
    assert_eq!(world.raft(4).voting_status(), Some(VotingStatus::Member), "readmitted");
    assert_eq!(world.says(4), "voters=(1 2 3) learners=(4)");
    let follower = world.raft(1).followers().find(|known| known.id == NodeId(4)).unwrap();
    assert_eq!(follower.membership, Membership::Learner);
    world.ask(1, promote, true).unwrap();
    world.settle();
    assert_eq!(world.raft(1).configuration().to_string(), "voters=(1 2 3 4)");
    assert!(world.raft(1).is_configuration_committed());
    // The new voter counts towards the quorum: nodes 1, 3 and 4 commit while node 2 is cut off.
    world.cut = vec![2];
    world.propose(1);
    world.settle();
    assert_eq!(world.raft(1).commit(), world.raft(1).last_index());
}

/// A learner that acknowledges everything still counts towards neither commit nor vote majorities.
#[test]
fn learners_do_not_count_and_never_campaign() {
    let mut world = World::with_learner();
    world.cut = vec![2, 3];
    let before = world.raft(1).commit();
    world.propose(1);
    world.settle();
    assert_eq!(world.raft(4).last_index(), world.raft(1).last_index());
    assert_eq!(world.raft(1).commit(), before, "1 and a learner are no majority of three");
    world.cut = vec![1, 2, 3];
    for _ in 0..50 {
        world.tick(4, 200);
        assert_eq!(world.raft(4).role(), Role::Follower);
    }
    assert_eq!(world.raft(4).leader(), None);
}

/// Otherwise, two successive leaders could each make a single-voter change and end up with disjoint
/// majorities. This is the membership bug reported on the raft-dev list in 2015.
#[test]
fn no_change_before_the_leader_has_committed_in_its_term() {
    let mut world = World::new(5, 4);
    world.cut = vec![1];
    let before = world.raft(2).term();
    world.pass(600);
    world.cut.clear();
    let ids = [2, 3, 4];
    for _ in 0..60 {
        ids.iter().for_each(|id| world.tick(*id, 50));
        // Votes and entries of the new term reach disks, but no acknowledgement arrives.
        for _ in 0..6 {
            world.cluster.ids().into_iter().for_each(|id| while world.write(id) {});
            for Envelope { from, to, message } in std::mem::take(&mut world.cluster.network) {
                if !matches!(message, Message::AppendReply(_)) && from != OWN && to != OWN {
                    world.cluster.step(to, Event::Message { from, message });
                }
            }
        }
        if ids.iter().any(|id| world.raft(*id).role() == Role::Leader) {
            break;
        }
    }
    let leader = *ids.iter().find(|id| world.raft(**id).role() == Role::Leader).unwrap();
    assert!(world.raft(leader).term() > before);
    let refused = world.ask(leader, auto(&[remove(leader % 3 + 2)]), false);
    assert_eq!(refused, Err(ReconfigureRefusal::TermNotCommitted));
    world.settle();
    world.pass(600);
    let leader = world.cluster.ids().into_iter().find(|id| world.raft(id.0).role() == Role::Leader);
    world.ask(leader.unwrap().0, auto(&[learner(5)]), false).unwrap();
}

#[test]
fn one_change_at_a_time() {
    let mut world = World::new(5, 3);
    let first = world.ask(1, auto(&[learner(4)]), false).unwrap();
    let second = world.ask(1, auto(&[learner(5)]), false);
    assert_eq!(second, Err(ReconfigureRefusal::UnderWay { index: first.index }));
    let follower = world.ask(2, auto(&[learner(5)]), false);
    assert_eq!(follower, Err(ReconfigureRefusal::NotLeader { leader: Some(OWN) }));
    world.settle();
    let until_left = Transition::JointUntilLeft;
    let joint = Reconfiguration::Change { changes: vec![remove(3)], transition: until_left };
    world.change(1, joint);
    assert_eq!(world.says(2), "voters=(1 2)&&(1 2 3) learners=(4)");
    let third = world.ask(1, auto(&[learner(5)]), false);
    assert_matches!(third, Err(ReconfigureRefusal::Change(_)));
    world.change(1, Reconfiguration::Leave);
    assert_eq!(world.says(2), "voters=(1 2) learners=(4)");
}

/// Counts the reconfiguration entries in a replica's log.
fn changes(raft: &Raft) -> usize {
    let entries = raft.entries(LogIndex(1), raft.last_index());
    entries.filter(|entry| entry.kind == EntryKind::Reconfiguration).count()
}

#[test]
fn a_joint_configuration_is_left_once_by_whoever_leads() {
    let mut world = World::new(5, 3);
    world.ask(1, auto(&[remove(2), remove(3)]), false).unwrap();
    assert_eq!(world.says(1), "voters=(1)&&(1 2 3) autoleave");
    world.settle();
    world.pass(400);
    assert_eq!((world.says(1).as_str(), changes(world.raft(1))), ("voters=(1)", 2));

    // The leader crashes once a majority of both the old and the new voters have the joint entry.
    let mut world = World::new(5, 3);
    world.ask(1, auto(&[remove(3), remove(1)]), false).unwrap();
    for id in [1, 2, 3] {
        world.write(NodeId(id));
    }
    for Envelope { from, to, message } in std::mem::take(&mut world.cluster.network) {
        world.cluster.step(to, Event::Message { from, message });
    }
    world.cluster.network.clear();
    for id in [2, 3] {
        while world.write(NodeId(id)) {}
    }
    world.cluster.network.clear();
    world.cluster.crash(OWN);
    assert_eq!(world.says(2), "voters=(2)&&(1 2 3) autoleave");
    for _ in 0..100 {
        for id in [2, 3] {
            world.tick(id, 50);
        }
        world.settle();
    }
    assert_eq!((world.says(2).as_str(), changes(world.raft(2))), ("voters=(2)", 2));
    assert!(world.raft(2).is_configuration_committed());
    assert_eq!(world.raft(2).role(), Role::Leader);
}

/// The node is the only voter in both halves of the joint configuration, so it must win an election
/// without waiting for replies.
#[test]
fn the_only_voter_of_a_joint_configuration_is_elected() {
    let mut world = World::new(2, 1);
    world.cut = vec![2];
    let changes = vec![learner(2)];
    world.ask(1, Reconfiguration::Change { changes, transition: Transition::Joint }, true).unwrap();
    while world.cluster.write_one(OWN).is_some() {}
    world.cluster.crash(OWN);
    world.cluster.restart(OWN);
    assert_eq!(world.says(1), "voters=(1)&&(1) learners=(2) autoleave");
    world.pass(3000);
    assert_eq!(world.says(1), "voters=(1) learners=(2)");
    assert_eq!(world.raft(1).role(), Role::Leader);
}

#[test]
fn a_change_that_is_cut_off_is_undone() {
    let mut world = World::new(4, 3);
    world.cut = vec![1];
    world.ask(1, auto(&[remove(3)]), false).unwrap();
    world.settle();
    assert_eq!(world.says(1), "voters=(1 2)", "in force when appended");
    world.tick(3, 600); // its leader contact expires
    world.elect(2);
    world.propose(2);
    world.settle();
    world.cut.clear();
    world.pass(600);
    assert_eq!(world.says(1), "voters=(1 2 3)", "and not any more");
    let members: Vec<u64> = world.raft(1).configuration().members().iter().map(|id| id.0).collect();
    assert_eq!(members, [1, 2, 3]);
    assert_eq!(world.raft(1).commit(), world.raft(2).commit());
}

#[test]
fn a_removed_leader_does_not_count_itself_and_steps_down_when_it_is_committed() {
    let mut world = World::new(3, 3);
    world.cut = vec![3];
    world.ask(1, auto(&[remove(1)]), false).unwrap();
    world.settle();
    // Nodes 1 and 2 have the entry, but only node 2 counts among the new voters, 2 and 3.
    assert_eq!(
        (world.raft(1).role(), world.raft(1).is_configuration_committed()),
        (Role::Leader, false)
    );
    world.cut.clear();
    world.pass(500);
    assert!(world.raft(1).is_configuration_committed());
    assert_eq!(world.raft(1).role(), Role::Follower);
    for _ in 0..50 {
        world.tick(1, 200);
        world.settle();
        assert_eq!(world.raft(1).role(), Role::Follower, "it knows that it is removed");
    }
    world.pass(2000);
    assert!([2, 3].iter().any(|id| world.raft(*id).role() == Role::Leader));
}

/// A removed leader transfers leadership, so its successor need not wait for an election timeout.
#[test]
fn a_removed_leader_hands_over_when_it_is_committed() {
    let mut world = World::new(3, 3);
    let now = |world: &World| [2, 3].map(|id| world.cluster.node(NodeId(id)).now);
    let before = now(&world);
    world.change(1, auto(&[remove(1)]));
    assert_eq!(now(&world), before, "no time has passed for them");
    assert_eq!(world.raft(1).role(), Role::Follower);
    let leads = |id: &u64| world.raft(*id).role() == Role::Leader;
    assert_eq!([2, 3].iter().filter(|id| leads(id)).count(), 1);
    assert!(world.raft(2).is_configuration_committed() && world.raft(3).leader().is_some());
}

fn transfer(world: &mut World, to: Option<u64>) -> Vec<(u64, TransferOutcome)> {
    let event = Event::TransferLeadership { id: 7, to: to.map(NodeId) };
    world.cluster.step(OWN, event).transfers.clone()
}

fn not_a_voter(node: u64) -> Vec<(u64, TransferOutcome)> {
    let node = NodeId(node);
    vec![(7, TransferOutcome::Refused(TransferRefusal::NotAVoter { node }))]
}

#[test]
fn leadership_goes_to_voters_only() {
    let mut world = World::with_learner();
    assert_eq!(world.raft(1).readiness(NodeId(4)), Readiness::Ready);
    assert_eq!(transfer(&mut world, Some(4)), not_a_voter(4));
    // A voter that is being removed is still replicated to, but cannot be a transfer target.
    world.cut = vec![3];
    world.change(1, auto(&[remove(3)]));
    assert!(world.raft(1).followers().any(|known| known.id == NodeId(3)));
    assert_eq!(transfer(&mut world, Some(3)), not_a_voter(3));
    world.cut.clear();
    assert_eq!(transfer(&mut world, None), []);
    world.settle();
    assert_eq!(world.raft(2).role(), Role::Leader, "the only other voter");

    // A new voter can lead as soon as its configuration is in effect.
    let mut world = World::with_learner();
    world.change(1, auto(&[voter(4)]));
    assert_eq!(transfer(&mut world, Some(4)), []);
    world.settle();
    assert_eq!(world.raft(4).role(), Role::Leader);
}

#[test]
fn a_transfer_to_a_voter_that_becomes_none_is_given_up() {
    let mut world = World::new(3, 3);
    // Node 3 lacks a committed entry, so the transfer to it waits. The leader still accepts a
    // membership change in the meantime.
    world.cut = vec![3];
    world.propose(1);
    world.settle();
    assert_eq!(transfer(&mut world, Some(3)), []);
    assert_eq!(world.raft(1).transferring_to(), Some(NodeId(3)));
    let event = Event::Reconfigure { change: auto(&[learner(3)]), only_if_ready: false };
    let ready = world.cluster.step(OWN, event);
    assert!(matches!(ready.reconfigured, Some(Ok(_))));
    assert_eq!(ready.transfers, not_a_voter(3));
    assert_eq!(world.raft(1).transferring_to(), None);
    assert!(!world.raft(1).holds_clients());
}

#[test]
fn no_change_is_taken_while_proposals_are_held() {
    let mut world = World::new(3, 3);
    world.cut = vec![3];
    world.cluster.step(OWN, Event::Propose { payloads: vec![Bytes::from_static(b"x")] });
    assert_eq!(transfer(&mut world, Some(3)), []);
    assert!(world.raft(1).holds_clients(), "3 has what is committed, and lacks an entry");
    let refused = world.ask(1, auto(&[remove(2)]), false);
    assert_eq!(refused, Err(ReconfigureRefusal::Transferring { to: NodeId(3) }));
}

/// Of two up-to-date voters, the transfer goes to the one that stays in the new configuration, even
/// if the outgoing voter has the higher priority.
#[test]
fn while_joint_leadership_goes_to_an_incoming_voter() {
    let mut world = World::new(4, 3);
    for (id, priority) in [(2, -1), (3, 0)] {
        world.cluster.restart_with(NodeId(id), |config| config.priority = priority);
    }
    world.pass(600);
    let changes = vec![remove(3)];
    let transition = Transition::JointUntilLeft;
    world.change(1, Reconfiguration::Change { changes, transition });
    world.pass(300);
    assert_eq!(world.says(1), "voters=(1 2)&&(1 2 3)");
    assert_eq!(transfer(&mut world, None), []);
    assert_eq!(world.raft(1).transferring_to(), Some(NodeId(2)));
}

/// The remaining voter lacks the removal entry and cannot be elected, so the removed leader must
/// campaign (Raft thesis, 4.2.2).
#[test]
fn a_removed_leader_campaigns_while_its_removal_is_not_committed() {
    let mut world = World::new(2, 2);
    world.cut = vec![2];
    world.ask(1, auto(&[remove(1)]), false).unwrap();
    world.settle();
    world.cluster.crash(OWN);
    world.cut.clear();
    world.cluster.restart(OWN);
    assert_eq!(world.says(1), "voters=(2)");
    world.pass(5000);
    assert_eq!((world.says(2).as_str(), world.raft(2).role()), ("voters=(2)", Role::Leader));
    assert!(world.raft(2).is_configuration_committed());
}

#[test]
fn a_removed_follower_is_told_and_disturbs_nobody() {
    let mut world = World::new(3, 3);
    world.change(1, auto(&[remove(3)]));
    world.pass(300);
    assert_eq!(world.says(3), "voters=(1 2)");
    assert!(world.raft(3).is_configuration_committed(), "it knows");
    assert!(world.raft(1).followers().all(|known| known.id != NodeId(3)), "nothing more is sent");
    let term = world.raft(1).term();
    world.pass(5000);
    assert_eq!((world.raft(1).term(), world.raft(1).role()), (term, Role::Leader));
    assert_eq!(world.raft(3).role(), Role::Follower);

    // A removed node that was cut off campaigns without effect.
    let mut world = World::new(3, 3);
    world.cut = vec![3];
    world.change(1, auto(&[remove(3)]));
    world.pass(3000);
    world.cut.clear();
    let term = world.raft(1).term();
    world.pass(3000);
    assert_eq!((world.raft(1).term(), world.raft(1).role()), (term, Role::Leader));
}

/// Node 2 missed the promotion of node 4 to voter. Once node 1 is gone, node 2 must still vote for
/// node 3 or 4.
#[test]
fn a_voter_answers_those_it_does_not_know_yet() {
    let mut world = World::with_learner();
    world.cut = vec![2];
    world.change(1, auto(&[voter(4)]));
    assert!(world.raft(1).is_configuration_committed());
    world.cluster.crash(OWN);
    world.cluster.crash(NodeId(3));
    world.cut.clear();
    assert_eq!(world.says(2), "voters=(1 2 3) learners=(4)");
    // Let node 2's contact with the old leader expire, so that it answers vote requests.
    world.tick(2, 600);
    world.cluster.restart(NodeId(3));
    for _ in 0..100 {
        for id in [2, 4] {
            world.tick(id, 50);
        }
        world.settle();
    }
    let leads = |id: u64| world.raft(id).role() == Role::Leader;
    assert!(leads(4) || leads(3), "with the vote of 2");
    assert_eq!(world.says(2), "voters=(1 2 3 4)");
}

/// A node that was removed and lost its disk may have voted before, so it counts towards quorums
/// only after the leader has readmitted it.
#[test]
fn a_node_that_comes_again_with_a_blank_disk_counts_when_it_is_readmitted() {
    let mut world = World::new(4, 4);
    world.change(1, auto(&[remove(4)]));
    world.pass(300);
    world.cluster.wipe(NodeId(4));
    world.cluster.restart(NodeId(4));
    world.change(1, auto(&[learner(4)]));
    assert!(matches!(world.raft(4).voting_status(), Some(VotingStatus::Returning(_))));
    world.pass(600);
    assert_eq!(world.raft(4).voting_status(), Some(VotingStatus::Member));
    assert_eq!(world.raft(1).readiness(NodeId(4)), Readiness::Ready);
}

/// If the learner were promoted and then lost power, it would restart without the vote that the
/// shard needs.
#[test]
fn a_learner_is_ready_only_once_its_readmission_is_stored() {
    let (mut world, two) = (World::new(2, 1), NodeId(2));
    world.change(1, auto(&[learner(2)]));
    // The learner's disk stalls before it hears of the commit.
    for _ in 0..8 {
        world.tick(1, 100);
        while !world.cluster.network.is_empty() {
            let Envelope { from, to, message } = world.cluster.network.remove(0);
            world.cluster.step(to, Event::Message { from, message });
        }
    }
    assert_eq!(world.raft(2).voting_status(), Some(VotingStatus::Member));
    assert_eq!(world.raft(1).readiness(two), Readiness::Catching);
    world.settle();
    assert_eq!(world.raft(1).readiness(two), Readiness::Ready);
}

/// Node 3 lost its disk, and acknowledges the last entry before it learns that it counts towards
/// quorums again. Node 2 is gone and there are no further writes. The leader must ask node 3 for a
/// new acknowledgement, or that entry is never committed.
#[test]
fn what_was_acknowledged_before_a_readmission_needs_no_other_entry_to_be_committed() {
    let mut now = Duration::from_secs(10);
    let mut raft = start_empty(config());
    let mut ready = Ready::default();
    raft.step(Event::Tick { now }, &mut ready);

    // Elect node 1. Its own vote arrives as a message, as it would once the vote is durable.
    let votes = [(2, pre_vote_reply(1, true)), (1, vote_reply(1, true)), (2, vote_reply(1, true))];
    for (from, message) in votes {
        raft.step(Event::Message { from: NodeId(from), message }, &mut ready);
    }
    let own = ready.write_mark.take().unwrap();
    raft.step(Event::Durable(own), &mut ready);
    assert_eq!(raft.role(), Role::Leader);
    let accepted = |matched: LogIndex, status| {
        let outcome = AppendOutcome::Accepted { matched };
        Message::AppendReply(AppendReply::new(Term(1), outcome, status))
    };
    let returning = VotingStatus::Returning(9);
    let mut hear = |raft: &mut Raft, from, message| {
        raft.step(Event::Message { from: NodeId(from), message }, &mut ready);
        if let Some(mark) = ready.write_mark.take() {
            raft.step(Event::Durable(mark), &mut ready);
        }
        std::mem::take(&mut ready)
    };
    hear(&mut raft, 2, accepted(LogIndex(1), VotingStatus::Member));
    // Build a log of three entries: the no-op, the entry that readmits node 3, and a proposal.
    hear(&mut raft, 3, accepted(LogIndex(1), returning));
    hear(&mut raft, 2, accepted(LogIndex(2), VotingStatus::Member));
    assert_eq!((raft.last_index(), raft.commit()), (LogIndex(2), LogIndex(2)));
    let mut ready = Ready::default();
    raft.step(Event::Propose { payloads: vec![Bytes::from_static(b"x")] }, &mut ready);
    raft.step(Event::Durable(ready.write_mark.take().unwrap()), &mut ready);
    let mut asked = false;
    let mut message = accepted(LogIndex(3), returning);
    for _ in 0..20 {
        let mut ready = Ready::default();
        raft.step(Event::Message { from: NodeId(3), message }, &mut ready);
        assert_eq!(raft.commit(), LogIndex(2), "3 did not count when it said that");
        let to_3 =
            |(to, m): &(NodeId, Message)| *to == NodeId(3) && matches!(m, Message::Append(_));
        asked = ready.messages.iter().any(to_3);
        if asked {
            break;
        }
        now += Duration::from_millis(60);
        raft.step(Event::Tick { now }, &mut ready);
        message = heartbeat_reply(1, 0);
    }
    assert!(asked, "3 has all entries, but nothing that it said counts");
    let message = accepted(LogIndex(3), VotingStatus::Member);
    raft.step(Event::Message { from: NodeId(3), message }, &mut ready);
    assert_eq!(raft.commit(), LogIndex(3));
}

#[test]
fn a_change_that_would_leave_no_majority_is_refused() {
    let mut world = World::new(3, 3);
    world.cut = vec![3];
    world.pass(450);
    world.cut = vec![3];
    for _ in 0..2 {
        world.pass(300);
    }
    let refused = world.ask(1, auto(&[remove(2)]), true);
    assert_eq!(refused, Err(ReconfigureRefusal::NoQuorum), "3 has fallen silent");
    world.ask(1, auto(&[remove(3)]), true).unwrap();
}

/// Cuts off node 3, adds 4 as a learner, and snapshots and compacts node 1's log. Also returns the
/// snapshot's index.
fn snapshot_that_3_lacks() -> (World, LogIndex) {
    let mut world = World::new(4, 3);
    world.cut = vec![3];
    world.change(1, auto(&[learner(4)]));
    world.pass(600);
    let event = world.cluster.take_snapshot(OWN).unwrap();
    world.cluster.step(OWN, event);
    let index = world.raft(1).snapshot().unwrap().0;
    world.cluster.compact(OWN, index);
    (world, index)
}

#[test]
fn a_snapshot_brings_the_configuration_of_its_index() {
    let (mut world, index) = snapshot_that_3_lacks();
    world.change(1, auto(&[learner(5)]));
    assert_eq!(world.says(3), "voters=(1 2 3)");
    world.cut.clear();
    world.pass(600);
    assert!(world.raft(3).log().base_index() >= index, "it was given the snapshot");
    assert_eq!(world.says(3), "voters=(1 2 3) learners=(4 5)");
    let before = world.raft(3).log().configuration_at(index);
    assert_eq!(before.to_string(), "voters=(1 2 3) learners=(4)");
    // The configuration survives a restart.
    world.cluster.crash(NodeId(3));
    world.cluster.restart(NodeId(3));
    assert_eq!(world.says(3), "voters=(1 2 3) learners=(4 5)");
    // Without any later change, the snapshot alone provides the configuration.
    let (mut world, _) = snapshot_that_3_lacks();
    world.cut.clear();
    world.pass(600);
    assert_eq!(world.says(3), "voters=(1 2 3) learners=(4)");
}

#[test]
fn votes_of_learners_do_not_elect() {
    let parts = coracle_raft::membership::Parts {
        incoming: [1, 2, 3].map(NodeId).into_iter().collect(),
        learners: [4].map(NodeId).into_iter().collect(),
        ..Default::default()
    };
    let configuration = Configuration::from_parts(parts).unwrap();
    let log = RaftLog::empty().with_configurations(LogIndex(0), configuration, Vec::new());
    let config = Config::new(OWN, vec![], 7);
    let mut raft = Raft::new(config, HardState::default(), log, Duration::ZERO).unwrap();
    let mut ready = Ready::default();
    raft.step(Event::Tick { now: Duration::from_secs(10) }, &mut ready);
    assert!(ready.messages.iter().all(|(to, _)| *to != NodeId(4)), "learners are not asked");
    let message = pre_vote_reply(1, true);
    raft.step(Event::Message { from: NodeId(4), message: message.clone() }, &mut ready);
    assert_eq!(raft.role(), Role::PreCandidate);
    raft.step(Event::Message { from: NodeId(2), message }, &mut ready);
    let yes = vote_reply(1, true);
    for (from, role) in [(1, Role::Candidate), (4, Role::Candidate), (2, Role::Leader)] {
        raft.step(Event::Message { from: NodeId(from), message: yes.clone() }, &mut ready);
        assert_eq!(raft.role(), role, "after the vote of {from}");
    }
    // Learners' acknowledgements do not commit entries either.
    let mark = ready.write_mark.unwrap();
    raft.step(Event::Durable(mark), &mut ready);

    for (from, commit) in [(4, 0), (3, 1)] {
        let message = accepted(1, 1);
        raft.step(Event::Message { from: NodeId(from), message }, &mut ready);
        assert_eq!(raft.commit(), LogIndex(commit), "after {from}");
    }
}

/// Node 4 became a voter, and node 1 starts to remove it. Only nodes 1 and 4 have the removal entry
/// when all nodes lose power, and node 1 never returns. Nodes 2 and 3 cannot get the vote that they
/// need from node 4, whose log is more up to date. So node 4 must campaign, although it is not a
/// voter in its newest configuration.
#[test]
fn a_majority_that_restarts_elects_a_leader() {
    let mut world = World::new(4, 3);
    for change in [learner(4), voter(4)] {
        world.change(1, auto(&[change]));
        world.pass(1000);
    }
    world.cut = vec![2, 3];
    world.change(1, auto(&[remove(4)]));
    world.cut.clear();
    world.cluster.crash(OWN);
    for id in [2, 3, 4].map(NodeId) {
        world.cluster.crash(id);
        world.cluster.restart(id);
    }
    world.pass(600_000);
    assert!([2, 3, 4].iter().any(|id| world.raft(*id).role() == Role::Leader));
}

/// Only node 1 has stored the promotion of node 4, so node 1 needs three votes of four. Node 4
/// still considers itself a learner, and has an entry from a later leader that is permanently gone.
/// All other logs are less up to date, so node 4 must campaign.
#[test]
fn a_learner_with_the_best_log_campaigns_when_its_vote_is_needed() {
    let mut world = World::new(4, 3);
    world.change(1, auto(&[learner(4)]));
    world.pass(1000);
    world.cut = vec![1];
    world.change(1, auto(&[voter(4)]));
    world.tick(2, 600); // its leader contact expires
    while world.raft(3).role() != Role::PreCandidate {
        world.tick(3, 100);
    }
    // Node 2 votes for node 3, and only node 4 gets the first entry of the new term.
    while world.raft(3).role() != Role::Leader {
        [2, 3].map(NodeId).into_iter().for_each(|id| while world.write(id) {});
        for Envelope { from, to, message } in std::mem::take(&mut world.cluster.network) {
            if to != OWN {
                world.cluster.step(to, Event::Message { from, message });
            }
        }
    }
    world.cut = vec![1, 2];
    world.settle();
    world.cluster.crash(NodeId(3));
    world.cut.clear();
    let ends = [1, 2, 4].map(|id| (world.raft(id).log().last_term(), world.raft(id).last_index()));
    assert!(ends[1] < ends[0] && ends[0] < ends[2], "{ends:?}");
    assert_eq!([1, 4].map(|id| world.raft(id).configuration().is_voter(NodeId(4))), [true, false]);
    world.pass(10_000);
    assert!([1, 2].iter().any(|id| world.raft(*id).role() == Role::Leader), "who is a voter");
    assert_eq!(world.raft(1).commit(), world.raft(1).last_index());
}

/// Node 2 is asked to campaign, requests votes immediately, and crashes before storing anything.
/// When it campaigns again in the same term with a longer log, node 3's vote from the first
/// campaign arrives. That vote must not count: node 3 has since lost its disk, been readmitted and
/// voted for node 1.
#[test]
fn a_term_has_one_leader() {
    let (mut world, two, three) = (World::new(3, 3), NodeId(2), NodeId(3));
    // Makes node 1 ask node 2 to campaign. Returns the messages that node 2 sends immediately.
    let tell = |world: &mut World, id| {
        world.cluster.step(OWN, Event::TransferLeadership { id, to: Some(two) });
        let message = world.cluster.network.pop().unwrap().message;
        world.cluster.step(two, Event::Message { from: OWN, message });
        std::mem::take(&mut world.cluster.network)
    };
    let vote = tell(&mut world, 1).into_iter().find(|sent| sent.to == three).unwrap().message;
    world.cluster.step(three, Event::Message { from: two, message: vote });
    world.cluster.crash(two);
    world.cluster.restart(two);
    while world.write(three) {}
    let late = world.cluster.network.pop().unwrap().message;
    assert!(matches!(late, Message::VoteReply(VoteReply { granted: true, .. })));
    world.cluster.wipe(three);
    world.cluster.restart(three);
    for _ in 0..10 {
        world.tick(1, 100); // 1 abandons the transfer
        world.cluster.network.retain(|sent| !matches!(sent.message, Message::TimeoutNow(_)));
        world.settle();
    }
    world.pass(1000);
    assert_eq!(world.raft(3).voting_status(), Some(VotingStatus::Member));
    tell(&mut world, 2); // the requests are lost
    world.cut = vec![2];
    world.settle();
    world.cluster.step(two, Event::Message { from: three, message: late });
    world.tick(1, 600); // 1 and 3 receive nothing for a while
    world.tick(3, 600);
    world.elect(1);
    let leads = |id| (world.raft(id).role(), world.raft(id).term());
    assert_eq!(leads(1), (Role::Leader, Term(2)));
    assert_eq!(leads(2), (Role::Candidate, Term(2)));
}
