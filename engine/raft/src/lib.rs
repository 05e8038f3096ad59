//! The Raft core of one shard: a state machine that takes events and returns work for its caller.
//!
//! # The protocol
//! The replicas of a shard keep identical logs. Time is divided into terms. Each term has at most
//! one leader, and only the leader appends. A **follower** without leader contact for one to two
//! election timeouts becomes a **pre-candidate**, and asks whether it would win without changing
//! any term. If a majority agrees, it becomes a **candidate**: it enters the next term, votes for
//! itself, and requests votes once both are durable. A majority of votes makes it **leader**.
//! Replicas ignore these requests within an election timeout of leader contact. A leader that
//! cannot reach a majority for that long steps down.
//!
//! A leader starts its term with an empty entry (no-op). It sends entries to followers in parallel
//! with its own write. Each append names the position before its entries. A follower that has that
//! position accepts the entries, truncates its log only where terms differ, and acknowledges the
//! matched prefix once it is durable. A follower that lacks the position rejects the append with a
//! hint; both sides skip whole terms, and the leader probes again. An entry of the leader's term is
//! committed, with all earlier entries, once it is durable on a majority. Followers learn the
//! commit index from the next append or heartbeat.
//!
//! Reads need no log entries. The leader records its commit index and sends a numbered heartbeat
//! round. Once a majority has answered that round or a later one, reads that arrived before the
//! round may be served from any state at or after that index. Other replicas can request such an
//! index from the leader and serve reads from their own state (`reads.rs`). If leases are enabled,
//! heartbeat replies also promise a period in which no other leader can be elected, and reads in
//! that period need no round (`lease.rs`).
//!
//! To transfer leadership, a leader holds proposals until the chosen follower has caught up, and
//! then asks it to campaign immediately (`transfer.rs`).
//!
//! An idle shard can quiesce, after which it costs nothing (`quiescence.rs`).
//!
//! The core keeps the newest entries in memory, and only the term boundaries of older ones. Entries
//! that a follower lacks are sent from memory, or fetched from disk by the caller and then sent. If
//! they were compacted, the leader offers a snapshot, which the follower's caller pulls. A replica
//! that restarts without its data participates, but neither votes nor counts towards quorums until
//! the others commit an entry that readmits it.
//!
//! A shard's configuration is a log entry, and takes effect when it is appended. `reconfigure.rs`
//! describes when changes are allowed, and [`membership`] describes their results.
//!
//! # Source files
//! The methods of [`Raft`] are in `replica.rs` (state and event dispatch), `election.rs`,
//! `follower.rs` and `leader.rs`, and for membership in `reconfigure.rs`, `quorum_probe.rs`,
//! `rollback.rs` and `removal.rs`. The other files define types that do not depend on `Raft`, and
//! document the rules that those types implement.
//!
//! # Runs
//! Internally, entries are held as [`EntryRun`]s. [`Raft::step`] takes and returns single entries.
//! A core uses `Raft::handle` and related methods instead, which behave the same but keep runs
//! whole. It takes the entries to store from the log, and the runs of appends from
//! `Raft::take_attached`.
//!
//! # Restarts and delayed messages
//! A process may stop at any time and restart, with or without its disk. A message may arrive after
//! any number of restarts of its sender or receiver. State that was not durable is lost, and the
//! **commit index** is only a lower bound after a restart. Entries are applied up to it, and
//! otherwise it only causes waiting: the log determines who votes, who may campaign and what a
//! majority is.
//!
//! | a delayed message | is harmless because |
//! |---|---|
//! | `VoteReply` | it names its candidacy, which distinguishes it from a forgotten candidacy in the same term |
//! | `PreVoteReply` | it elects no leader; at worst it causes an election |
//! | `AppendReply` | a replica never leads the same term after a restart, and acknowledged entries were durable; a replica that lost its disk counts as crashed until it is readmitted (`recovery.rs`) |
//! | `HeartbeatReply` | it names a round of its term, and was sent after that round began |
//! | `ReadIndexReply`, `BootstrapProbeReply` | it names its request, and request ids are randomized at each start |
//! | `Quiesced` | it decides nothing; a replica that is wrongly considered quiescent wakes the others |
//! | `Vote`, `PreVote`, `TimeoutNow` | a vote is granted once per term, to a log that is up to date at that moment |
//! | `Append`, `Heartbeat`, `SnapshotOffer`, `Quiesce` | a leader's log only grows during its term, and its commit index applies only to entries that the receiver acknowledged or that the message proves to match |
//! | `ReadIndex` | the reply relies only on the sender having been in that term when it asked |
//!
//! # The caller's duties
//! 1. Call [`Raft::new`] with the recovered hard state and log, which must be durable. If there is
//!    a snapshot, first step [`Event::Snapshot`] with the newest one. If there is no data at all,
//!    set [`Config::blank`].
//! 2. Pass every event to [`Raft::step`]: ticks, proposals, messages, reads, and lost or restored
//!    connections. After one or more steps, process the [`Ready`] as follows.
//! 3. Store [`Ready::base`], [`Ready::hard_state`] and [`Ready::entries`] as one batch. Batches
//!    must become durable, or at least be treated as durable, in the order in which they were
//!    handed out. New entries replace stored entries from their first index on.
//! 4. Send [`Ready::messages`] immediately, before the batch is durable. Messages may be lost,
//!    duplicated and reordered.
//! 5. When the batch and all earlier ones are durable, send [`Ready::after_durable`] and step
//!    [`Event::Durable`] with the batch's [`Ready::write_mark`]. Pass messages addressed to this
//!    replica to `step` like any other. If a batch cannot be stored, never report it, and stop the
//!    replica.
//! 6. Apply the [`EntryKind::Normal`] entries up to [`Ready::committed`], in order.
//! 7. Answer a proposal when the entry with its index *and term* is applied. If
//!    [`Ready::soft_state`] shows that the replica no longer leads that term, report an unknown
//!    outcome. Answer a read when all entries up to its index are applied.
//! 8. On [`Ready::fault`], stop the shard and raise an alarm.
//! 9. Read the entries that [`Ready::fetches`] requests, and step [`Event::Fetched`] or
//!    [`Event::FetchFailed`]. Also read evicted entries in order to apply them.
//! 10. Take snapshots of the applied state, and step [`Event::Snapshot`] when one is durable. Bound
//!     memory with [`Raft::evict_to`], and disk usage with [`Raft::compact_to`], whose base must be
//!     stored. While there is space, keep the snapshots in [`Raft::offered`] and the log after
//!     them.
//! 11. Pull the snapshot in [`Ready::offered`], which is repeated with heartbeats. When it is
//!     durable, and if [`Raft::needs_snapshot`] still returns true, restore the state machine from
//!     it and step [`Event::Installed`]. Entries up to its index no longer need to be applied.
//! 12. Connect to the members in [`Ready::configuration`]. Store the configuration at a snapshot's
//!     index ([`RaftLog::configuration_at`]) in the snapshot, and pass it back in both snapshot
//!     events. At startup, give the log its recovered configurations
//!     ([`RaftLog::with_configurations`]).
//!
//! ```
//! use std::time::Duration;
//! use coracle_raft::{Config, Ready, Event, HardState, Raft, RaftLog, Role};
//! use coracle_base::NodeId;
//!
//! let config = Config::new(NodeId(1), vec![NodeId(1)], 42);
//! let mut raft = Raft::new(config, HardState::default(), RaftLog::empty(), Duration::ZERO)?;
//! let mut ready = Ready::default();
//! raft.step(Event::Tick { now: Duration::from_millis(1) }, &mut ready);
//! assert_eq!(raft.role(), Role::Candidate);
//! // Store ready.hard_state durably; only then does the replica's own vote reach it.
//! let own_vote = ready.after_durable.pop().expect("a vote for itself");
//! ready.clear();
//! raft.step(Event::Message { from: own_vote.0, message: own_vote.1 }, &mut ready);
//! assert_eq!(raft.role(), Role::Leader);
//! # Ok::<(), coracle_raft::StartError>(())
//! ```

mod config;
mod configurations;
mod election;
mod follower;
mod full_followers;
mod held;
mod leader;
mod lease;
pub mod limits;
mod log;
pub mod membership;
mod message;
mod priority;
mod probe;
mod progress;
mod quiescence;
pub mod quorum;
mod quorum_probe;
mod reads;
mod ready;
mod reconfigure;
mod recovery;
mod removal;
mod replica;
mod rollback;
mod run;
mod transfer;

pub use config::{Config, LeaseConfig, StartError};
pub use log::RaftLog;
pub use message::{
    Append, AppendOutcome, AppendReply, BootstrapProbe, BootstrapProbeMessage, BootstrapProbeReply,
    BootstrapProbeReplyMessage, CommitMark, Entry, EntryKind, HardState, Heartbeat, HeartbeatReply,
    Message, PreVote, PreVoteReply, Quiesce, Quiesced, ReadIndex, ReadIndexReply, Readmission,
    SnapshotOffer, TimeoutNow, Vote, VoteReply, VotingStatus,
};
pub use probe::probes;
pub use progress::{FollowerStatus, Membership, Readiness};
pub use quorum_probe::QuorumProbe;
pub use ready::{
    Base, Event, Fault, Fetch, Proposed, Ready, ReconfigureRefusal, Reconfigured, Refusal, Role,
    SoftState, TransferOutcome, TransferRefusal, WriteMark,
};
pub use removal::REMOVAL_ID;
pub use replica::{Raft, Status};
pub use run::{EntryRun, Envelope, Runs, cost_of, fitting};
