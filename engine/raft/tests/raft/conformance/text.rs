//! Formats Coracle's entries and messages in etcd's notation.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use coracle_base::{LogIndex, NodeId, Term};
use coracle_raft::membership::{Configuration, NodeSet, Reconfiguration, Transition};
use coracle_raft::{
    AppendOutcome, BootstrapProbeMessage, BootstrapProbeReplyMessage, Entry, EntryKind, Message,
    WriteMark,
};

use super::confchange::change;

/// Context for formatting a scenario's entries. Clones share the recorded changes.
#[derive(Clone, Default)]
pub struct Words {
    /// The index just before the first entry of the node's log.
    pub base: LogIndex,
    /// The text of each requested membership change, keyed by its entry. Changes that a leader
    /// initiates itself are not included.
    changes: Rc<RefCell<BTreeMap<(LogIndex, Term), String>>>,
}

impl Words {
    /// Returns a clone for a node whose log has the given `base`.
    pub fn of(&self, base: LogIndex) -> Self {
        Self { base, changes: self.changes.clone() }
    }

    /// Records the text of the membership change that became this entry.
    pub fn note(&self, index: LogIndex, term: Term, words: String) {
        self.changes.borrow_mut().insert((index, term), words);
    }
}

/// A Raft message or a write completion in flight.
pub struct Letter {
    pub from: NodeId,
    pub to: NodeId,
    pub body: Body,
}

pub enum Body {
    /// A Raft message. `notice` is set if it only reports a newer term to a stale sender.
    Message { message: Message, notice: bool },
    /// A write completion from the node's own storage, which the network cannot lose.
    Stored(WriteMark),
}

/// Returns an entry's term as the scenarios display it; see the module documentation of
/// `replay.rs`.
pub fn term_shown(term: Term, index: LogIndex, base: LogIndex) -> Term {
    if index == base && base.0 > 0 { Term(1) } else { term }
}

/// Parses the membership change in a command.
pub fn reconfiguration(transition: &str, words: &str) -> Reconfiguration {
    if transition == "auto" && words.is_empty() {
        return Reconfiguration::Leave;
    }
    let transition = match transition {
        "auto" => Transition::Auto,
        "implicit" => Transition::Joint,
        "explicit" => Transition::JointUntilLeft,
        other => panic!("unknown transition {other:?}"),
    };
    let changes = words.split_whitespace().filter_map(change).collect();
    Reconfiguration::Change { changes, transition }
}

/// Formats an entry. A membership change is shown with the text of its request, because the entry
/// lacks the details that etcd prints. There is no request when a leader leaves a joint
/// configuration automatically.
pub fn entry_text(entry: &Entry, words: &Words) -> String {
    let term = term_shown(entry.term, entry.index, words.base);
    let what = match entry.kind {
        EntryKind::Reconfiguration => {
            let changes = words.changes.borrow();
            let asked = changes.get(&(entry.index, entry.term)).map(String::as_str);
            format!("Entry{}", asked.unwrap_or("ConfChangeV2"))
        }
        _ => format!("EntryNormal {:?}", String::from_utf8_lossy(&entry.payload)),
    };
    format!("{term}/{} {what}", entry.index)
}

pub fn snapshot_text(index: LogIndex, term: Term, configuration: &Configuration) -> String {
    let list = |nodes: &NodeSet| {
        let nodes: Vec<String> = nodes.iter().map(|node| node.to_string()).collect();
        format!("[{}]", nodes.join(" "))
    };
    let parts = configuration.clone().into_parts();
    let (voters, outgoing) = (list(&parts.incoming), list(&parts.outgoing));
    let (learners, next) = (list(&parts.learners), list(&parts.learners_next));
    format!(
        "Index:{index} Term:{term} ConfState:Voters:{voters} VotersOutgoing:{outgoing} \
         Learners:{learners} LearnersNext:{next} AutoLeave:{}",
        parts.auto_leave
    )
}

pub fn letter_text(letter: &Letter, words: &Words) -> String {
    let Body::Message { message, notice } = &letter.body else {
        return format!("{}->{} MsgStorageAppendResp", letter.from, letter.to);
    };
    let shown = |term, index| format!("{}/{index}", term_shown(term, index, words.base));
    let commit = |index: LogIndex| match index.0 {
        0 => String::new(),
        index => format!(" Commit:{index}"),
    };
    const REJECTED: &str = " Rejected (Hint: 0)";
    let (kind, log, more) = match message {
        Message::PreVote(m) => ("MsgPreVote", shown(m.last_term, m.last_index), String::new()),
        Message::Vote(m) => ("MsgVote", shown(m.last_term, m.last_index), String::new()),
        Message::PreVoteReply(m) => {
            let more = if m.granted { "" } else { REJECTED };
            ("MsgPreVoteResp", "0/0".to_owned(), more.to_owned())
        }
        Message::VoteReply(m) => {
            let more = if m.granted { "" } else { REJECTED };
            ("MsgVoteResp", "0/0".to_owned(), more.to_owned())
        }
        Message::Append(m) => {
            let entries: Vec<String> = m.entries.iter().map(|e| entry_text(e, words)).collect();
            let entries = match entries.as_slice() {
                [] => String::new(),
                some => format!(" Entries:[{}]", some.join(", ")),
            };
            let more = format!("{}{entries}", commit(m.commit));
            ("MsgApp", shown(m.prev_term, m.prev_index), more)
        }
        Message::AppendReply(m) => match m.outcome {
            AppendOutcome::Accepted { matched } => {
                ("MsgAppResp", format!("0/{matched}"), String::new())
            }
            AppendOutcome::Rejected { prev_index, hint_index, hint_term } => {
                let term = term_shown(hint_term, hint_index, words.base);
                let more = format!(" Rejected (Hint: {hint_index})");
                ("MsgAppResp", format!("{term}/{prev_index}"), more)
            }
        },
        Message::Heartbeat(m) => ("MsgHeartbeat", "0/0".to_owned(), commit(m.commit)),
        Message::HeartbeatReply(_) if *notice => ("MsgAppResp", "0/0".to_owned(), String::new()),
        Message::HeartbeatReply(_) => ("MsgHeartbeatResp", "0/0".to_owned(), String::new()),
        Message::TimeoutNow(_) => ("MsgTimeoutNow", "0/0".to_owned(), String::new()),
        Message::SnapshotOffer(_) => ("MsgSnap", "0/0".to_owned(), String::new()),
        BootstrapProbeMessage(_) | BootstrapProbeReplyMessage(_) => {
            unreachable!("these scenarios have no blank replicas")
        }
        Message::Quiesce(_) | Message::Quiesced(_) => {
            unreachable!("these scenarios have no quiescent replicas")
        }
        Message::ReadIndex(_) | Message::ReadIndexReply(_) => {
            unreachable!("only leaders read here")
        }
    };
    let (from, to, term) = (letter.from, letter.to, message.term());
    format!("{from}->{to} {kind} Term:{term} Log:{log}{more}")
}
