//! Fixtures and message builders for tests that drive a single replica by hand. A position in the
//! log is written as `(term, index)`.

use std::time::Duration;

use bytes::Bytes;
use coracle_base::{LogIndex, NodeId, Term};
use coracle_raft::membership::Configuration;
use coracle_raft::{
    Append, AppendOutcome, AppendReply, CommitMark, Config, Entry, EntryKind, Event, HardState,
    Heartbeat, HeartbeatReply, Message, PreVoteReply, Raft, RaftLog, Ready, Vote, VoteReply,
    VotingStatus,
};

/// Returns the settings of node 1 of three.
pub fn config() -> Config {
    Config::new(NodeId(1), vec![NodeId(1), NodeId(2), NodeId(3)], 7)
}

/// Returns the shard configuration that matches [`config`].
pub fn configuration() -> Configuration {
    Configuration::of_voters(config().voters).unwrap()
}

/// Starts a replica with an empty log at time zero.
pub fn start_empty(config: Config) -> Raft {
    Raft::new(config, HardState::default(), RaftLog::empty(), Duration::ZERO).unwrap()
}

pub fn step(raft: &mut Raft, event: Event) -> Ready {
    let mut ready = Ready::default();
    raft.step(event, &mut ready);
    ready
}

pub fn tell(raft: &mut Raft, from: u64, message: Message) -> Ready {
    step(raft, Event::Message { from: NodeId(from), message })
}

pub fn entry(term: u64, index: u64) -> Entry {
    let payload = Bytes::from_static(b"x");
    Entry { term: Term(term), index: LogIndex(index), kind: EntryKind::Normal, payload }
}

/// Returns the event that reports a snapshot at this position.
pub fn snapshot(term: u64, index: u64) -> Event {
    Event::Snapshot { index: LogIndex(index), term: Term(term), configuration: configuration() }
}

pub fn append(term: u64, prev: (u64, u64), commit: u64, entries: Vec<Entry>) -> Message {
    let (prev_term, prev_index, commit) = (Term(prev.0), LogIndex(prev.1), LogIndex(commit));
    Message::Append(Append { term: Term(term), prev_term, prev_index, commit, entries })
}

pub fn accepted(term: u64, matched: u64) -> Message {
    let outcome = AppendOutcome::Accepted { matched: LogIndex(matched) };
    Message::AppendReply(AppendReply::new(Term(term), outcome, VotingStatus::Member))
}

pub fn heartbeat(term: u64, round: u64) -> Message {
    Message::Heartbeat(Heartbeat { term: Term(term), commit: LogIndex(0), round })
}

pub fn heartbeat_reply(term: u64, round: u64) -> Message {
    Message::HeartbeatReply(HeartbeatReply::new(Term(term), round, VotingStatus::Member))
}

pub fn vote_request(term: u64, last: (u64, u64), transfer: bool) -> Message {
    Message::Vote(Vote {
        term: Term(term),
        last_term: Term(last.0),
        last_index: LogIndex(last.1),
        transfer,
        committed: CommitMark::default(),
        candidacy: None,
        early: false,
    })
}

pub fn pre_vote_reply(term: u64, granted: bool) -> Message {
    let committed = CommitMark::default();
    Message::PreVoteReply(PreVoteReply { term: Term(term), granted, committed })
}

pub fn vote_reply(term: u64, granted: bool) -> Message {
    let committed = CommitMark::default();
    Message::VoteReply(VoteReply { term: Term(term), granted, committed, candidacy: None })
}
