//! Proposals that name a gate.

use super::*;
use crate::call::gate::{Gate, Pass};

type Outcome = oneshot::Receiver<Result<Committed, ProposeError>>;

fn queue(shard: &mut Replica, pass: Option<Pass>) -> Outcome {
    let (answer, outcome) = oneshot::channel();
    shard.propose(Bytes::from_static(b"x"), pass, answer.into());
    outcome
}

/// Ends the turn, and returns the number of entries that it has appended.
fn submit(shard: &mut Replica) -> u64 {
    let before = shard.raft.last_index();
    shard.submit(Duration::ZERO, &mut CoreCounters::default());
    shard.raft.last_index().0 - before.0
}

#[test]
fn a_revocation_refuses_only_the_queued_proposals_of_its_holder() {
    let mut shard = sole_leader(Nothing);
    let [own, other] = [1, 2].map(|holder| Some(Pass { gate: shard.gate(), holder }));
    let late = queue(&mut shard, own);
    let _others = [queue(&mut shard, None), queue(&mut shard, other)];
    shard.revoke_pass(1);
    assert_eq!(submit(&mut shard), 2);
    assert_matches!(late.now_or_never(), Some(Ok(Err(ProposeError::Overloaded(_)))));
}

#[test]
fn a_leader_that_is_elected_again_has_another_gate() {
    let mut shard = shard(&[OWN, FRIEND, RIVAL], Vec::new());
    assert_eq!(shard.gate(), Gate::CLOSED);
    let term = elect(&mut shard, Duration::from_secs(2));
    let old = shard.gate();
    shard.message(RIVAL, first_append(Term(term.0 + 1)));
    assert_eq!(shard.gate(), Gate::CLOSED);
    elect(&mut shard, Duration::from_secs(20));
    let _late = [old, Gate::CLOSED].map(|gate| queue(&mut shard, Some(Pass { gate, holder: 1 })));
    assert_eq!(submit(&mut shard), 0);
}
