//! Snapshot tests of single replicas with hand-written messages.

use std::time::Duration;

use coracle_base::{LogIndex, NodeId, Term};
use coracle_raft::{
    AppendOutcome, AppendReply, Base, Entry, Event, Fault, HardState, Message, Raft, RaftLog,
    Ready, Role, SnapshotOffer, StartError, VotingStatus,
};

use crate::support::{
    self, accepted, config, configuration, entry, heartbeat, pre_vote_reply, snapshot, step, tell,
    vote_reply,
};

fn entries(list: &[(u64, u64)]) -> Vec<Entry> {
    list.iter().map(|(term, index)| entry(*term, *index)).collect()
}

/// Starts node 1 of three in `term`, with these entries.
fn start(term: u64, list: &[(u64, u64)]) -> Raft {
    let log = RaftLog::in_memory(LogIndex(0), Term(0), entries(list)).unwrap();
    let state = HardState { term: Term(term), ..HardState::default() };
    Raft::new(config(), state, log, Duration::ZERO).unwrap()
}

fn append(term: u64, prev: (u64, u64), commit: u64, list: &[(u64, u64)]) -> Message {
    support::append(term, prev, commit, entries(list))
}

fn offer(term: u64, snapshot: (u64, u64)) -> Message {
    let (snapshot_term, index) = (Term(snapshot.0), LogIndex(snapshot.1));
    Message::SnapshotOffer(SnapshotOffer { term: Term(term), index, snapshot_term })
}

fn installed(term: u64, index: u64) -> Event {
    Event::Installed { index: LogIndex(index), term: Term(term), configuration: configuration() }
}

/// Elects a replica with the vote of node 2 and makes its log durable.
fn elect(raft: &mut Raft) -> Ready {
    step(raft, Event::Tick { now: Duration::from_secs(10) });
    let term = Term(raft.term().0 + 1);
    tell(raft, 2, pre_vote_reply(term.0, true));

    tell(raft, 2, vote_reply(term.0, true));
    let ready = tell(raft, 1, vote_reply(term.0, true));
    assert_eq!(raft.role(), Role::Leader);
    step(raft, Event::Durable(ready.write_mark.unwrap()));
    ready
}

/// Returns the leader of term 3, which has committed its five entries with node 2.
fn leader_with_five_entries() -> Raft {
    let mut raft = start(2, &[(1, 1), (1, 2), (2, 3), (2, 4)]);
    elect(&mut raft);
    tell(&mut raft, 2, accepted(3, 5));
    raft
}

/// Returns the rejection that a follower with an empty log sends to `leader_with_five_entries`.
fn log_is_empty() -> Message {
    let (prev_index, hint_index, hint_term) = (LogIndex(4), LogIndex(0), Term(0));
    let outcome = AppendOutcome::Rejected { prev_index, hint_index, hint_term };
    Message::AppendReply(AppendReply::new(Term(3), outcome, VotingStatus::Member))
}

#[test]
fn an_offer_is_contact_with_the_leader() {
    let mut raft = start(1, &[(1, 1)]);
    let ready = tell(&mut raft, 2, offer(3, (2, 9)));
    assert_eq!(ready.offered, None, "not before the term is durable");
    assert_eq!((raft.term(), raft.leader()), (Term(3), Some(NodeId(2))));
    step(&mut raft, Event::Durable(ready.write_mark.unwrap()));
    let ready = tell(&mut raft, 2, offer(3, (2, 9)));
    assert_eq!(ready.offered, Some((NodeId(2), LogIndex(9), Term(2))));
    for ms in (50..5000).step_by(50) {
        let now = Duration::from_millis(ms);
        assert!(step(&mut raft, Event::Tick { now }).is_empty());
        tell(&mut raft, 2, offer(3, (2, 9)));
    }
    let ready = tell(&mut raft, 3, offer(3, (2, 9)));
    assert!(matches!(ready.fault, Some(Fault::TwoLeaders { .. })), "{ready:?}");
    assert_eq!(ready.offered, None);
}

#[test]
fn offers_that_no_leader_makes_are_reported() {
    for snapshot in [(0, 5), (1, 0), (4, 5)] {
        let ready = tell(&mut start(1, &[(1, 1)]), 2, offer(3, snapshot));
        assert!(matches!(ready.fault, Some(Fault::BrokenOffer { .. })), "{ready:?}");
        assert_eq!(ready.offered, None);
    }
}

/// If the log contains the snapshot's index and term, it has the same history, which is therefore
/// committed.
#[test]
fn an_offer_of_what_is_there_commits_it() {
    let mut raft = start(2, &[(1, 1), (2, 2), (2, 3)]);
    let ready = tell(&mut raft, 2, offer(2, (2, 2)));
    assert_eq!((ready.committed, ready.offered), (Some(LogIndex(2)), None));
    assert_eq!(ready.messages, [(NodeId(2), accepted(2, 2))]);
    // An offer of an older snapshot is answered with the commit index.
    let ready = tell(&mut raft, 2, offer(2, (1, 1)));
    assert_eq!(ready.messages, [(NodeId(2), accepted(2, 2))]);
    assert!(ready.committed.is_none() && ready.offered.is_none());
}

/// A snapshot removes the entries that it replaces from the pending `Ready`. If they were written
/// after the log reset, they would reappear in the log.
#[test]
fn a_snapshot_replaces_entries_that_are_gathered_and_not_stored() {
    let mut raft = start(1, &[(1, 1)]);
    let mut ready = Ready::default();
    let message = append(1, (1, 1), 0, &[(1, 2), (1, 3)]);
    raft.step(Event::Message { from: NodeId(2), message }, &mut ready);
    raft.step(Event::Message { from: NodeId(3), message: offer(2, (2, 3)) }, &mut ready);
    raft.step(installed(2, 3), &mut ready);
    let message = append(2, (2, 3), 3, &[(2, 4)]);
    raft.step(Event::Message { from: NodeId(3), message }, &mut ready);
    let base = Base { index: LogIndex(3), term: Term(2), reset: true };
    assert_eq!((ready.base, &ready.entries), (Some(base), &entries(&[(2, 4)])));
    assert_eq!(ready.committed, Some(LogIndex(3)));
    assert_eq!(ready.hard_state.unwrap().term, Term(2));
    assert!(raft.log().is_being_replaced());
    step(&mut raft, Event::Durable(ready.write_mark.unwrap()));
    assert!(!raft.log().is_being_replaced());
    assert_eq!(raft.log().durable(), LogIndex(4));
}

#[test]
fn nothing_is_acknowledged_before_the_new_base_is_durable() {
    let mut raft = start(1, &[(1, 1)]);
    let term_mark = tell(&mut raft, 2, heartbeat(2, 0)).write_mark.unwrap();
    step(&mut raft, Event::Durable(term_mark));
    let mark = step(&mut raft, installed(2, 5)).write_mark.unwrap();
    for message in [append(2, (2, 5), 5, &[]), offer(2, (2, 5)), append(2, (1, 4), 5, &[(2, 5)])] {
        let ready = tell(&mut raft, 2, message);
        assert!(ready.messages.is_empty(), "{ready:?}");
        assert_eq!(ready.after_durable, [(NodeId(2), accepted(2, 5))]);
    }
    step(&mut raft, Event::Durable(term_mark));
    assert!(raft.log().is_being_replaced(), "that was written before");
    step(&mut raft, Event::Durable(mark));
    let ready = tell(&mut raft, 2, append(2, (2, 5), 5, &[]));
    assert_eq!(ready.messages, [(NodeId(2), accepted(2, 5))]);
}

#[test]
fn a_redundant_snapshot_changes_nothing() {
    let mut raft = start(2, &[(1, 1), (2, 2), (2, 3)]);
    tell(&mut raft, 2, append(2, (2, 3), 3, &[]));
    assert!(!raft.needs_snapshot(LogIndex(3)) && raft.needs_snapshot(LogIndex(4)));
    assert!(step(&mut raft, installed(2, 3)).is_empty());
    // The log has reached the snapshot's index in the meantime, so it is kept.
    tell(&mut raft, 2, append(2, (2, 3), 3, &[(2, 4), (2, 5)]));
    let ready = step(&mut raft, installed(2, 4));
    assert_eq!((ready.base, ready.committed), (None, Some(LogIndex(4))));
    assert_eq!(raft.last_index(), LogIndex(5));
    assert_eq!(ready.after_durable, [(NodeId(2), accepted(2, 4))]);
}

#[test]
fn a_candidate_whose_log_is_replaced_is_none_any_more() {
    let mut raft = start(1, &[(1, 1)]);
    tell(&mut raft, 2, offer(2, (2, 5)));
    step(&mut raft, Event::Tick { now: Duration::from_secs(10) });
    assert_eq!(raft.role(), Role::PreCandidate);
    let ready = step(&mut raft, installed(2, 5));
    assert_eq!((raft.role(), raft.leader()), (Role::Follower, None));
    assert!(ready.after_durable.is_empty(), "there is no peer to notify");
}

/// A replica can restart with a snapshot that became durable before the entries that it covers.
#[test]
fn a_snapshot_beyond_the_stored_log_replaces_it_at_start() {
    let mut raft = start(3, &[(1, 1), (1, 2)]);
    let ready = step(&mut raft, snapshot(3, 7));
    assert_eq!(ready.base, Some(Base { index: LogIndex(7), term: Term(3), reset: true }));
    let state = ready.hard_state.unwrap();
    assert_eq!((state.term, state.vote, state.commit), (Term(3), None, LogIndex(7)));
    assert_eq!((raft.commit(), raft.last_index()), (LogIndex(7), LogIndex(7)));

    let mut raft = start(3, &[(1, 1), (1, 2), (3, 3)]);
    let ready = step(&mut raft, snapshot(1, 2));
    assert_eq!((ready.base, ready.committed), (None, Some(LogIndex(2))));
    assert_eq!(raft.compact_to(LogIndex(1)).unwrap().index, LogIndex(1));
    assert_eq!((raft.snapshot(), raft.last_index()), (Some((LogIndex(2), Term(1))), LogIndex(3)));
}

#[test]
fn a_log_begins_behind_its_base_after_a_restart() {
    let runs = vec![(LogIndex(6), Term(2)), (LogIndex(8), Term(3))];
    let restore = |entries| {
        RaftLog::restore(LogIndex(5), Term(2), runs.clone(), LogIndex(9), entries).unwrap()
    };
    let state = HardState { term: Term(3), commit: LogIndex(3), ..HardState::default() };
    let raft = Raft::new(config(), state, restore(Vec::new()), Duration::ZERO).unwrap();
    assert_eq!((raft.commit(), raft.last_index()), (LogIndex(5), LogIndex(9)));
    let state = HardState { commit: LogIndex(10), ..state };
    let found = Raft::new(config(), state, restore(Vec::new()), Duration::ZERO);
    assert!(matches!(found, Err(StartError::CommitBeyondLog { .. })));
    let mut blank = config();
    blank.blank = Some(1);
    let found = Raft::new(blank, HardState::default(), restore(Vec::new()), Duration::ZERO);
    assert!(matches!(found, Err(StartError::Config(_))));
}

/// A leader's uncommitted entries stay in memory, because their size is used to limit new
/// proposals.
#[test]
fn a_leader_evicts_only_what_is_committed() {
    let mut raft = start(1, &[(1, 1), (1, 2)]);
    elect(&mut raft);
    assert_eq!(raft.log().durable(), LogIndex(3));
    let before = raft.status().uncommitted_bytes;
    raft.evict_to(LogIndex(3));
    assert_eq!((raft.log().first_in_memory(), before), (LogIndex(1), raft.log().memory_bytes()));
    tell(&mut raft, 2, accepted(2, 3));
    assert_eq!((raft.commit(), raft.status().uncommitted_bytes), (LogIndex(3), 0));
    raft.evict_to(LogIndex(3));
    assert_eq!((raft.log().first_in_memory(), raft.log().memory_bytes()), (LogIndex(4), 0));
}

#[test]
fn a_new_leader_commits_evicted_uncommitted_entries() {
    let mut raft = start(1, &[(1, 1), (1, 2), (1, 3)]);
    raft.evict_to(LogIndex(2));
    elect(&mut raft);
    let known = [entry(1, 3).cost(), entry(2, 4).cost() - 1];
    assert_eq!(raft.status().uncommitted_bytes, known.iter().sum::<usize>());
    let ready = tell(&mut raft, 2, accepted(2, 4));
    assert_eq!(ready.committed, Some(LogIndex(4)));
    assert_eq!(raft.status().uncommitted_bytes, 0);
}

/// Fetched entries are not sent if their term differs from the log's, if they are not consecutive,
/// or if they were not requested.
#[test]
fn fetched_entries_are_sent_only_if_they_are_the_log_s() {
    let mut raft = leader_with_five_entries();
    raft.evict_to(LogIndex(5));
    let fetched = |list: &[(u64, u64)]| {
        let first = LogIndex(list.first().map_or(1, |(_, index)| *index));
        Event::Fetched { to: NodeId(3), first, entries: entries(list) }
    };
    tell(&mut raft, 3, log_is_empty());
    let ready = tell(&mut raft, 3, accepted(3, 0));
    assert_eq!((ready.fetches.len(), ready.fetches[0].first), (1, LogIndex(1)));
    assert!(step(&mut raft, fetched(&[(1, 2)])).is_empty(), "entry 2 was not requested");
    let ready = step(&mut raft, fetched(&[(1, 1), (2, 2), (2, 3)]));
    let [(NodeId(3), Message::Append(append))] = ready.messages.as_slice() else {
        panic!("one append, to node 3: {ready:?}");
    };
    assert_eq!(append.entries, entries(&[(1, 1)]), "the others are not the log's");
    assert_eq!(ready.fetches[0].first, LogIndex(2));
    let ready = step(&mut raft, fetched(&[(1, 2), (2, 4)]));
    assert_eq!(ready.fetches[0].first, LogIndex(3), "3 is missing");
    assert!(step(&mut raft, fetched(&[])).is_empty(), "entry 1 was not requested");
    // The entries are compacted before the read completes.
    step(&mut raft, snapshot(3, 5));
    raft.compact_to(LogIndex(5)).unwrap();
    let ready = step(&mut raft, fetched(&[(2, 3), (2, 4)]));
    let [(NodeId(3), Message::SnapshotOffer(offer))] = ready.messages.as_slice() else {
        panic!("an offer to node 3: {ready:?}");
    };
    assert_eq!(offer.index, LogIndex(5));
    assert_eq!(raft.offered().collect::<Vec<_>>(), [(NodeId(3), LogIndex(5))]);
    raft.withdraw_offer(NodeId(3));
    assert_eq!(raft.offered().count(), 0);
}

/// While offers are held back, a follower with an empty log waits for the next snapshot instead of
/// getting the old one. Offers already made stay valid.
#[test]
fn offers_that_are_held_back_are_of_the_next_snapshot() {
    let mut raft = leader_with_five_entries();

    step(&mut raft, snapshot(2, 4));
    raft.compact_to(LogIndex(4)).unwrap();
    raft.hold_offers(true);
    assert!(!raft.is_offer_awaited(), "no follower needs a snapshot");
    assert!(tell(&mut raft, 3, log_is_empty()).is_empty(), "it has to wait");
    assert!(raft.is_offer_awaited());
    assert_eq!(raft.offered().count(), 0);
    let ready = step(&mut raft, snapshot(3, 5));
    assert_eq!(ready.messages, [(NodeId(3), offer(3, (3, 5)))]);
    raft.hold_offers(true);
    assert!(!raft.is_offer_awaited());
    assert_eq!(raft.offered().collect::<Vec<_>>(), [(NodeId(3), LogIndex(5))]);
}

#[test]
fn a_follower_catches_up_from_its_snapshot_until_it_has_the_log_or_falls_silent() {
    let mut raft = leader_with_five_entries();
    step(&mut raft, snapshot(2, 3));
    raft.compact_to(LogIndex(3)).unwrap();
    raft.evict_to(LogIndex(5));

    tell(&mut raft, 3, log_is_empty());
    let needs = |raft: &Raft| raft.catching_up().collect::<Vec<_>>();
    let beats = |raft: &mut Raft, count: u64| {
        for beat in 1..=count {
            tell(raft, 2, accepted(3, 5));
            step(raft, Event::Tick { now: Duration::from_millis(10_000 + 100 * beat) });
        }
        assert_eq!(raft.role(), Role::Leader);
    };
    assert_eq!(needs(&raft), [(NodeId(3), LogIndex(4))], "it fetches the snapshot");
    tell(&mut raft, 3, accepted(3, 3));
    beats(&mut raft, 2);
    assert_eq!(needs(&raft), [(NodeId(3), LogIndex(4))], "it waits for entries from the disk");

    let mut silent = raft.clone();
    beats(&mut silent, 100);
    assert_eq!(needs(&silent), []);

    let mut outrun = raft.clone();
    step(&mut outrun, snapshot(3, 5));
    outrun.compact_to(LogIndex(5)).unwrap();
    assert_eq!(needs(&outrun), []);

    tell(&mut raft, 3, accepted(3, 5));
    beats(&mut raft, 4);
    assert_eq!(needs(&raft), []);
}

/// If the planned snapshot is not taken, the old one is offered with the next heartbeat.
#[test]
fn offers_that_are_no_longer_held_back_are_of_the_newest_snapshot() {
    let mut raft = leader_with_five_entries();
    step(&mut raft, snapshot(2, 4));
    raft.compact_to(LogIndex(4)).unwrap();
    raft.hold_offers(true);
    tell(&mut raft, 3, log_is_empty());
    let beat = |raft: &mut Raft, ms| {
        let ready = step(raft, Event::Tick { now: Duration::from_millis(ms) });
        ready.messages.contains(&(NodeId(3), offer(3, (2, 4))))
    };
    assert!(!beat(&mut raft, 10_100), "it is held back");
    raft.hold_offers(false);
    assert!(beat(&mut raft, 10_200));
    assert!(!raft.is_offer_awaited());
}

#[test]
#[should_panic(expected = "the snapshot ends at 0")]
fn nothing_is_compacted_that_no_snapshot_has() {
    let mut raft = start(1, &[(1, 1)]);
    tell(&mut raft, 2, append(1, (1, 1), 1, &[]));
    raft.compact_to(LogIndex(1));
}
