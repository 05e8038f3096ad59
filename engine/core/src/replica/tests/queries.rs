//! Tests of the time that queries get on a core.

use coracle_shard::machine::versions::Marker;
use coracle_shard::machine::versions::scope::LongCall;

use super::*;

type Outcome = oneshot::Receiver<Result<Bytes, QueryError>>;

const QUERY_TIME: Duration = Duration::from_millis(10);

/// Advances a clock with each query.
struct Slow(Rc<Cell<Duration>>);

impl StateMachine for Slow {
    fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}

    fn query(&self, _: &Bytes, _: &mut BytesMut) {
        self.0.update(|now| now + QUERY_TIME);
    }
}

/// Returns a leader that has got five slow queries in one turn.
fn with_queries(ask: fn(&mut Replica, QueryAnswer)) -> (Replica, Vec<Outcome>) {
    let time = Rc::new(Cell::default());
    let mut shard = sole_leader(Slow(time.clone()));
    assert!(shard.scratch.clock.set(Box::new(move || time.get())).is_ok());
    visit(&mut shard);
    let (answers, outcomes): (Vec<_>, _) = (0..5).map(|_| oneshot::channel()).unzip();
    answers.into_iter().for_each(|answer| ask(&mut shard, answer.into()));
    shard.submit(Duration::ZERO, &mut CoreCounters::default());
    (shard, outcomes)
}

fn stale(shard: &mut Replica, answer: QueryAnswer) {
    shard.query_stale(Bytes::new(), answer);
}

fn linearizable(shard: &mut Replica, answer: QueryAnswer) {
    shard.query(Bytes::new(), answer);
}

/// Returns true if the replica wants another visit.
fn visit(shard: &mut Replica) -> bool {
    let scratch = shard.scratch.clone();
    let now = scratch.clock.get().unwrap();
    shard.apply(&mut CoreCounters::default(), now, (now(), QUERY_TIME / 2))
}

#[test]
fn slow_queries_take_one_turn_each() {
    for (ask, at_once) in [(stale as fn(&mut _, _), 1), (linearizable, 0)] {
        let (mut shard, outcomes) = with_queries(ask);
        for answered in at_once..5 {
            assert_eq!(shard.now(), answered * QUERY_TIME);
            assert_eq!(visit(&mut shard), answered < 4);
        }
        assert!(outcomes.into_iter().all(|it| matches!(it.now_or_never(), Some(Ok(Ok(_))))));
        assert!(!shard.is_busy());
    }
}

#[test]
fn a_query_whose_caller_has_given_up_does_not_run() {
    let (mut shard, mut outcomes) = with_queries(linearizable);
    let last = outcomes.pop().unwrap();
    drop(outcomes);
    assert!(!visit(&mut shard));
    assert!(matches!(last.now_or_never(), Some(Ok(Ok(_)))));
    assert_eq!(shard.now(), QUERY_TIME);
}

#[test]
fn due_queries_end_when_the_state_is_lost() {
    let losses: [fn(&mut Replica); 2] = [|it| it.restoring = true, |it| it.suspend("too old")];
    for lose in losses {
        let (mut shard, mut outcomes) = with_queries(stale);
        lose(&mut shard);
        assert!(!visit(&mut shard) && !shard.is_busy());
        assert!(outcomes.drain(1..).all(|it| matches!(it.now_or_never(), Some(Ok(Err(_))))));
    }
}

#[test]
fn a_shard_that_has_overrun_waits_while_others_have_work() {
    let (mut shard, _outcomes) = with_queries(stale);
    shard.scratch.overruns.borrow_mut().note_turn([ShardId(1)].into_iter(), shard.now());
    assert!(!visit(&mut shard) && shard.now() == QUERY_TIME);
    assert_eq!(shard.scratch.overruns.borrow_mut().take_due(2 * QUERY_TIME), [shard.id]);
    assert!(visit(&mut shard) && shard.now() == 2 * QUERY_TIME);
}

/// Needs three steps for a digest, and must get no other call between them.
struct Stepwise(u8);

impl StateMachine for Stepwise {
    fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        reply.extend_from_slice(&[self.0]);
    }

    fn prepare(&mut self, _: LongCall) -> bool {
        self.0 += 1;
        self.0 < 3
    }
}

#[test]
fn calls_wait_for_a_digest_that_takes_several_turns() {
    let (mut shard, counters) = (sole_leader(Stepwise(0)), &mut CoreCounters::default());
    let index = shard.append_marker(Marker::Verify).unwrap();
    shard.take_unstored();
    store(&mut shard);
    assert!(apply(&mut shard, counters));
    let (answer, outcome) = oneshot::channel();
    shard.query_stale(Bytes::new(), answer.into());
    let _pending = propose(&mut shard);
    assert_eq!([(); 2].map(|()| apply(&mut shard, counters)), [true; 2]);
    assert_eq!((shard.applied(), shard.raft.last_index()), (index, index));
    assert_eq!(outcome.now_or_never(), Some(Ok(Ok(vec![3].into()))));
}
