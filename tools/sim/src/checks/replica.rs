//! The checker's view of a replica, and the state that it keeps between turns.

use std::collections::BTreeMap;

use coracle_base::limits::{ENTRY_COST_BYTES, VOTERS_MAX};
use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_engine::core::ShardView;
use coracle_raft::limits::LEARNERS_MAX;
use coracle_raft::membership::Configuration;
use coracle_raft::{
    Entry, EntryKind, EntryRun, FollowerStatus, HardState, Readmission, Role, VotingStatus,
};
use coracle_shard::machine::versions::Marker;

use super::chain::{Chain, Link, hash_entry, hash_inner_command};
use super::members::{Members, Place};
use super::violation::{Checked, Invariant, Violation, fail};

/// Maximum read index requests pending at a leader: two per member, in both halves of a joint
/// configuration.
const QUESTIONS_MAX: usize = 2 * (2 * VOTERS_MAX + LEARNERS_MAX);

/// Flow control limits of one replica.
#[derive(Clone, Copy, Debug)]
pub struct Windows {
    /// Maximum append messages in flight to one follower.
    pub inflight_messages_max: usize,
    /// Maximum bytes of entries in flight to one follower, including per-entry overhead.
    pub inflight_bytes_max: usize,
    /// Maximum bytes of entries that a leader accepts beyond its commit index, including per-entry
    /// overhead.
    pub uncommitted_bytes_max: usize,
    /// Maximum pending read batches.
    pub read_batches_max: usize,
    /// Maximum payload size.
    pub payload_bytes_max: usize,
}

/// A replica's state after a turn. Implemented for the observer's view, and for fakes in tests.
pub trait Replica {
    /// Returns the shard's ID.
    fn id(&self) -> ShardId;
    /// Returns the term, vote and commit index.
    fn hard_state(&self) -> HardState;
    /// Returns the Raft role.
    fn role(&self) -> Role;
    /// Returns the leader, if the replica knows it.
    fn leader(&self) -> Option<NodeId>;
    /// Returns the replica's active configuration.
    fn configuration(&self) -> &Configuration;
    /// Returns the last index of the log that others can see. A leader may hold later entries.
    fn last(&self) -> LogIndex;
    /// Returns the entries that a leader holds. They may still change or go away.
    fn held(&self) -> impl Iterator<Item = EntryRun> {
        std::iter::empty()
    }
    /// Returns the configuration in the last held entry that has one. It is active, but in no log yet.
    fn held_configuration(&self) -> Option<Configuration> {
        let changes = self.held().filter(|run| run.kind() == EntryKind::Reconfiguration);
        changes.last()?.as_entry()?.configuration()
    }
    /// Returns the last index that the replica considers durable.
    fn durable(&self) -> LogIndex;
    /// Returns the term that the replica considers durable.
    fn durable_term(&self) -> Term;
    /// Returns the applied index.
    fn applied(&self) -> LogIndex;
    /// Returns how many times the log was truncated.
    fn rewrites(&self) -> u64;
    /// Returns the entry at `index` if it is in memory and stored on its own, rather than packed
    /// into a run of several entries. Only normal entries are packed.
    fn entry(&self, index: LogIndex) -> Option<&Entry>;
    /// Returns all entries in memory from `first` on, including those packed into runs.
    fn entries_from(&self, first: LogIndex) -> impl Iterator<Item = Entry> {
        (first.0..=self.last().0).filter_map(|index| self.entry(LogIndex(index)).cloned())
    }
    /// Returns the index and term that precede the first entry of the log.
    fn base(&self) -> (LogIndex, Term) {
        (LogIndex(0), Term(0))
    }
    /// Returns the term at `index`, which may be the base.
    fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.entry(index).map(|entry| entry.term)
    }
    /// Returns the reason why the replica halted, if it did.
    fn halted(&self) -> Option<&str> {
        None
    }
    /// Returns true if the replica takes no requests, but stores entries and votes.
    fn is_suspended(&self) -> bool {
        false
    }
    /// Returns true if the replica detected damage and has had no contact with a leader since.
    fn is_damaged(&self) -> bool {
        false
    }
    /// Returns true if the replica has discarded its data because it was removed from its shard.
    fn is_freed(&self) -> bool {
        self.hard_state().voting_status() == VotingStatus::FREED
    }
    /// Returns true if the replica votes and counts toward quorums.
    fn is_member(&self) -> bool {
        self.hard_state().voting_status() == VotingStatus::Member
    }
    /// Returns a leader's view of its followers.
    fn followers(&self) -> impl Iterator<Item = FollowerStatus>;
    /// Returns the size of a leader's uncommitted entries, including per-entry overhead.
    fn uncommitted_bytes(&self) -> usize;
    /// Returns the number of pending read batches.
    fn reads_pending(&self) -> usize;
    /// Returns the number of pending read index requests from other replicas.
    fn questions_pending(&self) -> usize {
        0
    }
    /// Returns the newest read round that a leader considers confirmed, or 0 if there is none in
    /// this term.
    fn confirmed_round(&self) -> u64;
    /// Returns the replica's limits.
    fn windows(&self) -> Windows;
}

impl Replica for ShardView<'_> {
    fn id(&self) -> ShardId {
        ShardView::id(self)
    }

    fn hard_state(&self) -> HardState {
        self.raft().hard_state()
    }

    fn role(&self) -> Role {
        self.raft().role()
    }

    fn leader(&self) -> Option<NodeId> {
        self.raft().leader()
    }

    fn configuration(&self) -> &Configuration {
        self.raft().configuration()
    }

    fn last(&self) -> LogIndex {
        self.raft().log().last_released()
    }

    fn held(&self) -> impl Iterator<Item = EntryRun> {
        self.raft().log().runs(self.last().next(), self.raft().last_index())
    }

    fn durable(&self) -> LogIndex {
        self.raft().log().durable()
    }

    fn durable_term(&self) -> Term {
        self.raft().durable_term()
    }

    fn applied(&self) -> LogIndex {
        ShardView::applied(self)
    }

    fn rewrites(&self) -> u64 {
        self.raft().log().rewrites()
    }

    fn entry(&self, index: LogIndex) -> Option<&Entry> {
        self.raft().entry(index)
    }

    fn entries_from(&self, first: LogIndex) -> impl Iterator<Item = Entry> {
        let runs = self.raft().log().runs(first, self.last());
        runs.flat_map(|run| run.entries().collect::<Vec<_>>())
    }

    fn base(&self) -> (LogIndex, Term) {
        let log = self.raft().log();
        (log.base_index(), log.base_term())
    }

    fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.raft().log().term_at(index)
    }

    fn halted(&self) -> Option<&str> {
        ShardView::halted(self)
    }

    fn is_suspended(&self) -> bool {
        self.suspended().is_some()
    }

    fn is_damaged(&self) -> bool {
        self.raft().is_damaged()
    }

    fn is_member(&self) -> bool {
        self.raft().voting_status() == Some(VotingStatus::Member)
    }

    fn followers(&self) -> impl Iterator<Item = FollowerStatus> {
        self.raft().followers()
    }

    fn uncommitted_bytes(&self) -> usize {
        self.raft().status().uncommitted_bytes
    }

    fn reads_pending(&self) -> usize {
        self.raft().reads_pending()
    }

    fn questions_pending(&self) -> usize {
        self.raft().questions_pending()
    }

    fn confirmed_round(&self) -> u64 {
        self.raft().confirmed_round()
    }

    fn windows(&self) -> Windows {
        let config = self.raft().config();
        Windows {
            inflight_messages_max: config.inflight_messages_max,
            inflight_bytes_max: config.inflight_bytes_max,
            uncommitted_bytes_max: config.uncommitted_bytes_max,
            read_batches_max: config.read_batches_max,
            payload_bytes_max: config.payload_bytes_max,
        }
    }
}

/// A copy of a replica's state after the last turn that touched it. Empty if the replica is not
/// running.
#[derive(Clone, Debug)]
pub(super) struct Mirror {
    pub(super) state: HardState,
    pub(super) role: Role,
    pub(super) applied: LogIndex,
    pub(super) durable_term: Term,
    pub(super) uncommitted: usize,
    rewrites: u64,
    is_suspended: bool,
    pub(super) log: Chain,
    /// Index, term and hash of each entry applied since the last check.
    pub(super) applied_new: Vec<(LogIndex, Term, u64)>,
    pub(super) applied_last: LogIndex,
    /// Position of the active configuration.
    configured: Option<Place>,
    /// All configurations that were active during the last turn, ending with the current one.
    pub(super) configurations: Vec<Configuration>,
    /// Positions of configurations that no replica had before.
    pub(super) changes_new: Vec<Place>,
    /// Term and number of the newest confirmed read round.
    pub(super) confirmed: (Term, u64),
    /// The shard's commit index when the replica was last found freed.
    pub(super) freed_at: Option<LogIndex>,
}

impl Mirror {
    /// Creates the mirror of a replica that is observed for the first time since its process
    /// started.
    pub(super) fn new() -> Self {
        Self {
            state: HardState::default(),
            role: Role::Follower,
            applied: LogIndex(0),
            durable_term: Term(0),
            uncommitted: 0,
            rewrites: 0,
            is_suspended: false,
            log: Chain::default(),
            applied_new: Vec::new(),
            applied_last: LogIndex(0),
            configured: None,
            configurations: Vec::new(),
            changes_new: Vec::new(),
            confirmed: (Term(0), 0),
            freed_at: None,
        }
    }

    /// Records the configurations that were active in this turn. Misses any that were both appended
    /// and truncated within the turn.
    pub(super) fn note_configurations(
        &mut self,
        members: &Members,
        before: LogIndex,
        held: Option<Configuration>,
    ) {
        let now = members.place(&self.log, self.log.last());
        if self.configured == Some(now) && self.configurations.len() == 1 && held.is_none() {
            return;
        }
        let kept = self.configurations.pop();
        self.configurations.clear();
        self.configurations.extend(kept);
        let begun = before.min(self.log.last());
        let mut places: Vec<Place> = (begun.0..=self.log.last().0)
            .map(|at| members.place(&self.log, LogIndex(at)))
            .collect();
        places.dedup();
        self.configurations.extend(places.into_iter().map(|place| members.at(place).clone()));
        self.configurations.extend(held);
        self.configurations.dedup();
        self.configured = Some(now);
    }

    /// Returns true if the replica has detected damage since the last check, or is already damaged
    /// at the first check.
    pub(super) fn is_newly_damaged(&self, replica: &impl Replica) -> bool {
        let status = replica.hard_state().voting_status();
        // Each recovery from damage has a new number, so a changed status means new damage. A
        // replica whose log was empty had nothing to lose.
        let returns_anew = matches!(status, VotingStatus::Returning(_))
            && !replica.is_freed()
            && status != self.state.voting_status()
            && self.log.last() > LogIndex(0);
        returns_anew || (replica.is_damaged() && status != self.state.voting_status())
    }

    /// Discards the log and commit index, as a damaged replica does. Keeps the term, vote and
    /// applied state.
    pub(super) fn give_up(&mut self, replica: &impl Replica) {
        self.log = Chain::default();
        self.rewrites = replica.rewrites();
        self.state.commit = LogIndex(0);
        self.role = Role::Follower;
        self.uncommitted = 0;
    }

    /// Discards the log and the applied state, as a freed replica does. Keeps the term and vote.
    pub(super) fn free(&mut self, replica: &impl Replica) {
        self.give_up(replica);
        (self.applied, self.applied_last) = (LogIndex(0), LogIndex(0));
    }

    /// Updates the mirror with the new part of the replica's log, and returns the first new index.
    /// Evicted entries are looked up in `registry` by index and term. Entries below the base are
    /// taken from `committed`.
    pub(super) fn follow(
        &mut self,
        replica: &impl Replica,
        registry: &mut Registry,
        committed: &Chain,
    ) -> Checked<LogIndex> {
        let last = replica.last();
        let (base, base_term) = replica.base();
        if replica.rewrites() != self.rewrites || last < self.log.last() {
            // Find the prefix that survived the truncation. The search goes back from the commit
            // index, so that it detects a truncation of committed entries.
            let mut keep = last.min(self.log.last()).min(self.state.commit);
            while !self.agrees(replica, keep) {
                keep = keep.prev();
            }
            let leads = self.role == Role::Leader && replica.role() == Role::Leader;
            let term = replica.hard_state().term;
            if leads && self.state.term == term {
                let expected = "a leader to keep its log";
                let seen = format!("its log was cut, it ended at {}", self.log.last());
                let violation = Violation::new(Invariant::LeaderAppendOnly, expected, seen);
                return fail(violation.term(term).index(last));
            }
            self.check_truncation(replica, keep)?;
            self.log.cut_behind(keep);
            self.rewrites = replica.rewrites();
        }
        if self.log.at(base).is_none_or(|link| link.term != base_term) {
            self.log = history(committed, base, base_term)?;
        }
        let first = self.log.last().next();
        let mut entries = replica.entries_from(first).peekable();
        while self.log.last() < last {
            let index = self.log.last().next();
            let entry = entries.next_if(|entry| entry.index == index);
            let (entry_term, hash) = match (entry, replica.term_at(index)) {
                (Some(entry), _) => (entry.term, registry.hash(&entry)),
                (None, Some(term)) => match registry.get(index, term) {
                    Some(link) => (term, link.hash),
                    None => {
                        let seen = format!("one of term {term}, which was in no log before");
                        let violation =
                            Violation::new(Invariant::LogMatching, "an entry on the disk", seen);
                        return fail(violation.index(index));
                    }
                },
                (None, None) => {
                    let seen = format!("no entry, but the log ends at {last}");
                    let violation = Violation::new(Invariant::CursorOrder, "an entry", seen);
                    return fail(violation.index(index));
                }
            };
            let term = replica.hard_state().term;
            let before = self.log.end().term;
            if entry_term < before || entry_term > term {
                let expected = format!("a term from {before} to the replica's own, {term}");
                let seen = format!("an entry of term {entry_term}");
                let violation = Violation::new(Invariant::LogTerms, expected, seen);
                return fail(violation.term(term).index(index));
            }
            self.log.push(entry_term, hash);
        }
        Ok(first)
    }

    /// Returns true if the replica still has the entry observed at `index`. Entries below its base
    /// cannot be verified and count as matching.
    fn agrees(&self, replica: &impl Replica, index: LogIndex) -> bool {
        let seen = self.log.at(index).map(|link| link.term);
        index.0 == 0 || index < replica.base().0 || seen == replica.term_at(index)
    }

    /// Checks that the log was truncated only to replace an entry with one from another leader.
    /// After several truncations, the original entry may be back.
    fn check_truncation(&self, replica: &impl Replica, keep: LogIndex) -> Checked {
        let (last, term) = (replica.last(), replica.hard_state().term);
        let once = replica.rewrites() == self.rewrites + 1;
        let mut kept = (keep.0 + 1..=last.min(self.log.last()).0).map(LogIndex);
        if !once || last >= self.log.last() || !kept.all(|index| self.agrees(replica, index)) {
            return Ok(());
        }
        let expected = format!("an entry in the place of {}", self.log.describe(last.next()));
        let seen = "none: the log was truncated, and no entry replaced it";
        fail(Violation::new(Invariant::LogShrunk, expected, seen).term(term).index(last.next()))
    }

    /// Checks the term, the vote and the log indexes against their previous values and against each
    /// other.
    pub(super) fn check_cursors(&self, replica: &impl Replica) -> Checked {
        let (old, new) = (self.state, replica.hard_state());
        if new.term < old.term {
            let expected = format!("a term of at least {}", old.term);
            let seen = format!("term {}", new.term);
            return fail(Violation::new(Invariant::TermMonotonic, expected, seen).term(new.term));
        }
        if new.term == old.term && old.vote.is_some() && new.vote != old.vote {
            let expected = format!("the vote for {:?} to stay", old.vote);
            let seen = format!("a vote for {:?}", new.vote);
            return fail(Violation::new(Invariant::OneVotePerTerm, expected, seen).term(new.term));
        }
        // A machine that is opened again may be at an earlier entry.
        let applied = if self.is_suspended { LogIndex(0) } else { self.applied };
        let monotonic = [
            ("commit", old.commit, new.commit),
            ("applied", applied, replica.applied()),
            ("durable term", LogIndex(self.durable_term.0), LogIndex(replica.durable_term().0)),
        ];
        for (name, before, now) in monotonic {
            if now < before {
                let expected = format!("{name} of at least {before}");
                let seen = format!("{name} {now}");
                let violation = Violation::new(Invariant::CursorMonotonic, expected, seen);
                return fail(violation.term(new.term).index(now));
            }
        }
        let last = replica.last();
        let ordered = [
            ("applied", replica.applied(), "commit", new.commit),
            ("commit", new.commit, "last", last),
            ("durable", replica.durable(), "last", last),
            ("durable term", LogIndex(replica.durable_term().0), "term", LogIndex(new.term.0)),
        ];
        for (low_name, low, high_name, high) in ordered {
            if low > high {
                let (expected, seen) =
                    (format!("{low_name} <= {high_name}"), format!("{low} > {high}"));
                let violation = Violation::new(Invariant::CursorOrder, expected, seen);
                return fail(violation.term(new.term).index(low));
            }
        }
        Ok(())
    }

    /// Checks a leader's per-follower state and pending client requests against their limits.
    pub(super) fn check_windows(&self, replica: &impl Replica, has_outcomes: bool) -> Checked {
        let (windows, last) = (replica.windows(), replica.last());
        let over = |what: String, most: usize| {
            fail(Violation::new(Invariant::Limits, format!("at most {most}"), what))
        };
        if replica.reads_pending() > windows.read_batches_max {
            let what = format!("{} batches of reads wait", replica.reads_pending());
            return over(what, windows.read_batches_max);
        }
        if replica.questions_pending() > QUESTIONS_MAX {
            let what = format!("{} questions wait", replica.questions_pending());
            return over(what, QUESTIONS_MAX);
        }
        if replica.role() != Role::Leader {
            return Ok(());
        }
        let one = windows.payload_bytes_max + ENTRY_COST_BYTES;
        for follower in replica.followers() {
            let FollowerStatus { id, matched, next, inflight_messages, inflight_bytes, .. } =
                follower;
            if matched > last || next > last.next() || next.0 == 0 {
                let expected = format!("matched <= last, 0 < next <= last + 1 for follower {id}");
                let seen = format!("matched {matched}, next {next}, last {last}");
                return fail(Violation::new(Invariant::CursorOrder, expected, seen).index(matched));
            }
            if inflight_messages > windows.inflight_messages_max {
                let what = format!("{inflight_messages} messages are in flight to {id}");
                return over(what, windows.inflight_messages_max);
            }
            // The last message may exceed the window by one entry.
            if inflight_bytes > windows.inflight_bytes_max + one {
                let what = format!("{inflight_bytes} bytes are in flight to {id}");
                return over(what, windows.inflight_bytes_max + one);
            }
        }
        // Uncommitted entries inherited from earlier leaders may exceed the byte limit, but then
        // their total size must not grow.
        let (before, now) = (self.uncommitted, replica.uncommitted_bytes());
        let grew = self.role == Role::Leader && now > before;
        // The leader's own readmission and configuration entries are exempt from the limit on
        // uncommitted bytes.
        let readmissions = (ENTRY_COST_BYTES + Readmission::BYTES) * replica.followers().count();
        let new = (self.log.last().0 + 1..=last.0).filter_map(|at| replica.entry(LogIndex(at)));
        let changes = new.filter(|entry| entry.kind == EntryKind::Reconfiguration);
        let held = replica.held().filter(|run| run.kind() == EntryKind::Reconfiguration);
        let held = held.map(|run| run.cost()).sum::<usize>();
        let own = readmissions + changes.map(Entry::cost).sum::<usize>() + held;
        // A leader without uncommitted entries accepts one batch of any size.
        let was_idle = replica.hard_state().commit >= self.log.last();
        let in_run = |at| replica.entry(LogIndex(at)).is_none();
        let mut added = self.log.last().0.max(replica.hard_state().commit.0) + 1..=last.0;
        if was_idle && (added.any(in_run) || replica.held().any(|run| run.len() > 1)) {
            return Ok(());
        }
        let outcomes = if has_outcomes { self.room_for_outcomes(replica) } else { 0 };
        if grew && now > windows.uncommitted_bytes_max.max(one).max(before) + own + outcomes {
            let what = format!("{now} bytes are not committed, {before} a turn before");
            return over(what, windows.uncommitted_bytes_max);
        }
        Ok(())
    }

    /// Returns the bytes by which outcomes may have exceeded their commands in the last turn. A leader runs no
    /// command once those in flight take half of its limit, but the last one may fill an entry and its parts.
    fn room_for_outcomes(&self, replica: &impl Replica) -> usize {
        let is_part = |entry: &Entry| {
            let marker = Marker::decode(&entry.payload);
            entry.kind == EntryKind::Noop && matches!(marker, Some(Marker::Part(_)))
        };
        let held = replica.held().filter_map(|run| run.as_entry().cloned());
        let new = replica.entries_from(self.log.last().next()).chain(held);
        let parts: usize = new.filter(is_part).map(|entry| entry.cost()).sum();
        let windows = replica.windows();
        windows.uncommitted_bytes_max / 2 + windows.payload_bytes_max + parts
    }

    /// Copies the rest of the replica's state into the mirror, for comparison at the next check.
    pub(super) fn remember(&mut self, replica: &impl Replica) {
        self.state = replica.hard_state();
        self.role = replica.role();
        self.is_suspended = replica.is_suspended();
        self.applied = replica.applied();
        // A snapshot may have replaced entries that were not yet applied.
        self.applied_last = self.applied_last.max(self.applied);
        self.durable_term = replica.durable_term();
        self.uncommitted = replica.uncommitted_bytes();
    }
}

/// Returns the history implied by a log that starts after `base`: all committed entries up to
/// `base`.
pub(super) fn history(committed: &Chain, base: LogIndex, term: Term) -> Checked<Chain> {
    if committed.at(base).is_some_and(|link| link.term == term) {
        let mut chain = committed.clone();
        chain.cut_behind(base);
        return Ok(chain);
    }
    let expected = format!("{}, as it is committed", committed.describe(base));
    let seen = format!("a snapshot, or a log that begins after it, with term {term} there");
    fail(Violation::new(Invariant::CommittedImmutable, expected, seen).term(term).index(base))
}

/// Every entry that any log has held, by index and term. Each entry's chain hash also covers all
/// preceding entries.
#[derive(Debug, Default)]
pub(super) struct Registry {
    /// The result of [`hash_inner_command`], by the hash of the entry.
    inner_commands: BTreeMap<u64, u64>,
    /// The first entry observed at each index.
    first: Vec<Link>,
    others: BTreeMap<(LogIndex, Term), Link>,
}

impl Registry {
    /// Returns the hash of `entry`, and remembers the command inside it.
    fn hash(&mut self, entry: &Entry) -> u64 {
        let hash = hash_entry(entry.kind, &entry.payload);
        if let Some(command) = hash_inner_command(entry) {
            self.inner_commands.insert(hash, command);
        }
        hash
    }

    /// Returns true if the entry of `link` is, or contains, the command with this hash.
    pub(super) fn has_command(&self, link: Link, command: u64) -> bool {
        link.hash == command || self.inner_commands.get(&link.hash) == Some(&command)
    }

    /// Records an entry. Returns `false` if a different entry or log prefix was observed at the
    /// same index and term.
    pub(super) fn note(&mut self, index: LogIndex, link: Link) -> bool {
        let place = (index.0 - 1) as usize;
        match self.first.get(place) {
            None => {
                // Indexes are first observed in order, so the new entry belongs at the end.
                self.first.push(link);
                true
            }
            Some(known) if known.term == link.term => known.chain == link.chain,
            Some(_) => self.others.entry((index, link.term)).or_insert(link).chain == link.chain,
        }
    }

    /// Returns the entry with this index and term, if any log has held it.
    pub(super) fn get(&self, index: LogIndex, term: Term) -> Option<Link> {
        let first = self.first.get(usize::try_from(index.0.checked_sub(1)?).ok()?)?;
        if first.term == term { Some(*first) } else { self.others.get(&(index, term)).copied() }
    }
}
