//! Tests of the jobs that wait: for more entries, or for a flush in the background.

use coracle_shard::machine::versions::Marker;

use super::*;
use crate::durable::tests::{Jobs, open_worker};
use crate::limits::POSTPONED_BYTES_MAX;

const TICK: Duration = Duration::from_millis(100);

/// Returns a durable follower that has applied its first entry.
fn durable_follower() -> (Replica, Rc<Jobs>) {
    let (mut shard, (worker, jobs)) = (shard(&[OWN, FRIEND, RIVAL], Vec::new()), open_worker());
    shard.machine = worker.machine().clone();
    shard.make_durable(worker, LogIndex(0));
    commit(&mut shard, 1);
    assert!(!shard.postpone_job(true), "it has not caught up");
    run_job(&mut shard, &jobs);
    shard.track_lag(Duration::ZERO);
    (shard, jobs)
}

/// Stores and commits one more entry of this size.
fn commit(shard: &mut Replica, bytes: usize) {
    commit_entry(shard, EntryKind::Normal, vec![b'x'; bytes].into());
}

fn commit_entry(shard: &mut Replica, kind: EntryKind, payload: Bytes) {
    let (term, prev_index) = (Term(1), shard.raft.last_index());
    let (commit, prev_term) = (prev_index.next(), Term(prev_index.0.min(1)));
    let entries = vec![Entry { kind, payload, ..entry(commit.0) }];
    let append = Message::Append(Append { term, prev_index, prev_term, commit, entries });
    shard.observe_leader(&append);
    shard.message(FRIEND, append);
    shard.take_unstored();
    store(shard);
}

fn run_job(shard: &mut Replica, jobs: &Jobs) {
    let job = shard.start_job(&|| 0).unwrap();
    shard.end_job(jobs.finish(job), &mut CoreCounters::default());
}

#[test]
fn a_follower_on_a_crowded_core_collects_entries_for_an_election_timeout() {
    let (mut shard, jobs) = durable_follower();
    commit(&mut shard, 1);
    assert!(!shard.postpone_job(false));
    assert!(shard.postpone_job(true) && !shard.is_idle());
    commit(&mut shard, 1);
    assert!(shard.postpone_job(false) && !shard.needs_visit());
    assert_eq!((0..10).take_while(|_| shard.age_next_job(TICK)).count(), 4);
    assert!(!shard.postpone_job(true));
    run_job(&mut shard, &jobs);
    assert_eq!(shard.applied(), LogIndex(3));
}

#[test]
fn a_follower_stops_collecting_once_its_entries_are_needed_or_large() {
    let causes: [fn(&mut Replica); 5] = [
        |shard| commit_entry(shard, EntryKind::Noop, Marker::Verify.encode()),
        |shard| commit(shard, POSTPONED_BYTES_MAX),
        |shard| _ = shard.query_stale(Bytes::new(), oneshot::channel().0.into()),
        |shard| shard.request_flush(),
        |shard| _ = elect(shard, secs(2)),
    ];
    for (number, cause) in causes.into_iter().enumerate() {
        let (mut shard, _jobs) = durable_follower();
        commit(&mut shard, 1);
        assert!(shard.postpone_job(true));
        cause(&mut shard);
        assert!(!shard.postpone_job(true), "cause {number}");
    }
}

#[test]
fn entries_are_applied_during_a_flush_in_the_background_which_is_checked_once_per_tick() {
    let (mut shard, jobs) = durable_follower();
    assert_eq!(shard.snapshot_index(LogIndex(0)), None);
    run_job(&mut shard, &jobs);
    assert!(shard.is_flushing() && shard.start_job(&|| 0).is_none());
    commit(&mut shard, 1);
    run_job(&mut shard, &jobs);
    assert_eq!((shard.applied(), shard.snapshot_index(LogIndex(0))), (LogIndex(2), None));
    assert!(!shard.age_next_job(TICK));
    run_job(&mut shard, &jobs);
    assert_eq!(shard.snapshot_index(LogIndex(0)), Some(LogIndex(1)));
}

/// The files of these tests fail their first blocking flush.
#[test]
fn a_request_that_moves_the_goal_of_a_flush_makes_it_block() {
    let (mut shard, jobs) = durable_follower();
    for is_blocking in [false, true] {
        shard.request_flush();
        commit(&mut shard, 1);
        run_job(&mut shard, &jobs);
        assert_eq!(shard.failure().is_some(), is_blocking);
    }
}

#[test]
fn a_query_whose_caller_has_given_up_gets_no_job() {
    let (mut shard, _jobs) = durable_follower();
    shard.query_stale(Bytes::new(), oneshot::channel().0.into());
    assert!(shard.start_job(&|| 0).is_none() && !shard.is_busy());
}
