//! Formats events and effects as short lines of text, for transcripts and failure reports.

use coracle_base::LogIndex;
use coracle_raft::{
    AppendOutcome, BootstrapProbeMessage, BootstrapProbeReplyMessage, Entry, EntryKind, Message,
    Raft, Readmission, Ready, VotingStatus,
};

pub fn entry(entry: &Entry) -> String {
    let (term, index) = (entry.term, entry.index);
    match entry.kind {
        EntryKind::Noop => format!("{term}/{index} noop"),
        EntryKind::Readmission => {
            let Readmission { node, incarnation } = Readmission::decode(&entry.payload).unwrap();
            format!("{term}/{index} readmits {node} as {incarnation}")
        }
        EntryKind::Reconfiguration => {
            let configuration = entry.configuration().unwrap();
            format!("{term}/{index} {configuration}")
        }
        EntryKind::Normal => {
            let text = String::from_utf8_lossy(&entry.payload);
            if text.len() > 16 {
                format!("{term}/{index} ({} bytes)", text.len())
            } else {
                format!("{term}/{index} {text:?}")
            }
        }
    }
}

pub fn entries(list: &[Entry]) -> String {
    if let ([first, .., last], true) = (list, list.len() > 6) {
        return format!("[{} ... {}]", entry(first), entry(last));
    }
    format!("[{}]", list.iter().map(entry).collect::<Vec<_>>().join(", "))
}

/// Formats a voting status. Returns an empty string for a member.
fn status_suffix(voting_status: VotingStatus) -> String {
    match voting_status {
        VotingStatus::Member => String::new(),
        VotingStatus::Returning(incarnation) => format!(" returning={incarnation}"),
    }
}

pub fn message(message: &Message) -> String {
    let text = match message {
        Message::PreVote(m) => format!("PreVote last={}/{}", m.last_term, m.last_index),
        Message::PreVoteReply(m) => format!("PreVoteReply granted={}", m.granted),
        Message::Vote(m) => {
            let transfer = if m.transfer { " transfer" } else { "" };
            let early = if m.early { " early" } else { "" };
            format!("Vote last={}/{}{transfer}{early}", m.last_term, m.last_index)
        }
        Message::VoteReply(m) => format!("VoteReply granted={}", m.granted),
        Message::Append(m) => {
            let (prev, commit) = (format!("{}/{}", m.prev_term, m.prev_index), m.commit);
            format!("Append prev={prev} commit={commit} {}", entries(&m.entries))
        }
        Message::AppendReply(m) => {
            let voting_status = status_suffix(m.voting_status());
            match m.outcome {
                AppendOutcome::Accepted { matched } => {
                    format!("AppendReply accepted={matched}{voting_status}")
                }
                AppendOutcome::Rejected { prev_index, hint_index, hint_term } => {
                    let hint = format!("hint={hint_term}/{hint_index}");
                    format!("AppendReply rejected={prev_index} {hint}{voting_status}")
                }
            }
        }
        Message::Heartbeat(m) => format!("Heartbeat commit={} round={}", m.commit, m.round),
        Message::HeartbeatReply(m) => {
            format!("HeartbeatReply round={}{}", m.round, status_suffix(m.voting_status()))
        }
        Message::TimeoutNow(_) => "TimeoutNow".to_owned(),
        Message::SnapshotOffer(m) => format!("SnapshotOffer {}/{}", m.snapshot_term, m.index),
        BootstrapProbeMessage(m) => return format!("BootstrapProbe of {}", m.incarnation),
        Message::Quiesce(m) => format!("Quiesce last={}", m.last),
        Message::Quiesced(m) => {
            let (last, quiescent) = (m.last, m.asleep);
            format!("Quiesced last={last} quiescent={quiescent}")
        }
        Message::ReadIndex(m) => {
            format!("ReadIndex id={}{}", m.id, status_suffix(m.voting_status()))
        }
        Message::ReadIndexReply(m) => {
            format!("ReadIndexReply id={} {}/{}", m.id, m.committed.term, m.committed.index)
        }
        BootstrapProbeReplyMessage(m) => {
            format!("BootstrapProbeReply empty={} to {}", m.empty, m.incarnation)
        }
    };
    format!("{text} (term {})", message.term())
}

/// Appends one line per effect.
pub fn effects(ready: &Ready, lines: &mut Vec<String>) {
    if let Some(soft) = ready.soft_state {
        let leader = soft.leader.map_or("nobody".to_owned(), |leader| leader.to_string());
        lines.push(format!("is {:?} in term {}, leader {leader}", soft.role, soft.term));
    }
    if let Some(proposed) = ready.proposed {
        let (first, term, accepted) = (proposed.first, proposed.term, proposed.accepted);
        lines.push(match proposed.refusal {
            None => format!("accepts {accepted} from {term}/{first}"),
            Some(refusal) => format!("accepts {accepted}, then refuses: {refusal:?}"),
        });
    }
    if let Some(base) = ready.base {
        let reset = if base.reset { ", all else gone" } else { "" };
        lines.push(format!("stores base {}/{}{reset}", base.term, base.index));
    }
    if let Some(hs) = ready.hard_state {
        let vote = hs.vote.map_or("nobody".to_owned(), |vote| vote.to_string());
        let (term, commit, voting_status) = (hs.term, hs.commit, status_suffix(hs.voting_status()));
        lines.push(format!("stores term={term} vote={vote} commit={commit}{voting_status}"));
    }
    if !ready.entries.is_empty() {
        lines.push(format!("stores {}", entries(&ready.entries)));
    }
    for (to, m) in &ready.messages {
        lines.push(format!("sends to {to}: {}", message(m)));
    }
    for (to, m) in &ready.after_durable {
        lines.push(format!("when stored, to {to}: {}", message(m)));
    }
    if let Some(index) = ready.committed {
        lines.push(format!("commits up to {index}"));
    }
    for fetch in &ready.fetches {
        lines.push(format!("fetches from {} for {}", fetch.first, fetch.to));
    }
    if let Some((from, index, term)) = ready.offered {
        lines.push(format!("is to pull snapshot {term}/{index} from {from}"));
    }
    for (id, index) in &ready.read_states {
        lines.push(format!("read {id} may be answered from {index} on"));
    }
    for id in &ready.reads_failed {
        lines.push(format!("read {id} fails"));
    }
    for (id, outcome) in &ready.transfers {
        lines.push(format!("transfer {id} ends: {outcome:?}"));
    }
    if let Some(fault) = ready.fault {
        lines.push(format!("FAULT: {fault}"));
    }
}

pub fn status(raft: &Raft) -> String {
    let status = raft.status();
    let leader = status.soft.leader.map_or("nobody".to_owned(), |leader| leader.to_string());
    let voting_status = raft.voting_status().map_or(" blank".to_owned(), status_suffix);
    let base = match raft.log().base_index() {
        LogIndex(0) => String::new(),
        index => format!(" base={index}"),
    };
    let (role, term, last) = (status.soft.role, status.soft.term, status.last_index);
    let (durable, commit) = (status.durable, status.commit);
    format!(
        "{role:?} term={term} leader={leader}{base} last={last} durable={durable} \
         commit={commit}{voting_status}"
    )
}
