//! Entries that a leader has appended, but keeps to itself until its caller has completed them.
//!
//! A *held* entry has its index, and counts like any other for the limit on uncommitted bytes. It is
//! neither stored nor sent, so the caller may still replace its payload. To all other replicas, and after
//! a crash, it is as if the entry had not been appended yet.
//!
//! | event | the held entries |
//! |---|---|
//! | any entry is appended | it is held too, so the order of the log stays |
//! | [`Raft::release`] | the first ones get their final payloads, and are stored and sent |
//! | [`Raft::withdraw`] | the first ones become empty, or go away if no entry follows them |
//! | the leader steps down | all go away |

use bytes::Bytes;
use coracle_base::LogIndex;

use crate::message::{Entry, EntryKind};
use crate::ready::{Ready, Role};
use crate::replica::Raft;
use crate::run::{EntryRun, Runs, cost_of};

impl Raft {
    /// Holds the entries that this leader appends next, until all of them are released.
    pub fn hold(&mut self) {
        assert_eq!(self.role, Role::Leader, "only a leader holds entries");
        self.log.hold();
    }

    /// Returns the index of the first held entry, if there is one.
    #[inline]
    #[must_use]
    pub fn first_held(&self) -> Option<LogIndex> {
        let released = self.log.last_released();
        if released < self.log.last_index() { Some(released.next()) } else { None }
    }

    /// Replaces the first held entries with `runs`, and hands those to the log and the followers. An entry
    /// that is neither a command nor a no-op must be unchanged.
    pub fn release(&mut self, mut runs: Runs, ready: &mut Ready) {
        let Some(last) = runs.last().map(EntryRun::last) else { return };
        let before = self.begin_step();
        for run in &mut runs {
            run.sum();
        }
        self.replace_held(runs);
        self.log.release_to(last);
        self.replicate_to_all(ready);
        self.end_step(before, ready);
    }

    /// Takes back the held commands and no-ops up to `last`. Later entries keep their indexes.
    pub fn withdraw(&mut self, last: LogIndex) {
        let Some(first) = self.first_held() else { return };
        if last == self.log.last_index() {
            self.uncommitted -= self.log.cost_between(first, last);
            return self.log.drop_held();
        }
        let (term, kind) = (self.term, EntryKind::Noop);
        let empty = |index| Entry { term, index: LogIndex(index), kind, payload: Bytes::new() };
        self.replace_held((first.0..=last.0).map(empty).map(EntryRun::from).collect());
    }

    fn replace_held(&mut self, runs: Runs) {
        self.uncommitted += cost_of(&runs);
        self.uncommitted -= self.log.replace_held(runs);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::time::Duration;

    use coracle_base::collections::payloads::{from_valid, pack};
    use coracle_base::limits::ENTRY_COST_BYTES;
    use coracle_base::{NodeId, Payloads, Term};

    use super::*;
    use crate::{
        AppendOutcome, AppendReply, CommitMark, Config, Event, HardState, Heartbeat, Message,
        PreVoteReply, RaftLog, VoteReply, VotingStatus,
    };

    const TERM: Term = Term(1);
    const FOLLOWER: NodeId = NodeId(2);

    fn step(raft: &mut Raft, event: Event) -> Ready {
        let mut ready = Ready::default();
        raft.step(event, &mut ready);
        ready
    }

    fn tell(raft: &mut Raft, message: Message) -> Ready {
        step(raft, Event::Message { from: FOLLOWER, message })
    }

    fn acknowledge(raft: &mut Raft, matched: u64) -> Ready {
        let outcome = AppendOutcome::Accepted { matched: LogIndex(matched) };
        tell(raft, Message::AppendReply(AppendReply::new(TERM, outcome, VotingStatus::Member)))
    }

    fn packed(payloads: &[&'static str]) -> Payloads {
        let mut packed = bytes::BytesMut::new();
        for payload in payloads {
            pack(payload.as_bytes(), &mut packed);
        }
        from_valid(payloads.len() as u32, packed.freeze())
    }

    /// Returns a leader of two that has committed its first entry, and holds one run from index 2 on.
    fn leader_that_holds(payloads: &[&'static str]) -> Raft {
        let config = Config::new(NodeId(1), vec![NodeId(1), FOLLOWER], 7);
        let mut raft =
            Raft::new(config, HardState::default(), RaftLog::empty(), Duration::ZERO).unwrap();
        step(&mut raft, Event::Tick { now: Duration::from_secs(10) });
        let (term, granted, committed) = (TERM, true, CommitMark::default());
        tell(&mut raft, Message::PreVoteReply(PreVoteReply { term, granted, committed }));
        let vote = Message::VoteReply(VoteReply { term, granted, committed, candidacy: None });
        tell(&mut raft, vote.clone());
        let elected = step(&mut raft, Event::Message { from: NodeId(1), message: vote });
        step(&mut raft, Event::Durable(elected.write_mark.unwrap()));
        acknowledge(&mut raft, 1);
        assert_eq!(raft.commit(), LogIndex(1));

        raft.hold();
        let mut ready = Ready::default();
        raft.propose([packed(payloads)].into_iter(), &mut ready);
        assert_eq!((ready.messages, ready.write_mark), (Vec::new(), None));
        raft
    }

    fn payloads_of(runs: &[EntryRun]) -> Vec<&[u8]> {
        runs.iter().flat_map(EntryRun::payloads).collect()
    }

    /// Releases the first held entries as `payloads`, and checks that exactly those are stored and sent.
    #[track_caller]
    fn release(raft: &mut Raft, payloads: &[&'static str]) -> Ready {
        let run = EntryRun::new(TERM, raft.first_held().unwrap(), packed(payloads));
        let (mut ready, mut sent) = (Ready::default(), Vec::new());
        raft.release(Runs::from_iter([run.clone()]), &mut ready);
        raft.take_attached(|all| sent.extend(all.iter().flat_map(|(_, runs)| runs.to_vec())));
        let expected = Vec::from_iter(run.payloads());
        assert_eq!(payloads_of(&sent), expected);
        assert_eq!(payloads_of(&raft.take_unstored()), expected);
        assert_eq!(ready.write_mark.map(|mark| mark.index), Some(run.last()));
        ready
    }

    /// Checks the entries after the first, none of which is committed, and both counts of their bytes.
    #[track_caller]
    fn assert_log(raft: &Raft, payloads: &[&str]) {
        let runs = Vec::from_iter(raft.log().runs(LogIndex(2), raft.last_index()));
        assert_eq!(payloads_of(&runs), Vec::from_iter(payloads.iter().map(|it| it.as_bytes())));
        let cost: usize = payloads.iter().map(|payload| payload.len() + ENTRY_COST_BYTES).sum();
        assert_eq!(raft.status().uncommitted_bytes, cost);
        assert_eq!(raft.log().memory_bytes(), raft.entry(LogIndex(1)).unwrap().cost() + cost);
    }

    fn propose(raft: &mut Raft, payload: &'static str) -> Ready {
        step(raft, Event::Propose { payloads: vec![payload.into()] })
    }

    #[test]
    fn held_entries_and_those_behind_them_are_neither_stored_nor_sent() {
        let mut raft = leader_that_holds(&["a"]);
        let heartbeat_due = raft.now + raft.config().heartbeat_interval;
        for ready in [
            propose(&mut raft, "b"),
            step(&mut raft, Event::Tick { now: heartbeat_due }),
            step(&mut raft, Event::PeerReachable { node: FOLLOWER }),
            acknowledge(&mut raft, 1),
        ] {
            let is_sent = ready.messages.iter().any(|(_, message)| message.has_entries());
            assert!(ready.entries.is_empty() && !is_sent, "{ready:?}");
        }
        assert!(acknowledge(&mut raft, 2).fault.is_some(), "no follower can have that entry");

        release(&mut raft, &["A", "B"]);
        assert_eq!(raft.first_held(), None);
        assert_eq!(propose(&mut raft, "c").entries.len(), 1, "the hold has ended");
    }

    #[test]
    fn a_release_with_other_sizes_keeps_the_counts_of_bytes_right() {
        let mut raft = leader_that_holds(&["a", "long command", "c"]);
        propose(&mut raft, "d");
        release(&mut raft, &["a much longer outcome"]);
        assert_log(&raft, &["a much longer outcome", "long command", "c", "d"]);
        let ready = release(&mut raft, &["", "C", "DD"]);
        assert_log(&raft, &["a much longer outcome", "", "C", "DD"]);

        step(&mut raft, Event::Durable(ready.write_mark.unwrap()));
        acknowledge(&mut raft, 5);
        assert_eq!((raft.commit(), raft.status().uncommitted_bytes), (LogIndex(5), 0));
    }

    #[test]
    fn withdrawn_entries_become_empty_in_the_middle_and_go_away_at_the_end() {
        let mut raft = leader_that_holds(&["a", "b", "c", "d"]);
        release(&mut raft, &["A"]);
        raft.withdraw(LogIndex(4));
        assert_log(&raft, &["A", "", "", "d"]);
        assert_eq!(raft.first_held(), Some(LogIndex(3)));
        assert_eq!(raft.entry(LogIndex(4)).map(|entry| entry.kind), Some(EntryKind::Noop));

        raft.withdraw(LogIndex(5));
        assert_log(&raft, &["A"]);
        assert_eq!(propose(&mut raft, "e").entries[0].index, LogIndex(3));
    }

    #[test]
    fn a_leader_that_steps_down_keeps_only_the_released_entries() {
        let mut raft = leader_that_holds(&["a", "b"]);
        let ready = release(&mut raft, &["A"]);
        let heartbeat = Heartbeat { term: Term(2), commit: LogIndex(1), round: 0 };
        assert_eq!(tell(&mut raft, Message::Heartbeat(heartbeat)).entries, []);
        assert_eq!((raft.role(), raft.first_held()), (Role::Follower, None));
        assert_eq!(raft.last_index(), LogIndex(2));
        assert_eq!(raft.log().memory_bytes(), raft.log().cost_between(LogIndex(1), LogIndex(2)));

        step(&mut raft, Event::Durable(ready.write_mark.unwrap()));
        assert_eq!(raft.log().durable(), LogIndex(2), "the write in flight still counts");
    }

    #[test]
    fn a_transfer_waits_for_the_held_entries_unless_the_leader_is_stuck() {
        let hands_over =
            |ready: Ready| matches!(ready.messages[..], [.., (FOLLOWER, Message::TimeoutNow(_))]);
        for is_stuck in [false, true] {
            let mut raft = leader_that_holds(&["a"]);
            raft.set_hung(is_stuck, &mut Ready::default());
            let ready = step(&mut raft, Event::TransferLeadership { id: 1, to: Some(FOLLOWER) });
            assert_eq!(hands_over(ready), is_stuck);
            if !is_stuck {
                release(&mut raft, &["A"]);
                assert!(hands_over(acknowledge(&mut raft, 2)));
            }
        }
    }
}
