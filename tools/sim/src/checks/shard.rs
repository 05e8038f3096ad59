//! The global view of a shard: its leaders, its committed log and its replicas.

use std::collections::{BTreeMap, BTreeSet};

use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_raft::membership::Configuration;
use coracle_raft::{EntryKind, Readmission, Role, VotingStatus};
use coracle_shard::machine::versions::scope;

use super::chain::{Chain, TIMER_HASH};
use super::members::{Members, Place, decides};
use super::replica::{Mirror, Registry, Replica};
use super::violation::{Checked, Invariant, Violation, fail};

/// An entry as applied by state machines.
#[derive(Clone, Copy, Debug)]
struct Applied {
    term: Term,
    hash: u64,
    by: NodeId,
    /// The hash of the first reply, and the node that gave it. Entries applied through `apply_run`
    /// have no reply.
    reply: Option<(u64, NodeId)>,
}

/// The checker's record of one shard.
#[derive(Debug, Default)]
pub(super) struct ShardTruth {
    /// The match index at the last check, by leader and follower.
    pub(super) matched: BTreeMap<(NodeId, NodeId), (Term, LogIndex)>,
    /// The highest acknowledgement sent, by leader and follower.
    pub(super) acknowledged: BTreeMap<(NodeId, NodeId), (Term, LogIndex)>,
    /// The newest read round that a follower has answered, by leader, follower and term.
    pub(super) answered: BTreeMap<(NodeId, NodeId, Term), u64>,
    /// The voters that granted their votes, by term and candidate.
    pub(super) granted: BTreeMap<(Term, NodeId), BTreeSet<NodeId>>,
    pub(super) leaders: BTreeMap<Term, NodeId>,
    pub(super) members: Members,
    /// Readmission entries in any log, with the readmitted node.
    readmissions: BTreeMap<Place, NodeId>,
    /// The newest committed readmission of each node.
    readmitted: BTreeMap<NodeId, LogIndex>,
    /// Nodes that lost their data or are joining, with the commit index at that time.
    pub(super) lost: BTreeMap<NodeId, LogIndex>,
    registry: Registry,
    /// All entries ever committed on any replica.
    pub(super) committed: Chain,
    /// The highest index committed in each term. Entries up to that index were committed in that
    /// term or earlier.
    commit_ends: BTreeMap<Term, LogIndex>,
    /// The last observed state of each node's replica.
    pub(super) mirrors: BTreeMap<NodeId, Mirror>,
    applied: BTreeMap<LogIndex, Applied>,
    /// The entries that have changed the state without a command: the steps of typed machines.
    pub(super) steps: BTreeSet<LogIndex>,
    digests: BTreeMap<(LogIndex, u32), (NodeId, u64)>,
    /// The hash of the sessions at an applied index, and the first node that had it.
    sessions: BTreeMap<LogIndex, (NodeId, u64)>,
    /// The states that migrations made of restored states, whose index is unknown.
    pub(super) migrated: Vec<u64>,
    /// Whether leaders may log outcomes, which can be larger than the commands that they have admitted.
    pub(super) has_outcomes: bool,
}

impl ShardTruth {
    /// Creates a shard that starts with the members of `initial`. The nodes in `joins` join later.
    pub(super) fn new(initial: Configuration, joins: impl Iterator<Item = NodeId>) -> Self {
        let members = Members::of(initial);
        let lost = joins.map(|node| (node, LogIndex(0))).collect();
        Self { members, lost, ..Self::default() }
    }

    /// Records that `leader` leads `term` according to `witness`, and checks that the term has no
    /// other leader.
    pub(super) fn note_leader(&mut self, term: Term, leader: NodeId, witness: NodeId) -> Checked {
        let known = *self.leaders.entry(term).or_insert(leader);
        if known == leader {
            return Ok(());
        }
        let expected = format!("node {known} to be the only leader");
        let seen = format!("node {leader}, as node {witness} says");
        fail(Violation::new(Invariant::ElectionSafety, expected, seen).term(term).node(witness))
    }

    /// Checks a log's entries from `first` on against all entries observed so far.
    pub(super) fn check_matching(&mut self, node: NodeId, first: LogIndex) -> Checked {
        let Some(mirror) = self.mirrors.get(&node) else { return Ok(()) };
        for index in (first.0..=mirror.log.last().0).map(LogIndex) {
            let Some(link) = mirror.log.at(index) else { break };
            if !self.registry.note(index, link) {
                let other = self.mirrors.iter().find_map(|(other, theirs)| {
                    let same_term = theirs.log.at(index).is_some_and(|l| l.term == link.term);
                    let differs = mirror.log.difference(&theirs.log);
                    (*other != node && same_term).then_some((*other, differs?))
                });
                let (expected, index) = match other {
                    Some((other, at)) => {
                        let theirs = self.mirrors[&other].log.describe(at);
                        (format!("{theirs}, as on node {other}"), at)
                    }
                    None => ("the log that was seen with this entry before".to_owned(), index),
                };
                let seen = mirror.log.describe(index);
                let violation = Violation::new(Invariant::LogMatching, expected, seen);
                return fail(violation.term(link.term).index(index));
            }
        }
        Ok(())
    }

    /// Checks that a new leader of `term` has all entries committed in earlier terms.
    pub(super) fn check_complete(&self, node: NodeId, term: Term) -> Checked {
        let before = self.commit_ends.range(..term).max_by_key(|(_, index)| **index);
        let Some((committed_in, index)) = before else { return Ok(()) };
        let Some(mirror) = self.mirrors.get(&node) else { return Ok(()) };
        if mirror.log.agrees(&self.committed, *index) {
            return Ok(());
        }
        let at = mirror.log.difference(&self.committed).unwrap_or(mirror.log.last().next());
        let committed = self.committed.describe(at);
        let expected = format!("{committed}, committed in term {committed_in} or before");
        let seen = mirror.log.describe(at);
        let violation = Violation::new(Invariant::LeaderCompleteness, expected, seen);
        fail(violation.node(node).term(term).index(at))
    }

    /// Checks a replica's committed entries against the committed history.
    pub(super) fn check_commit(&self, node: NodeId, commit: LogIndex) -> Checked {
        let Some(mirror) = self.mirrors.get(&node) else { return Ok(()) };
        let shared = commit.min(self.committed.last());
        if mirror.log.agrees(&self.committed, shared) {
            return Ok(());
        }
        let at = mirror.log.difference(&self.committed).unwrap_or(shared);
        let expected = format!("{}, committed before", self.committed.describe(at));
        let seen = format!("{}, committed, too", mirror.log.describe(at));
        let violation = Violation::new(Invariant::CommittedImmutable, expected, seen);
        fail(violation.term(mirror.state.term).index(at))
    }

    /// Checks a leader's read rounds against its followers' replies. A follower may count only for
    /// rounds up to the newest one that it has answered, and a confirmed round needs a majority.
    pub(super) fn check_rounds(&self, node: NodeId, replica: &impl Replica) -> Checked {
        let term = replica.hard_state().term;
        let answered =
            |follower| self.answered.get(&(node, follower, term)).copied().unwrap_or_default();
        for follower in replica.followers() {
            let (round, known) = (follower.round, answered(follower.id));
            if round > known {
                let expected = format!("node {} to count for round {known} at most", follower.id);
                let seen = format!("it counts for round {round}");
                return fail(Violation::new(Invariant::ReadRound, expected, seen).term(term));
            }
        }
        let round = replica.confirmed_round();
        let Some(mirror) = self.mirrors.get(&node) else { return Ok(()) };
        let anew = round > 0 && mirror.confirmed != (term, round);
        let has_answered = |voter: NodeId| voter == node || answered(voter) >= round;
        if anew && !mirror.configurations.iter().any(|own| decides(own, has_answered)) {
            let expected = format!("round {round} of reads answered by a quorum");
            let own = replica.configuration();
            let stand: Vec<_> = own.voters().iter().filter(|v| has_answered(*v)).collect();
            let seen = format!("it is confirmed; of {own}, {stand:?} acknowledged it");
            return fail(Violation::new(Invariant::ReadRound, expected, seen).term(term));
        }
        Ok(())
    }

    /// Stores the replica's newest confirmed read round for the next check.
    pub(super) fn remember_round(&mut self, node: NodeId, replica: &impl Replica) {
        if let Some(mirror) = self.mirrors.get_mut(&node) {
            mirror.confirmed = (replica.hard_state().term, replica.confirmed_round());
        }
    }

    /// Records the vote of `voter` for `candidate`.
    pub(super) fn note_vote(&mut self, term: Term, candidate: NodeId, voter: NodeId) {
        self.granted.entry((term, candidate)).or_default().insert(voter);
    }

    /// Checks that a new leader of `term` was elected by a quorum of its configuration at that
    /// time.
    fn check_elected(&self, node: NodeId, term: Term) -> Checked {
        let Some(mirror) = self.mirrors.get(&node) else { return Ok(()) };
        let mut last = mirror.log.last();
        while mirror.log.at(last).is_some_and(|link| link.term >= term) {
            last = last.prev();
        }
        let configuration = self.members.at(self.members.place(&mirror.log, last));
        let granted = self.granted.get(&(term, node));
        let has_voted =
            |voter| voter == node || granted.is_some_and(|voters| voters.contains(&voter));
        if decides(configuration, has_voted) {
            return Ok(());
        }
        let expected = format!("votes of a quorum of {configuration}");
        let seen = format!("those of {granted:?}, and its own");
        fail(Violation::new(Invariant::VoteQuorum, expected, seen).node(node).term(term))
    }

    /// Records the membership entries of a log from `first` on.
    fn note_members(
        &mut self,
        node: NodeId,
        replica: &impl Replica,
        (first, before): (LogIndex, LogIndex),
    ) -> Checked {
        let Some(mirror) = self.mirrors.get_mut(&node) else { return Ok(()) };
        for index in (first.0..=mirror.log.last().0).map(LogIndex) {
            let Some(entry) = replica.entry(index) else { continue };
            let place = (index, entry.term);
            match entry.kind {
                EntryKind::Reconfiguration => {
                    let Some(configuration) = entry.configuration() else {
                        let expected = "an entry that holds a configuration";
                        let violation =
                            Violation::new(Invariant::Configuration, expected, "other bytes");
                        return fail(violation.term(entry.term).index(index));
                    };
                    if !self.members.note(&mirror.log, place, configuration)? {
                        mirror.changes_new.push(place);
                    }
                }
                EntryKind::Readmission => {
                    if let Some(readmission) = Readmission::decode(&entry.payload) {
                        self.readmissions.insert(place, readmission.node);
                    }
                }
                EntryKind::Normal | EntryKind::Noop => {}
            }
        }
        mirror.note_configurations(&self.members, before, replica.held_configuration());
        Ok(())
    }

    /// Checks that a replica's active configuration matches its log. Until the log holds a
    /// configuration, a joining node may have none, unless a snapshot provides it.
    fn check_configuration(&self, node: NodeId, replica: &impl Replica) -> Checked {
        let Some(mirror) = self.mirrors.get(&node) else { return Ok(()) };
        let place = self.members.place(&mirror.log, mirror.log.last());
        let held = replica.held_configuration();
        let says = held.as_ref().unwrap_or_else(|| self.members.at(place));
        let own = replica.configuration();
        let joins = (self.lost.contains_key(&node) || replica.is_freed()) && place.0 == LogIndex(0);
        if own == says || joins && *own == Configuration::default() {
            return Ok(());
        }
        let expected = format!("{says}, as its log says at {}", place.0);
        let violation = Violation::new(Invariant::Configuration, expected, own.to_string());
        fail(violation.term(replica.hard_state().term).index(mirror.log.last()))
    }

    /// Checks that a replica that lost its data or is joining becomes a member only through
    /// readmission.
    fn check_readmitted(&self, node: NodeId, replica: &impl Replica) -> Checked {
        let freed_at = self.mirrors.get(&node).and_then(|mirror| mirror.freed_at.as_ref());
        let Some(lost_at) = freed_at.or(self.lost.get(&node)).filter(|_| replica.is_member())
        else {
            return Ok(());
        };
        // If nothing had been committed, the node may be bootstrapping a new cluster.
        let founds = lost_at.0 == 0 && self.members.is_initial_voter(node);
        if founds || self.readmitted.get(&node).is_some_and(|at| at > lost_at) {
            return Ok(());
        }
        let expected = format!("an entry that readmits it, committed after {lost_at}");
        let seen = "it acts as a full member without one";
        fail(Violation::new(Invariant::Readmitted, expected, seen))
    }

    /// Checks that membership changes happen one at a time, and only after a commit in the leader's
    /// term. Call this after updating the committed history.
    pub(super) fn check_changes(&mut self, node: NodeId) -> Checked {
        let Some(mirror) = self.mirrors.get_mut(&node) else { return Ok(()) };
        // A partitioned leader may commit entries that the others have already committed. That
        // commit does not extend the history, but still counts for the leader's term.
        let commit = mirror.log.at(mirror.state.commit).map(|link| link.term);
        for (index, term) in mirror.changes_new.drain(..) {
            let knows = commit.is_some_and(|committed| committed >= term);
            if !knows && !self.commit_ends.contains_key(&term) {
                let expected = "a leader to commit an entry of its own term before";
                let seen = "a change of members, and nothing committed in its term";
                let violation = Violation::new(Invariant::ConfigurationStep, expected, seen);
                return fail(violation.term(term).index(index));
            }
        }
        self.members.check_one_at_a_time(&mirror.log, self.committed.last())
    }

    /// Adds the entries that the leader of `term` has newly committed, and checks that leaders of
    /// later terms have them.
    pub(super) fn extend(&mut self, node: NodeId, term: Term, commit: LogIndex) -> Checked {
        let Some(mirror) = self.mirrors.get(&node) else { return Ok(()) };
        while self.committed.last() < commit {
            let Some(link) = mirror.log.at(self.committed.last().next()) else { break };
            self.committed.push(link.term, link.hash);
            let place = (self.committed.last(), link.term);
            self.members.commit(place);
            if let Some(node) = self.readmissions.get(&place) {
                self.readmitted.insert(*node, place.0);
            }
        }
        let end = self.commit_ends.entry(term).or_insert(commit);
        *end = commit.max(*end);
        for (later, leader) in self.leaders.range(Term(term.0 + 1)..) {
            let leads = |m: &Mirror| m.role == Role::Leader && m.state.term == *later;
            if self.mirrors.get(leader).is_some_and(leads) {
                self.check_complete(*leader, *later)?;
            }
        }
        Ok(())
    }

    /// Records an applied entry and its reply.
    pub(super) fn note_applied(
        &mut self,
        (node, index, term): (NodeId, LogIndex, Term),
        hash: u64,
        reply: Option<u64>,
    ) -> Checked {
        let mirror = self.mirrors.entry(node).or_insert_with(Mirror::new);
        if index <= mirror.applied_last {
            let expected = format!("an entry after {}", mirror.applied_last);
            let seen = format!("entry {index} applied");
            return fail(Violation::new(Invariant::ApplyOrder, expected, seen).index(index));
        }
        mirror.applied_last = index;
        mirror.applied_new.push((index, term, if scope::is_timer() { TIMER_HASH } else { hash }));
        let first =
            self.applied.entry(index).or_insert(Applied { term, hash, by: node, reply: None });
        if (first.term, first.hash) != (term, hash) {
            let expected = format!("what node {} applied, of term {}", first.by, first.term);
            let seen = format!("another entry, of term {term}");
            let violation = Violation::new(Invariant::StateMachineSafety, expected, seen);
            return fail(violation.term(term).index(index));
        }
        let Some(reply) = reply else { return Ok(()) };
        let (known, by) = *first.reply.get_or_insert((reply, node));
        if known != reply {
            let expected = format!("the reply that node {by} gave");
            let violation = Violation::new(Invariant::ApplyResult, expected, "another reply");
            return fail(violation.term(term).index(index));
        }
        Ok(())
    }

    /// Checks that the entries applied since the last check are committed.
    pub(super) fn check_applied(&mut self, node: NodeId, id: ShardId) -> Checked {
        let Some(mirror) = self.mirrors.get_mut(&node) else { return Ok(()) };
        for (index, term, hash) in mirror.applied_new.drain(..) {
            let committed = self.committed.at(index).filter(|_| index.0 > 0);
            let is_committed =
                committed.is_some_and(|it| it.term == term && self.registry.has_command(it, hash));
            if !is_committed {
                let expected = format!("{}, as it is committed", self.committed.describe(index));
                let seen = format!("an entry of term {term} (hash {hash:016x}) applied");
                let violation = Violation::new(Invariant::StateMachineSafety, expected, seen);
                return fail(violation.on(node, id).term(term).index(index));
            }
        }
        Ok(())
    }

    /// Checks a replica's state at `applied` against the state of other replicas at that index.
    pub(super) fn note_digest(&mut self, node: NodeId, applied: LogIndex, digest: u64) -> Checked {
        // A migration changes the state between two commands.
        let key = (applied, coracle_shard::machine::versions::in_effect());
        let (other, known) = *self.digests.entry(key).or_insert((node, digest));
        if known == digest {
            return Ok(());
        }
        let expected = format!("the state of node {other} ({known:016x})");
        let seen = format!("another state ({digest:016x})");
        fail(Violation::new(Invariant::Convergence, expected, seen).index(applied))
    }

    /// Checks that all replicas have the same sessions at the index `applied`.
    pub(super) fn note_sessions(&mut self, node: NodeId, applied: LogIndex, hash: u64) -> Checked {
        let (other, known) = *self.sessions.entry(applied).or_insert((node, hash));
        if known == hash {
            return Ok(());
        }
        let expected = format!("the sessions of node {other} ({known:016x})");
        let seen = format!("other sessions ({hash:016x})");
        fail(Violation::new(Invariant::Convergence, expected, seen).index(applied))
    }

    /// Checks that a state restored from a snapshot was previously observed on some replica.
    pub(super) fn check_restored(&self, digest: u64) -> Checked {
        if self.digests.values().any(|(_, known)| *known == digest)
            || self.migrated.contains(&digest)
        {
            return Ok(());
        }
        let seen = format!("a state that no replica had ({digest:016x})");
        fail(Violation::new(
            Invariant::Convergence,
            "the state that the snapshot was taken of",
            seen,
        ))
    }

    /// Returns the last index before `index` that any state machine has applied.
    pub(super) fn applied_before(&self, index: LogIndex) -> LogIndex {
        let command = self.applied.range(..index).next_back().map(|(index, _)| index);
        let step = self.steps.range(..index).next_back();
        command.max(step).copied().unwrap_or(LogIndex(0))
    }

    /// Returns true if a replica has detected damage since the last check.
    pub(super) fn is_newly_damaged(&self, node: NodeId, replica: &impl Replica) -> bool {
        match self.mirrors.get(&node) {
            Some(mirror) => mirror.is_newly_damaged(replica),
            None => replica.is_damaged(),
        }
    }

    /// Checks that a replica that has just been freed was out of its shard, or did not yet have the
    /// entry that added it again. From now on it must be readmitted before it votes.
    fn note_freed(&mut self, node: NodeId, replica: &impl Replica) -> Checked {
        let mirror = self.mirrors.entry(node).or_insert_with(Mirror::new);
        if !replica.is_freed() || mirror.state.voting_status() == VotingStatus::FREED {
            return Ok(());
        }
        let since = self.members.member_since(node, &self.committed);
        if let Some(since) = since.filter(|since| mirror.log.agrees(&self.committed, *since)) {
            let expected = format!("a replica that is a member since {since} to keep its data");
            return fail(
                Violation::new(Invariant::LogNeeded, expected, "it is freed").index(since),
            );
        }
        mirror.free(replica);
        mirror.freed_at = Some(self.committed.last());
        Ok(())
    }

    /// Runs the checks after a turn that do not need the disks. If the replica extended the
    /// committed history, returns the term in which it did so.
    pub(super) fn look(&mut self, node: NodeId, replica: &impl Replica) -> Checked<Option<Term>> {
        self.note_freed(node, replica)?;
        let mirror = self.mirrors.entry(node).or_insert_with(Mirror::new);
        let (was, old_term) = (mirror.role, mirror.state.term);
        if mirror.is_newly_damaged(replica) {
            mirror.give_up(replica);
        }
        mirror.check_cursors(replica)?;
        mirror.check_windows(replica, self.has_outcomes)?;
        let before = mirror.log.last();
        let first = mirror.follow(replica, &mut self.registry, &self.committed)?;
        mirror.remember(replica);
        let state = replica.hard_state();
        self.check_matching(node, first)?;
        self.note_members(node, replica, (first, before))?;
        self.check_configuration(node, replica)?;
        self.check_readmitted(node, replica)?;
        if let Some(leader) = replica.leader() {
            self.note_leader(state.term, leader, node)?;
        }
        let leads = replica.role() == Role::Leader;
        if leads && (was != Role::Leader || old_term != state.term) {
            self.check_complete(node, state.term)?;
            self.check_elected(node, state.term)?;
        }
        self.check_commit(node, state.commit)?;
        if state.commit <= self.committed.last() {
            return Ok(None);
        }
        if leads {
            // Entries of earlier terms cannot be committed by counting replicas (Raft, 5.4.2).
            let term = self.mirrors.get(&node).and_then(|mirror| mirror.log.at(state.commit));
            let Some(term) = term.map(|link| link.term).filter(|term| *term != state.term) else {
                return Ok(Some(state.term));
            };
            let expected =
                format!("the last committed entry to be of the leader's term {}", state.term);
            let violation =
                Violation::new(Invariant::CommitOwnTerm, expected, format!("one of term {term}"));
            return fail(violation.term(state.term).index(state.commit));
        }
        if was == Role::Leader {
            // The replica stepped down during this turn.
            return Ok(Some(old_term));
        }
        let expected = format!("a commit index of at most {}", self.committed.last());
        let seen = format!("{}, which no leader has committed", state.commit);
        let violation = Violation::new(Invariant::CommitQuorum, expected, seen);
        fail(violation.term(state.term).index(state.commit))
    }
}
