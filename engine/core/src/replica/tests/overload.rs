//! Heartbeats and elections on a core that is late or crowded.

use coracle_raft::PreVote;
use coracle_shard::machine::hook::{HookCall, HookTimes, LeaderHook};

use super::*;

#[test]
fn a_leader_skips_a_few_heartbeats_but_only_while_appends_go_out_and_are_answered() {
    let mut shard = shard(&[OWN, FRIEND], Vec::new());
    let mut now = Duration::from_secs(2);
    let term = elect(&mut shard, now);
    let mut beats = |sends: bool, is_answered: bool| {
        let _pending = sends.then(|| propose(&mut shard));
        if is_answered {
            let outcome = AppendOutcome::Accepted { matched: shard.raft.last_index() };
            let reply = AppendReply::new(term, outcome, VotingStatus::Member);
            shard.message(FRIEND, Message::AppendReply(reply));
        }
        shard.discard_ready();
        now += shard.raft.config().heartbeat_interval;
        shard.raft.skip_heartbeats(now);
        shard.tick(now);
        let beats = shard.ready.messages.iter().any(|it| matches!(it.1, Message::Heartbeat(_)));
        if beats {
            let reply = HeartbeatReply::new(term, 0, VotingStatus::Member);
            shard.message(FRIEND, Message::HeartbeatReply(reply));
        }
        beats
    };
    assert_eq!([(); 7].map(|()| u8::from(beats(true, true))), [1, 0, 0, 0, 0, 1, 0]);
    assert!(beats(false, true), "the follower has heard nothing in this interval");
    assert!(beats(true, false), "the append may be lost");
}

/// Wants its hook called once a second, and then proposes an entry.
struct Periodic;

impl StateMachine for Periodic {
    fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}
    fn query(&self, _: &Bytes, _: &mut BytesMut) {}
    fn hook(&self) -> Option<&dyn LeaderHook> {
        Some(self)
    }
}

impl LeaderHook for Periodic {
    fn times(&self) -> HookTimes {
        HookTimes::every(secs(1))
    }
    fn call(&self, _: HookCall) -> Vec<Bytes> {
        vec![Bytes::from_static(b"x")]
    }
}

/// Every shard with sessions or a typed machine has a hook.
#[test]
fn a_leader_with_a_hook_needs_no_visit_at_a_tick_unless_a_call_is_unsettled() {
    let (mut shard, now) =
        (shard_with(Config::new(OWN, vec![OWN], 1), Vec::new(), Periodic), secs(2));
    let counters = &mut CoreCounters::default();
    shard.step(Event::Tick { now });
    (0..2).for_each(|_| store(&mut shard));
    apply(&mut shard, counters);
    assert!(shard.hook.is_some() && shard.is_steady_leader());

    assert!(shard.call_hook(now, 0));
    shard.submit(now, counters);
    store(&mut shard);
    while apply(&mut shard, counters) {}
    assert!(!shard.is_busy() && !shard.is_steady_leader());
    shard.note_hook_due(now);
    assert!(shard.is_steady_leader());
}

#[test]
fn requests_of_another_candidate_do_not_restart_the_grace() {
    let mut shard = shard(&[OWN, FRIEND, RIVAL], Vec::new());
    shard.message(FRIEND, first_append(Term(1)));
    shard.scratch.grace.borrow_mut().late = secs(3);
    let campaigns_at = (0..10).map(Duration::from_secs).find(|now| {
        shard.raft.delay_election(*now);
        shard.tick(*now);
        shard.raft.role() == Role::PreCandidate
    });
    assert_eq!(campaigns_at, None, "each request delays the election a little");
    shard.tick(Duration::from_millis(9200));
    assert_eq!(shard.raft.role(), Role::PreCandidate);
}

#[test]
fn pre_votes_that_cross_slowly_do_not_split_the_vote_under_a_grace() {
    let grants = |grace_ms| {
        let config = Config::new(RIVAL, vec![OWN, FRIEND, RIVAL], 1);
        let log = RaftLog::in_memory(LogIndex(0), Term(0), Vec::new()).unwrap();
        let mut shard = shard(&[OWN], Vec::new());
        shard.raft = Raft::new(config, HardState::default(), log, Duration::ZERO).unwrap();
        shard.scratch.grace.borrow_mut().late = Duration::from_millis(grace_ms);
        shard.tick(secs(2));
        let (_, pre_vote) = shard.ready.messages.pop().unwrap();
        shard.tick(Duration::from_millis(2400));
        shard.message(OWN, pre_vote);
        matches!(shard.ready.messages.pop(), Some((_, Message::PreVoteReply(m))) if m.granted)
    };
    assert_eq!((grants(0), grants(1000)), (true, false));
}

#[test]
fn under_a_grace_a_heartbeat_waits_for_the_reply_to_the_last_one_but_not_for_long() {
    let mut shard = shard(&[OWN, FRIEND], Vec::new());
    let (mut now, interval) = (secs(2), shard.raft.config().heartbeat_interval);
    let term = elect(&mut shard, now);
    shard.scratch.grace.borrow_mut().late = secs(5);
    let beats = [false, false, false, false, true, false].map(|is_answered| {
        shard.discard_ready();
        now += interval;
        shard.tick(now);
        let beats = shard.ready.messages.iter().any(|it| matches!(it.1, Message::Heartbeat(_)));
        if is_answered {
            let reply = HeartbeatReply::new(term, 0, VotingStatus::Member);
            shard.message(FRIEND, Message::HeartbeatReply(reply));
        }
        u8::from(beats)
    });
    assert_eq!(beats, [1, 0, 0, 1, 0, 1]);
}

/// Returns a follower of `FRIEND` on a core with far more active replicas than it can serve.
fn crowded_follower() -> Replica {
    let mut shard = shard(&[OWN, FRIEND, RIVAL], Vec::new());
    shard.message(FRIEND, first_append(Term(1)));
    shard.scratch.grace.borrow_mut().note_crowding(10_000, 100, secs(1));
    shard
}

#[test]
fn a_crowded_follower_waits_only_for_a_leader_whose_node_responds() {
    let campaigns_at = |late, silent: &[NodeId], disconnected: &[NodeId]| {
        let mut shard = crowded_follower();
        let mut grace = shard.scratch.grace.borrow_mut();
        (grace.late, grace.silent, grace.disconnected) = (late, silent.into(), disconnected.into());
        drop(grace);
        (0..20).find(|now| {
            shard.tick(secs(*now));
            shard.raft.role() == Role::PreCandidate
        })
    };
    assert_eq!(campaigns_at(secs(3), &[RIVAL], &[RIVAL]), Some(11));
    assert_eq!(campaigns_at(secs(3), &[FRIEND], &[]), Some(4));
    assert_eq!(campaigns_at(secs(3), &[FRIEND], &[FRIEND]), Some(1));
}

#[test]
fn a_crowded_follower_stops_waiting_for_a_leader_that_campaigns() {
    let mut shard = crowded_follower();
    shard.tick(secs(3));
    let (last_index, last_term) = (shard.raft.last_index(), Term(1));
    let request = PreVote { term: Term(2), last_index, last_term, committed: Default::default() };
    let answers = [RIVAL, FRIEND].map(|from| {
        shard.message(from, Message::PreVote(request));
        matches!(shard.ready.messages.pop(), Some((_, Message::PreVoteReply(m))) if m.granted)
    });
    assert_eq!(answers, [false, true]);
}

#[test]
fn a_crowded_leader_waits_only_for_a_majority_whose_nodes_respond() {
    let goes_on = |silent: &[NodeId]| {
        let mut shard = shard(&[OWN, FRIEND, RIVAL], Vec::new());
        elect(&mut shard, secs(2));
        shard.scratch.grace.borrow_mut().note_crowding(10_000, 100, secs(1));
        shard.scratch.grace.borrow_mut().silent = silent.into();
        shard.tick(secs(6));
        shard.raft.role() == Role::Leader
    };
    assert_eq!((goes_on(&[RIVAL]), goes_on(&[FRIEND, RIVAL])), (true, false));
}
