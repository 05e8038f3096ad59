//! Tests of a replica without a core loop.

#![allow(clippy::unwrap_used)]

use std::assert_matches;

use coracle_base::limits::ENTRY_COST_BYTES;
use coracle_raft::membership::{Change, Reconfiguration, Transition};
use coracle_raft::{
    Append, AppendOutcome, AppendReply, CommitMark, Config, Entry, EntryKind, HardState, Heartbeat,
    HeartbeatReply, Membership, PreVoteReply, RaftLog, ReadIndex, ReadIndexReply,
    ReconfigureRefusal, Vote, VoteReply, VotingStatus,
};
use coracle_shard::{Apply, StateMachine};
use futures_util::FutureExt;

use super::*;

mod changes;
mod full;
mod gates;
mod jobs;
mod markers;
mod overload;
mod queries;
mod upgrades;

/// A state machine that does nothing and has no snapshots.
struct Nothing;

impl StateMachine for Nothing {
    fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}
    fn query(&self, _: &Bytes, _: &mut BytesMut) {}
}

/// A state machine whose memory use grows with every entry.
struct Growing;

impl StateMachine for Growing {
    fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}
    fn query(&self, _: &Bytes, _: &mut BytesMut) {}
    fn memory_growth(&self, _: &Bytes) -> u64 {
        1
    }
}

pub(crate) const OWN: NodeId = NodeId(1);
pub(crate) const FRIEND: NodeId = NodeId(2);
const RIVAL: NodeId = NodeId(3);

fn shard(voters: &[NodeId], entries: Vec<Entry>) -> Replica {
    shard_with(Config::new(OWN, voters.to_vec(), 1), entries, Nothing)
}

fn shard_with(
    config: Config,
    entries: Vec<Entry>,
    machine: impl StateMachine + 'static,
) -> Replica {
    let term = entries.last().map_or(Term(0), |entry| entry.term);
    let commit = LogIndex(entries.len() as u64);
    let log = RaftLog::in_memory(LogIndex(0), Term(0), entries).unwrap();
    let state = HardState { term, commit, ..HardState::default() };
    let raft = Raft::new(config, state, log, Duration::ZERO).unwrap();
    let machine = HostedMachine::new(Box::new(machine));
    Replica::new(ShardId(0), raft, machine, LogIndex(0), Scratch::default(), Default::default())
}

fn apply(shard: &mut Replica, counters: &mut CoreCounters) -> bool {
    shard.apply(counters, || Duration::ZERO, (Duration::ZERO, Duration::ZERO))
}

pub(crate) fn elect(shard: &mut Replica, now: Duration) -> Term {
    shard.step(Event::Tick { now });
    let term = Term(shard.raft.term().0 + 1);
    let committed = CommitMark::default();
    shard.message(FRIEND, Message::PreVoteReply(PreVoteReply { term, granted: true, committed }));
    let vote = VoteReply { term, granted: true, committed, candidacy: None };
    for from in [OWN, FRIEND] {
        shard.message(from, Message::VoteReply(vote));
    }
    assert_eq!((shard.raft.role(), shard.raft.term()), (Role::Leader, term));
    term
}

/// Returns the only voter of a shard, after it has stored its vote and its first entry.
pub(crate) fn sole_leader(machine: impl StateMachine + 'static) -> Replica {
    let mut shard = shard(&[OWN], Vec::new());
    shard.machine = HostedMachine::new(Box::new(machine));
    shard.step(Event::Tick { now: Duration::from_secs(2) });
    (0..2).for_each(|_| store(&mut shard));
    shard
}

fn entry(index: u64) -> Entry {
    Entry { term: Term(1), index: LogIndex(index), kind: EntryKind::Normal, payload: Bytes::new() }
}

/// Returns the append with which the leader of `term` starts an empty log.
fn first_append(term: Term) -> Message {
    let entries = vec![Entry { term, kind: EntryKind::Noop, ..entry(1) }];
    let (prev_index, prev_term, commit) = (LogIndex(0), Term(0), LogIndex(0));
    Message::Append(Append { term, prev_index, prev_term, commit, entries })
}

/// Delivers a follower's acknowledgement of the first entry.
fn acknowledge(shard: &mut Replica, from: NodeId, term: Term) {
    let outcome = AppendOutcome::Accepted { matched: LogIndex(1) };
    shard
        .message(from, Message::AppendReply(AppendReply::new(term, outcome, VotingStatus::Member)));
}

fn propose(shard: &mut Replica) -> oneshot::Receiver<Result<Committed, ProposeError>> {
    let (answer, pending) = oneshot::channel();
    shard.propose(Bytes::from_static(b"x"), None, answer.into());
    shard.submit(Duration::ZERO, &mut CoreCounters::default());
    pending
}

/// Has the only voter of a shard commit and apply one more entry.
pub(crate) fn commit_alone(shard: &mut Replica) {
    let _pending = propose(shard);
    store(shard);
    while apply(shard, &mut CoreCounters::default()) {}
}

/// A state machine that counts the entries that are not empty.
struct Counter(u8);

impl StateMachine for Counter {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.0 += u8::from(!entry.payload.is_empty());
        reply.extend_from_slice(&[self.0]);
    }
    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        reply.extend_from_slice(&[self.0]);
    }
}

/// Submits increments (`+`) and log-ordered reads (`?`) in one iteration of the core loop. Returns
/// their replies and the number of entries appended.
fn in_one_turn(requests: &str) -> (String, u64) {
    let mut shard = sole_leader(Counter(0));
    let before = shard.raft.last_index().0;
    let mut pending = Vec::new();
    for request in requests.chars() {
        let (answer, outcome) = oneshot::channel();
        match request {
            '+' => shard.propose(Bytes::from_static(b"+"), None, answer.into()),
            _ => shard.read_in_order(Bytes::new(), answer.into()),
        }
        pending.push(outcome);
    }
    let mut counters = CoreCounters::default();
    shard.submit(Duration::ZERO, &mut counters);
    let written = shard.raft.last_index().0 - before;
    store(&mut shard);
    apply(&mut shard, &mut counters);
    let told = |outcome: oneshot::Receiver<Result<Committed, ProposeError>>| {
        char::from(b'0' + outcome.now_or_never().unwrap().unwrap().unwrap().reply[0])
    };
    (pending.into_iter().map(told).collect(), written)
}

#[test]
fn reads_in_order_see_what_was_proposed_before_them_and_nothing_later() {
    assert_eq!(in_one_turn("+?++??+"), ("1123334".to_owned(), 4));
    assert_eq!(in_one_turn("??+?"), ("0011".to_owned(), 2), "the first has nothing to go with");
}

#[test]
fn a_read_in_order_that_panics_fails_alone() {
    struct Fragile;
    impl StateMachine for Fragile {
        fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}
        fn query(&self, request: &Bytes, reply: &mut BytesMut) {
            reply.extend_from_slice(request);
            assert!(request != "stone", "no such key");
        }
    }
    let mut shard = sole_leader(Fragile);
    let (answer, written) = oneshot::channel();
    shard.propose(Bytes::new(), None, answer.into());
    let reads = ["stone", "bread"].map(|payload| {
        let (answer, outcome) = oneshot::channel();
        shard.read_in_order(payload.into(), answer.into());
        outcome
    });
    let mut counters = CoreCounters::default();
    shard.submit(Duration::ZERO, &mut counters);
    store(&mut shard);
    apply(&mut shard, &mut counters);
    let [failed, answered] = reads.map(|read| read.now_or_never().unwrap().unwrap());
    assert!(failed.unwrap_err().rejection().unwrap().contains("no such key"));
    assert_eq!(answered.unwrap().reply, "bread");
    assert!(written.now_or_never().unwrap().unwrap().is_ok() && shard.has_state());
}

/// Proposals whose entries another leader truncated, without replacing them, must not wait forever
/// once this replica leads again.
#[test]
fn proposals_that_were_cut_away_are_answered_when_this_replica_leads_again() {
    let mut shard = shard(&[OWN, FRIEND, RIVAL], Vec::new());
    let first = elect(&mut shard, Duration::from_secs(2));
    let mut lost: Vec<_> = (0..3).map(|_| propose(&mut shard)).collect();

    shard.message(RIVAL, first_append(Term(first.0 + 1)));
    let (now, timeout) = (Duration::from_secs(10), Duration::from_secs(60));
    shard.give_up_on_lost(Duration::from_secs(2), timeout);
    assert!(lost.iter_mut().all(|pending| pending.now_or_never().is_none()));

    elect(&mut shard, now);
    shard.give_up_on_lost(now, timeout);
    let unknown = Err(ProposeError::OutcomeUnknown { shard: ShardId(0) });
    for pending in lost {
        assert_eq!(pending.now_or_never(), Some(Ok(unknown.clone())));
    }
    let kept = propose(&mut shard);
    shard.give_up_on_lost(now, timeout);
    assert!(kept.now_or_never().is_none(), "this one is in the log");
}

fn reconfigure(
    shard: &mut Replica,
    change: Change,
) -> oneshot::Receiver<Result<Position, AdminError>> {
    let (answer, pending) = oneshot::channel();
    let changes = vec![change];
    let change = Reconfiguration::Change { changes, transition: Transition::Auto };
    shard.reconfigure(change, answer);
    pending
}

/// Reports all of the shard's pending writes as durable.
pub(crate) fn store(shard: &mut Replica) {
    let mark = shard.ready.write_mark.take();
    let own = std::mem::take(&mut shard.ready.after_durable);
    shard.discard_ready();
    for (_, message) in own.into_iter().filter(|(to, _)| *to == OWN) {
        shard.message(OWN, message);
    }
    mark.into_iter().for_each(|mark| shard.step(Event::Durable(mark)));
}

#[test]
fn a_new_leader_spares_a_voter_only_once_the_other_has_answered() {
    let mut leader = shard(&[OWN, FRIEND, RIVAL], Vec::new());
    let term = elect(&mut leader, secs(2));
    leader.take_unstored();
    store(&mut leader);
    acknowledge(&mut leader, FRIEND, term);
    assert!(leader.raft.is_following(RIVAL), "a new leader assumes contact");
    assert!(leader.raft.can_spare(RIVAL) && !leader.raft.can_spare(FRIEND));
    acknowledge(&mut leader, RIVAL, term);
    assert!(leader.raft.can_spare(FRIEND));
}

#[test]
fn a_change_of_members_is_refused_or_answered_when_it_is_committed() {
    let mut shard = shard(&[OWN], Vec::new());
    let refused = reconfigure(&mut shard, Change::AddLearner(FRIEND));
    let (id, leader) = (ShardId(0), None);
    let expected = Err(AdminError::NotLeader { shard: id, leader, is_change: true });
    assert_eq!(refused.now_or_never(), Some(Ok(expected)));
    shard.step(Event::Tick { now: Duration::from_secs(2) });
    (0..2).for_each(|_| store(&mut shard)); // the vote, then the first entry of the term
    let mut counters = CoreCounters::default();
    let mut pending = reconfigure(&mut shard, Change::AddLearner(FRIEND));
    assert!(pending.try_recv().expect("it waits").is_none());
    store(&mut shard);
    apply(&mut shard, &mut counters);
    let place = Position { term: Term(1), index: LogIndex(2) };
    assert_eq!(pending.now_or_never(), Some(Ok(Ok(place))));
    let status = shard.status();
    assert_eq!(status.configuration.to_string(), "voters=(1) learners=(2)");
    assert!(status.configuration_committed);
    assert_eq!(status.followers[0].membership, Membership::Learner);
    let refused = reconfigure(&mut shard, Change::AddVoter(FRIEND));
    let refused = refused.now_or_never();
    let Some(Ok(Err(AdminError::ChangeRefused { refusal, .. }))) = refused else {
        panic!("{refused:?}")
    };
    assert!(matches!(refusal, ReconfigureRefusal::NotReady { node: FRIEND, .. }), "{refusal}");
    // A pending membership change also gets a reply when the log fails.
    let pending = reconfigure(&mut shard, Change::Remove(FRIEND));
    shard.fail("a test");
    let unknown = Err(AdminError::OutcomeUnknown { shard: id });
    assert_eq!(pending.now_or_never(), Some(Ok(unknown)));
}

#[test]
fn a_long_log_is_applied_in_turns() {
    use crate::limits::ENTRIES_PER_TURN_MAX;
    let many = ENTRIES_PER_TURN_MAX + 1;
    let mut shard = shard(&[OWN], (1..=many).map(entry).collect());
    let mut counters = CoreCounters::default();
    assert!(apply(&mut shard, &mut counters));
    assert_eq!(counters.applied, ENTRIES_PER_TURN_MAX);
    assert!(!apply(&mut shard, &mut counters));
    assert_eq!(shard.status().applied, LogIndex(many));
}

/// Returns a leader that is transferring leadership to an up-to-date follower.
fn handing_over() -> (Replica, Term) {
    let mut shard = shard(&[OWN, FRIEND, RIVAL], Vec::new());
    let term = elect(&mut shard, Duration::from_secs(2));
    acknowledge(&mut shard, FRIEND, term);
    shard.transfer(Some(FRIEND), None);
    let told = |(to, message): &(NodeId, Message)| {
        *to == FRIEND && matches!(message, Message::TimeoutNow(_))
    };
    assert!(shard.ready.messages.iter().any(told));
    (shard, term)
}

fn query(shard: &mut Replica) -> oneshot::Receiver<Result<Bytes, QueryError>> {
    let (answer, pending) = oneshot::channel();
    shard.query(Bytes::new(), answer.into());
    turn(shard, Duration::ZERO);
    pending
}

#[test]
fn what_comes_during_a_transfer_waits_and_is_sent_to_the_new_leader() {
    let (mut shard, term) = handing_over();
    let before = query(&mut shard);
    let mut proposal = propose(&mut shard);
    let (last_index, last_term) = (LogIndex(1), term);
    let term = Term(term.0 + 1);
    let vote = Vote {
        term,
        last_index,
        last_term,
        transfer: true,
        committed: CommitMark::default(),
        candidacy: None,
        early: false,
    };
    shard.message(FRIEND, Message::Vote(vote));
    assert_eq!((shard.raft.role(), shard.raft.leader()), (Role::Follower, None));
    let mut queries = [before, query(&mut shard)];
    let mut late = propose(&mut shard);
    let waits = |pending: &mut oneshot::Receiver<_>| pending.now_or_never().is_none();
    assert!(waits(&mut proposal) && waits(&mut late));
    assert!(queries.iter_mut().all(|query| query.now_or_never().is_none()));

    let (prev_index, prev_term, commit) = (LogIndex(1), last_term, LogIndex(0));
    let append = Append { term, prev_index, prev_term, commit, entries: Vec::new() };
    shard.message(FRIEND, Message::Append(append));
    turn(&mut shard, Duration::ZERO);
    let (at, leader) = (ShardId(0), Some(FRIEND));
    for pending in [proposal, late] {
        let moved = ProposeError::NotLeader { shard: at, leader };
        assert_eq!(pending.now_or_never(), Some(Ok(Err(moved))));
    }
    for pending in queries {
        let moved = QueryError::NotLeader { shard: at, leader };
        assert_eq!(pending.now_or_never(), Some(Ok(Err(moved))));
    }
    assert_eq!(shard.queries(), 0);
}

#[test]
fn what_waits_is_taken_when_the_transfer_is_given_up_and_is_bounded_until_then() {
    let (mut shard, _) = handing_over();
    let uncommitted_bytes_max = 3 * (ENTRY_COST_BYTES + 1);
    shard.limits = Rc::new(Limits { uncommitted_bytes_max, ..Limits::default() });
    let pending: Vec<_> = (0..5).map(|_| propose(&mut shard)).collect();
    shard.step(Event::Tick { now: Duration::from_millis(2500) });
    shard.submit(Duration::ZERO, &mut CoreCounters::default());
    assert_eq!((shard.raft.role(), shard.raft.last_index()), (Role::Leader, LogIndex(4)));
    let refused = |pending: oneshot::Receiver<Result<_, _>>| match pending.now_or_never() {
        Some(Ok(Err(ProposeError::Overloaded(_)))) => true,
        Some(other) => panic!("{other:?}"),
        None => false,
    };
    assert_eq!(
        pending.into_iter().map(refused).collect::<Vec<_>>(),
        [false, false, false, true, true]
    );
}

#[test]
fn proposals_refused_for_memory_do_not_count_as_waiting() {
    let mut shard = shard(&[OWN, FRIEND, RIVAL], Vec::new());
    shard.machine = HostedMachine::new(Box::new(Growing));
    elect(&mut shard, Duration::from_secs(2));
    let (answer, pending) = oneshot::channel();
    shard.propose(Bytes::from_static(b"x"), None, answer.into());
    let counters = &mut CoreCounters::default();
    assert!(shard.admit([coracle_shard::memory::Budget::new(0, 1, 0); 3], 0, counters).refused_any);
    shard.submit(Duration::ZERO, counters);
    assert_eq!(pending.now_or_never(), Some(Ok(Err(ProposeError::OutOfMemory))));
    assert_eq!(shard.incoming_bytes, 0);
}

#[test]
fn only_messages_use_the_reserves_and_only_while_they_last() {
    use coracle_shard::memory::Budget;
    use coracle_shard::services::mail::{Entry, Envelope, Wire};

    let envelope = Envelope::decode(&[0; 6]).unwrap();
    let [plain, urgent] = [Entry::Deliver, Entry::Urgent].map(|it| it(envelope, "x".into()));
    let payloads = ["x".into(), plain.to_payload(), urgent.to_payload()];
    let admitted = |decide: &dyn Fn(&mut Replica, &mut CoreCounters)| {
        payloads.clone().map(|payload| {
            let mut shard = sole_leader(Growing);
            shard.propose(payload, None, oneshot::channel().0.into());
            decide(&mut shard, &mut CoreCounters::default());
            shard.has_incoming()
        })
    };
    let in_memory = |rooms: [u64; 3]| {
        let budgets = rooms.map(|room| Budget::new(room, 1, 0));
        admitted(&|shard, counters| drop(shard.admit(budgets, 0, counters)))
    };
    assert_eq!(in_memory([0, 500, 1000]), [false, true, true]);
    assert_eq!(in_memory([0, 0, 500]), [false, false, true]);
    assert_eq!(in_memory([0, 0, 0]), [false; 3]);
    let on_disk = |spared| {
        admitted(&|shard, counters| shard.refuse_incoming(&ProposeError::NoSpace, spared, counters))
    };
    assert_eq!(on_disk(Spared::Messages), [false, true, true]);
    assert_eq!(on_disk(Spared::SpaceFreeing), [false; 3]);
}

#[test]
fn an_estimate_of_growth_defers_proposals_but_refuses_none() {
    for (per_entry, admitted) in [(0, 10), (30, 4), (1000, 1)] {
        let mut shard = sole_leader(Growing);
        (0..10).for_each(|_| shard.propose("x".into(), None, oneshot::channel().0.into()));
        let budget = coracle_shard::memory::Budget::new(200, 1, 0);
        assert!(!shard.admit([budget; 3], per_entry, &mut CoreCounters::default()).refused_any);
        assert_eq!(shard.incoming.len(), admitted);
    }
}

#[test]
fn a_shard_with_entries_in_flight_leaves_half_of_the_memory_to_others() {
    let (mut shard, counters) = (sole_leader(Growing), &mut CoreCounters::default());
    apply(&mut shard, counters);
    for is_deferred in [false, true] {
        shard.propose("x".into(), None, oneshot::channel().0.into());
        let admission =
            shard.admit([coracle_shard::memory::Budget::new(200, 1, 100); 3], 0, counters);
        assert_eq!(admission.deferred.is_some(), is_deferred);
        shard.submit(Duration::from_secs(2), counters);
    }
}

#[test]
fn only_the_acknowledgement_that_commits_needs_a_visit() {
    let mut shard = shard(&[OWN, FRIEND, RIVAL], Vec::new());
    let term = elect(&mut shard, Duration::from_secs(2));
    let mark = shard.ready.write_mark.unwrap();

    shard.discard_ready();
    shard.step(Event::Durable(mark));
    assert!(!shard.needs_visit());
    acknowledge(&mut shard, FRIEND, term);
    assert!(shard.needs_visit());
    apply(&mut shard, &mut CoreCounters::default());
    shard.return_outputs();
    acknowledge(&mut shard, RIVAL, term);
    assert!(!shard.needs_visit());
}

#[test]
fn shared_buffers_carry_nothing_from_one_replica_to_the_next() {
    let (mut first, mut second) = (shard(&[OWN, FRIEND], Vec::new()), shard(&[OWN], Vec::new()));
    second.scratch = first.scratch.clone();
    elect(&mut first, Duration::from_secs(2));
    first.return_outputs();
    second.borrow_outputs();
    assert!(!second.ready.is_allocated(), "the first replica still has messages to send");

    let mark = first.ready.write_mark;
    first.discard_ready();
    first.ready.write_mark = mark;
    first.return_outputs();
    second.borrow_outputs();
    assert!(mark.is_some() && second.ready.is_allocated() && !first.ready.is_allocated());
    assert_eq!(second.ready.write_mark, None);

    first.step(Event::Tick { now: Duration::from_millis(2200) });
    let heartbeats = first.ready.messages.clone();
    assert!(!heartbeats.is_empty() && first.needs_visit());
    second.return_outputs();
    first.return_outputs();
    first.borrow_outputs();
    assert_eq!(first.ready.messages, heartbeats, "unsent messages stay with their replica");
}

impl From<oneshot::Sender<Result<Bytes, crate::error::QueryError>>> for QueryAnswer {
    fn from(sender: oneshot::Sender<Result<Bytes, crate::error::QueryError>>) -> Self {
        Self { to: sender.into(), arrived: Duration::ZERO }
    }
}

/// A replica's size matters because each CPU core hosts thousands of them, mostly quiescent.
#[test]
fn a_replica_is_small() {
    let sizes = [("Replica", size_of::<Replica>(), 1080), ("Raft", size_of::<Raft>(), 736)];
    for (name, bytes, most) in sizes {
        assert!(bytes <= most, "{name} has {bytes} bytes, at most {most}");
    }
}

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

type Pending<T> = oneshot::Receiver<Result<T, QueryError>>;

fn bounded(shard: &mut Replica, now: Duration, staleness: Duration) -> Pending<Bytes> {
    let (answer, pending) = oneshot::channel();
    shard.query_bounded(Bytes::new(), staleness, now, answer.into());
    pending
}

fn turn(shard: &mut Replica, now: Duration) {
    shard.submit(now, &mut CoreCounters::default());
    apply(shard, &mut CoreCounters::default());
}

/// Returns a follower of node 2 with one entry that it has not committed.
fn following() -> Replica {
    let mut shard = shard(&[OWN, FRIEND, RIVAL], Vec::new());
    shard.message(FRIEND, first_append(Term(1)));
    store(&mut shard);
    shard
}

/// Takes the read index request that the shard has sent to its leader.
fn asked(shard: &mut Replica) -> ReadIndex {
    match shard.ready.messages.pop() {
        Some((FRIEND, Message::ReadIndex(question))) => question,
        other => panic!("{other:?}"),
    }
}

fn answer(shard: &mut Replica, question: ReadIndex, index: u64) {
    let committed = CommitMark { index: LogIndex(index), term: Term(1) };
    let reply = ReadIndexReply { term: question.term, id: question.id, committed };
    shard.message(FRIEND, Message::ReadIndexReply(reply));
}

#[test]
fn a_follower_asks_its_leader_and_answers_when_that_much_is_applied() {
    let mut shard = following();
    let first = bounded(&mut shard, secs(5), Duration::ZERO);
    turn(&mut shard, secs(5));
    let question = asked(&mut shard);
    let mut later = bounded(&mut shard, secs(6), Duration::ZERO);
    answer(&mut shard, question, 1);
    turn(&mut shard, secs(7));
    assert_eq!((first.now_or_never(), shard.applied), (Some(Ok(Ok(Bytes::new()))), LogIndex(1)));
    assert!((&mut later).now_or_never().is_none(), "it came after the question");
    // Staleness is measured from second 5, when the read index was requested, not from the reply.
    let again = bounded(&mut shard, secs(8), secs(4));
    assert_eq!(again.now_or_never(), Some(Ok(Ok(Bytes::new()))));
    turn(&mut shard, secs(8));
    let question = asked(&mut shard);
    answer(&mut shard, question, 1);
    turn(&mut shard, secs(9));
    assert_eq!(later.now_or_never(), Some(Ok(Ok(Bytes::new()))));
    assert_eq!(shard.queries(), 0);
}

#[test]
fn what_a_follower_can_not_show_in_time_is_refused_and_names_the_leader() {
    let mut shard = following();
    let pending = bounded(&mut shard, secs(5), secs(1));
    turn(&mut shard, secs(5));
    let lost = asked(&mut shard);
    shard.refuse_late_reads(secs(5));
    turn(&mut shard, secs(5) + Duration::from_millis(249));
    assert!(shard.ready.messages.is_empty(), "the first may still be answered");
    turn(&mut shard, secs(5) + Duration::from_millis(250));
    assert_ne!(asked(&mut shard).id, lost.id, "it was lost, and another one goes");
    answer(&mut shard, lost, 1);
    turn(&mut shard, secs(5) + Duration::from_millis(260));
    assert_eq!((shard.is_busy(), shard.queries()), (true, 1));
    shard.refuse_late_reads(secs(6));
    let refused = QueryError::TooStale { shard: ShardId(0), leader: Some(FRIEND) };
    assert_eq!(pending.now_or_never(), Some(Ok(Err(refused))));
    assert!(!shard.is_busy());
}

#[test]
fn a_follower_without_a_leader_asks_the_next_one() {
    let mut shard = shard(&[OWN, FRIEND, RIVAL], Vec::new());
    let pending = bounded(&mut shard, secs(5), Duration::ZERO);
    turn(&mut shard, secs(5));
    assert!(shard.ready.messages.is_empty());
    let beat = Heartbeat { term: Term(1), commit: LogIndex(0), round: 0 };
    shard.message(FRIEND, Message::Heartbeat(beat));
    shard.ready.messages.clear();
    turn(&mut shard, secs(5));
    let question = asked(&mut shard);
    let reply = ReadIndexReply { term: Term(1), id: question.id, committed: CommitMark::default() };
    shard.message(FRIEND, Message::ReadIndexReply(reply));
    turn(&mut shard, secs(5));
    assert_eq!(pending.now_or_never(), Some(Ok(Ok(Bytes::new()))));
}

#[test]
fn too_many_bounded_reads_are_refused_and_all_end_with_the_shard() {
    let mut shard = following();
    shard.limits = Rc::new(Limits { queries_per_shard_max: 2, ..Limits::default() });
    let waiting = [(); 2].map(|()| bounded(&mut shard, secs(5), secs(1)));
    let refused = bounded(&mut shard, secs(5), secs(1)).now_or_never();
    assert_matches!(refused, Some(Ok(Err(QueryError::Overloaded(_)))));
    shard.halt("a test");
    for pending in waiting {
        let refused = QueryError::Stopped { shard: ShardId(0), reason: "a test".to_owned() };
        assert_eq!(pending.now_or_never(), Some(Ok(Err(refused))));
    }
    assert_eq!(shard.queries(), 0);
}

fn confirmed_status(shard: &mut Replica) -> Pending<ShardStatus> {
    let (answer, pending) = oneshot::channel();
    shard.confirm_status(answer);
    pending
}

#[test]
fn a_status_is_confirmed_by_a_round_that_begins_after_the_question() {
    let mut shard = shard(&[OWN, FRIEND, RIVAL], Vec::new());
    let elsewhere = QueryError::NotLeader { shard: ShardId(0), leader: None };
    assert_eq!(confirmed_status(&mut shard).now_or_never(), Some(Ok(Err(elsewhere))));
    let term = elect(&mut shard, secs(2));
    store(&mut shard);
    acknowledge(&mut shard, FRIEND, term);
    let mut pending = confirmed_status(&mut shard);
    turn(&mut shard, secs(2));
    assert!((&mut pending).now_or_never().is_none(), "the read is not confirmed yet");
    let reply = HeartbeatReply::new(term, 1, VotingStatus::Member);
    shard.message(FRIEND, Message::HeartbeatReply(reply));
    turn(&mut shard, secs(2));
    let Some(Ok(Ok(status))) = pending.now_or_never() else { panic!("it is confirmed") };
    assert_eq!((status.role, status.term, status.commit), (Role::Leader, term, LogIndex(1)));
    assert_eq!(status, shard.status());
    // A leader that is deposed before a quorum confirms the read redirects to the new leader.
    let pending = confirmed_status(&mut shard);
    turn(&mut shard, secs(2));
    let beat = Heartbeat { term: Term(term.0 + 1), commit: LogIndex(1), round: 0 };
    shard.message(RIVAL, Message::Heartbeat(beat));
    turn(&mut shard, secs(2));
    let moved = QueryError::NotLeader { shard: ShardId(0), leader: Some(RIVAL) };
    assert_eq!(pending.now_or_never(), Some(Ok(Err(moved))));
}

#[test]
fn a_slow_state_machine_leaves_the_rest_to_the_next_turn() {
    let mut shard = shard(&[OWN], (1..=100).map(entry).collect());
    let mut counters = CoreCounters::default();
    // Each clock reading advances the time by a millisecond. The clock is read after 0, 1, 2 and 4
    // entries.
    let looks = std::cell::Cell::new(0);
    let now = || Duration::from_millis(looks.replace(looks.get() + 1));
    assert!(shard.apply(&mut counters, now, (now(), Duration::from_millis(2))));
    assert_eq!(counters.applied, 4);
    assert!(!apply(&mut shard, &mut counters));
    assert_eq!(counters.applied, 100);
}

#[test]
fn a_freed_replica_that_returns_serves_no_stale_reads_from_its_empty_state() {
    let serves = |shard: &mut Replica| {
        let (answer, reply) = oneshot::channel();
        shard.query_stale(Bytes::new(), answer.into());
        reply.now_or_never().unwrap().unwrap().is_ok()
    };
    let mut shard = shard(&[OWN, FRIEND, RIVAL], vec![entry(1)]);
    assert!(serves(&mut shard));
    shard.free(7);
    store(&mut shard);
    shard.raft.finish_freeing();
    shard.message(FRIEND, first_append(Term(1)));
    assert_eq!(shard.raft.voting_status(), Some(VotingStatus::Returning(7)));
    assert!(!serves(&mut shard));
}
