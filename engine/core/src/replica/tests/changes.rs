//! Tests of membership changes that are refused, wait for a quorum probe, or are rolled back.

use coracle_raft::Readiness;
use coracle_raft::membership::{Reconfiguration, Transition};
use coracle_shard::machine::durable::MachineError;

use super::*;
use crate::durable::tests::open_worker;

const ELECTED_AT: Duration = Duration::from_secs(2);

/// Stores the leader's log on the leader and on `peers`.
fn replicate(shard: &mut Replica, peers: &[NodeId]) {
    store(shard);
    let outcome = AppendOutcome::Accepted { matched: shard.raft.last_index() };
    for peer in peers {
        let reply = AppendReply::new(Term(1), outcome, VotingStatus::Member);
        shard.message(*peer, Message::AppendReply(reply));
    }
    turn(shard, ELECTED_AT);
}

fn answer_heartbeat(shard: &mut Replica, from: NodeId, round: u64, status: VotingStatus) {
    shard.discard_ready();
    shard.message(from, Message::HeartbeatReply(HeartbeatReply::new(Term(1), round, status)));
    assert!(shard.needs_visit(), "the change would wait for the next tick");
    turn(shard, ELECTED_AT);
}

/// Returns a sole voter whose learner is ready for promotion.
fn with_learner() -> Replica {
    let mut shard = sole_leader(Nothing);
    drop(reconfigure(&mut shard, Change::AddLearner(FRIEND)));
    replicate(&mut shard, &[FRIEND]);
    assert_eq!(shard.raft.readiness(FRIEND), Readiness::Ready);
    shard
}

fn leader_of(voters: &[NodeId]) -> Replica {
    let mut shard = shard(voters, Vec::new());
    elect(&mut shard, ELECTED_AT);
    replicate(&mut shard, &voters[1..]);
    shard
}

#[track_caller]
fn refusal(pending: oneshot::Receiver<Result<Position, AdminError>>) -> ReconfigureRefusal {
    match pending.now_or_never() {
        Some(Ok(Err(AdminError::ChangeRefused { refusal, .. }))) => refusal,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_sole_voter_promotes_a_learner_once_it_answers_a_fresh_heartbeat() {
    let mut shard = with_learner();
    let promotion = reconfigure(&mut shard, Change::AddVoter(FRIEND));
    let sent = shard.ready.messages.last();
    let Some(&(FRIEND, Message::Heartbeat(Heartbeat { round, .. }))) = sent else {
        panic!("{sent:?}")
    };
    answer_heartbeat(&mut shard, FRIEND, round - 1, VotingStatus::Member);
    assert!(shard.raft.is_only_voter() && shard.is_busy());
    let other = refusal(reconfigure(&mut shard, Change::Remove(FRIEND)));
    assert!(matches!(other, ReconfigureRefusal::UnderWay { .. }), "{other}");
    let write = propose(&mut shard);
    replicate(&mut shard, &[]);
    assert!(matches!(write.now_or_never(), Some(Ok(Ok(_)))));

    answer_heartbeat(&mut shard, FRIEND, round, VotingStatus::Member);
    replicate(&mut shard, &[FRIEND]);
    assert!(matches!(promotion.now_or_never(), Some(Ok(Ok(_)))));
    assert_eq!(shard.raft.configuration().to_string(), "voters=(1 2)");
}

#[test]
fn a_learner_that_has_just_lost_its_disk_is_not_promoted() {
    let mut shard = with_learner();
    let promotion = reconfigure(&mut shard, Change::AddVoter(FRIEND));
    answer_heartbeat(&mut shard, FRIEND, 1, VotingStatus::Returning(9));
    assert!(shard.raft.is_only_voter());
    let readiness = Readiness::Returning;
    assert_eq!(refusal(promotion), ReconfigureRefusal::NotReady { node: FRIEND, readiness });
}

#[test]
fn a_probe_ends_after_an_election_timeout_although_old_replies_keep_arriving() {
    let mut shard = with_learner();
    let promotion = reconfigure(&mut shard, Change::AddVoter(FRIEND));
    shard.step(Event::Tick { now: ELECTED_AT + shard.raft.config().election_timeout });
    answer_heartbeat(&mut shard, FRIEND, 0, VotingStatus::Member);
    assert_eq!(refusal(promotion), ReconfigureRefusal::NoQuorum);
    assert!(shard.raft.is_only_voter() && !shard.is_busy());
}

#[test]
fn one_of_three_voters_is_removed_only_when_the_remaining_peer_replies() {
    let mut shard = leader_of(&[OWN, FRIEND, RIVAL]);
    let _removal = reconfigure(&mut shard, Change::Remove(RIVAL));
    for (from, voters) in [(RIVAL, "voters=(1 2 3)"), (FRIEND, "voters=(1 2)")] {
        answer_heartbeat(&mut shard, from, 1, VotingStatus::Member);
        assert_eq!(shard.raft.configuration().to_string(), voters);
    }
}

#[test]
fn a_promotion_with_a_voter_to_spare_does_not_wait() {
    let (mut shard, new) = (leader_of(&[OWN, FRIEND, RIVAL]), NodeId(4));
    drop(reconfigure(&mut shard, Change::AddLearner(new)));
    replicate(&mut shard, &[FRIEND, RIVAL, new]);
    drop(reconfigure(&mut shard, Change::AddVoter(new)));
    assert!(shard.raft.configuration().is_voter(new));
}

#[test]
fn a_held_change_is_refused_when_leadership_or_the_log_is_lost() {
    let mut shard = leader_of(&[OWN, FRIEND, RIVAL]);
    let removal = reconfigure(&mut shard, Change::Remove(RIVAL));
    let heartbeat = Heartbeat { term: Term(2), commit: LogIndex(0), round: 0 };
    shard.message(RIVAL, Message::Heartbeat(heartbeat));
    turn(&mut shard, ELECTED_AT);
    let redirect = AdminError::NotLeader { shard: shard.id, leader: Some(RIVAL), is_change: true };
    assert_eq!(removal.now_or_never(), Some(Ok(Err(redirect))));

    let mut shard = with_learner();
    let promotion = reconfigure(&mut shard, Change::AddVoter(FRIEND));
    shard.fail("a test");
    let failed = AdminError::StorageFailed("a test".to_owned());
    assert_eq!(promotion.now_or_never(), Some(Ok(Err(failed))));
}

/// Lets two election timeouts pass after `start`, in which only `peers` answer heartbeats. Returns
/// the time at the end.
fn hear_only(shard: &mut Replica, peers: &[NodeId], start: Duration) -> Duration {
    let (mut now, config) = (start, shard.raft.config().clone());
    while now < start + 2 * config.election_timeout {
        now += config.heartbeat_interval;
        shard.tick(now);
        for peer in peers {
            let reply = HeartbeatReply::new(shard.raft.term(), 0, VotingStatus::Member);
            shard.message(*peer, Message::HeartbeatReply(reply));
        }
    }
    now
}

/// Returns a leader of three that has appended the removal of `RIVAL`.
fn removing_rival() -> Replica {
    let mut shard = leader_of(&[OWN, FRIEND, RIVAL]);
    drop(reconfigure(&mut shard, Change::Remove(RIVAL)));
    answer_heartbeat(&mut shard, FRIEND, 1, VotingStatus::Member);
    assert_eq!(shard.raft.configuration().to_string(), "voters=(1 2)");
    shard
}

#[test]
fn a_sole_voter_continues_if_the_learner_fails_during_its_promotion() {
    let promote = Change::AddVoter(FRIEND);
    for changes in [vec![promote], vec![promote, Change::Remove(OWN)]] {
        let (mut shard, (answer, promotion)) = (with_learner(), oneshot::channel());
        let (before, transition) = (shard.raft.configuration().clone(), Transition::Auto);
        shard.reconfigure(Reconfiguration::Change { changes, transition }, answer);
        answer_heartbeat(&mut shard, FRIEND, 1, VotingStatus::Member);
        assert!(shard.raft.configuration().is_voter(FRIEND));
        let write = propose(&mut shard);
        replicate(&mut shard, &[]);

        let now = hear_only(&mut shard, &[], ELECTED_AT);
        turn(&mut shard, now);
        assert_eq!((shard.raft.role(), shard.raft.configuration()), (Role::Leader, &before));
        assert!(matches!(write.now_or_never(), Some(Ok(Ok(_)))));
        let unknown = AdminError::OutcomeUnknown { shard: shard.id };
        assert_eq!(promotion.now_or_never(), Some(Ok(Err(unknown))));
        assert!(!shard.raft.is_configuration_committed());
        store(&mut shard);
        assert!(shard.raft.is_configuration_committed());
    }
}

#[test]
fn a_change_is_rolled_back_only_if_the_previous_quorum_has_it_and_alone_responds() {
    for (stored_by, responding, leads, voters) in [
        (&[RIVAL][..], &[RIVAL][..], true, "voters=(1 2 3)"),
        (&[RIVAL], &[FRIEND, RIVAL], true, "voters=(1 2)"),
        (&[RIVAL], &[], false, "voters=(1 2)"),
        (&[], &[RIVAL], false, "voters=(1 2)"),
        (&[FRIEND, RIVAL], &[RIVAL], false, "voters=(1 2)"),
    ] {
        let mut shard = removing_rival();
        replicate(&mut shard, stored_by);
        hear_only(&mut shard, responding, ELECTED_AT);
        let seen = (shard.raft.role() == Role::Leader, shard.raft.configuration().to_string());
        assert_eq!(seen, (leads, voters.to_owned()), "{stored_by:?}, {responding:?}");
    }
}

#[test]
fn a_change_that_the_leader_has_not_stored_is_not_rolled_back() {
    let mut shard = with_learner();
    drop(reconfigure(&mut shard, Change::AddVoter(FRIEND)));
    answer_heartbeat(&mut shard, FRIEND, 1, VotingStatus::Member);
    hear_only(&mut shard, &[], ELECTED_AT);
    assert_eq!(shard.raft.configuration().to_string(), "voters=(1 2)");
}

#[test]
fn a_voter_whose_removal_is_rolled_back_is_never_told_to_free_its_replica() {
    let mut shard = removing_rival();
    let removal = shard.raft.last_index();
    replicate(&mut shard, &[RIVAL]);
    assert_eq!(shard.raft.removal_notice(RIVAL), None);
    hear_only(&mut shard, &[RIVAL], ELECTED_AT);
    assert_eq!((shard.raft.commit(), shard.raft.removal_notice(RIVAL)), (removal, None));
}

#[test]
fn a_shard_is_not_left_to_suspended_voters() {
    let mut shard = leader_of(&[OWN, FRIEND]);
    shard.raft.set_suspended(true, &mut shard.ready);
    let removal = reconfigure(&mut shard, Change::Remove(FRIEND));
    assert_eq!(refusal(removal), ReconfigureRefusal::NoQuorum);

    let reply = HeartbeatReply::new(Term(1), 0, VotingStatus::Member);
    let suspended = HeartbeatReply { priority: shard.raft.priority(), ..reply };
    shard.end_suspension();
    let removal = reconfigure(&mut shard, Change::Remove(OWN));
    shard.message(FRIEND, Message::HeartbeatReply(suspended));
    turn(&mut shard, ELECTED_AT);
    assert_eq!(refusal(removal), ReconfigureRefusal::NoQuorum);
    drop(reconfigure(&mut shard, Change::Remove(FRIEND)));
    assert!(shard.raft.is_only_voter());
}

#[test]
fn a_joint_configuration_lasts_while_the_remaining_voter_is_suspended() {
    let mut shard = leader_of(&[OWN, FRIEND, RIVAL]);
    let changes = vec![Change::Remove(FRIEND), Change::Remove(RIVAL)];
    let change = Reconfiguration::Change { changes, transition: Transition::Auto };
    shard.reconfigure(change, oneshot::channel().0);
    shard.raft.set_suspended(true, &mut shard.ready);
    replicate(&mut shard, &[FRIEND, RIVAL]);
    assert!(shard.raft.is_configuration_committed() && shard.raft.configuration().is_joint());
    shard.end_suspension();
    replicate(&mut shard, &[FRIEND, RIVAL]);
    assert!(shard.raft.is_only_voter());
}

#[test]
fn a_removed_replica_is_kept_until_the_only_copy_is_recorded_and_works() {
    let (mut shard, (worker, jobs)) = (sole_leader(Nothing), open_worker());
    shard.machine = worker.machine().clone();
    shard.make_durable(worker.clone(), LogIndex(0));
    assert_eq!(shard.removal_notice(FRIEND), None);
    let job = shard.start_job(&|| 0).unwrap();
    assert_eq!(shard.removal_notice(FRIEND), None);
    shard.end_job(jobs.finish(job), &mut CoreCounters::default());
    shard.suspend("its machine is open again, and replays the log");
    assert_eq!(shard.removal_notice(FRIEND), None);
    shard.end_suspension();
    assert!(shard.removal_notice(FRIEND).is_some());

    worker.stop(&MachineError::damaged("a wrong checksum"));
    assert_eq!(shard.removal_notice(FRIEND), None);
}
