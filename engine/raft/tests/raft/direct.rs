//! Tests of single replicas with hand-written messages, including messages that no correct peer
//! would send.

use std::time::Duration;

use bytes::Bytes;
use coracle_base::{LogIndex, NodeId, Term};
use coracle_raft::limits::READ_BATCHES_MAX;
use coracle_raft::{
    Base, BootstrapProbe, BootstrapProbeMessage, BootstrapProbeReply, BootstrapProbeReplyMessage,
    CommitMark, Config, Event, Fault, HardState, Heartbeat, Message, PreVote, Raft, RaftLog, Ready,
    Refusal, Role, StartError, VoteReply, VotingStatus, WriteMark,
};

use crate::support::{
    accepted, append, config, entry, heartbeat, heartbeat_reply, pre_vote_reply, snapshot,
    start_empty, step, tell, vote_reply, vote_request,
};

fn hard_state(term: u64, commit: u64) -> HardState {
    HardState { term: Term(term), commit: LogIndex(commit), ..HardState::default() }
}

/// Starts node 1 of three, with one log entry for each element of `terms`.
fn start(state: HardState, terms: &[u64]) -> Result<Raft, StartError> {
    let entries = terms.iter().zip(1..).map(|(term, index)| entry(*term, index)).collect();
    let log = RaftLog::in_memory(LogIndex(0), Term(0), entries)?;
    Raft::new(config(), state, log, Duration::ZERO)
}

fn vote(term: u64, last: (u64, u64)) -> Message {
    vote_request(term, last, false)
}

/// Elects node 1 with the vote of node 2; its own first entry is not durable yet.
fn leader(terms: &[u64]) -> Raft {
    let term = terms.last().copied().unwrap_or(0);
    let mut raft = start(hard_state(term, 0), terms).unwrap();
    step(&mut raft, Event::Tick { now: Duration::from_secs(10) });
    let term = Term(term + 1);
    tell(&mut raft, 2, pre_vote_reply(term.0, true));
    assert_eq!(raft.role(), Role::Candidate);
    tell(&mut raft, 2, vote_reply(term.0, true));
    assert_eq!(raft.role(), Role::Candidate, "two votes are not enough without the own one");
    tell(&mut raft, 1, vote_reply(term.0, true));
    assert_eq!(raft.role(), Role::Leader);
    raft
}

#[test]
fn stored_state_that_contradicts_itself_is_refused() {
    assert!(matches!(start(hard_state(1, 0), &[1, 2]), Err(StartError::TermBehindLog { .. })));
    assert!(matches!(start(hard_state(2, 3), &[1, 2]), Err(StartError::CommitBeyondLog { .. })));
    assert!(matches!(start(hard_state(2, 0), &[2, 1]), Err(StartError::LogBroken { .. })));
    assert!(start(hard_state(2, 2), &[1, 2]).is_ok());
}

/// Between two replies, a leader committed an entry and lost it in a crash, so the shard looked new.
#[test]
fn a_blank_replica_probes_twice_if_there_may_have_been_a_leader() {
    let reply = |term, empty, incarnation| {
        BootstrapProbeReplyMessage(BootstrapProbeReply { term: Term(term), empty, incarnation })
    };
    for (is_empty, status) in [(true, VotingStatus::Member), (false, VotingStatus::Returning(7))] {
        let mut raft = start_empty(Config { blank: Some(7), ..config() });
        tell(&mut raft, 3, reply(0, true, 7));
        let sent = tell(&mut raft, 2, reply(1, true, 7)).messages;
        let [_, (_, BootstrapProbeMessage(second))] = sent[..] else { panic!("{sent:?}") };
        tell(&mut raft, 2, reply(1, true, second.incarnation));
        tell(&mut raft, 3, reply(0, true, 7));
        assert_eq!(raft.voting_status(), None, "a repeated reply does not count");
        tell(&mut raft, 3, reply(1, is_empty, second.incarnation));
        assert_eq!(raft.voting_status(), Some(status));
    }
}

#[test]
fn bad_settings_are_refused() {
    let good = Config::new(NodeId(1), vec![NodeId(1), NodeId(2)], 0);
    assert_eq!(good.validate(), Ok(()));
    let joins = Config { voters: vec![], ..good.clone() };
    assert_eq!(joins.validate(), Ok(()), "the configuration comes from a leader");
    let bad = [
        Config { id: NodeId(0), ..good.clone() },
        Config { voters: vec![NodeId(1), NodeId(2), NodeId(2)], ..good.clone() },
        Config { voters: (1..=10).map(NodeId).collect(), ..good.clone() },
        Config { heartbeat_interval: Duration::from_millis(200), ..good.clone() },
        Config { heartbeat_interval: Duration::ZERO, ..good.clone() },
        Config { append_bytes_max: 1, ..good.clone() },
        Config { inflight_messages_max: 0, ..good.clone() },
        Config { uncommitted_bytes_max: 1000, ..good },
    ];
    for config in bad {
        assert!(matches!(config.validate(), Err(StartError::Config(_))), "{config:?}");
    }
}

/// The term arrived with a heartbeat and is not stored yet. If the replica acknowledged now and
/// then crashed, it would return to the old term, where the old leader could overwrite the
/// acknowledged entries.
#[test]
fn an_ack_waits_for_the_term_even_if_all_entries_are_durable() {
    let mut raft = start(hard_state(1, 0), &[1, 1]).unwrap();
    let ready = tell(&mut raft, 2, heartbeat(2, 0));
    let mark = ready.write_mark.unwrap();
    assert_eq!(ready.messages.len(), 1, "the heartbeat is answered at once");
    let ready = tell(&mut raft, 2, append(2, (1, 2), 0, vec![]));
    assert!(ready.messages.is_empty() && ready.after_durable.len() == 1, "{ready:?}");
    assert_eq!(ready.hard_state, Some(raft.hard_state()), "something to wait for");
    step(&mut raft, Event::Durable(mark));
    let ready = tell(&mut raft, 2, append(2, (1, 2), 0, vec![]));
    assert!(ready.messages.len() == 1 && ready.after_durable.is_empty(), "{ready:?}");
}

#[test]
fn a_repeated_vote_request_gets_the_same_answer_and_waits_for_the_disk_again() {
    let mut raft = start(hard_state(1, 0), &[1]).unwrap();
    for _ in 0..2 {
        let ready = tell(&mut raft, 2, vote(2, (1, 1)));
        assert_eq!(ready.hard_state.unwrap().vote, Some(NodeId(2)));
        assert_eq!(ready.after_durable, [(NodeId(2), vote_reply(2, true))]);
    }
    let ready = tell(&mut raft, 3, vote(2, (9, 9)));
    assert_eq!(ready.messages, [(NodeId(3), vote_reply(2, false))]);
}

#[test]
fn a_longer_log_of_an_earlier_term_does_not_win() {
    let mut raft = start(hard_state(3, 0), &[1, 3]).unwrap();
    let ready = tell(&mut raft, 2, vote(4, (2, 100)));
    assert!(ready.after_durable.is_empty());
    let ready = tell(&mut raft, 3, vote(4, (3, 2)));
    assert_eq!(ready.after_durable.len(), 1);
}

#[test]
fn strangers_and_repeated_votes_do_not_count() {
    let voters = (1..=5).map(NodeId).collect();
    let config = Config::new(NodeId(1), voters, 7);
    let mut raft = start_empty(config);
    step(&mut raft, Event::Tick { now: Duration::from_secs(10) });

    let pre = pre_vote_reply(1, true);
    for from in [2, 2, 9, 2] {
        tell(&mut raft, from, pre.clone());
        assert_eq!(raft.role(), Role::PreCandidate);
    }
    tell(&mut raft, 3, pre);
    for from in [1, 2, 2, 9, 2] {
        tell(&mut raft, from, vote_reply(1, true));
        assert_eq!(raft.role(), Role::Candidate);
    }
    tell(&mut raft, 4, vote_reply(1, true));
    assert_eq!(raft.role(), Role::Leader);
}

/// Requests from an apparent non-member are answered, because the local configuration may be
/// outdated. Replies from a non-member are ignored, including their term. Messages that claim to
/// come from this node are ignored too.
#[test]
fn strangers_are_answered_but_do_not_count() {
    let raft = start(hard_state(1, 0), &[1]).unwrap();
    let beat = Heartbeat { term: Term(9), commit: LogIndex(1), round: 0 };
    for message in
        [Message::Heartbeat(beat), append(9, (1, 1), 1, vec![entry(9, 2)]), vote(9, (9, 9))]
    {
        let mut raft = raft.clone();
        assert!(tell(&mut raft, 1, message.clone()).is_empty(), "in the own name");
        assert_eq!((raft.term(), raft.leader()), (Term(1), None));
        assert!(!tell(&mut raft, 4, message).is_empty());
        assert_eq!(raft.term(), Term(9));
    }
    let mut raft = raft;
    for message in
        [vote_reply(9, true), pre_vote_reply(9, false), heartbeat_reply(9, 0), accepted(9, 1)]
    {
        assert!(tell(&mut raft, 4, message).is_empty());
        assert_eq!(raft.term(), Term(1));
    }
}

/// Election messages carry the index and term of the sender's last committed entry. The receiver
/// commits that index only if its own entry there has the same term. Otherwise it has a different
/// entry, which a leader will overwrite.
#[test]
fn elections_tell_what_is_committed_but_only_of_the_same_entry() {
    let mark = |index, term| CommitMark { index: LogIndex(index), term: Term(term) };
    let question = |committed| {
        let (last_index, last_term) = (LogIndex(9), Term(2));
        Message::PreVote(PreVote { term: Term(3), last_index, last_term, committed })
    };
    let mut raft = start(hard_state(2, 0), &[1, 1, 2]).unwrap();
    step(&mut raft, Event::Tick { now: Duration::from_millis(300) });
    for (committed, expected) in [
        (mark(0, 0), 0),
        (mark(3, 1), 0), // a different entry
        (mark(4, 2), 0), // not in the log
        (mark(2, 1), 2),
        (mark(1, 1), 2), // never backwards
    ] {
        tell(&mut raft, 2, question(committed));
        assert_eq!(raft.commit(), LogIndex(expected), "after {committed:?}");
    }
    let refused =
        VoteReply { term: Term(2), granted: false, committed: mark(3, 2), candidacy: None };
    let ready = tell(&mut raft, 3, Message::VoteReply(refused));
    assert_eq!((raft.commit(), ready.committed), (LogIndex(3), Some(LogIndex(3))));
    // The replica's replies carry the index and term of its own last committed entry.
    let ready = tell(&mut raft, 2, question(mark(0, 0)));
    let told = ready.messages.iter().find_map(|(_, message)| match message {
        Message::PreVoteReply(reply) => Some(reply.committed),
        _ => None,
    });
    assert_eq!(told, Some(mark(3, 2)));
}

#[test]
fn nobody_leads_before_the_own_vote_is_durable() {
    let mut raft = start(hard_state(1, 0), &[1]).unwrap();
    step(&mut raft, Event::Tick { now: Duration::from_secs(10) });
    tell(&mut raft, 2, pre_vote_reply(2, true));
    let yes = vote_reply(2, true);
    for from in [2, 3] {
        tell(&mut raft, from, yes.clone());
        assert_eq!(raft.role(), Role::Candidate);
    }
    tell(&mut raft, 1, yes);
    assert_eq!(raft.role(), Role::Leader);
}

/// A reply to an earlier term's heartbeat must not echo that heartbeat's round with the new term.
/// If the sender leads again, it would mistake the reply for confirmation of a round in the new
/// term.
#[test]
fn an_answer_to_an_earlier_term_confirms_no_round() {
    let mut raft = start(hard_state(5, 0), &[1]).unwrap();
    for message in [heartbeat(4, 7), append(4, (1, 1), 0, vec![]), vote(4, (9, 9))] {
        let ready = tell(&mut raft, 2, message);
        assert_eq!(ready.messages, [(NodeId(2), heartbeat_reply(5, 0))]);
    }
}

#[test]
fn a_report_about_an_earlier_term_says_nothing_about_the_present_one() {
    let mut raft = start(hard_state(1, 0), &[1, 1]).unwrap();
    let mut marks = Vec::new();
    for term in [2, 3] {
        marks.extend(tell(&mut raft, term, heartbeat(term, 0)).write_mark);
    }
    step(&mut raft, Event::Durable(marks[0]));
    let ready = tell(&mut raft, 3, append(3, (1, 2), 0, vec![]));
    assert!(ready.messages.is_empty(), "term 3 is not durable");
    step(&mut raft, Event::Durable(marks[1]));
    let ready = tell(&mut raft, 3, append(3, (1, 2), 0, vec![]));
    assert_eq!(ready.messages.len(), 1);
}

#[test]
fn a_committed_entry_is_not_replaced() {
    let mut raft = start(hard_state(2, 2), &[1, 1, 2]).unwrap();
    let ready = tell(&mut raft, 2, append(3, (1, 1), 0, vec![entry(3, 2)]));
    assert!(matches!(ready.fault, Some(Fault::ConflictBelowCommit { .. })), "{ready:?}");
    assert_eq!(raft.last_index(), LogIndex(3));
    assert!(ready.after_durable.is_empty() && ready.messages.is_empty());
}

#[test]
fn what_no_correct_peer_says_is_reported_and_ignored() {
    let mut raft = leader(&[]);
    let ready = tell(&mut raft, 2, heartbeat(1, 0));
    assert!(matches!(ready.fault, Some(Fault::TwoLeaders { .. })), "{ready:?}");
    let ready = tell(&mut raft, 2, append(1, (0, 0), 0, vec![entry(1, 1)]));
    assert!(matches!(ready.fault, Some(Fault::TwoLeaders { .. })), "{ready:?}");
    let ready = tell(&mut raft, 2, accepted(1, 2));
    assert!(matches!(ready.fault, Some(Fault::ImpossibleAck { position: 2, .. })));
    let ready = tell(&mut raft, 2, heartbeat_reply(1, 1));
    assert!(matches!(ready.fault, Some(Fault::ImpossibleAck { position: 1, .. })));
    assert_eq!(raft.commit(), LogIndex(0));

    let mut raft = start(hard_state(1, 0), &[1]).unwrap();
    for entries in [
        vec![entry(1, 3)],
        vec![entry(1, 2), entry(1, 4)],
        vec![entry(2, 2), entry(1, 3)],
        vec![entry(3, 2)],
    ] {
        let ready = tell(&mut raft, 2, append(2, (1, 1), 0, entries));
        assert!(matches!(ready.fault, Some(Fault::BrokenAppend { .. })), "{ready:?}");
        assert_eq!(raft.last_index(), LogIndex(1));
    }
    let beat = Heartbeat { term: Term(2), commit: LogIndex(9), round: 0 };
    let ready = tell(&mut raft, 2, Message::Heartbeat(beat));
    assert!(matches!(ready.fault, Some(Fault::AckedEntriesMissing { .. })), "{ready:?}");
}

#[test]
fn the_commit_index_of_an_append_counts_only_up_to_what_it_proves() {
    let mut raft = start(hard_state(1, 0), &[1, 1, 1, 1]).unwrap();
    let ready = tell(&mut raft, 2, append(2, (1, 2), 4, vec![]));
    assert_eq!(ready.committed, Some(LogIndex(2)));
    let (_, reply) = ready.after_durable.last().unwrap();
    assert_eq!(*reply, accepted(2, 2), "and so does the acknowledgement");
}

#[test]
fn a_leader_counts_its_own_entry_only_when_it_is_durable() {
    let mut raft = leader(&[1, 1]);
    let ready = tell(&mut raft, 2, accepted(2, 3));
    assert_eq!(ready.committed, None, "one durable copy of three");
    let mut ready = Ready::default();
    raft.step(Event::Propose { payloads: vec![Bytes::from_static(b"y")] }, &mut ready);
    let mark = ready.write_mark.unwrap();
    ready.clear();
    raft.step(Event::Durable(mark), &mut ready);
    assert_eq!(ready.committed, Some(LogIndex(3)));
    assert_eq!(raft.log().durable(), LogIndex(4));
}

#[test]
fn steps_can_be_gathered_and_replaced_entries_are_not_stored() {
    let mut raft = start(hard_state(1, 0), &[1]).unwrap();
    let mut ready = Ready::default();
    let events = [
        (2, append(2, (1, 1), 0, vec![entry(2, 2), entry(2, 3)])),
        (3, append(3, (1, 1), 0, vec![entry(3, 2)])),
    ];
    for (from, message) in events {
        raft.step(Event::Message { from: NodeId(from), message }, &mut ready);
    }
    assert_eq!(ready.entries, [entry(3, 2)]);
    assert_eq!(ready.hard_state.unwrap().term, Term(3));
    let mark = ready.write_mark.unwrap();
    assert_eq!((mark.term, mark.index), (Term(3), LogIndex(2)));
    raft.step(Event::Durable(mark), &mut ready);
    assert_eq!(raft.log().durable(), LogIndex(2));
}

#[test]
fn proposals_and_reads_elsewhere_are_refused_with_the_leader() {
    let mut raft = start(hard_state(1, 0), &[1]).unwrap();
    tell(&mut raft, 2, append(1, (1, 1), 0, vec![]));
    let mut ready = Ready::default();
    raft.step(Event::Propose { payloads: vec![Bytes::new()] }, &mut ready);
    raft.step(Event::ReadIndex { id: 5 }, &mut ready);
    let proposed = ready.proposed.unwrap();
    assert_eq!(proposed.accepted, 0);
    assert_eq!(proposed.refusal, Some(Refusal::NotLeader { leader: Some(NodeId(2)) }));
    assert_eq!(ready.reads_failed, [5]);
}

#[test]
fn too_many_waiting_reads_are_refused() {
    let mut raft = leader(&[]);
    let mut ready = Ready::default();
    for id in 0..=READ_BATCHES_MAX as u64 {
        raft.step(Event::ReadIndex { id }, &mut ready);
    }
    assert_eq!(ready.reads_failed, [READ_BATCHES_MAX as u64]);
}

#[test]
fn timeouts_of_nodes_with_the_same_seed_differ() {
    let due = |id: u64, seed: u64| {
        let config = Config::new(NodeId(id), (1..=5).map(NodeId).collect(), seed);
        let base = config.election_timeout;
        let mut raft = start_empty(config);
        let mut now = Duration::ZERO;
        while raft.role() == Role::Follower {
            now += Duration::from_millis(1);
            step(&mut raft, Event::Tick { now });
        }
        assert!(now >= base && now <= 2 * base + Duration::from_millis(1), "{now:?}");
        now
    };
    for seed in 0..20 {
        let mut times: Vec<_> = (1..=5).map(|id| due(id, seed)).collect();
        times.sort();
        times.dedup();
        assert!(times.len() >= 4, "seed {seed}: {times:?}");
    }
}

#[test]
fn a_leader_sends_its_entries_in_the_step_that_takes_them_in() {
    let mut raft = leader(&[]);
    tell(&mut raft, 2, accepted(1, 1));
    let mut ready = Ready::default();
    let payload = Bytes::from(vec![7; 100_000]);
    raft.step(Event::Propose { payloads: vec![payload.clone()] }, &mut ready);
    let [(to, Message::Append(append))] = ready.messages.as_slice() else {
        panic!("one append, to node 2: {ready:?}");
    };
    assert_eq!(*to, NodeId(2));
    assert_eq!(append.entries[0].payload.as_ptr(), payload.as_ptr(), "the payload is not copied");
    assert!(ready.after_durable.is_empty());
}

#[test]
fn a_leader_tells_what_each_voter_has_acknowledged() {
    let mut raft = leader(&[1, 1]);
    let term = raft.term().0;
    tell(&mut raft, 2, accepted(term, 3));
    tell(&mut raft, 2, accepted(term, 1));
    assert_eq!(matched(&raft, NodeId(2)), Some(LogIndex(3)), "a late answer takes nothing away");
    assert_eq!(matched(&raft, NodeId(3)), Some(LogIndex(0)));
    assert_eq!(matched(&raft, NodeId(1)), None, "not another voter");
    tell(&mut raft, 2, vote(term + 9, (term, 9)));
    assert_eq!(
        matched(&raft, NodeId(2)),
        Some(LogIndex(3)),
        "a vote request does not depose the leader"
    );
    tell(&mut raft, 2, heartbeat_reply(term + 1, 0));
    assert_eq!(matched(&raft, NodeId(2)), None, "it leads no more");
}

/// Returns the match index that the leader `raft` has for `node`.
fn matched(raft: &Raft, node: NodeId) -> Option<LogIndex> {
    raft.followers().find(|follower| follower.id == node).map(|follower| follower.matched)
}

/// Returns a replica that voted in term 3 and was then found damaged. Its log restarts after
/// `base`.
fn damaged(base: (u64, u64)) -> Raft {
    let (index, term) = (LogIndex(base.1), Term(base.0));
    let log = RaftLog::in_memory(index, term, Vec::new()).unwrap();
    let config = Config { damaged: Some(77), ..config() };
    let state = HardState { vote: Some(NodeId(2)), ..hard_state(3, base.1) };
    let mut raft = Raft::new(config, state, log, Duration::ZERO).unwrap();
    if index > LogIndex(0) {
        step(&mut raft, snapshot(base.0, base.1));
    }
    raft
}

#[test]
fn a_damaged_replica_neither_votes_nor_stores_anything_until_a_leader_is_heard() {
    for base in [(0, 0), (2, 5)] {
        let mut raft = damaged(base);
        assert_eq!((raft.is_damaged(), raft.voting_status()), (true, None));
        let ready = step(&mut raft, Event::Tick { now: Duration::from_secs(60) });
        assert!(ready.is_empty(), "{ready:?}");
        let question = BootstrapProbe { incarnation: 5 };
        let answers = tell(&mut raft, 3, BootstrapProbeMessage(question)).messages;
        let [(_, BootstrapProbeReplyMessage(answer))] = answers[..] else { panic!("{answers:?}") };
        assert!(!answer.empty, "it was here before");
        let empty = BootstrapProbeReply { term: Term(0), empty: true, incarnation: 77 };
        for from in [2, 3] {
            assert!(tell(&mut raft, from, BootstrapProbeReplyMessage(empty)).is_empty());
            assert!(tell(&mut raft, from, vote(9, (8, 8))).is_empty());
        }
        // A stale leader only learns the newer term.

        let ready = tell(&mut raft, 2, heartbeat(2, 0));
        assert!(ready.hard_state.is_none() && raft.is_damaged(), "{ready:?}");

        let ready = tell(&mut raft, 3, heartbeat(4, 0));
        let (index, term) = (LogIndex(base.1), Term(base.0));
        assert_eq!(ready.base, Some(Base { index, term, reset: true }));
        let status = VotingStatus::Returning(77);
        let stored = HardState::new(Term(4), None, index, status);
        assert_eq!(ready.hard_state, Some(stored));
        assert_eq!((raft.is_damaged(), raft.voting_status()), (false, Some(status)));
        assert!(raft.log().is_being_replaced(), "the old log is still on disk");
    }
}

#[test]
fn a_leader_that_can_t_read_its_log_steps_down_and_keeps_its_term_and_vote() {
    let mut raft = leader(&[1, 1]);
    let mut ready = Ready::default();
    raft.become_damaged(LogIndex(1), 78, &mut ready);
    assert_eq!(
        (raft.role(), raft.leader(), raft.last_index()),
        (Role::Follower, None, LogIndex(1))
    );
    let stored = ready.hard_state.unwrap();
    assert_eq!((stored.term, stored.vote), (Term(2), Some(NodeId(1))));
    assert_eq!((stored.voting_status(), stored.commit), (VotingStatus::DAMAGED, LogIndex(1)));
    assert!(tell(&mut raft, 2, vote(9, (8, 8))).is_empty());
    // Completing a write issued before the log was damaged must not advance the durable index.
    let mark = WriteMark { term: Term(2), index: LogIndex(3), rewrites: 0 };
    raft.step(Event::Durable(mark), &mut ready);
    assert_eq!(raft.status().durable, LogIndex(1));
    // A restart would lose the applied state, so the replica ignores messages until that state is
    // in a snapshot.
    assert!(raft.awaits_snapshot());
    let ready = tell(&mut raft, 2, append(3, (1, 1), 1, vec![entry(3, 2)]));
    assert!(ready.is_empty() && raft.last_index() == LogIndex(1));
    step(&mut raft, snapshot(1, 1));
    assert!(!raft.awaits_snapshot());
    let ready = tell(&mut raft, 2, append(3, (1, 1), 1, vec![entry(3, 2)]));
    assert_eq!(ready.base.map(|base| (base.index, base.reset)), Some((LogIndex(1), true)));
    assert_eq!(ready.entries, [entry(3, 2)]);
    assert_eq!(raft.voting_status(), Some(VotingStatus::Returning(78)));
}

/// A sole voter with a blank disk must not assume that the cluster is new: it may have lost its
/// disk, and other nodes may still have the data.
#[test]
fn a_blank_voter_that_is_alone_waits_until_the_cluster_is_known_to_be_new() {
    let mut config = Config::new(NodeId(1), vec![NodeId(1)], 7);
    (config.blank, config.founding) = (Some(1), false);
    let mut raft = start_empty(config);
    let mut ready = Ready::default();
    for second in 1..20 {
        raft.step(Event::Tick { now: Duration::from_secs(second) }, &mut ready);
    }
    assert_eq!((raft.role(), raft.term()), (Role::Follower, Term(0)));
    raft.step(Event::Founding, &mut ready);
    raft.step(Event::Tick { now: Duration::from_secs(30) }, &mut ready);
    assert_ne!(raft.term(), Term(0), "it campaigns");
}
