//! One node: the engine's `Raft`, a disk, and the duties of Raft's caller.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use crate::acks::{Expected, Outstanding};
use crate::raft::membership::{Change, Reconfiguration, Transition};
use crate::raft::{
    Config, Entry, Envelope, Event, HardState, Message, REMOVAL_ID, Raft, RaftLog, Ready, Role,
    VotingStatus, WriteMark,
};
use crate::shared::fingerprint;
use crate::violation::{Kind, Violation};
use crate::{LogIndex, NodeId, ShardId, Term, sometimes};

/// The clock stands still. Timers expire when the checker chooses.
const NOW: Duration = Duration::from_secs(100);
const NEVER: Duration = Duration::from_secs(200);

/// Further appends on a connection get ordinary replies, which keeps the number of states finite.
const NUMBERED_APPENDS_MAX: u8 = 3;

/// The settings that all nodes share. Nodes are numbered from 1, starting with the initial voters.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub struct Settings {
    pub nodes: u64,
    pub voters: u64,
    /// Whether the voters start without data, in a cluster that is known to be new.
    pub is_new: bool,
    pub sends_single_entries: bool,
    pub shares_acks: bool,
    /// Whether leader contact and a node's own pre-vote stay recent until its next timeout, so that
    /// it refuses rivals. Otherwise they are never recent.
    pub refuses_rivals: bool,
}

/// Something that happens to a node.
#[derive(Clone, Debug, Hash, PartialEq)]
pub enum Input {
    /// A message, with its number if it may get a shared acknowledgement.
    Message(NodeId, Message, Option<u64>),
    SharedAck(NodeId, u64),
    /// The oldest write completes.
    Written,
    /// The timer of a node that does not lead expires.
    Timeout,
    /// A leader's heartbeat interval passes.
    Heartbeat,
    /// An election timeout passes on a leader, without replies from these peers.
    Silence(Vec<NodeId>),
    /// An election timeout passes on a leader. Only later replies count for its next check-quorum.
    ExpireContact,
    Propose,
    /// A read, which must see the entries up to this index.
    Read(u64),
    Reconfigure(Vec<Change>),
    Transfer(NodeId),
    AskIfRemoved,
    /// The node restarts without its incomplete writes.
    Crash,
    LoseDisk,
    /// A freed replica is dropped and created again, without its term and vote.
    Forget,
}

pub type Sent = Vec<(NodeId, Input)>;

#[derive(Clone, Debug, Default, Hash)]
struct Disk {
    hard_state: Option<HardState>,
    entries: Vec<Entry>,
}

#[derive(Clone, Debug, Hash)]
pub struct Write {
    /// The contents of the disk afterwards.
    disk: Disk,
    mark: WriteMark,
    releases: Sent,
}

#[derive(Clone, Debug, Hash)]
pub struct Node {
    pub raft: Raft,
    /// The term of each entry, and a fingerprint of the log up to it.
    pub prefixes: Vec<(Term, u64)>,
    pub writes: VecDeque<Write>,
    /// How often the replica was started or freed. Seeds its random ids.
    pub life: u64,
    /// The term and the vote that [`Input::Forget`] has dropped.
    forgotten_vote: Option<(Term, NodeId)>,
    settings: Settings,
    disk: Disk,
    /// The numbered appends to each peer, and how many more get a number.
    connections: BTreeMap<NodeId, (Outstanding, u8)>,
}

impl Node {
    pub fn new(id: NodeId, settings: Settings) -> Self {
        let hard_state = (id.0 <= settings.voters && !settings.is_new).then(HardState::default);
        Self::start(id, settings, Disk { hard_state, entries: Vec::new() }, 1)
    }

    fn start(id: NodeId, settings: Settings, disk: Disk, life: u64) -> Self {
        let voters = (1..=settings.voters).filter(|_| id.0 <= settings.voters).map(NodeId);
        let hard_state = disk.hard_state.unwrap_or_default();
        let append_bytes = if settings.sends_single_entries { 1 } else { 1 << 16 };
        let config = Config {
            blank: disk.hard_state.is_none().then_some(life),
            damaged: (hard_state.voting_status() == VotingStatus::FREED).then_some(life),
            founding: settings.is_new,
            append_bytes_min: append_bytes,
            append_bytes_max: append_bytes,
            ..Config::new(id, voters.collect(), life)
        };
        let raft = RaftLog::in_memory(LogIndex(0), Term(0), disk.entries.clone())
            .and_then(|log| Raft::new(config, hard_state, log, NOW))
            .expect("a replica can start from its disk");
        let (prefixes, writes, forgotten_vote, connections) = Default::default();
        let mut node =
            Self { raft, prefixes, writes, life, forgotten_vote, settings, disk, connections };
        node.normalize();
        node
    }

    pub fn id(&self) -> NodeId {
        self.raft.config.id
    }

    pub fn leads(&self) -> bool {
        self.raft.role() == Role::Leader
    }

    pub fn may_vote(&self) -> bool {
        self.raft.voting_status() == Some(VotingStatus::Member)
    }

    /// Returns the end of the log, as elections compare it.
    pub fn last(&self) -> (Term, LogIndex) {
        (self.raft.log().last_term(), self.raft.last_index())
    }

    /// Handles `input`. Returns the messages to send, or describes a violation.
    pub fn handle(&mut self, input: &Input) -> Result<Sent, Violation> {
        let (mut ready, led) = (Ready::default(), self.leads());
        let mut sent = self.dispatch(input, &mut ready);
        if let Some(fault) = ready.fault {
            let what = format!("Raft reports a fault: {fault}");
            return Err(Kind::Fault.because(what));
        }
        if let Some((due, index)) = ready.read_states.iter().find(|(due, index)| index.0 < *due) {
            let what = format!("a read at index {index} misses committed entry {due}");
            return Err(Kind::StaleRead.because(what));
        }
        let is_voter = self.raft.configuration().is_voter(self.id());
        sometimes!(non_voter_elected, self.leads() && !led && !is_voter);
        sometimes!(leader_elected, self.leads() && !led);
        sometimes!(leader_read, led && !ready.read_states.is_empty());
        sometimes!(follower_read, !led && !ready.read_states.is_empty());
        if let Input::Message(_, Message::PreVote(_), _) = input {
            sometimes!(
                follower_ignored_rival,
                !led && self.may_vote() && ready.messages.is_empty()
            );
        }
        if let (Some((term, first)), Some(second)) = (self.forgotten_vote, self.raft.vote) {
            sometimes!(voted_twice_in_term, term == self.raft.term() && first != second);
        }

        for (to, message) in std::mem::take(&mut ready.messages) {
            let number = self.number(to, &message);
            sent.push((to, Input::Message(self.id(), message, number)));
        }
        self.begin_write(input, ready);
        if self.writes.is_empty() {
            self.raft.finish_freeing();
        }
        self.normalize();
        Ok(sent)
    }

    /// Passes `input` to Raft. Returns the messages that have waited for it.
    fn dispatch(&mut self, input: &Input, ready: &mut Ready) -> Sent {
        let (id, raft) = (self.id(), &mut self.raft);
        match input.clone() {
            Input::Message(from, message, _) => self.receive(from, message, ready),
            Input::SharedAck(from, number) => {
                let connection = self.connections.get_mut(&from);
                if let Some((_, it)) =
                    connection.and_then(|it| it.0.expand(&mut (number..number + 1)))
                {
                    sometimes!(ack_expanded);
                    self.receive(from, Message::AppendReply(it.reply()), ready);
                }
            }
            Input::Written => {
                let mut write = self.writes.pop_front().expect("a write is in progress");
                self.disk = write.disk;
                if !raft.follow_durable(write.mark) {
                    raft.step(Event::Durable(write.mark), ready);
                }
                for (_, own_vote) in write.releases.extract_if(.., |(to, _)| *to == id) {
                    self.dispatch(&own_vote, ready);
                }
                return write.releases;
            }
            Input::Timeout => self.time_out(&[], ready),
            Input::Silence(peers) => self.time_out(&peers, ready),
            Input::Heartbeat => self.tick(ready),
            Input::ExpireContact => {
                self.time_out(&[], ready);
                self.set_contact(Duration::ZERO);
            }
            Input::Propose => {
                let payloads = vec![Bytes::from(vec![id.0 as u8, self.life as u8])];
                raft.step(Event::Propose { payloads }, ready);
            }
            Input::Read(due) => raft.step(Event::AskReadIndex { id: due, now: NOW }, ready),
            Input::Reconfigure(changes) => {
                let change = Reconfiguration::Change { changes, transition: Transition::Auto };
                raft.step(Event::Reconfigure { change, only_if_ready: true }, ready);
            }
            Input::Transfer(to) => {
                raft.step(Event::TransferLeadership { id: 0, to: Some(to) }, ready)
            }
            Input::AskIfRemoved => {
                let others = (1..=self.settings.nodes).map(NodeId).filter(|to| *to != id);
                ready.messages.extend(others.filter_map(|to| Some((to, raft.removal_query()?))));
            }
            Input::Crash => self.restart(self.disk.clone()),
            Input::LoseDisk => self.restart(Disk::default()),
            Input::Forget if raft.is_freed() && self.writes.is_empty() => {
                let vote = raft.vote.map(|vote| (raft.term(), vote));
                sometimes!(vote_forgotten, vote.is_some());
                let freed = HardState::default().with_voting_status(VotingStatus::FREED);
                self.restart(Disk { hard_state: Some(freed), entries: Vec::new() });
                self.forgotten_vote = vote;
            }
            Input::Forget => {}
        }
        Sent::new()
    }

    fn restart(&mut self, disk: Disk) {
        *self = Self::start(self.id(), self.settings, disk, self.life + 1);
    }

    fn receive(&mut self, from: NodeId, message: Message, ready: &mut Ready) {
        match message {
            Message::ReadIndex(query) if query.id == REMOVAL_ID => {
                let is_changing = self.leads() && !self.raft.is_configuration_committed();
                sometimes!(removal_queried_during_change, is_changing);
                ready.messages.extend(self.raft.removal_notice(from).map(|notice| (from, notice)));
            }
            Message::ReadIndexReply(notice) if notice.id == REMOVAL_ID => {
                if self.raft.may_free(notice.committed) {
                    sometimes!(replica_freed);
                    sometimes!(recovering_replica_freed, !self.may_vote());
                    self.life += 1;
                    self.raft.free(self.life, ready);
                }
            }
            message => self.raft.step(Event::Message { from, message }, ready),
        }
    }

    fn time_out(&mut self, silent: &[NodeId], ready: &mut Ready) {
        for &node in silent {
            self.raft.step(Event::PeerSuspected { node, heard: Duration::ZERO }, ready);
        }
        self.raft.election_due = NOW;
        if let Some(transfer) = &mut self.raft.transfer {
            transfer.due = NOW;
        }
        self.tick(ready);
        // The search chooses the silent peers anew for each timeout.
        self.set_contact(NOW);
    }

    fn set_contact(&mut self, time: Duration) {
        for progress in self.raft.peers.iter_mut().map(|peer| &mut *peer.progress) {
            (progress.contact, progress.member_contact) = (time, time);
        }
    }

    /// Makes the same calls as `Replica::tick`.
    fn tick(&mut self, ready: &mut Ready) {
        if self.raft.stalled_change(NOW).is_some() {
            self.raft.roll_back_change(ready);
        }
        self.raft.step(Event::Tick { now: NOW }, ready);
    }

    fn number(&mut self, to: NodeId, message: &Message) -> Option<u64> {
        let reply = expected_reply(message).filter(|_| self.settings.shares_acks)?;
        let connect = || (Outstanding::new(self.life * 2000), NUMBERED_APPENDS_MAX);
        let (outstanding, numbers_left) = self.connections.entry(to).or_insert_with(connect);
        *numbers_left = numbers_left.checked_sub(1)?;
        outstanding.number(ShardId(0), reply)
    }

    fn begin_write(&mut self, cause: &Input, mut ready: Ready) {
        let Some(mark) = ready.write_mark else {
            return assert!(ready.after_durable.is_empty(), "messages wait for no write");
        };
        let mut disk = self.writes.back().map_or(&self.disk, |write| &write.disk).clone();
        if ready.base.is_some() {
            disk.entries.clear();
        }
        if let Some(first) = ready.entries.first() {
            disk.entries.truncate(first.index.0 as usize - 1);
        }
        disk.entries.append(&mut ready.entries);
        disk.hard_state = ready.hard_state.or(disk.hard_state);

        let releases = ready.after_durable.into_iter().map(|(to, message)| match cause {
            Input::Message(_, append, Some(number))
                if expected_reply(append).is_some_and(|reply| reply.is(&message)) =>
            {
                (to, Input::SharedAck(self.id(), *number))
            }
            _ => (to, Input::Message(self.id(), message, None)),
        });
        self.writes.push_back(Write { disk, mark, releases: releases.collect() });
    }

    /// Resets timers and unused fields, so that states that differ only in those are equal.
    fn normalize(&mut self) {
        let raft = &mut self.raft;
        raft.random = fingerprint(&(raft.config.id, self.life, raft.term));
        let timer_start = if self.settings.refuses_rivals { NOW } else { Duration::ZERO };
        (raft.election_due, raft.election_timeout) = (NEVER, NEVER - timer_start);
        (raft.heartbeat_due, raft.leader_contact) = (NOW, timer_start);
        if let Some(probing) =
            raft.recovery.undetermined.as_mut().and_then(|it| it.probing.as_mut())
        {
            probing.due = NOW;
            probing.empty.sort();
        }
        if matches!(raft.role, Role::Follower | Role::Leader) {
            raft.own_vote = None;
            raft.peers.iter_mut().for_each(|peer| peer.vote = None);
        }
        for progress in raft.peers.iter_mut().map(|peer| &mut *peer.progress) {
            // Each heartbeat then checks for lost appends, as if the previous one had been lost.
            progress.answered = false;
            // These only serve to skip heartbeats and to announce commits, which the model never does.
            (progress.has_sent, progress.heartbeats_spare, progress.unanswered_beats) =
                (false, 0, 0);
            progress.announced = LogIndex(0);
        }
        raft.rest();

        let prefixes = raft.entries(LogIndex(1), raft.last_index()).scan(0, |prefix, entry| {
            *prefix = fingerprint(&(*prefix, entry));
            Some((entry.term, *prefix))
        });
        self.prefixes = prefixes.collect();
    }
}

fn expected_reply(message: &Message) -> Option<Expected> {
    let Envelope { message, runs } = message.clone().into();
    Expected::of(&message, &runs)
}
