//! Tests of the markers that a leader appends near its limit on uncommitted bytes.

use coracle_shard::directory::{FIRST_AFTER_RESTORE, FIRST_CREATED};
use coracle_shard::machine::versions::{Marker, Rules, Schema};
use coracle_shard::services::effects;

use super::proposals::TOO_MUCH_UNCOMMITTED;
use super::*;
use crate::replica::hook::Room;
use crate::replica::reads::Query;
use crate::transport::clocks::ClusterClock;

const LIMIT: usize = 4000;
const TIMERS: usize = 200;

/// Sets timers for the command `set`, and counts those that fire.
struct Alarms(Rc<Cell<usize>>);

impl StateMachine for Alarms {
    fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
        match &entry.payload[..] {
            b"set" => (0..TIMERS).for_each(|_| drop(effects::after(Duration::ZERO, b"ring"))),
            b"ring" => self.0.update(|count| count + 1),
            _ => {}
        }
    }

    fn query(&self, _: &Bytes, _: &mut BytesMut) {}

    fn schema(&self) -> Schema {
        Schema::new(1).with_time()
    }
}

/// Returns a leader whose entries are all applied, and the number of timers that have fired. No two
/// readings of its wall clock are equal, so a marker precedes each proposal.
fn leader() -> (Replica, Rc<Cell<usize>>) {
    let mut config = Config::new(OWN, vec![OWN, FRIEND], 1);
    (config.payload_bytes_max, config.uncommitted_bytes_max) = (LIMIT, LIMIT);
    let (fired, clock) = (Rc::new(Cell::new(0)), Cell::new(0));
    let mut leader = shard_with(config, Vec::new(), Alarms(fired.clone()));
    leader.scratch.wall_clock.get_or_init(|| Box::new(move || clock.replace(clock.get() + 1)));
    elect(&mut leader, secs(2));
    commit(&mut leader);
    (leader, fired)
}

/// Commits and applies all entries, after a check that they are within the limit.
fn commit(leader: &mut Replica) {
    let bytes = leader.raft.status().uncommitted_bytes;
    assert!(bytes <= LIMIT, "{bytes} bytes are not committed");
    leader.take_unstored();
    store(leader);
    let outcome = AppendOutcome::Accepted { matched: leader.raft.last_index() };
    let reply = AppendReply::new(leader.raft.term(), outcome, VotingStatus::Member);
    leader.message(FRIEND, Message::AppendReply(reply));
    while apply(leader, &mut CoreCounters::default()) {}
    assert_eq!(leader.applied(), leader.raft.last_index());
    leader.discard_ready();
}

/// Appends markers until there is no room for another.
fn fill(leader: &mut Replica) {
    let error = (0..LIMIT).find_map(|_| leader.append_marker(Marker::Time(0)).err());
    assert_eq!(error, Some(TOO_MUCH_UNCOMMITTED));
}

/// Queues a read that wants a marker.
fn read(leader: &mut Replica) -> oneshot::Receiver<Result<Bytes, QueryError>> {
    let (answer, outcome) = oneshot::channel();
    leader.reads.get_or_insert_default().repeat(Query::State(Bytes::new(), answer.into()));
    leader.reads_count += 1;
    outcome
}

/// Submits the reads, and returns the end of the log and whether they still wait for their marker.
fn submit_reads(leader: &mut Replica, has_full_disk: bool) -> (LogIndex, bool) {
    if !has_full_disk {
        leader.mark_for_reads();
    }
    leader.submit(Duration::ZERO, &mut CoreCounters::default());
    (leader.raft.last_index(), leader.reads_want_marker())
}

#[test]
fn proposals_leave_room_for_their_markers() {
    let (mut leader, _) = leader();
    let refusal = (0..LIMIT).find_map(|_| propose(&mut leader).now_or_never());
    assert_eq!(refusal, Some(Ok(Err(TOO_MUCH_UNCOMMITTED))));
    commit(&mut leader);
    let pending = propose(&mut leader);
    commit(&mut leader);
    assert!(matches!(pending.now_or_never(), Some(Ok(Ok(_)))));
}

#[test]
fn the_rules_start_with_the_first_proposal_that_all_nodes_support() {
    let (mut leader, _) = leader();
    let write = |leader: &mut Replica| {
        let before = leader.raft.last_index();
        let _pending = [propose(leader), propose(leader)];
        commit(leader);
        (leader.raft.last_index().0 - before.0, leader.machine().rules())
    };
    assert_eq!(write(&mut leader), (4, Rules::V04));
    leader.scratch.allows_rules.set(true);
    assert_eq!(write(&mut leader), (5, Rules::V05));
    assert_eq!(write(&mut leader), (4, Rules::V05));
}

/// Keeps the number from which a store would count its revisions.
struct Revisions(Rc<Cell<Option<u64>>>);

impl StateMachine for Revisions {
    fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {
        self.0.set(Some(effects::named_history().0));
    }

    fn query(&self, _: &Bytes, _: &mut BytesMut) {}
}

/// While a node lacks the rules, the shard gets no base, so only its name can raise its numbers.
#[test]
fn a_shard_that_is_created_after_a_restore_skips_the_lost_numbers_under_any_rules() {
    for (id, allows_rules, skips) in [
        (FIRST_CREATED, false, false),
        (FIRST_AFTER_RESTORE, false, true),
        (FIRST_AFTER_RESTORE, true, true),
    ] {
        let first = Rc::new(Cell::new(None));
        let config = Config::new(OWN, vec![OWN, FRIEND], 1);
        let mut leader = shard_with(config, Vec::new(), Revisions(first.clone()));
        leader.id = id;
        leader.machine.offer_feed(None);
        leader.scratch.allows_rules.set(allows_rules);
        leader.scratch.wall_clock.get_or_init(|| Box::new(|| 1000));
        elect(&mut leader, secs(2));
        commit(&mut leader);

        let _pending = propose(&mut leader);
        commit(&mut leader);
        assert_eq!(first.get().unwrap() > 0, skips, "shard {id}, rules: {allows_rules}");
    }
}

#[test]
fn a_leader_that_cannot_tell_the_time_puts_none_into_its_log() {
    let (mut leader, _) = leader();
    leader.propose(Bytes::from_static(b"set"), None, oneshot::channel().0.into());
    leader.submit(Duration::ZERO, &mut CoreCounters::default());
    commit(&mut leader);
    let clock = Rc::new(ClusterClock::new(OWN));
    clock.require_comparison(secs(1));
    leader.scratch.cluster_clock.get_or_init(|| clock.clone());

    let last = leader.raft.last_index();
    let refusal = propose(&mut leader).now_or_never();
    assert!(matches!(refusal, Some(Ok(Err(ProposeError::Overloaded(_))))), "{refusal:?}");
    assert!(!leader.call_hook(secs(2), u64::MAX));
    let _read = read(&mut leader);
    assert_eq!(submit_reads(&mut leader, false), (last, false));

    clock.share();
    assert!(leader.call_hook(secs(2), u64::MAX) && leader.has_due_timers());
}

#[test]
fn timers_wait_for_room_and_leave_some_to_clients() {
    let (mut leader, fired) = leader();
    leader.propose(Bytes::from_static(b"set"), None, oneshot::channel().0.into());
    leader.submit(Duration::ZERO, &mut CoreCounters::default());
    commit(&mut leader);
    fill(&mut leader);
    assert!(leader.call_hook(secs(2), u64::MAX) && !leader.has_due_timers());
    commit(&mut leader);
    while fired.get() < TIMERS {
        assert!(leader.call_hook(secs(2), u64::MAX) && leader.has_due_timers());
        leader.fire_timers(Room::Enough, false, secs(2));
        let _read = read(&mut leader);
        assert!(!submit_reads(&mut leader, false).1);
        let pending = propose(&mut leader);
        commit(&mut leader);
        assert!(matches!(pending.now_or_never(), Some(Ok(Ok(_)))));
    }
    assert_eq!(fired.get(), TIMERS);
}

#[test]
fn a_read_waits_for_room_for_its_marker() {
    let (mut leader, _) = leader();
    fill(&mut leader);
    let (full_at, _read) = (leader.raft.last_index(), read(&mut leader));
    assert_eq!(submit_reads(&mut leader, false), (full_at, true));
    commit(&mut leader);
    assert_eq!(submit_reads(&mut leader, false), (full_at.next(), false));
}

#[test]
fn a_read_that_goes_without_its_marker_does_not_wait_for_room() {
    let (mut leader, _) = leader();
    fill(&mut leader);
    let (full_at, _read) = (leader.raft.last_index(), read(&mut leader));
    assert_eq!(submit_reads(&mut leader, false), (full_at, true));
    assert_eq!(submit_reads(&mut leader, true), (full_at, false));
}

#[test]
fn a_marker_shares_a_message_with_the_proposal_after_it_and_is_otherwise_sent_alone() {
    let (mut leader, _) = leader();
    let appends = |leader: &mut Replica| {
        leader.raft.send_noops(&mut leader.ready);
        leader.ready.messages.iter().filter(|it| matches!(it.1, Message::Append(_))).count()
    };
    let (before, _pending) = (leader.raft.last_index(), propose(&mut leader));
    assert_eq!((leader.raft.last_index().0 - before.0, appends(&mut leader)), (2, 1));
    leader.append_marker(Marker::Verify).unwrap();
    assert_eq!(appends(&mut leader), 2);
}
