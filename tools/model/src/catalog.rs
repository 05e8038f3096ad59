//! The scenarios, with their bounds.

use crate::NodeId;
use crate::cluster::Fate;
use crate::node::Input::{
    self, AskIfRemoved, Crash, Forget, Heartbeat, LoseDisk, Propose, Reconfigure, Timeout, Transfer,
};
use crate::node::Settings;
use crate::raft::Message;
use crate::raft::limits::LEAVING_BEATS;
use crate::raft::membership::Change;
use crate::scenario::{Ids, Scenario};

/// The scenarios that `--quick` runs, each with its limit on late deliveries.
pub const QUICK: &[(&str, usize)] = &[
    ("figure-8", 0),
    ("known-commit", 1),
    ("reads", 1),
    ("new-leader-read", 1),
    ("read-after-restart", 1),
    ("leader-write", 1),
    ("refused-rivals", 1),
    ("lost-disk", 1),
    ("lost-vote", 1),
    ("first-commit", 1),
    ("early-vote", 1),
    ("repeated-transfer", 1),
    ("competing-changes", 0),
    ("two-changes", 1),
    ("joint-shrink", 0),
    ("joint-grow", 0),
    ("non-voter", 1),
    ("rollback", 0),
    ("rollback-lost-disk", 0),
    ("rollback-inherited", 0),
    ("rollback-freeing", 0),
    ("notice-lost-disk", 0),
    ("late-notice", 1),
    ("shared-ack-lost-vote", 1),
];

const ALL: Ids = &[1, 2, 3, 4];
const NONE: Ids = &[];
/// The search fills in the index.
const READ: Input = Input::Read(0);

pub fn all() -> Vec<Scenario> {
    [basics(), lost_data(), early_votes(), membership(), rollbacks(), freeing(), shared_acks()]
        .concat()
}

fn basics() -> Vec<Scenario> {
    vec![
        Scenario::new(voters(3))
            .explore("election", 1, &[(&[1], Timeout), (&[2, 3], Timeout), (ALL, Crash)])
            .reaching(&["leader_elected", "vote_lost"]),
        // Nodes 1 and 3 have different uncommitted entries at index 2.
        led(Settings { sends_single_entries: true, ..voters(3) })
            .then(1, Propose, NONE)
            .then(1, Crash, NONE)
            .then_with(3, Timeout, ALL, lose_appends)
            .then(3, Crash, NONE)
            .explore("figure-8", 1, &[(ALL, Timeout), (ALL, Timeout)])
            .reaching(&["commit_waited_for_own_term"]),
        led(voters(3))
            .then(1, Propose, NONE)
            .then(1, Crash, NONE)
            .explore("known-commit", 1, &[(&[1], Timeout), (&[2], Timeout)])
            .reaching(&["commit_learned_of_vote"]),
        led(voters(3))
            .explore("reads", 2, &[(&[1], READ), (ALL, READ), (&[2], Timeout)])
            .reaching(&["leader_read", "follower_read", "read_waited_for_commit"]),
        // Node 2 leads, unaware that node 1 has committed entry 2.
        led(voters(3))
            .then(1, Propose, &[2])
            .then_with(2, Timeout, &[3], lose_appends)
            .explore("new-leader-read", 1, &[(&[2], Heartbeat), (ALL, READ)])
            .reaching(&["read_waited_for_commit", "leader_read", "follower_read"]),
        led(voters(3))
            .explore(
                "read-after-restart",
                1,
                &[(&[2], READ), (&[2], Crash), (&[1], Propose), (&[2], READ)],
            )
            .reaching(&["follower_read"]),
        led(voters(3))
            .explore("leader-write", 1, &[(&[1], Propose), (&[1], Crash)])
            .reaching(&["leader_durable_last"]),
        led(Settings { refuses_rivals: true, ..voters(3) })
            .explore("refused-rivals", 1, &[(&[2], Timeout), (&[3], Timeout), (&[1], Crash)])
            .reaching(&["follower_ignored_rival", "pre_vote_asked_at_once", "leader_elected"]),
    ]
}

fn lost_data() -> Vec<Scenario> {
    let new = || Scenario::new(Settings { is_new: true, ..voters(3) });
    let founded = || new().then(1, Timeout, ALL).then(2, Timeout, ALL).then(3, Timeout, ALL);
    vec![
        led(voters(3))
            .explore("lost-disk", 2, &[(&[1], Propose), (&[1, 2], LoseDisk), (&[3], Timeout)])
            .reaching(&["readmission_appended", "vote_withheld"]),
        late_vote(voters(3))
            .explore("lost-vote", 1, &[(&[2], LoseDisk), (&[1], Propose), (&[2], READ)])
            .reaching(&["readmission_appended", "leader_elected"]),
        // Node 2 has its readmission, but does not know that it is committed.
        led(voters(3))
            .then(2, LoseDisk, NONE)
            .then(1, Heartbeat, ALL)
            .explore("second-lost-disk", 1, &[(&[1], Propose), (ALL, LoseDisk), (&[2, 3], Timeout)])
            .reaching(&["readmitted", "leader_elected"]),
        new()
            .explore(
                "bootstrap",
                1,
                &[(&[1], Timeout), (&[1], Timeout), (&[2], Timeout), (&[3], Timeout), (ALL, Crash)],
            )
            .reaching(&["blank_found_leader", "blank_gives_up_vote"]),
        // Node 1 is the first leader. Its entry is durable only on node 2.
        founded()
            .then_with(1, Timeout, &[2], delay_votes)
            .then_late_arrives(&[2], delay_writes_of_first)
            .then(2, LoseDisk, NONE)
            .explore(
                "first-commit",
                2,
                &[(&[2], Timeout), (&[2], Timeout), (&[1], Heartbeat), (&[1], Crash)],
            )
            .reaching(&["blank_gives_up_vote"]),
        founded()
            .explore(
                "bootstrap-lost-disk",
                1,
                &[(&[1], Timeout), (&[2], LoseDisk), (&[2], Timeout), (&[3], Timeout)],
            )
            .reaching(&["blank_gives_up_vote"]),
        founded()
            .explore(
                "first-leader-lost-disk",
                1,
                &[(&[1], Timeout), (&[1], LoseDisk), (&[1], Timeout), (&[1, 2], Timeout)],
            )
            .reaching(&["blank_gives_up_vote", "readmission_appended"]),
    ]
}

fn early_votes() -> Vec<Scenario> {
    vec![
        led(voters(3))
            .explore(
                "early-vote",
                2,
                &[(&[1], Transfer(NodeId(2))), (&[2], Crash), (&[2, 3], Timeout)],
            )
            .reaching(&["vote_asked_at_once", "own_vote_awaited"]),
        // A vote of node 3 for node 2 is in flight. Both have forgotten it, and node 3 is readmitted.
        led(voters(3))
            .then_with(1, Transfer(NodeId(2)), ALL, |to, input| match (to, input) {
                (1, _) => Fate::Lose,
                (2, Input::Written) => Fate::Delay,
                _ => delay_votes(to, input),
            })
            .then(2, Crash, NONE)
            .then(3, LoseDisk, NONE)
            .then(1, Input::Silence(Vec::new()), ALL)
            .then(1, Heartbeat, ALL)
            .then(1, Crash, NONE)
            .explore("early-vote-lost-disk", 1, &[(ALL, Timeout), (ALL, Timeout)])
            .reaching(&["vote_for_earlier_candidacy"]),
        // Node 2 has all votes but its own. Late copies of a heartbeat and of `TimeoutNow` can make it
        // campaign in the same term after a crash.
        led(voters(3))
            .then_with(1, Heartbeat, &[2], |_, _| Fate::Delay)
            .then_with(1, Transfer(NodeId(2)), ALL, |to, input| match (to, input) {
                (2, Input::Message(_, Message::TimeoutNow(_), _)) => Fate::Repeat,
                (2, Input::Written) => Fate::Delay,
                _ => lose_appends(to, input),
            })
            .explore("repeated-transfer", 1, &[(&[2], Crash)])
            .reaching(&["vote_repeated", "leader_elected"]),
    ]
}

fn membership() -> Vec<Scenario> {
    let shrink = Reconfigure(vec![Change::Remove(NodeId(2)), Change::Remove(NodeId(3))]);
    let grow = Reconfigure(vec![Change::AddVoter(NodeId(2)), Change::AddVoter(NodeId(3))]);
    let replace = Reconfigure(vec![Change::AddVoter(NodeId(4)), Change::Remove(NodeId(1))]);
    vec![
        // The fault of 2015: node 2 leads without knowing of a change that node 1 has begun.
        led(voters(4))
            .then(1, remove(4), NONE)
            .then(1, Crash, NONE)
            .then_with(2, Timeout, ALL, lose_appends)
            .explore(
                "competing-changes",
                0,
                &[(&[2], Heartbeat), (&[2], remove(1)), (ALL, Timeout)],
            )
            .reaching(&["reconfigured_too_early", "leader_elected"]),
        with_learner(3).explore("joint", 0, &[(&[1], replace), (ALL, Timeout)]).reaching(&[
            "joint_left_by_leader",
            "removed_leader_handed_over",
            "change_rolled_back",
        ]),
        led(voters(2))
            .explore(
                "non-voter",
                2,
                &[(ALL, remove(1)), (ALL, Crash), (ALL, Timeout), (ALL, Timeout)],
            )
            .reaching(&["non_voter_elected"]),
        led(Settings { nodes: 2, ..voters(1) })
            .explore(
                "joining",
                1,
                &[
                    (&[1], add_learner(2)),
                    (&[1], Heartbeat),
                    (&[1], promote(2)),
                    (ALL, Crash),
                    (ALL, Crash),
                    (ALL, Timeout),
                ],
            )
            .reaching(&["readmitted", "change_rolled_back"]),
        led(voters(3))
            .explore("change-lost-disk", 1, &[(&[1], remove(3)), (&[2], LoseDisk), (ALL, Timeout)])
            .reaching(&["readmission_appended", "change_rolled_back"]),
        led(voters(3))
            .explore("two-changes", 1, &[(&[1], remove(2)), (&[1], remove(3))])
            .reaching(&["reconfigured_while_under_way"]),
        led(voters(3))
            .explore(
                "joint-shrink",
                0,
                &[(&[1], shrink), (&[1], Crash), (&[1], Timeout), (&[2], Timeout)],
            )
            .reaching(&["joint_left_by_leader", "leader_elected"]),
        // Node 1 was the only voter. Only node 2 has the entry that ends the joint configuration.
        led(Settings { nodes: 3, ..voters(1) })
            .then(1, add_learner(2), ALL)
            .then(1, add_learner(3), ALL)
            .then(1, Heartbeat, ALL)
            .then_with(1, grow, ALL, delay_writes_of_first)
            .then_late_arrives(&[2], delay_writes_of_first)
            .then(1, Crash, NONE)
            .explore("joint-grow", 0, &[(&[1], Timeout), (&[2], Timeout)])
            .reaching(&["joint_left_by_leader", "leader_elected"]),
    ]
}

fn rollbacks() -> Vec<Scenario> {
    vec![
        led(voters(3))
            .explore("rollback", 1, &[(&[1], remove(1)), (&[1], Timeout), (&[2], Timeout)])
            .reaching(&["change_rolled_back", "leader_elected"]),
        // Node 1 has rolled its change back, but no other node has the rollback.
        led(voters(3))
            .then(1, remove(3), &[3])
            .then(1, Input::Silence(vec![NodeId(2)]), NONE)
            .explore(
                "change-after-rollback",
                0,
                &[
                    (&[1], Heartbeat),
                    (ALL, remove(2)),
                    (ALL, Timeout),
                    (ALL, Timeout),
                    (ALL, Timeout),
                ],
            )
            .reaching(&["reconfigured_while_under_way", "non_voter_elected"]),
        with_learner(1)
            .explore(
                "rollback-lost-disk",
                1,
                &[(&[1], promote(2)), (&[2], LoseDisk), (ALL, Timeout), (ALL, READ)],
            )
            .reaching(&["change_rolled_back", "readmitted"]),
        // Node 2 leads, unaware that node 1 has committed the last change and begun another.
        with_learner(3)
            .then(1, promote(4), ALL)
            .then(1, remove(2), NONE)
            .then(1, Crash, NONE)
            .then_with(2, Timeout, &[3, 4], lose_appends)
            .then(1, Timeout, &[4])
            .explore(
                "rollback-inherited",
                0,
                &[(&[2], Heartbeat), (&[2], Timeout), (&[1], Timeout)],
            )
            .reaching(&["check_quorum_failed", "leader_elected"]),
    ]
}

fn freeing() -> Vec<Scenario> {
    vec![
        led(voters(2))
            .then(1, remove(2), ALL)
            .then(1, Heartbeat, ALL)
            .then(2, Timeout, NONE)
            .explore(
                "late-notice",
                2,
                &[
                    (&[2], AskIfRemoved),
                    (&[1], add_learner(2)),
                    (&[1], promote(2)),
                    (&[1], Heartbeat),
                    (ALL, Crash),
                    (ALL, Crash),
                    (&[2], Forget),
                ],
            )
            .reaching(&["replica_freed", "freed_replica_returned", "readmitted"]),
        // Node 1 is the only voter, but node 2 has missed both removals.
        led(voters(3))
            .then(1, remove(2), &[3])
            .then(1, remove(3), &[3])
            .then(1, Crash, NONE)
            .then(1, Timeout, NONE)
            .then(3, Timeout, NONE)
            .explore(
                "freed-voter",
                1,
                &[
                    (&[3], AskIfRemoved),
                    (&[3], Forget),
                    (&[1], add_learner(3)),
                    (&[1], Heartbeat),
                    (&[2, 3], Timeout),
                    (&[2, 3], Timeout),
                ],
            )
            .reaching(&["vote_forgotten", "vote_withheld", "readmitted"]),
        // Node 3 knows no leader, so it may ask while its removal is uncommitted.
        led(voters(3))
            .then(3, Timeout, NONE)
            .explore(
                "rollback-freeing",
                1,
                &[
                    (&[1], remove(3)),
                    (&[3], AskIfRemoved),
                    (&[1, 3], Crash),
                    (&[1, 2], Timeout),
                    (&[1], Heartbeat),
                ],
            )
            .reaching(&["removal_queried_during_change", "change_rolled_back", "replica_freed"]),
        // A notice for node 3 is in flight, but node 3 is a voter again.
        led(voters(3))
            .then(1, remove(3), ALL)
            .then(1, Heartbeat, ALL)
            .then(3, Timeout, NONE)
            .then_with(
                3,
                AskIfRemoved,
                &[1],
                |to, _| if to == 3 { Fate::Delay } else { Fate::Arrive },
            )
            .then(1, add_learner(3), ALL)
            .then(1, promote(3), ALL)
            .explore(
                "notice-lost-disk",
                1,
                &[(&[3], LoseDisk), (&[2], Timeout), (&[1], Crash), (&[3], Timeout)],
            )
            .reaching(&["recovering_replica_freed", "freed_replica_returned"]),
        // A vote of node 4 for node 3 is in flight, as is the request for the deciding vote of node 2.
        // Node 4 has since been freed, has forgotten its vote, and has been added again.
        led(voters(4))
            .then_with(3, Timeout, &[2, 4], |to, input| match (to, input) {
                (2, Input::Message(_, Message::Vote(_), _)) => Fate::Delay,
                _ => delay_votes(to, input),
            })
            .then(1, remove(4), &[2])
            .then_repeat(LEAVING_BEATS, 1, Heartbeat, &[2])
            .then(4, AskIfRemoved, &[1])
            .then(4, Forget, NONE)
            .then(1, add_learner(4), &[2, 4])
            .then(1, Heartbeat, &[2, 4])
            .explore("forgotten-vote", 0, &[(&[1], promote(4)), (&[1], Crash), (&[1, 2], Timeout)])
            .reaching(&["voted_twice_in_term", "leader_elected"]),
    ]
}

fn shared_acks() -> Vec<Scenario> {
    let settings = Settings { shares_acks: true, ..voters(3) };
    vec![
        Scenario::new(settings)
            .explore("shared-ack", 1, &[(&[1], Timeout), (&[1], Crash), (&[1], Timeout)])
            .reaching(&["ack_expanded"]),
        late_vote(settings)
            .explore("shared-ack-lost-vote", 1, &[(&[2], LoseDisk), (&[1], Propose)])
            .reaching(&["ack_expanded", "readmission_appended"]),
        led(settings)
            .explore(
                "shared-ack-change",
                1,
                &[(&[1], remove(3)), (&[1], add_learner(3)), (&[1], Timeout)],
            )
            .reaching(&["ack_expanded", "change_rolled_back"]),
    ]
}

fn voters(count: u64) -> Settings {
    Settings { nodes: count, voters: count, ..Settings::default() }
}

/// Node 1 leads, and all voters have committed its first entry.
fn led(settings: Settings) -> Scenario {
    Scenario::new(settings).then(1, Timeout, ALL).then(1, Heartbeat, ALL)
}

/// Node 1 leads `count` voters and a learner that is ready for promotion.
fn with_learner(count: u64) -> Scenario {
    led(Settings { nodes: count + 1, ..voters(count) })
        .then(1, add_learner(count + 1), ALL)
        .then(1, Heartbeat, ALL)
}

/// Node 1 leads, but a vote of node 2 that elects node 3 is in flight.
fn late_vote(settings: Settings) -> Scenario {
    led(settings).then_with(3, Timeout, &[2], delay_votes)
}

fn lose_appends(_: u64, input: &Input) -> Fate {
    if matches!(input, Input::Message(_, Message::Append(_), _)) {
        Fate::Lose
    } else {
        Fate::Arrive
    }
}

fn delay_votes(_: u64, input: &Input) -> Fate {
    if matches!(input, Input::Message(_, Message::VoteReply(_), _)) {
        Fate::Delay
    } else {
        Fate::Arrive
    }
}

fn delay_writes_of_first(to: u64, input: &Input) -> Fate {
    if (to, input) == (1, &Input::Written) { Fate::Delay } else { Fate::Arrive }
}

fn add_learner(id: u64) -> Input {
    Reconfigure(vec![Change::AddLearner(NodeId(id))])
}

fn promote(id: u64) -> Input {
    Reconfigure(vec![Change::AddVoter(NodeId(id))])
}

fn remove(id: u64) -> Input {
    Reconfigure(vec![Change::Remove(NodeId(id))])
}
