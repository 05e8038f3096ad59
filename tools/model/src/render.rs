//! Describes the steps of a counterexample.

use crate::NodeId;
use crate::node::{Input, Node};
use crate::raft::membership::NodeSet;
use crate::raft::{
    AppendOutcome, BootstrapProbeMessage, BootstrapProbeReplyMessage, Entry, EntryKind, Message,
    REMOVAL_ID, VotingStatus,
};

pub const LEGEND: &str = "\
An entry is written as index@term, and `=>` shows the new state of a node.
A late step is held back, and may happen further down. Messages that are not shown never arrive.
";

pub fn node(node: &Node) -> String {
    let raft = &node.raft;
    let status = raft.voting_status().map_or(", without data", status);
    let log = entries(raft.entries(raft.log().first_in_memory(), raft.last_index()));
    format!(
        "{:?} in term {}{status}, log {log}, commit {}",
        raft.role(),
        raft.term(),
        raft.commit()
    )
}

pub fn input(id: NodeId, input: &Input) -> String {
    let what = match input {
        Input::Message(from, it, number) => {
            let number = number.map(|number| format!(", number {number}")).unwrap_or_default();
            format!("receives from {from} in term {}: {}{number}", it.term(), message(it))
        }
        Input::SharedAck(from, number) => format!("receives from {from}: ack of number {number}"),
        Input::Written => "completes a write".into(),
        Input::Timeout => "times out".into(),
        Input::Heartbeat => "sends heartbeats".into(),
        Input::Silence(peers) => format!("times out on peers ({})", list(peers.iter())),
        Input::ExpireContact => "sends heartbeats, and earlier replies expire".into(),
        Input::Propose => "gets a proposal".into(),
        Input::Read(_) => "gets a read".into(),
        Input::Reconfigure(changes) => format!("is asked for {changes:?}"),
        Input::Transfer(to) => format!("is asked to transfer leadership to {to}"),
        Input::AskIfRemoved => "asks whether it was removed".into(),
        Input::Crash => "crashes and restarts".into(),
        Input::LoseDisk => "restarts with an empty disk".into(),
        Input::Forget => "forgets its term and vote".into(),
    };
    format!("node {id} {what}")
}

fn message(message: &Message) -> String {
    let verdict = |granted| if granted { "granted" } else { "refused" };
    match message {
        Message::PreVote(m) => format!("pre-vote request, last {}@{}", m.last_index, m.last_term),
        Message::PreVoteReply(m) => format!("pre-vote {}", verdict(m.granted)),
        Message::Vote(m) => {
            let early = if m.early { "early " } else { "" };
            format!("{early}vote request, last {}@{}", m.last_index, m.last_term)
        }
        Message::VoteReply(m) => format!("vote {}", verdict(m.granted)),
        Message::Append(m) => {
            let entries = entries(m.entries.iter());
            format!("append {entries} after {}@{}, commit {}", m.prev_index, m.prev_term, m.commit)
        }
        Message::AppendReply(m) => match m.outcome {
            AppendOutcome::Accepted { matched } => {
                format!("ack up to {matched}{}", status(m.voting_status()))
            }
            AppendOutcome::Rejected { .. } => format!("rejection{}", status(m.voting_status())),
        },
        Message::Heartbeat(m) => format!("heartbeat {}, commit {}", m.round, m.commit),
        Message::HeartbeatReply(m) => {
            format!("heartbeat reply {}{}", m.round, status(m.voting_status()))
        }
        Message::TimeoutNow(_) => "request to campaign".into(),
        Message::ReadIndex(m) if m.id == REMOVAL_ID => "removal query".into(),
        Message::ReadIndexReply(m) if m.id == REMOVAL_ID => {
            format!("removal notice at {}", m.committed.index)
        }
        Message::ReadIndex(m) => format!("read request{}", status(m.voting_status())),
        Message::ReadIndexReply(m) => format!("read index {}", m.committed.index),
        BootstrapProbeMessage(_) => "bootstrap probe".into(),
        BootstrapProbeReplyMessage(m) => format!("probe reply, empty: {}", m.empty),
        other => format!("{other:?}"),
    }
}

fn status(status: VotingStatus) -> &'static str {
    if status == VotingStatus::Member { "" } else { ", recovering" }
}

fn entries<'a>(entries: impl Iterator<Item = &'a Entry>) -> String {
    let set = |nodes: &NodeSet| list(nodes.iter());
    let entries = entries.map(|entry| {
        let content = match entry.configuration() {
            Some(it) if it.is_joint() => {
                format!(":voters({} & {})", set(it.incoming()), set(it.outgoing()))
            }
            Some(it) => format!(":voters({})", set(it.incoming())),
            None if entry.kind == EntryKind::Readmission => ":readmission".into(),
            None => String::new(),
        };
        format!("{}@{}{content}", entry.index, entry.term)
    });
    format!("[{}]", list(entries))
}

fn list(items: impl Iterator<Item = impl ToString>) -> String {
    items.map(|item| item.to_string()).collect::<Vec<_>>().join(" ")
}
