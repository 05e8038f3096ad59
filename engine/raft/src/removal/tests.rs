//! Tests of the rules for freeing a replica.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use super::*;
use crate::config::Config;
use crate::log::RaftLog;
use crate::membership::{Change, Reconfiguration, Transition};
use crate::message::{
    AppendOutcome, AppendReply, Entry, EntryKind, HardState, Heartbeat, VotingStatus,
};
use crate::progress::Readiness;
use crate::ready::Event;

const OTHER: NodeId = NodeId(2);

fn mark(term: u64, index: u64) -> CommitMark {
    CommitMark { index: LogIndex(index), term: Term(term) }
}

/// Returns node 2 of three voters, with three entries of term 2 and a vote for node 1.
fn follower() -> Raft {
    let entry = |index| Entry {
        term: Term(2),
        index: LogIndex(index),
        kind: EntryKind::Noop,
        payload: bytes::Bytes::new(),
    };
    let log = RaftLog::in_memory(LogIndex(0), Term(0), (1..=3).map(entry).collect()).unwrap();
    let state = HardState::new(Term(2), Some(NodeId(1)), LogIndex(2), VotingStatus::Member);
    let config = Config::new(OTHER, vec![NodeId(1), OTHER, NodeId(3)], 1);
    Raft::new(config, state, log, Duration::ZERO).unwrap()
}

/// Handles `event`, and makes its writes durable.
fn step(raft: &mut Raft, event: Event) {
    let mut ready = Ready::default();
    raft.step(event, &mut ready);
    ready.write_mark.into_iter().for_each(|mark| step(raft, Event::Durable(mark)));
    for (_, message) in ready.after_durable.into_iter().filter(|(to, _)| *to == NodeId(1)) {
        step(raft, Event::Message { from: NodeId(1), message });
    }
}

/// Returns node 1 as the leader and only voter.
fn leader() -> Raft {
    let config = Config::new(NodeId(1), vec![NodeId(1)], 1);
    let mut raft =
        Raft::new(config, HardState::default(), RaftLog::empty(), Duration::ZERO).unwrap();
    step(&mut raft, Event::Tick { now: Duration::ZERO });
    assert_eq!(raft.role(), Role::Leader);
    raft
}

fn change(change: Change) -> Event {
    let change = Reconfiguration::Change { changes: vec![change], transition: Transition::Auto };
    Event::Reconfigure { change, only_if_ready: true }
}

#[test]
fn a_notice_that_is_older_than_the_log_is_ignored() {
    let raft = follower();
    for (notice, frees) in
        [(mark(2, 3), true), (mark(2, 2), false), (mark(1, 9), false), (mark(3, 2), true)]
    {
        assert_eq!(raft.may_free(notice), frees, "{notice:?}");
    }
}

#[test]
fn a_leader_sends_a_notice_only_after_it_has_stopped_replicating_to_the_node() {
    let mut raft = leader();
    assert!(raft.removal_notice(OTHER).is_some() && follower().removal_notice(NodeId(4)).is_none());
    step(&mut raft, change(Change::AddLearner(OTHER)));
    assert_eq!(raft.removal_notice(OTHER), None);
    step(&mut raft, change(Change::Remove(OTHER)));
    assert_eq!(raft.removal_notice(OTHER), None);
    for beat in 1..=crate::limits::LEAVING_BEATS {
        let now = raft.config().heartbeat_interval * beat;
        step(&mut raft, Event::Tick { now });
    }
    assert!(raft.removal_notice(OTHER).is_some());
}

#[test]
fn a_learner_is_not_promoted_before_it_has_the_entry_that_added_it() {
    let mut raft = leader();
    step(&mut raft, change(Change::AddLearner(OTHER)));
    let added = raft.last_index();
    for (matched, readiness) in [(added.prev(), Readiness::Catching), (added, Readiness::Ready)] {
        let outcome = AppendOutcome::Accepted { matched };
        let reply = AppendReply::new(raft.term(), outcome, VotingStatus::Member);
        step(&mut raft, Event::Message { from: OTHER, message: Message::AppendReply(reply) });
        assert_eq!(raft.readiness(OTHER), readiness);
    }
}

#[test]
fn a_freed_replica_keeps_its_vote_and_returns_only_after_its_files_are_deleted() {
    let (mut raft, mut ready) = (follower(), Ready::default());
    raft.free(7, &mut ready);
    let freed = HardState::new(Term(2), Some(NodeId(1)), LogIndex(0), VotingStatus::FREED);
    assert_eq!((ready.hard_state, raft.last_index()), (Some(freed), LogIndex(0)));
    assert!(!raft.is_damaged() && !raft.needs_ticks() && raft.removal_query().is_none());

    let message = Message::Heartbeat(Heartbeat { term: Term(2), commit: LogIndex(3), round: 0 });
    let heartbeat = || Event::Message { from: NodeId(1), message: message.clone() };
    raft.step(heartbeat(), &mut ready);
    assert_eq!((raft.hard_state(), raft.leader()), (freed, None));
    assert!(matches!(ready.messages[..], [(NodeId(1), Message::HeartbeatReply(_))]));
    raft.finish_freeing();
    step(&mut raft, heartbeat());
    assert_eq!(raft.voting_status(), Some(VotingStatus::Returning(7)));
}
