//! Recovery of replicas that restart without their data.
//!
//! A replica that has lost its disk has forgotten its votes and acknowledgements. If it continued
//! normally, it could vote twice in a term, or help elect a leader that lacks entries whose commit
//! depended on it. It therefore participates without voting or counting until the other replicas
//! readmit it.
//!
//! # Rules
//! **Blank.** A replica that finds no data on its disk ([`Config::blank`](crate::config::Config::blank))
//! does not know whether the cluster is new. It probes all other voters every heartbeat interval.
//! Each reply carries the sender's term, and whether its log is *empty*, meaning that it never had
//! an entry. Until the outcome is known, the replica stores nothing, enters no term, and ignores
//! everything except these replies and messages from a leader.
//!
//! - If all other voters are empty, it becomes a **member**. It enters the newest term among the
//!   replies as if it had voted in it, and stores that. Unless that term is 0, all voters must first
//!   report empty logs again, in a second round of probes.
//! - If any voter is not empty, or a leader contacts it, it becomes **recovering** (`Returning`)
//!   under its *incarnation*, a random number chosen at this start. It stores that before anything
//!   else.
//! - A sole voter has no peers to probe, and becomes a member.
//!
//! It becomes a member this way only if the cluster is known to be new
//! ([`Config::founding`](crate::config::Config::founding)). The voters cannot determine this themselves,
//! because they may all have lost their data in a cluster that has other voters by now. Otherwise
//! the replica waits for a leader.
//!
//! **Damaged.** A replica that knows its term and vote, but may lack acknowledged entries
//! ([`Config::damaged`](crate::config::Config::damaged)), behaves like a blank one. It sends no probes,
//! because it knows that the cluster exists. When a leader contacts it, it discards the rest of its
//! log and becomes recovering. If the damage is found at runtime, it first waits for a durable
//! snapshot of its applied state, because its new log starts after that state and a member's data
//! must survive a crash.
//!
//! **Freed.** A replica that was removed from its shard discards all its data (`removal.rs`), and
//! then behaves like a damaged one.
//!
//! **Recovering.** The replica accepts and acknowledges entries and snapshots, and marks every
//! reply as recovering. It does not vote, campaign or answer pre-votes, even after a restart. It
//! ignores the commit index in heartbeats, which may be based on acknowledgements from before the
//! loss. The commit index in an append applies only to what the append proves.
//!
//! **The leader** counts only replies marked "member" for commits, reads and check-quorum. When it
//! finds that a follower is recovering, it restarts replication from the follower's actual log.
//! Once the follower keeps up, the leader appends a [`Readmission`] for that incarnation, and
//! repeats it if the follower does not notice.
//!
//! **Readmitted.** A recovering replica becomes a member when it commits a Readmission for its
//! current incarnation. A Readmission for another incarnation has no effect. It acknowledges
//! entries as a member only once that status is durable, because the leader may then promote it. If
//! a crash made it recovering again, a shard that needs its vote could not elect a leader.
//!
//! # Safety argument
//! Let V lose its data and restart as V'. Let there be n voters and majorities of m, so 2m > n.
//! Assume that the replicas that are neither lost nor recovering always form a majority, and at
//! first that only V is lost. Messages from V, and messages addressed to V, may arrive at any later
//! time.
//!
//! *While V' is recovering*, the shard behaves as if V had crashed: V' does not vote, and its
//! acknowledgements do not count. Delayed votes and acknowledgements from V are valid, because V
//! gave them and would have honored them had it merely stopped. A leader that still counts V's
//! acknowledgements commits entries that V *had*. Any later leader is elected by m of the other n -
//! 1 voters, and the commit involved m - 1 of those. Since 2m - 1 > n - 1, the two sets share a
//! voter other than V. It therefore does not matter whether the leader forgets V's acknowledgements
//! or receives them late. But acknowledgements from V' must not count, even for entries on its
//! disk: a vote that V gave in a later term may still be in flight, and could elect a leader
//! without the entry.
//!
//! *Messages addressed to V* cannot mislead V'. Before V' has found a leader, they only show that
//! one exists. A commit index is either based on V's acknowledgements or proven by the message. V'
//! ignores the first kind until it has its readmission entry e, which follows everything that V
//! acknowledged. Votes for V name a candidacy of V. V' never leads a term that V led, because it
//! campaigns only in terms after c, and the next argument shows that V was not elected in any of
//! those.
//!
//! *V' is readmitted* by the entry e, committed in term c by a set M of m other voters that
//! acknowledged it in c. e names V', so it was appended after the loss. As above, any majority Q
//! that included V shares a replica X other than V with M.
//!
//! - **Double votes.** Suppose that V voted for A in term t before the loss, so A was a candidate
//!   without e. The vote counts only for that candidacy; a later candidacy of A in the same term,
//!   after a crash, may have e. V' votes only in terms from c on. If t > c and Q elected A, then X
//!   voted for A. If X voted after acknowledging e, then A would have e, as in the paper (5.4.3),
//!   because A's log would be at least as up to date as one with an entry of term c at or after e.
//!   If X voted earlier, it would not have acknowledged anything in c. So A never leads, and any
//!   other leader elected in t is the only one. If t = c and A leads c, then e follows everything
//!   that A had as a candidate, and has term c (an e from an earlier term would have been in A's
//!   log at the election). V' has e, so it votes for no candidate of c, whose log has no entry of
//!   term c. If another replica leads c, then X voted for that replica and not for A.
//! - **Lost acknowledgements.** Let Q commit N in term u with V's acknowledgement. If u > c, the
//!   leader of u was elected before the loss with the vote of a replica in M, which could not then
//!   have acknowledged e in c. If u <= c, the leader of c has N, by the first argument. N precedes
//!   e in its log: e was appended after the loss, when N already existed, and an entry below N with
//!   an earlier term would have been in the log of N's leader when it appended N, before the loss.
//!   V' has the log up to e, so it has N.
//! - **Reads.** V answered any round before it could help elect a newer leader. Replies from V'
//!   count only after e, when it is in term c or later and votes like any other replica.
//!
//! After e, V' is as reliable as V was, and another replica may be lost. If several are lost, the
//! argument applies to each in turn. M may then contain readmitted replicas, whose terms are at
//! least those of their own readmissions, so candidates that hold one of their old votes are
//! already excluded.
//!
//! *A new cluster.* V' becomes a member because all other voters reported empty logs after the
//! loss. A leader's log is not empty, so any leader that V acknowledged has crashed before its reply,
//! with no entry on its disk. It may still have committed an entry, with the help of a follower that
//! had replied earlier. That follower reports the entry in the second round. If all terms are 0, there
//! has been no leader, and one round is enough.
//!
//! V may still have voted for a candidate that will win. That candidate was in the term when it asked
//! V, so its reply names that term or a later one, and V' does not vote up to that term. Replies from
//! a majority would not be enough: the only replica with an entry that V helped to commit might be
//! the one that did not reply.

use std::time::Duration;

use coracle_base::{LogIndex, NodeId, Term};

use crate::config::Config;
use crate::message::{BootstrapProbe, Entry, EntryKind, Readmission, VotingStatus};

/// A replica's voting status, and its progress towards becoming a member.
#[derive(Clone, Debug)]
pub(super) struct Recovery {
    /// The status that the replica reports and stores.
    status: VotingStatus,
    /// Present while a replica that started with an empty or damaged disk has not determined its
    /// voting status.
    undetermined: Option<Box<Undetermined>>,
    readmission: Option<Stage>,
}

/// The progress of a readmission.
#[derive(Clone, Copy, Debug)]
enum Stage {
    /// The entry at this index restores the replica's vote once it is committed.
    Appended(LogIndex),
    /// The replica became a member when its log ended at this index.
    Finished(LogIndex),
}

#[derive(Clone, Debug)]
struct Undetermined {
    incarnation: u64,
    /// The state of the probes with which a replica without data asks its peers whether the cluster
    /// is new. `None` on a damaged or freed replica, which only waits for a leader.
    probing: Option<Probing>,
    /// Whether the replica is freed, and may still have files. See `removal.rs`.
    has_old_files: bool,
}

impl Undetermined {
    fn new(incarnation: u64, probing: Option<Probing>) -> Box<Self> {
        Box::new(Self { incarnation, probing, has_old_files: false })
    }
}

#[derive(Clone, Debug)]
struct Probing {
    /// Whether the cluster is new, so that the replica may vote without being admitted by a leader.
    founding: bool,
    /// The time of the next probe.
    due: Duration,
    /// The peers that reported an empty log, with their terms.
    empty: Vec<(NodeId, Term)>,
    is_second_round: bool,
}

impl Probing {
    /// Returns this round's probe. Its id keeps replies to the first round out of the second.
    fn probe(&self, incarnation: u64) -> BootstrapProbe {
        BootstrapProbe {
            incarnation: if self.is_second_round { !incarnation } else { incarnation },
        }
    }

    /// Returns the newest term of all `peers`, once each has reported an empty log in this round.
    fn newest_term(&self, peers: usize) -> Option<Term> {
        let newest = self.empty.iter().map(|(_, term)| *term).max().unwrap_or_default();
        (self.empty.len() >= peers).then_some(newest)
    }
}

impl Recovery {
    /// Returns the state at startup, given the `status` in the hard state.
    pub(super) fn new(config: &Config, status: VotingStatus, now: Duration) -> Self {
        let mut recovery = Self { status, undetermined: None, readmission: None };
        // The sole voter of a new cluster has no peers to probe.
        let founds_alone = config.founding && config.voters == [config.id];
        if let Some(incarnation) = config.damaged {
            match status {
                VotingStatus::FREED => recovery.mark_freed(incarnation),
                _ => recovery.mark_damaged(incarnation),
            }
        } else if let Some(incarnation) = config.blank.filter(|_| !founds_alone) {
            let probing = Some(Probing {
                founding: config.founding,
                due: now,
                empty: Vec::new(),
                is_second_round: false,
            });
            recovery.undetermined = Some(Undetermined::new(incarnation, probing));
        }
        recovery
    }

    /// Returns the voting status to report and store. A replica without data reports `Member` while
    /// it is still asking its peers whether the cluster is new.
    pub(super) fn status(&self) -> VotingStatus {
        self.status
    }

    pub(super) fn is_determined(&self) -> bool {
        self.undetermined.is_none()
    }

    /// Returns true if the replica is damaged or recovering.
    pub(super) fn has_lost_data(&self) -> bool {
        self.status != VotingStatus::Member
    }

    /// Returns true if the replica may vote, campaign and lead.
    pub(super) fn may_vote(&self) -> bool {
        self.is_determined() && !self.has_lost_data()
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.undetermined.as_ref().is_some_and(|state| state.probing.is_none()) && !self.is_freed()
    }

    pub(super) fn is_freed(&self) -> bool {
        self.undetermined.is_some() && self.status == VotingStatus::FREED
    }

    /// Returns true if the replica is freed, and its files may not be deleted yet.
    pub(super) fn has_old_files(&self) -> bool {
        self.undetermined.as_ref().is_some_and(|state| state.has_old_files)
    }

    /// Marks the replica as freed. It uses `incarnation` if it is added to the shard again.
    pub(super) fn mark_freed(&mut self, incarnation: u64) {
        let state = Undetermined { incarnation, probing: None, has_old_files: true };
        let (status, undetermined) = (VotingStatus::FREED, Some(Box::new(state)));
        *self = Self { status, undetermined, readmission: None };
    }

    pub(super) fn record_files_deleted(&mut self) {
        self.undetermined.iter_mut().for_each(|state| state.has_old_files = false);
    }

    /// Marks the replica as damaged. From now on it reports its status as recovering, but it stores
    /// that status only when it discards its old log.
    pub(super) fn mark_damaged(&mut self, incarnation: u64) {
        self.status = VotingStatus::Returning(incarnation);
        self.undetermined = Some(Undetermined::new(incarnation, None));
        self.readmission = None;
    }

    fn probing(&mut self) -> Option<&mut Probing> {
        self.undetermined.as_mut()?.probing.as_mut()
    }

    /// Returns the probe with which a replica without data asks all peers whether the cluster is
    /// new, if one is due.
    pub(super) fn next_probe(&mut self, config: &Config, now: Duration) -> Option<BootstrapProbe> {
        let state = self.undetermined.as_mut()?;
        let probing = state.probing.as_mut().filter(|probing| now >= probing.due)?;
        probing.due = now + config.heartbeat_interval;
        Some(probing.probe(state.incarnation))
    }

    /// Starts the second round of probes if the first is complete, and there may have been a leader.
    pub(super) fn begin_second_round(&mut self, peers: usize) -> Option<BootstrapProbe> {
        let state = self.undetermined.as_mut()?;
        let probing = state.probing.as_mut().filter(|probing| !probing.is_second_round)?;
        probing.newest_term(peers).filter(|newest| *newest > Term(0))?;
        probing.is_second_round = true;
        probing.empty.clear();
        Some(probing.probe(state.incarnation))
    }

    /// Returns true if the replica is waiting for replies to bootstrap probes that carry the id
    /// `incarnation`.
    pub(super) fn is_probing_as(&self, incarnation: u64) -> bool {
        let state = self.undetermined.as_ref();
        let probe = state.and_then(|state| Some(state.probing.as_ref()?.probe(state.incarnation)));
        probe == Some(BootstrapProbe { incarnation })
    }

    /// Records that `peer` has an empty log and is in `term`.
    pub(super) fn record_empty_peer(&mut self, peer: NodeId, term: Term) {
        if let Some(probing) = self.probing() {
            probing.empty.retain(|(node, _)| *node != peer);
            probing.empty.push((peer, term));
        }
    }

    /// Records that the cluster is known to be new.
    pub(super) fn record_new_cluster(&mut self) {
        if let Some(probing) = self.probing() {
            probing.founding = true;
        }
    }

    /// Makes a replica without data a voting member if the cluster is new and all its `peers` have
    /// reported empty logs. Returns the newest of their terms in that case.
    pub(super) fn bootstrap(&mut self, config: &Config, peers: usize) -> Option<Term> {
        let probing = self.probing()?;
        // Only initial voters bootstrap a cluster. A replica that joins later waits for a leader.
        let is_founder = probing.founding && config.voters.contains(&config.id);
        let newest = probing.newest_term(peers).filter(|_| is_founder)?;
        self.undetermined = None;
        Some(newest)
    }

    /// Starts the recovery of a replica with an empty or damaged disk. The replica then accepts
    /// entries, but does not vote.
    pub(super) fn begin(&mut self) {
        if let Some(state) = self.undetermined.take() {
            self.status = VotingStatus::Returning(state.incarnation);
        }
    }

    /// Remembers the index of `entry` if it is the entry that restores this replica's vote. `node`
    /// is this replica's node id.
    pub(super) fn record_entry(&mut self, node: NodeId, entry: &Entry) {
        if let VotingStatus::Returning(incarnation) = self.status
            && entry.kind == EntryKind::Readmission
            && Readmission::decode(&entry.payload) == Some(Readmission { node, incarnation })
        {
            self.readmission = Some(Stage::Appended(entry.index));
        }
    }

    /// Forgets this replica's readmission entry if truncating the log at `index` removed it.
    pub(super) fn truncate_from(&mut self, index: LogIndex) {
        self.readmission.take_if(|stage| matches!(stage, Stage::Appended(at) if *at >= index));
    }

    /// Lets the replica vote again if its readmission entry is committed. Returns true in that
    /// case. The log ends at `last`.
    pub(super) fn finish(&mut self, committed: LogIndex, last: LogIndex) -> bool {
        let readmitted = matches!(self.readmission, Some(Stage::Appended(at)) if at <= committed);
        if readmitted {
            self.status = VotingStatus::Member;
            self.readmission = Some(Stage::Finished(last));
        }
        readmitted
    }

    /// Returns true if a crash might undo the readmission, given that the log is durable up to
    /// `durable`. Writes become durable in order, so a later entry proves that the status is stored.
    /// That does not hold while a snapshot replaces the log, but then all acknowledgements wait.
    pub(super) fn may_be_undone(&self, durable: LogIndex) -> bool {
        matches!(self.readmission, Some(Stage::Finished(last)) if durable <= last)
    }
}
