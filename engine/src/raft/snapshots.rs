//! Eviction and compaction of the log, fetching of evicted entries, and offering and installing
//! snapshots.
//!
//! # On a leader
//! Entries that a follower lacks are sent from memory if possible, otherwise fetched by the owner
//! and then sent, and otherwise replaced by a snapshot. See `progress.rs` for the states. The
//! snapshot offer is a message that is repeated with heartbeats. The data goes over a separate
//! connection, which the follower's owner opens. The leader learns of success from an ordinary
//! acknowledgement. It never learns of a failure, and simply keeps offering.
//!
//! An outstanding offer pins the snapshot ([`Raft::offered`]). The owner should keep its file and
//! the log after it, or the follower could not continue from it. The owner may still compact beyond
//! it when space runs out. The follower is then offered the newest snapshot when it finishes, or
//! immediately after [`Raft::withdraw_offer`]. A follower that is silent for several election
//! timeouts pins nothing.
//!
//! After the snapshot, the follower must get the rest from the log, or it would never catch up
//! under steady writes. It therefore counts as [catching up](Raft::catching_up) until it has been
//! sent the whole log, or falls silent.
//!
//! An old snapshot is followed by a long log, which makes it expensive. The owner may therefore
//! hold offers back ([`Raft::hold_offers`]) while it takes a new snapshot, which is offered to the
//! waiting followers once it is durable.
//!
//! # On a follower
//! An offer implies that the snapshot's index is committed. If the log has that position, the
//! histories match and the follower acknowledges it. Otherwise the owner is asked to pull the
//! snapshot. If the snapshot is still needed when it is installed
//! ([`Event::Installed`](super::Event::Installed)), the log is kept if it has reached that position
//! in the meantime, and replaced otherwise. Replacing is safe, because a log that lacks a committed
//! position is either covered by the snapshot, or conflicts with it and was never committed. The
//! acknowledgement is sent once the new base is durable.
//!
//! # Stale events
//! Any of these events may be late, duplicated or lost. An offer below the commit index is answered
//! with the commit index. An obsolete installed snapshot is ignored, and the next offer is
//! acknowledged. Fetched entries are sent only if the follower needs them next and their terms
//! match the current log.

use crate::limits::OFFER_SILENCE_TIMEOUTS;
use crate::raft::membership::Configuration;
use crate::raft::message::{AppendOutcome, AppendReply, Message, SnapshotOffer};
use crate::raft::progress::{Fetching, State};
use crate::raft::ready::{Base, Fault, Fetch, Ready, Role};
use crate::raft::replica::{Peer, Raft};
use crate::raft::run::{EntryRun, fitting};
use crate::{LogIndex, NodeId, Term};

impl Raft {
    /// Evicts the entries up to `index`, which must be durable. Entries beyond [`Raft::evictable`]
    /// are kept.
    ///
    /// Evicted entries are requested through [`Ready::fetches`] for followers. The owner reads them
    /// itself in order to apply them.
    pub fn evict_to(&mut self, index: LogIndex) {
        assert!(index <= self.log.durable(), "evict {index}: durable {}", self.log.durable());
        self.log.evict_to(index.min(self.evictable()));
    }

    /// Returns the index up to which entries may be evicted: the durable index.
    ///
    /// A leader also keeps uncommitted entries, because their cost limits proposals when a majority
    /// stalls. A new leader counts only entries in memory, so evicted entries of earlier terms do
    /// not count towards that limit.
    #[must_use]
    pub fn evictable(&self) -> LogIndex {
        let durable = self.log.durable();
        if self.role == Role::Leader { durable.min(self.log.committed()) } else { durable }
    }

    /// Returns the index up to which entries are [evictable](Raft::evictable) and no follower needs
    /// them.
    pub(crate) fn replicated(&self) -> LogIndex {
        let followers = self.peers.iter().filter(|_| self.role == Role::Leader);
        followers.map(|peer| peer.progress.matched).fold(self.evictable(), LogIndex::min)
    }

    /// Compacts the durable part of the log up to `index`, which a durable snapshot
    /// ([`Event::Snapshot`](super::Event::Snapshot)) must cover.
    ///
    /// Returns the new base to store, or `None` if the log already starts there. No message waits
    /// for that write.
    pub fn compact_to(&mut self, index: LogIndex) -> Option<Base> {
        let snapshot = self.snapshot.map_or(LogIndex(0), |(index, _)| index);
        let committed = self.log.committed();
        assert!(index <= snapshot, "compact {index}: the snapshot ends at {snapshot}");
        assert!(index <= committed, "compact {index}: committed up to {committed}");
        let index = index.min(self.log.durable());
        if index <= self.log.base_index() {
            return None;
        }
        self.log.compact_to(index);
        Some(Base { index, term: self.log.base_term(), reset: false })
    }

    /// Returns the index and term of this replica's newest durable snapshot.
    #[must_use]
    pub fn snapshot(&self) -> Option<(LogIndex, Term)> {
        self.snapshot
    }

    /// Returns the snapshots that are offered to followers. The owner should keep each one, and the
    /// log after it.
    pub fn offered(&self) -> impl Iterator<Item = (NodeId, LogIndex)> {
        let leads = self.role == Role::Leader;
        self.peers.iter().filter(move |_| leads).filter_map(|peer| match peer.progress.state {
            State::Snapshot { offer: Some((index, _)) } => Some((peer.id, index)),
            _ => None,
        })
    }

    /// Returns the followers that fetch a snapshot or the entries after it, each with the first
    /// entry that it needs. The owner should keep the log from there on, and should not prefer
    /// another snapshot for them. Followers whose entries are gone already are left out.
    pub fn catching_up(&self) -> impl Iterator<Item = (NodeId, LogIndex)> {
        let leads = self.role == Role::Leader;
        let installed =
            self.peers.iter().filter(move |peer| leads && peer.progress.follows_snapshot);
        let all = self.offered().chain(installed.map(|peer| (peer.id, peer.progress.matched)));
        let kept = all.filter(|(_, index)| *index >= self.log.base_index());
        kept.map(|(node, index)| (node, index.next()))
    }

    /// Withdraws the offer to `node` because the owner no longer has that snapshot. The newest
    /// snapshot is offered next.
    pub fn withdraw_offer(&mut self, node: NodeId) {
        if let Some(place) = self.peer(node)
            && let State::Snapshot { offer } = &mut self.peers[place].progress.state
        {
            *offer = None;
        }
    }

    /// Sets whether new offers are held back while the owner takes a much newer snapshot. The next
    /// [`Event::Snapshot`](super::Event::Snapshot) ends the hold.
    pub fn hold_offers(&mut self, hold: bool) {
        self.offers_held = hold;
    }

    /// Returns true if a responsive follower is waiting for an offer that is being held back.
    #[must_use]
    pub fn is_offer_awaited(&self) -> bool {
        let waits = |peer: &Peer| peer.progress.state == State::Snapshot { offer: None };
        let leads = self.role == Role::Leader;
        leads && self.offers_held && self.peers.iter().any(|peer| waits(peer) && self.hears(peer))
    }

    fn hears(&self, peer: &Peer) -> bool {
        self.now < peer.progress.contact + self.config.election_timeout
    }

    /// Returns the snapshot to use for new offers, if any.
    fn offerable(&self) -> Option<(LogIndex, Term)> {
        sometimes!(snapshot_offer_held, self.offers_held);
        self.snapshot.filter(|_| !self.offers_held)
    }

    /// Returns true if the stored term is at least `term`.
    ///
    /// A snapshot must wait for this. Otherwise a crash could leave only the snapshot, and no
    /// record of whether this replica may vote.
    #[must_use]
    pub fn is_term_durable(&self, term: Term) -> bool {
        self.durable_term >= term
    }

    /// Returns true if a snapshot at `index` is beyond the commit index.
    #[must_use]
    pub fn needs_snapshot(&self, index: LogIndex) -> bool {
        index > self.log.committed()
    }

    /// Offers a snapshot to a follower that needs compacted entries.
    pub(super) fn begin_offering(&mut self, place: usize, ready: &mut Ready) {
        let offer = self.offerable();
        self.peers[place].progress.needs_snapshot(offer);
        self.send_offer(place, ready);
    }

    /// Offers the newest snapshot because the owner prefers that to reading the entries that the
    /// follower lacks.
    pub(super) fn on_snapshot_preferred(&mut self, to: NodeId, first: LogIndex, ready: &mut Ready) {
        let Some(place) = self.peer(to) else { return };
        let waits = self.peers[place].progress.fetching == Fetching::Since(first);
        let useful = self.snapshot.is_some_and(|(index, _)| index >= first);
        if self.role == Role::Leader && waits && useful {
            sometimes!(snapshot_preferred);
            self.begin_offering(place, ready);
        }
    }

    /// Offers the newest snapshot to a responsive follower that needs one and has no offer.
    pub(super) fn renew_offer(&mut self, place: usize, ready: &mut Ready) {
        let peer = &self.peers[place];
        if self.hears(peer) && peer.progress.state == (State::Snapshot { offer: None }) {
            let offer = self.offerable();
            self.peers[place].progress.state = State::Snapshot { offer };
            self.send_offer(place, ready);
        }
    }

    /// Repeats or renews the offer with each periodic heartbeat. A long-silent follower stops
    /// pinning the snapshot and the log.
    pub(super) fn repeat_offer(&mut self, place: usize, ready: &mut Ready) {
        let progress = &mut self.peers[place].progress;
        let silence_max = self.config.election_timeout * OFFER_SILENCE_TIMEOUTS;
        let is_heard = self.now < progress.contact + silence_max;
        progress.follows_snapshot &= is_heard && progress.next <= self.log.last_index();
        match progress.state {
            State::Snapshot { offer: Some(_) } => {
                if is_heard {
                    self.send_offer(place, ready);
                } else {
                    sometimes!(snapshot_unpinned);
                    progress.state = State::Snapshot { offer: None };
                }
            }
            State::Snapshot { offer: None } => self.renew_offer(place, ready),
            _ => {}
        }
    }

    fn send_offer(&self, place: usize, ready: &mut Ready) {
        let peer = &self.peers[place];
        if let State::Snapshot { offer: Some((index, snapshot_term)) } = peer.progress.state {
            let offer = SnapshotOffer { term: self.term, index, snapshot_term };
            ready.send(peer.id, Message::SnapshotOffer(offer));
        }
    }

    /// Requests the evicted entries that a follower needs, unless a fetch is in progress.
    pub(super) fn fetch(&mut self, place: usize, ready: &mut Ready) {
        let peer = &mut self.peers[place];
        if peer.progress.fetching == Fetching::Idle {
            let first = peer.progress.next;
            let bytes_max = peer.progress.fetch_budget(&self.config);
            peer.progress.fetching = Fetching::Since(first);
            ready.fetches.push(Fetch { to: peer.id, first, bytes_max });
        }
    }

    /// Sends fetched entries as far as the follower still needs them and its window allows. Empty
    /// `runs` means that the fetch failed.
    pub(super) fn on_fetched(
        &mut self,
        to: NodeId,
        first: LogIndex,
        runs: &[EntryRun],
        ready: &mut Ready,
    ) {
        let Some(place) = self.peer(to) else { return };
        let progress = &mut self.peers[place].progress;
        if self.role != Role::Leader || progress.fetching != Fetching::Since(first) {
            sometimes!(fetched_too_late);
            return;
        }
        let log = &self.log;
        let mut next = first;
        let fits = runs.iter().take_while(|run| {
            let follows = std::mem::replace(&mut next, run.last().next()) == run.first();
            follows && [run.first(), run.last()].map(|at| log.term_at(at)) == [Some(run.term()); 2]
        });
        let mut rest = &runs[..fits.count()];
        sometimes!(fetch_failed, rest.is_empty());
        progress.fetching = if rest.is_empty() { Fetching::Failed } else { Fetching::Idle };
        if first <= log.base_index() {
            rest = &[]; // compacted meanwhile
            progress.fetching = Fetching::Idle;
        }
        let mut next = first;
        while !rest.is_empty()
            && let progress = &self.peers[place].progress
            && (progress.next, progress.state) == (next, State::Replicate)
            && let Some(budget) = progress.budget(&self.config)
        {
            sometimes!(cold_entries_sent);
            let unsent = rest.iter().filter_map(|run| run.slice(next, run.last()));
            let (sent, bytes) = fitting(unsent, budget);
            next = sent.last().map_or(next, |run| run.last().next());
            self.send_append(place, sent, bytes, ready);
            rest = &rest[rest.partition_point(|run| run.last() < next)..];
        }
        sometimes!(fetched_in_vain, !rest.is_empty());
        self.replicate_to(place, ready);
    }

    /// Retries a failed fetch. Called with each periodic heartbeat.
    pub(super) fn retry_fetch(&mut self, place: usize, ready: &mut Ready) {
        let progress = &mut self.peers[place].progress;
        if progress.fetching == Fetching::Failed {
            progress.fetching = Fetching::Idle;
            self.replicate_to(place, ready);
        }
    }

    pub(super) fn on_snapshot_offer(&mut self, from: NodeId, m: SnapshotOffer, ready: &mut Ready) {
        if !self.follow(from, ready) {
            return;
        }
        let (index, term) = (m.index, m.snapshot_term);
        if index == LogIndex(0) || term == Term(0) || term > m.term {
            Self::fault(ready, Fault::BrokenOffer { from, index, term });
            return;
        }
        if index > self.log.committed() && self.log.term_at(index) != Some(term) {
            // The term must be durable first, so that a crash cannot keep the snapshot but lose the
            // term.
            if self.is_term_durable(term) {
                ready.offered = Some((from, index, term));
            } else {
                sometimes!(offer_before_term_durable);
            }
            return;
        }
        sometimes!(snapshot_not_needed);
        self.commit_to(index, ready);
        self.acknowledge(from, self.log.committed(), ready);
    }

    /// Handles a local snapshot that has become durable.
    pub(super) fn on_snapshot(
        &mut self,
        index: LogIndex,
        term: Term,
        configuration: Configuration,
        ready: &mut Ready,
    ) {
        if index > self.log.committed() {
            self.adopt(index, term, configuration, ready);
        } else if self.snapshot.is_none_or(|(newest, _)| newest < index) {
            self.snapshot = Some((index, term));
            self.offers_held = false;
            if self.role == Role::Leader {
                (0..self.peers.len()).for_each(|place| self.renew_offer(place, ready));
            }
        }
    }

    /// Handles another replica's snapshot that is locally durable and restored.
    pub(super) fn on_installed(
        &mut self,
        index: LogIndex,
        term: Term,
        configuration: Configuration,
        ready: &mut Ready,
    ) {
        if index <= self.log.committed() {
            sometimes!(snapshot_installed_late);
            return;
        }
        self.adopt(index, term, configuration, ready);
        if let Some(leader) = self.leader.filter(|_| self.role == Role::Follower) {
            self.acknowledge(leader, index, ready);
        }
    }

    /// Adopts a snapshot beyond the commit index. The log is kept if it has the snapshot's
    /// position, and replaced otherwise.
    fn adopt(
        &mut self,
        index: LogIndex,
        term: Term,
        configuration: Configuration,
        ready: &mut Ready,
    ) {
        assert!(term <= self.term, "a snapshot of term {term} came before term {}", self.term);
        if self.log.term_at(index) == Some(term) {
            sometimes!(snapshot_kept_log);
            self.snapshot = Some((index, term));
            self.commit_to(index, ready);
            return;
        }
        if self.role == Role::Leader {
            Self::fault(ready, Fault::SnapshotContradictsLog { index, term });
            return;
        }
        if self.role != Role::Follower {
            self.become_follower(self.term, None, ready); // its vote requests described the old log
        }
        sometimes!(snapshot_replaced_log);
        sometimes!(snapshot_replaced_conflict, index <= self.log.last_index());
        self.snapshot = Some((index, term));
        self.readmission = None;
        self.log.reset_to(index, term);
        self.log.configure(configuration);
        ready.entries.clear();
        ready.base = Some(Base { index, term, reset: true });
        ready.committed = Some(index);
        self.store_hard_state(ready);
    }

    /// Acknowledges the log up to `matched` to the leader, once it is durable.
    fn acknowledge(&self, leader: NodeId, matched: LogIndex, ready: &mut Ready) {
        let outcome = AppendOutcome::Accepted { matched };
        let reply = AppendReply { term: self.term, outcome, standing: self.voting_status };
        let reply = Message::AppendReply(reply);
        if self.is_durable(matched) && !self.stores_entries(ready) {
            ready.send(leader, reply);
        } else {
            self.send_after_durable(leader, reply, ready);
        }
    }
}
