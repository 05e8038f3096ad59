//! The follower side of replication: handles appends and heartbeats, and acknowledges them.

use crate::raft::message::{
    Append, AppendOutcome, AppendReply, EntryKind, Heartbeat, HeartbeatReply, Message, VotingStatus,
};
use crate::raft::ready::{Fault, Ready, Role};
use crate::raft::replica::Raft;
use crate::raft::run::{EntryRun, Runs};
use crate::{LogIndex, NodeId};

impl Raft {
    /// Accepts `from` as the leader of the current term and restarts the election timer. Reports a
    /// fault and returns `false` if the term has another leader.
    pub(super) fn follow(&mut self, from: NodeId, ready: &mut Ready) -> bool {
        if self.leader.is_some_and(|leader| leader != from) {
            Self::fault(ready, Fault::TwoLeaders { from, term: self.term });
            return false;
        }
        if self.role != Role::Follower {
            // A candidate whose term has a leader has lost.
            sometimes!(candidate_found_leader);
            self.become_follower(self.term, Some(from), ready);
        }
        self.leader = Some(from);
        self.needed = false;
        self.leader_contact = self.now;
        self.election_due = self.now + self.election_timeout;
        true
    }

    pub(super) fn on_append(&mut self, from: NodeId, m: &Append, runs: Runs, ready: &mut Ready) {
        if !self.follow(from, ready) {
            return;
        }
        if !follows_each_other(m, &runs) {
            Self::fault(ready, Fault::BrokenAppend { from, index: m.prev_index });
            return;
        }
        if m.prev_index >= self.log.base_index()
            && self.log.term_at(m.prev_index) != Some(m.prev_term)
        {
            self.reject(from, m, ready);
            return;
        }
        // Acknowledge only the prefix that this message proves equal to the leader's log.
        let proven = runs.last().map_or(m.prev_index, EntryRun::last);
        if !self.take_entries(from, runs, ready) {
            return;
        }
        sometimes!(append_kept_suffix, proven < self.log.last_index());
        self.commit_to(m.commit.min(proven), ready);
        let outcome = AppendOutcome::Accepted { matched: proven };
        let reply = AppendReply { term: self.term, outcome, standing: self.voting_status };
        let reply = Message::AppendReply(reply);
        if self.is_durable(proven) && !self.stores_entries(ready) {
            ready.send(from, reply);
        } else {
            let stored = proven <= self.log.durable() && !self.stores_entries(ready);
            sometimes!(ack_waited_for_term, stored);
            self.send_after_durable(from, reply, ready);
        }
    }

    pub(super) fn on_heartbeat(&mut self, from: NodeId, m: Heartbeat, ready: &mut Ready) {
        if !self.follow(from, ready) {
            return;
        }
        let (index, last) = (m.commit, self.log.last_index());
        // The leader may rely on acknowledgements from before this replica lost its data.
        let lost = self.voting_status != VotingStatus::Member;
        sometimes!(commit_of_lost_log, lost && index > last);
        if index > last && !lost {
            Self::fault(ready, Fault::AckedEntriesMissing { from, index, last });
            return;
        }
        if !lost {
            self.commit_to(index, ready);
        }
        let (term, round, voting_status) = (self.term, m.round, self.voting_status);
        let quiet_ms = self.promise_quiet();
        let priority = self.priority;
        let reply = HeartbeatReply { term, round, standing: voting_status, quiet_ms, priority };
        ready.send(from, Message::HeartbeatReply(reply));
    }

    /// Returns true if the term and the log up to `index` are durable, so both can be acknowledged
    /// immediately.
    pub(super) fn is_durable(&self, index: LogIndex) -> bool {
        index <= self.log.durable()
            && !self.log.is_being_replaced()
            && self.durable_term == self.term
    }

    /// Appends the entries that the log lacks. Truncates only where a term differs, because a
    /// delayed message that ends before the end of the log must not shorten it.
    fn take_entries(&mut self, from: NodeId, runs: Runs, ready: &mut Ready) -> bool {
        for mut run in runs {
            let (mut index, theirs) = (run.first().max(self.log.base_index().next()), run.term());
            if self.log.term_at(index) == Some(theirs) {
                index = self.log.term_end(index).next();
            }
            if index > run.first() {
                let Some(new) = run.slice(index, run.last()) else { continue };
                sometimes!(run_partly_known);
                run = new;
            }
            match self.log.term_at(index) {
                Some(own) if index <= self.log.committed() => {
                    let fault = Fault::ConflictBelowCommit { from, index, own, theirs };
                    Self::fault(ready, fault);
                    return false;
                }
                Some(_) => {
                    let in_flight = self.log.durable() < self.log.last_index();
                    sometimes!(log_truncated_in_flight, in_flight);
                    sometimes!(log_truncated_again, self.log.rewrites() > 0);
                    self.log.truncate_from(index);
                    self.readmission = self.readmission.filter(|at| *at < index);
                }
                None => {}
            }
            run.as_entry().into_iter().for_each(|entry| self.note_readmission(entry));
            self.log.append(run);
        }
        true
    }

    /// Rejects an append whose preceding entry does not match. The hint is the highest index at
    /// which the logs can agree: within the local log, and with a term no later than the leader's
    /// `prev_term`.
    fn reject(&self, from: NodeId, m: &Append, ready: &mut Ready) {
        // A correct leader has all committed entries, so the logs agree at least at the base.
        let base = (self.log.base_index(), self.log.base_term());
        let (hint_index, hint_term) =
            self.log.last_at_most(m.prev_index, m.prev_term).unwrap_or(base);
        let prev_index = m.prev_index;
        sometimes!(hint_jumped_term, hint_index < prev_index.min(self.log.last_index()));
        let outcome = AppendOutcome::Rejected { prev_index, hint_index, hint_term };
        let reply = AppendReply { term: self.term, outcome, standing: self.voting_status };
        ready.send(from, Message::AppendReply(reply));
    }
}

fn follows_each_other(m: &Append, runs: &[EntryRun]) -> bool {
    let (mut index, mut term) = (m.prev_index, m.prev_term);
    for run in runs {
        let whole = run.kind() != EntryKind::Reconfiguration
            || run.as_entry().is_some_and(|entry| entry.configuration().is_some());
        if index.0 == u64::MAX || run.first() != index.next() || run.term() < term || !whole {
            return false;
        }
        (index, term) = (run.last(), run.term());
    }
    term <= m.term
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::Term;
    use crate::raft::{Config, Entry, Envelope, Event, HardState, RaftLog};

    /// Returns an append of `count` entries after `prev`, in runs of at most `run_max`. The leader
    /// of `term` has entries of term 1 up to `fork`, and its own after that.
    fn append(term: u64, fork: u64, (prev, count, run_max): (u64, u64, usize)) -> Envelope {
        let term_at = |index: u64| Term(if index <= fork { index.min(1) } else { term });
        let indexes: Vec<u64> = (prev + 1..=prev + count).collect();
        let of_terms = indexes.chunk_by(|a, b| term_at(*a) == term_at(*b));
        let runs = of_terms.flat_map(|indexes| indexes.chunks(run_max)).map(|indexes| {
            let payloads = indexes.iter().map(|index| format!("{index}/{}", term_at(*index)));
            EntryRun::new(term_at(indexes[0]), LogIndex(indexes[0]), payloads.collect())
        });
        let (prev_index, prev_term, commit) = (LogIndex(prev), term_at(prev), LogIndex(0));
        let append =
            Append { term: Term(term), prev_index, prev_term, commit, entries: Vec::new() };
        Envelope { message: Message::Append(append), runs: runs.collect() }
    }

    fn unpack(runs: &[EntryRun]) -> Vec<Entry> {
        runs.iter().flat_map(EntryRun::entries).collect()
    }

    proptest! {
        /// The appends overlap, repeat, leave gaps and conflict, at any position inside a run.
        #[test]
        fn a_follower_treats_runs_like_their_entries(
            fork in 0..8_u64,
            shapes in prop::collection::vec((0..8_u64, 0..10_u64, 1..8_usize), 2..16),
        ) {
            let config = Config::new(NodeId(3), vec![NodeId(1), NodeId(2), NodeId(3)], 1);
            let mut packed = Raft::new(config, HardState::default(), RaftLog::empty(), Duration::ZERO).unwrap();
            let mut single = packed.clone();
            for (at, shape) in shapes.iter().enumerate() {
                let term = if at < shapes.len() / 2 { 1 } else { 2 };
                let (from, envelope) = (NodeId(term), append(term, fork, *shape));
                let (mut message, mut expected, mut ready) = (envelope.message.clone(), Ready::default(), Ready::default());
                message.attach(&envelope.runs);
                single.step(Event::Message { from, message }, &mut expected);
                packed.receive(from, envelope, &mut ready);

                prop_assert_eq!(unpack(&packed.take_unstored()), expected.entries);
                prop_assert_eq!((ready.messages, ready.after_durable), (expected.messages, expected.after_durable));
                let last = single.last_index();
                let held: Runs = packed.log().runs(LogIndex(1), last).collect();
                prop_assert!(unpack(&held).iter().eq(single.entries(LogIndex(1), last)));
                let part: Runs = packed.log().runs(LogIndex(2), LogIndex(fork)).collect();
                prop_assert!(unpack(&part).iter().eq(single.entries(LogIndex(2), LogIndex(fork))));
                prop_assert_eq!((packed.last_index(), packed.log().memory_bytes()), (last, single.log().memory_bytes()));
            }
        }
    }
}
