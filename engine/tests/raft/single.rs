//! Helpers for tests that drive node 1 of three with hand-written messages.

use bytes::Bytes;
use coracle_engine::raft::membership::Configuration;
use coracle_engine::raft::{
    Append, AppendOutcome, AppendReply, CommitMark, Config, Entry, EntryKind, Event, Message,
    PreVoteReply, Raft, Ready, VoteReply, VotingStatus,
};
use coracle_engine::{LogIndex, NodeId, Term};

pub fn entry(term: u64, index: u64) -> Entry {
    let payload = Bytes::from_static(b"x");
    Entry { term: Term(term), index: LogIndex(index), kind: EntryKind::Normal, payload }
}

pub fn config() -> Config {
    Config::new(NodeId(1), vec![NodeId(1), NodeId(2), NodeId(3)], 7)
}

/// Returns the shard configuration used in these tests.
pub fn configuration() -> Configuration {
    Configuration::of_voters([NodeId(1), NodeId(2), NodeId(3)]).unwrap()
}

pub fn step(raft: &mut Raft, event: Event) -> Ready {
    let mut ready = Ready::default();
    raft.step(event, &mut ready);
    ready
}

pub fn tell(raft: &mut Raft, from: u64, message: Message) -> Ready {
    step(raft, Event::Message { from: NodeId(from), message })
}

pub fn append(term: u64, prev: (u64, u64), commit: u64, entries: Vec<Entry>) -> Message {
    let (term, prev_term, prev_index) = (Term(term), Term(prev.0), LogIndex(prev.1));
    Message::Append(Append { term, prev_term, prev_index, commit: LogIndex(commit), entries })
}

pub fn accepted(term: u64, matched: u64) -> Message {
    let outcome = AppendOutcome::Accepted { matched: LogIndex(matched) };
    let status = VotingStatus::Member;
    Message::AppendReply(AppendReply { term: Term(term), outcome, standing: status })
}

pub fn pre_vote_granted(term: Term) -> Message {
    Message::PreVoteReply(PreVoteReply { term, granted: true, committed: CommitMark::default() })
}

pub fn vote_granted(term: Term) -> Message {
    let committed = CommitMark::default();
    Message::VoteReply(VoteReply { term, granted: true, committed, candidacy: None })
}
