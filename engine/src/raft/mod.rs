//! The Raft core of one shard: one event in, effects out.
//!
//! # The protocol
//! The replicas of a shard keep equal logs. Time is cut into terms; each term has at most one leader,
//! which alone appends. A **follower** that hears nothing from a leader for one to two election
//! timeouts becomes a **pre-candidate**: it asks whether it would win, and nobody's term changes. If
//! a majority says yes it becomes a **candidate**: it enters the next term, votes for itself, and
//! asks for votes once both are durable. A majority of votes makes it **leader**. Nobody answers
//! such questions while a leader was heard within the last election timeout; a leader that can't
//! hear a majority for that long steps down.
//!
//! A leader begins its term with an empty entry (no-op). It sends entries to followers at once, in
//! parallel with its own write. Each append names the position before its entries; a follower that
//! has that position takes the entries, cutting its own log only where terms differ, and acknowledges
//! what the message proved once it is durable. A follower that lacks the position says so with a
//! hint, both sides skip whole terms, and the leader probes again. An entry of the leader's term that
//! is durable on a majority is committed, and everything before it. Followers learn the commit index
//! with the next append or heartbeat.
//!
//! Reads without log entries: the leader notes its commit index, sends a numbered round of heartbeats
//! and, when a majority has answered that round or a later one, the reads that came before the
//! round may be answered from any state at that index or later. Other replicas may ask the leader for such an index, and
//! answer reads from their own state: see `reads.rs`. With leases, if they are turned on, the answers
//! to heartbeats also say for how long nobody else can lead, and reads within that time need no round: see `lease.rs`.
//!
//! A leader that is to go hands over to a follower of choice: it holds proposals back until that one has everything,
//! and tells it to campaign at once; see `transfer.rs`.
//!
//! A shard with nothing to do can fall asleep, so that it costs nothing: see `quiescence.rs`.
//!
//! The core keeps the newest entries in memory, and of all others where each term begins. What a follower
//! lacks is sent from memory, or fetched by the caller and then sent, or, if a snapshot has taken its place,
//! offered as that snapshot, which the follower's caller pulls. A replica that comes back without its data takes part,
//! but neither votes nor counts until the others have committed an entry that readmits it.
//!
//! Who belongs to the shard is an entry of the log, in force from when it is appended; who may change it and when
//! is told in `reconfigure.rs`, what a change comes to in [`membership`].
//!
//! # Runs
//! Inside, entries are held as [`EntryRun`]s. [`Raft::step`] takes and returns single entries. A core uses `Raft::handle`
//! and its siblings instead, which do the same but leave runs whole: it takes the entries to store from the log, and the
//! runs of appends from `Raft::take_attached`.
//!
//! # Restarts and late messages
//! A process may stop at any time and come back, with its disk or without. A message may arrive in any later life of the
//! process that sent it, or of the process it is addressed to. What was not durable is forgotten, and the **commit index**
//! is only a lower bound after a restart. Entries are applied up to it, and waiting is all that depends on it otherwise:
//! who votes, who may campaign and what makes a majority is read from the log.
//!
//! | a late message | does no harm because |
//! |---|---|
//! | `VoteReply` | it names the candidacy that it is for: a candidate may have forgotten one of the same term |
//! | `PreVoteReply` | it elects nobody; at worst it costs an election |
//! | `AppendReply` | a replica leads a term in one life only, and what was acknowledged was durable; a replica that lost its disk is one that crashed after that, until it is readmitted: see `returning.rs` |
//! | `HeartbeatReply` | it names a round of its term, and was sent after that round began |
//! | `ReadIndexReply`, `BootstrapProbeReply` | it names the question; names are drawn anew at each start |
//! | `Quiesced` | nothing is decided by it; a replica that is wrongly thought to sleep wakes the others |
//! | `Vote`, `PreVote`, `TimeoutNow` | a vote is given once in a term, to a log that is good enough at that moment |
//! | `Append`, `Heartbeat`, `SnapshotOffer`, `Quiesce` | a leader's log only grows in its term; what it says to be committed was acknowledged by the receiver or is proven by the message |
//! | `ReadIndex` | its sender was in that term when it asked, which is all that the answer rests on |
//!
//! # What the caller does
//! 1. Build [`Raft::new`] from the recovered hard state and log, all of which is durable. If a snapshot is
//!    there, step [`Event::Snapshot`] with the newest one before anything else. If nothing at all is there, set
//!    [`Config::blank`].
//! 2. Give every event to [`Raft::step`]: ticks, proposals, messages, reads, lost and regained
//!    connections. Then act on the [`Ready`], after one step or several:
//! 3. Store [`Ready::base`], [`Ready::hard_state`] and [`Ready::entries`] as one batch. Batches become durable in
//!    the order in which they were handed out, or at least are treated as durable only in that order.
//!    Stored entries at or above the index of the first new one are replaced by it.
//! 4. Send [`Ready::messages`] at once, before the batch is durable. Messages may be lost, repeated
//!    and reordered.
//! 5. When the batch and all before it are durable, send [`Ready::after_durable`] and step
//!    [`Event::Durable`] with the batch's [`Ready::write_mark`]. A message addressed to this replica itself is
//!    given to `step` like any other. A batch that could not be stored is never reported; its replica
//!    must not go on.
//! 6. Apply entries up to [`Ready::committed`], in order, [`EntryKind::Normal`] ones only.
//! 7. Answer a proposal when its entry, by index *and term*, is applied. When [`Ready::soft_state`]
//!    says that the replica no longer leads that term, the outcome is unknown: say so. Answer a read
//!    when everything up to its index is applied.
//! 8. Stop the shard and raise an alarm on [`Ready::fault`].
//! 9. Read what [`Ready::fetches`] asks for and step [`Event::Fetched`] or [`Event::FetchFailed`]. Read entries
//!    that were evicted to apply them.
//! 10. Make snapshots of what is applied and step [`Event::Snapshot`] when one is durable. Keep memory small with
//!     [`Raft::evict_to`], and the disk with [`Raft::compact_to`], whose base is to be stored; keep the snapshots in
//!     [`Raft::offered`] and the log behind them, as long as there is space.
//! 11. Pull the snapshot in [`Ready::offered`], which is repeated with heartbeats. When it is durable, and if
//!     [`Raft::needs_snapshot`] still says so, give it to the state machine and step [`Event::Installed`]. Entries
//!     up to its index need not be applied any more.
//! 12. Connect to the members that [`Ready::configuration`] names. A snapshot says who belongs to the shard at its
//!     index ([`RaftLog::configuration_at`]), and gives it back with both events; at start the log is given
//!     what it says of configurations ([`RaftLog::with_configurations`]).
//!
//! ```
//! use std::time::Duration;
//! use coracle_engine::raft::{Config, Ready, Event, HardState, Raft, RaftLog, Role};
//! use coracle_engine::NodeId;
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
//! # Ok::<(), coracle_engine::raft::StartError>(())
//! ```

mod config;
mod configurations;
mod election;
mod follower;
mod leader;
mod lease;
mod log;
pub mod membership;
mod message;
mod priority;
mod progress;
mod quiescence;
pub mod quorum;
mod reads;
mod ready;
mod reconfigure;
mod replica;
mod returning;
mod run;
mod snapshots;
mod transfer;

pub use config::{Config, StartError};
pub use lease::LeaseConfig;
pub use log::RaftLog;
pub use message::{
    Append, AppendOutcome, AppendReply, BootstrapProbe, BootstrapProbeReply, CommitMark, Entry,
    EntryKind, HardState, Heartbeat, HeartbeatReply, Message, PreVote, PreVoteReply, Quiesce,
    Quiesced, ReadIndex, ReadIndexReply, Readmission, SnapshotOffer, TimeoutNow, Vote, VoteReply,
    VotingStatus,
};
#[allow(deprecated)]
pub use message::{Census, CensusReply, Standing};
#[allow(deprecated)]
pub use ready::Effects;
pub use ready::{
    Base, Event, Fault, Fetch, Proposed, Ready, ReconfigureRefusal, Reconfigured, Refusal, Role,
    SoftState, TransferOutcome, TransferRefusal, WriteMark,
};
pub use reconfigure::{Membership, Readiness};
pub use replica::{FollowerStatus, Raft, Status};
pub use run::EntryRun;
pub(crate) use run::{Envelope, Runs, cost_of, fitting};
