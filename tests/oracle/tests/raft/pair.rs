//! One replica of each implementation in lockstep. Both get the same input, and then all their
//! messages and state are compared.

use std::collections::VecDeque;
use std::fmt::Write as _;

use bytes::Bytes;
use coracle_base::{LogIndex, NodeId};
use coracle_raft::{
    AppendOutcome, AppendReply, BootstrapProbeMessage, BootstrapProbeReplyMessage, Entry,
    HeartbeatReply, Message, PreVoteReply, Role, VoteReply,
};

use crate::known::{Known, note};
use crate::ours::{self, Ours};
use crate::tally::{Decision, count};
use crate::theirs::{self, Theirs, View};

/// The implementation whose messages are delivered. The other's messages are only compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Speaker {
    Ours,
    Theirs,
}

/// An input to a replica.
#[derive(Clone, Debug)]
pub enum Input {
    /// A heartbeat interval passes.
    Tick,
    Receive(NodeId, Message),
    /// This many proposals arrive at once.
    Propose(usize),
    /// This many of the oldest batches become durable, and only the newest is reported.
    Persist(usize),
    /// A write that was already reported or skipped is reported as durable.
    ReportLate(usize),
    /// The replica crashes and loses all state that is not durable.
    Restart,
}

/// The writes of both implementations for one event, with the messages that wait for them.
struct Batch {
    ours: Option<ours::Batch>,
    theirs: Vec<theirs::Batch>,
}

type Messages = Vec<(NodeId, Message)>;

/// One replica of each implementation.
pub struct Pair {
    id: NodeId,
    ours: Ours,
    theirs: Theirs,
    speaker: Speaker,
    batches: VecDeque<Batch>,
}

impl Pair {
    pub fn new(id: NodeId, voters: &[NodeId], seed: u64, speaker: Speaker) -> Self {
        Self {
            id,
            ours: Ours::new(id, voters, seed),
            theirs: Theirs::new(id, voters),
            speaker,
            batches: VecDeque::new(),
        }
    }

    /// Returns the state, which is the same in both implementations.
    pub fn view(&self) -> View {
        self.ours.view()
    }

    /// Returns the number of batches that are not durable yet.
    pub fn pending(&self) -> usize {
        self.batches.len()
    }

    /// Gives both replicas the same input and compares them. Returns the messages to send, or a
    /// description of the difference.
    pub fn step(&mut self, input: Input) -> Result<Messages, String> {
        let before = self.ours.view();
        let sends = match input {
            Input::Persist(batches) => self.persist(batches)?,
            Input::Restart => self.restart()?,
            Input::ReportLate(back) => {
                self.ours.report_late(back)?;
                Vec::new()
            }
            other => self.event(other, &before)?,
        };
        self.compare_state()?;
        let after = self.ours.view();
        if before.role != Role::Leader && after.role == Role::Leader {
            count(Decision::Elected);
        }
        if before.commit < after.commit {
            let leads = after.role == Role::Leader;
            count(if leads { Decision::CommittedByCounting } else { Decision::CommittedAsTold });
        }
        Ok(sends)
    }

    fn event(&mut self, input: Input, before: &View) -> Result<Messages, String> {
        let (mut ours, mut theirs) = match &input {
            Input::Tick => {
                let ours = self.ours.tick()?;
                let asks =
                    |(_, message): &(NodeId, Message)| matches!(message, Message::PreVote(_));
                let theirs = self.theirs.tick(ours.now.iter().any(asks))?;
                (ours, theirs)
            }
            Input::Receive(from, message) => {
                let probe = self.theirs.probes(*from);
                let ours = self.ours.receive(*from, message.clone())?;
                let theirs = self.theirs.receive(*from, message)?;
                self.compare_probe(*from, message, probe, &ours)?;
                (ours, theirs)
            }
            Input::Propose(proposals) => {
                let payloads = payloads(before, *proposals);
                let theirs = self.theirs.propose(&payloads)?;
                (self.ours.propose(payloads)?, theirs)
            }
            Input::Persist(_) | Input::ReportLate(_) | Input::Restart => {
                unreachable!("handled by the caller")
            }
        };
        self.compare_said(&ours, &theirs)?;
        let mut sends = match self.speaker {
            Speaker::Ours => std::mem::take(&mut ours.now),
            Speaker::Theirs => std::mem::take(&mut theirs.now),
        };
        sends.extend(self.hand_to_disk(ours.batch, theirs.batches));
        Ok(sends)
    }

    /// Queues batches for the disk. A batch on which no vote or acknowledgement depends only waits
    /// for earlier batches, and needs no write of its own.
    fn hand_to_disk(&mut self, ours: Option<ours::Batch>, theirs: Vec<theirs::Batch>) -> Messages {
        let stored = self.theirs.stored_hard_state();
        let trivial = ours.is_none() && theirs.iter().all(|batch| batch.promises_nothing(stored));
        match self.batches.back_mut() {
            _ if ours.is_none() && theirs.is_empty() => {}
            None if trivial => {
                let waited = self.theirs.persist(theirs);
                if self.speaker == Speaker::Theirs {
                    return waited;
                }
            }
            Some(last) if ours.is_none() => last.theirs.extend(theirs),
            _ => self.batches.push_back(Batch { ours, theirs }),
        }
        Vec::new()
    }

    fn persist(&mut self, batches: usize) -> Result<Messages, String> {
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        let batches = batches.min(self.batches.len());
        for batch in self.batches.drain(..batches) {
            ours.extend(batch.ours);
            theirs.extend(batch.theirs);
        }
        let from_ours = self.ours.persist(ours)?;
        let from_theirs = self.theirs.persist(theirs);
        let outcome = self.theirs.after_persist();
        let mut sends = match self.speaker {
            Speaker::Ours => from_ours,
            Speaker::Theirs => from_theirs,
        };
        if self.speaker == Speaker::Theirs {
            sends.extend(outcome.now);
        }
        sends.extend(self.hand_to_disk(None, outcome.batches));
        Ok(sends)
    }

    fn restart(&mut self) -> Result<Messages, String> {
        if self.ours.disk() != self.theirs.disk() {
            let (ours, theirs) = (self.ours.disk(), self.theirs.disk());
            return Err(format!("on disk: ours {ours:?}, theirs {theirs:?}"));
        }
        self.batches.clear();
        self.ours.restart()?;
        self.theirs.restart(self.ours.stored_commit())?;
        Ok(Vec::new())
    }

    /// Compares all messages caused by one event, whether they are sent immediately or after a
    /// write.
    fn compare_said(&self, ours: &ours::Outcome, theirs: &theirs::Outcome) -> Result<(), String> {
        self.check_appends(ours)?;
        self.check_promises(ours)?;
        let waiting = ours.batch.iter().flat_map(|batch| &batch.after);
        let mut left: Vec<_> =
            ours.now.iter().chain(waiting).filter(|m| self.compared(m)).collect();
        for said in theirs.said().filter(|m| self.compared(m)) {
            match left.iter().position(|own| *own == said) {
                Some(place) => {
                    left.remove(place);
                    count_decision(&said.1);
                }
                None => return Err(format!("theirs says {said:?}, ours {left:?}")),
            }
        }
        if left.is_empty() { Ok(()) } else { Err(format!("only ours says {left:?}")) }
    }

    /// Returns whether a message is compared. Appends depend on flow control, and the `raft` crate
    /// sends no message for a self-vote.
    fn compared(&self, (to, message): &(NodeId, Message)) -> bool {
        if *to == self.id {
            note(Known::OwnVoteWaits);
            return false;
        }
        if matches!(message, Message::Append(_)) {
            note(Known::WhatIsSent);
            return false;
        }
        true
    }

    /// Checks that every append from Coracle matches the `raft` crate's log at that position.
    fn check_appends(&self, ours: &ours::Outcome) -> Result<(), String> {
        let theirs = self.theirs.view();
        for (to, message) in &ours.now {
            let Message::Append(append) = message else { continue };
            let prev = append.prev_index.0 as usize;
            let end = prev + append.entries.len();
            let prev_term = match prev {
                0 => Some(0),
                n => theirs.log.get(n - 1).map(|entry| entry.term.0),
            };
            if prev_term != Some(append.prev_term.0)
                || theirs.log.get(prev..end) != Some(&append.entries[..])
                || append.commit != theirs.commit
                || append.term != theirs.term
            {
                return Err(format!("ours sends {to} {append:?}, which is not in their log"));
            }
            count(Decision::AppendSent);
        }
        Ok(())
    }

    /// Checks that both leaders probe the same index after a rejection, if the `raft` crate was
    /// probing the rejected index. The `raft` crate may go below the follower's match index,
    /// whereas Coracle stops there.
    fn compare_probe(
        &self,
        from: NodeId,
        message: &Message,
        before: Option<u64>,
        ours: &ours::Outcome,
    ) -> Result<(), String> {
        let Message::AppendReply(AppendReply {
            outcome: AppendOutcome::Rejected { prev_index, .. },
            ..
        }) = message
        else {
            return Ok(());
        };
        let (Some(next), Some(old)) = (self.theirs.probes(from), before) else { return Ok(()) };
        let asked = ours.now.iter().find_map(|(to, message)| match message {
            Message::Append(append) if *to == from => Some(append.prev_index.0),
            _ => None,
        });
        let (Some(asked), Some(matched)) = (asked, self.ours.matched(from)) else { return Ok(()) };
        if old != prev_index.0 + 1 {
            note(Known::WhatIsSent);
            return Ok(());
        }
        count(Decision::ProbedAgain);
        let expected = next.max(matched.0 + 1) - 1;
        if asked == expected {
            return Ok(());
        }
        Err(format!("after a rejection ours asks {from} for {asked}, theirs for {expected}"))
    }

    /// Checks that Coracle sends no vote or acknowledgement without waiting for a write, unless the
    /// acknowledged state is already on the `raft` crate's disk.
    fn check_promises(&self, ours: &ours::Outcome) -> Result<(), String> {
        let (terms, term, _) = self.theirs.disk();
        for (to, message) in &ours.now {
            let kept = match message {
                Message::VoteReply(VoteReply { granted, .. }) => !granted,
                Message::AppendReply(reply) => match reply.outcome {
                    AppendOutcome::Accepted { matched } => {
                        reply.term.0 == term && matched.0 <= terms.len() as u64
                    }
                    AppendOutcome::Rejected { .. } => true,
                },
                _ => true,
            };
            if !kept {
                return Err(format!("ours promises {to} {message:?} before it is durable"));
            }
        }
        Ok(())
    }

    /// Returns the length of the log prefix that is on disk and that no pending write overwrites.
    fn kept(&self, view: &View) -> u64 {
        let log = terms(&view.log);
        let equal = |disk: &[u64]| log.iter().zip(disk).take_while(|(a, b)| a == b).count();
        let mut disk = self.theirs.disk().0;
        let mut kept = equal(&disk);
        let pending = self.batches.iter().flat_map(|batch| &batch.theirs);
        for (first, terms) in pending.filter_map(theirs::Batch::rewrites) {
            disk.truncate(first as usize - 1);
            kept = kept.min(equal(&disk));
            disk.extend(terms);
        }
        kept as u64
    }

    fn compare_state(&self) -> Result<(), String> {
        let (ours, mut theirs) = (self.ours.view(), self.theirs.view());
        if ours.durable != theirs.durable && ours.role != Role::Leader && !self.batches.is_empty() {
            note(Known::DurableAfterOverwrite);
            theirs.durable = ours.durable;
        }
        let kept = self.kept(&ours);
        if ours.durable.0 > kept {
            return Err(format!("ours takes {} for durable, but only {kept} are", ours.durable));
        }
        count(Decision::State);
        if ours == theirs {
            return Ok(());
        }
        let mut text = String::new();
        let mut differ = |name, ours: &dyn std::fmt::Debug, theirs: &dyn std::fmt::Debug| {
            let (ours, theirs) = (format!("{ours:?}"), format!("{theirs:?}"));
            if ours != theirs {
                let _ = write!(text, "{name}: ours {ours}, theirs {theirs}; ");
            }
        };
        differ("role", &ours.role, &theirs.role);
        differ("term", &ours.term, &theirs.term);
        differ("vote", &ours.vote, &theirs.vote);
        differ("leader", &ours.leader, &theirs.leader);
        differ("commit", &ours.commit, &theirs.commit);
        differ("durable", &ours.durable, &theirs.durable);
        differ("matched", &ours.matched, &theirs.matched);
        differ("log", &ours.log, &theirs.log);
        Err(text)
    }
}

/// Creates payloads that encode their own term and index, so that entries with the same term and
/// index have the same content.
fn payloads(view: &View, proposals: usize) -> Vec<Bytes> {
    let first = view.log.len() as u64 + 1;
    (first..).take(proposals).map(|index| payload(view.term.0, index)).collect()
}

/// Returns the payload of the entry at `index`, proposed in `term`.
pub fn payload(term: u64, index: u64) -> Bytes {
    Bytes::from(format!("{term}.{index}"))
}

fn count_decision(message: &Message) {
    count(match message {
        Message::PreVoteReply(PreVoteReply { granted: true, .. }) => Decision::PreVoteGranted,
        Message::PreVoteReply(_) => Decision::PreVoteRefused,
        Message::VoteReply(VoteReply { granted: true, .. }) => Decision::VoteGranted,
        Message::VoteReply(_) => Decision::VoteRefused,
        Message::AppendReply(reply) => match reply.outcome {
            AppendOutcome::Accepted { .. } => Decision::AppendAccepted,
            AppendOutcome::Rejected { .. } => Decision::AppendRejected,
        },
        Message::PreVote(_) | Message::Vote(_) | Message::TimeoutNow(_) => Decision::Asked,
        Message::Heartbeat(_) => Decision::Heartbeat,
        Message::HeartbeatReply(HeartbeatReply { .. }) => Decision::HeartbeatAnswered,
        Message::Append(_) => Decision::AppendSent,
        Message::SnapshotOffer(_)
        | BootstrapProbeMessage(_)
        | BootstrapProbeReplyMessage(_)
        | Message::Quiesce(_)
        | Message::Quiesced(_)
        | Message::ReadIndex(_)
        | Message::ReadIndexReply(_) => {
            unreachable!("this test has no compaction, data loss or reads")
        }
    });
}

/// Returns a log's terms, as a compact representation.
pub fn terms(log: &[Entry]) -> Vec<u64> {
    log.iter().map(|entry| entry.term.0).collect()
}

/// Returns the term at `index` in a list of terms that starts at index 1.
pub fn term_at(log: &[u64], index: LogIndex) -> Option<u64> {
    match index.0 {
        0 => Some(0),
        n => log.get(n as usize - 1).copied(),
    }
}
