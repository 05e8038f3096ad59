//! One node of a scenario: a Raft core with its clock, disk and threads.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use coracle_base::{LogIndex, NodeId, Term};
use coracle_raft::membership::Reconfiguration;
use coracle_raft::{
    Config, Entry, Event, HardState, Message, Raft, RaftLog, Ready, Role, WriteMark,
};

use super::text::{Letter, Words};

/// A work item for a node's append thread.
pub struct Work {
    pub write: Option<Write>,
    pub letters: Vec<Letter>,
}

pub struct Write {
    /// Whether a snapshot replaces the whole log.
    pub reset: bool,
    pub entries: Vec<Entry>,
    pub mark: WriteMark,
}

pub struct Node {
    pub id: NodeId,
    pub raft: Raft,
    pub now: Duration,
    /// Whether a message from a leader has arrived since the adapter last advanced this node's
    /// clock to make the node accept a vote request.
    pub heard: bool,
    /// The number of ticks after which the scenario makes the node campaign. `waited` counts the
    /// elapsed ticks.
    pub election_ticks: Option<u64>,
    pub waited: u64,
    /// The value of [`Node::to_tell`] when heartbeats were last due.
    pub told: Vec<LogIndex>,
    /// Effects collected since the last Ready.
    pub ready: Ready,
    /// Positions in `ready.messages` of the replies that only report a newer term to a stale
    /// sender.
    pub notices: BTreeSet<usize>,
    /// The state reported by the last Ready.
    pub shown: (HardState, Role, Option<NodeId>),
    /// The last index that was handed out to be applied.
    pub handed: LogIndex,
    pub words: Words,
    pub disk: Vec<Entry>,
    pub append_work: VecDeque<Work>,
    pub apply_work: VecDeque<Vec<Entry>>,
    /// Membership changes that the leader has not accepted yet, with their text.
    pub changes: VecDeque<(Reconfiguration, String)>,
    /// A newly installed snapshot in etcd's notation, to be reported with the next Ready.
    pub installed: Option<String>,
}

impl Node {
    /// Creates a node with the given voters. Without voters, the node waits to join.
    pub fn new(id: NodeId, words: Words, voters: Vec<NodeId>, inflight: Option<usize>) -> Self {
        let state = HardState { commit: words.base, ..HardState::default() };
        let mut config = Config::new(id, voters, 1);
        config.inflight_messages_max = inflight.unwrap_or(config.inflight_messages_max);
        let log = RaftLog::in_memory(words.base, Term(0), Vec::new()).unwrap();
        let raft = Raft::new(config, state, log, Duration::ZERO).unwrap();
        Self {
            id,
            raft,
            now: Duration::ZERO,
            heard: false,
            election_ticks: None,
            waited: 0,
            told: Vec::new(),
            ready: Ready::default(),
            notices: BTreeSet::new(),
            shown: (state, Role::Follower, None),
            handed: words.base,
            words,
            disk: Vec::new(),
            append_work: VecDeque::new(),
            apply_work: VecDeque::new(),
            changes: VecDeque::new(),
            installed: None,
        }
    }

    pub fn role(&self) -> Role {
        self.raft.role()
    }

    pub fn position(&self) -> (Role, Term) {
        (self.raft.role(), self.raft.term())
    }

    pub fn step(&mut self, event: Event) {
        self.raft.step(event, &mut self.ready);
    }

    /// Advances the clock and returns the new time.
    pub fn moved(&mut self, by: impl Fn(&Config) -> Duration) -> Duration {
        // All nodes use the default timeouts.
        self.now += by(&Config::new(self.id, vec![self.id], 0));
        self.now
    }

    /// Returns the index up to which entries may be applied. etcd's asynchronous mode waits until
    /// they are stored.
    pub fn to_apply(&self, asynchronous: bool) -> LogIndex {
        let raft = &self.raft;
        let durable = if asynchronous { raft.log().durable() } else { LogIndex(u64::MAX) };
        raft.commit().min(durable).max(self.handed)
    }

    /// Returns the commit index that a leader's heartbeat can carry to each follower. Returns
    /// nothing until the first entry of the leader's term is committed.
    pub fn to_tell(&self) -> Vec<LogIndex> {
        let raft = &self.raft;
        let commit = raft.commit();
        let own = raft.log().term_at(commit) == Some(raft.term());
        raft.followers().filter(|_| own).map(|peer| peer.matched.min(commit)).collect()
    }

    pub fn has_ready(&self, asynchronous: bool) -> bool {
        let raft = &self.raft;
        let ready = &self.ready;
        !ready.messages.is_empty()
            || !ready.after_durable.is_empty()
            || ready.write_mark.is_some()
            || self.to_apply(asynchronous) > self.handed
            || self.shown != (raft.hard_state(), raft.role(), raft.leader())
            || self.told != self.to_tell()
    }

    pub fn write(&mut self, write: &Write) {
        if write.reset {
            self.disk.clear();
        }
        if let Some(first) = write.entries.first() {
            self.disk.retain(|entry| entry.index < first.index);
            self.disk.extend(write.entries.iter().cloned());
        }
    }

    /// Finds the first entry of an append that conflicts with the local log. Returns its index, the
    /// local term and the append's term at that index.
    pub fn conflict(&self, message: &Message) -> Option<(LogIndex, Term, Term)> {
        let Message::Append(append) = message else { return None };
        append.entries.iter().find_map(|entry| {
            let own = self.raft.log().term_at(entry.index)?;
            (own != entry.term).then_some((entry.index, own, entry.term))
        })
    }
}
