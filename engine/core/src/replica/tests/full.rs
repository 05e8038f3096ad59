//! Tests of a leader whose follower has used up its share of the disk, or is held back.

use coracle_raft::membership::Configuration;

use super::*;

/// Returns a leader whose followers have its first entry, and which `RIVAL` has told that it is full.
fn leader() -> (Replica, Term) {
    let mut leader = shard(&[OWN, FRIEND, RIVAL], Vec::new());
    let term = elect(&mut leader, secs(2));
    leader.take_unstored();
    store(&mut leader);
    [FRIEND, RIVAL].into_iter().for_each(|node| acknowledge(&mut leader, node, term));
    leader.message(RIVAL, report(term, true));
    (leader, term)
}

/// Returns the message with which a suspended follower reports whether it `is_full`.
fn report(term: Term, is_full: bool) -> Message {
    let mut follower = shard(&[OWN, FRIEND, RIVAL], Vec::new());
    follower.message(FRIEND, first_append(term));
    follower.suspend("its program is too old");
    follower.discard_ready();
    follower.raft.set_full(is_full, &mut follower.ready);
    follower.ready.messages.pop().unwrap().1
}

/// Commits an entry with the help of `FRIEND`.
fn commit(leader: &mut Replica, term: Term) {
    let _pending = propose(leader);
    let mut ready = std::mem::take(&mut *leader.ready);
    leader.take_unstored();
    leader.step(Event::Durable(ready.write_mark.take().unwrap()));
    leader.ready.messages = ready.messages;
    let outcome = AppendOutcome::Accepted { matched: leader.raft.last_index() };
    let reply = AppendReply::new(term, outcome, VotingStatus::Member);
    leader.message(FRIEND, Message::AppendReply(reply));
    assert_eq!(leader.raft.commit(), leader.raft.last_index());
}

/// Returns whether `RIVAL` was sent entries, and whether it was offered a snapshot.
fn sent(leader: &mut Replica) -> (bool, bool) {
    let any = |is: fn(&Message) -> bool| {
        leader.ready.messages.iter().any(|(to, message)| *to == RIVAL && is(message))
    };
    let sent = (
        any(|it| matches!(it, Message::Append(_))),
        any(|it| matches!(it, Message::SnapshotOffer(_))),
    );
    leader.discard_ready();
    sent
}

/// Lets `FRIEND` be silent for an election timeout, while `RIVAL` answers.
fn lose_friend(leader: &mut Replica, term: Term) {
    let timeout = leader.raft.config().election_timeout;
    for half in 1..=2 {
        leader.tick(secs(2) + timeout * half / 2);
        leader.message(RIVAL, report(term, true));
    }
}

#[test]
fn a_full_follower_gets_nothing_while_the_others_form_a_majority() {
    let (mut leader, term) = leader();
    leader.discard_ready();
    commit(&mut leader, term);
    assert_eq!((sent(&mut leader), leader.raft.needs_full_follower()), ((false, false), false));
    leader.message(RIVAL, report(term, false));
    assert_eq!(sent(&mut leader), (true, false));
}

#[test]
fn a_full_follower_that_is_needed_gets_a_snapshot_beyond_its_log_or_else_the_entries() {
    for has_snapshot in [false, true] {
        let (mut leader, term) = leader();
        leader.discard_ready();
        commit(&mut leader, term);
        let index = if has_snapshot { leader.raft.commit() } else { LogIndex(1) };
        let configuration = Configuration::of_voters([OWN, FRIEND, RIVAL]).unwrap();
        leader.step(Event::Snapshot { index, term, configuration });
        lose_friend(&mut leader, term);
        assert_eq!(sent(&mut leader), (!has_snapshot, has_snapshot));
        assert!(leader.raft.needs_full_follower());
    }
}

#[test]
fn a_leader_that_halts_asks_a_follower_that_can_lead_to_campaign() {
    let (mut leader, _) = leader();
    leader.discard_ready();
    leader.raft.abdicate(&mut leader.ready);
    let asked = leader.ready.messages.iter().filter(|it| matches!(it.1, Message::TimeoutNow(_)));
    assert_eq!(Vec::from_iter(asked.map(|it| it.0)), [FRIEND]);
}

#[test]
fn neither_a_full_follower_nor_one_that_has_lost_its_data_stands_in_for_the_other() {
    let (mut leader, term) = leader();
    assert!(!leader.raft.can_spare(FRIEND) && !leader.raft.needs_full_follower());
    let returning = HeartbeatReply::new(term, 0, VotingStatus::Returning(7));
    leader.message(FRIEND, Message::HeartbeatReply(returning));
    assert!(leader.raft.needs_full_follower());
}

#[test]
fn two_full_followers_do_not_pause_each_other() {
    let (mut leader, term) = leader();
    leader.discard_ready();
    commit(&mut leader, term);
    let (index, configuration) = (leader.raft.commit(), leader.raft.configuration().clone());
    leader.step(Event::Snapshot { index, term, configuration });
    [FRIEND, RIVAL].into_iter().for_each(|node| leader.message(node, report(term, true)));
    assert_eq!(sent(&mut leader), (false, true));
}

/// Returns a leader that holds `RIVAL` back, and has committed an entry without it.
fn leader_that_holds_back() -> (Replica, Term) {
    let (mut leader, term) = leader();
    leader.message(RIVAL, report(term, false));
    acknowledge(&mut leader, RIVAL, term);
    leader.discard_ready();
    assert!(leader.raft.hold_back(RIVAL));
    commit(&mut leader, term);
    leader.message(RIVAL, report(term, false));
    assert_eq!(sent(&mut leader), (false, false));
    (leader, term)
}

#[test]
fn a_follower_that_is_held_back_gets_a_snapshot_once_the_log_is_cut() {
    let (mut leader, term) = leader_that_holds_back();
    let (index, configuration) = (leader.raft.commit(), leader.raft.configuration().clone());
    leader.step(Event::Snapshot { index, term, configuration });
    leader.raft.compact_to(index).unwrap();
    leader.message(RIVAL, report(term, false));
    assert_eq!(sent(&mut leader), (false, true));
}

#[test]
fn a_follower_that_is_held_back_gets_entries_once_a_quorum_needs_it() {
    let (mut leader, term) = leader_that_holds_back();
    let returning = HeartbeatReply::new(term, 0, VotingStatus::Returning(7));
    leader.message(FRIEND, Message::HeartbeatReply(returning));
    leader.message(RIVAL, report(term, false));
    assert_eq!(sent(&mut leader), (true, false));
    assert!(!leader.raft.hold_back(RIVAL));
}
