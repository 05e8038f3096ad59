//! The startup settings of a replica: its id, the initial voters and its limits.

use std::time::Duration;

use coracle_base::limits::{PAYLOAD_BYTES_MAX, VOTERS_MAX};
use coracle_base::{LogIndex, NodeId, Term};
use thiserror::Error;

use crate::limits::{
    APPEND_BYTES_MAX, APPEND_BYTES_MIN, FETCH_BYTES_MAX, INFLIGHT_BYTES_MAX, INFLIGHT_MESSAGES_MAX,
    PRIORITY_MAX, READ_BATCHES_MAX, UNCOMMITTED_BYTES_MAX,
};

/// Enables leases. Must be the same on all voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseConfig {
    /// Maximum rate by which any node's clock may run faster than another's, in parts per million.
    /// Quartz clocks differ by less than 200. NTP slews each clock by up to 500, so disciplined
    /// clocks differ by less than 1,500.
    pub drift_ppm: u32,
}

impl LeaseConfig {
    /// Returns how long a lease lasts after its heartbeats were sent.
    #[must_use]
    pub fn duration(self, election_timeout: Duration) -> Duration {
        const PPM: u128 = 1_000_000;
        let nanos = election_timeout.as_nanos() * PPM / (PPM + u128::from(self.drift_ppm));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

/// Settings of one replica of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// This node.
    pub id: NodeId,
    /// The shard's initial voters, at most [`VOTERS_MAX`]. Must be the same on all nodes and never
    /// change, even after reconfigurations.
    ///
    /// A configuration in the log or a snapshot takes precedence. Empty on a node that joins later,
    /// which learns the configuration from the leader.
    pub voters: Vec<NodeId>,
    /// A follower campaigns after this much silence, times a random factor of 1 to 2. A leader
    /// steps down after this long without contact with a majority.
    pub election_timeout: Duration,
    /// How often a leader sends heartbeats; at most a third of the election timeout.
    pub heartbeat_interval: Duration,
    /// Maximum unacknowledged append messages to one follower.
    pub inflight_messages_max: usize,
    /// Maximum unacknowledged bytes of entries to one follower.
    pub inflight_bytes_max: usize,
    /// Initial size limit of an append message, in bytes of entries. The limit adapts to message
    /// loss, but never drops below this value.
    pub append_bytes_min: usize,
    /// Maximum bytes of entries in one append message. A single entry is always allowed.
    pub append_bytes_max: usize,
    /// Bytes of entries a leader accepts beyond its commit index before it refuses proposals.
    pub uncommitted_bytes_max: usize,
    /// Largest payload of one proposal. The Raft core does not check this limit; its caller must.
    pub payload_bytes_max: usize,
    /// Maximum read batches awaiting confirmation.
    pub read_batches_max: usize,
    /// Maximum bytes of evicted entries that one disk read fetches for a follower.
    pub fetch_bytes_max: usize,
    /// A random number that identifies this start, set if no data was found on disk.
    ///
    /// The replica then determines whether it is new or has lost its data, which requires a reply
    /// from every other voter or contact from a leader. See [`VotingStatus`](crate::message::VotingStatus)
    /// for the consequences. `None` with an empty log is the operator's assurance that this replica
    /// has never voted or acknowledged anything.
    pub blank: Option<u64>,
    /// Whether the cluster is known to be new. [`Event::Founding`](crate::ready::Event::Founding) can set
    /// this later.
    ///
    /// A replica with an empty disk may vote right away only if the cluster is new and all other
    /// voters are empty too. In an existing cluster, such a replica has lost its data or is
    /// joining, and waits for a leader.
    pub founding: bool,
    /// A random number that identifies this start, set if the data on disk is damaged and
    /// acknowledged entries may be missing.
    ///
    /// The supplied log must be empty, starting at 0 or at a snapshot. The replica does not
    /// participate and stores nothing until a leader contacts it. It then discards the old log and
    /// rejoins as a replica that has lost its data. Waiting for a leader ensures that the replica
    /// never discards what may be the last copy of the data.
    pub damaged: Option<u64>,
    /// Enables lease reads, which a leader answers without a heartbeat round while its clock shows
    /// that no other leader can exist. Must be the same on all voters. With `None`, safety does not
    /// depend on clocks. See `lease.rs` for the rules.
    pub lease: Option<LeaseConfig>,
    /// Leader priority of this replica, from -[`PRIORITY_MAX`] to [`PRIORITY_MAX`], usually 0. A
    /// replica with a negative priority campaigns later. A leader transfers leadership to a replica
    /// of higher priority.
    pub priority: i8,
    /// Whether an idle shard quiesces, that is, stops its ticks and heartbeats. If set, the caller
    /// must detect unresponsive nodes and report them to the replica. See `quiescence.rs`.
    pub quiesce: bool,
    /// Seed for election timeouts and read index request ids (`reads.rs`). It may be the same on
    /// all nodes, because the node id is mixed in, but must differ on each start.
    pub random_seed: u64,
}

impl Config {
    /// Creates settings with default limits, a 500 ms election timeout and a 100 ms heartbeat
    /// interval.
    #[must_use]
    pub fn new(id: NodeId, voters: Vec<NodeId>, random_seed: u64) -> Self {
        Self {
            id,
            voters,
            election_timeout: Duration::from_millis(500),
            heartbeat_interval: Duration::from_millis(100),
            inflight_messages_max: INFLIGHT_MESSAGES_MAX,
            inflight_bytes_max: INFLIGHT_BYTES_MAX,
            append_bytes_min: APPEND_BYTES_MIN,
            append_bytes_max: APPEND_BYTES_MAX,
            uncommitted_bytes_max: UNCOMMITTED_BYTES_MAX,
            payload_bytes_max: PAYLOAD_BYTES_MAX,
            read_batches_max: READ_BATCHES_MAX,
            fetch_bytes_max: FETCH_BYTES_MAX,
            blank: None,
            founding: true,
            damaged: None,
            lease: None,
            priority: 0,
            quiesce: false,
            random_seed,
        }
    }

    /// Checks the settings against each other and against the limits.
    ///
    /// # Errors
    /// Returns [`StartError::Config`] with the invalid setting and its allowed values.
    pub fn validate(&self) -> Result<(), StartError> {
        let fail = |what: String| Err(StartError::Config(what));
        if self.id.0 == 0 || self.voters.len() > VOTERS_MAX {
            return fail(format!(
                "node {}, {} voters; the node id must not be 0, and at most {VOTERS_MAX} voters \
                 are allowed",
                self.id,
                self.voters.len()
            ));
        }
        for (place, voter) in self.voters.iter().enumerate() {
            if voter.0 == 0 || self.voters[..place].contains(voter) {
                return fail(format!("voter {voter} is listed twice, or is 0"));
            }
        }
        if self.heartbeat_interval.is_zero() || self.heartbeat_interval * 3 > self.election_timeout
        {
            return fail(format!(
                "heartbeat interval {:?}: must be more than 0 and at most a third of the election \
                 timeout {:?}",
                self.heartbeat_interval, self.election_timeout
            ));
        }
        let least = self.append_bytes_min.max(1);
        if !(least..=APPEND_BYTES_MAX).contains(&self.append_bytes_max) {
            return fail(format!(
                "append_bytes_max {}: {least} to {APPEND_BYTES_MAX} are allowed",
                self.append_bytes_max
            ));
        }
        if self.inflight_messages_max == 0
            || self.inflight_bytes_max == 0
            || self.append_bytes_min == 0
        {
            return fail("the in-flight window has no room for a single message".to_owned());
        }
        if self.uncommitted_bytes_max < self.payload_bytes_max {
            return fail(format!(
                "uncommitted_bytes_max {}: must fit at least one payload of {}",
                self.uncommitted_bytes_max, self.payload_bytes_max
            ));
        }
        if self.fetch_bytes_max == 0 {
            return fail(
                "fetch_bytes_max is 0: no entries could be read for a follower".to_owned(),
            );
        }
        if let Some(lease) = self.lease
            && lease.duration(self.election_timeout) <= self.heartbeat_interval
        {
            return fail(format!(
                "lease with a drift of {} ppm: it would end before the next heartbeat; allow less drift, or \
                 more heartbeats per election timeout",
                lease.drift_ppm
            ));
        }
        if self.priority.unsigned_abs() > PRIORITY_MAX.unsigned_abs() {
            return fail(format!(
                "priority {}: -{PRIORITY_MAX} to {PRIORITY_MAX} are allowed",
                self.priority
            ));
        }
        if self.read_batches_max == 0 {
            return fail("read_batches_max is 0; it must be at least 1".to_owned());
        }
        Ok(())
    }
}

/// Why a replica can't start.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum StartError {
    /// The settings contradict each other or a limit.
    #[error("bad Raft configuration: {0}")]
    Config(String),
    /// Two adjacent entries of the stored log are not consecutive.
    #[error(
        "the stored log is damaged: entry {after} (term {after_term}) is followed by entry {found} \
         (term {found_term}); restore this replica from a copy"
    )]
    LogBroken {
        /// The last good entry.
        after: LogIndex,
        /// The term of the last good entry.
        after_term: Term,
        /// The index of the entry that was found after the last good entry.
        found: LogIndex,
        /// The term of the entry at `found`.
        found_term: Term,
    },
    /// The term boundaries of the stored log are inconsistent.
    #[error(
        "the stored log is damaged: term {term} is recorded as starting at {index} in a log from \
         {base} to {last}; restore this replica from a copy"
    )]
    TermsBroken {
        /// The index at which the term begins.
        index: LogIndex,
        /// The term.
        term: Term,
        /// The index before the first entry of the log.
        base: LogIndex,
        /// End of the log.
        last: LogIndex,
    },
    /// The stored log has an entry of a later term than the stored hard state.
    #[error(
        "the stored log ends in term {last}, but the stored hard state has term {term}: the hard \
         state is older than the log; restore this replica from a copy"
    )]
    TermBehindLog {
        /// Term of the hard state.
        term: Term,
        /// Term of the last entry.
        last: Term,
    },
    /// The stored commit index is beyond the end of the stored log.
    #[error(
        "the stored log ends at {last}, but entries up to {commit} are known to be committed: the \
         log has lost entries; restore this replica from a copy"
    )]
    CommitBeyondLog {
        /// Commit index of the hard state.
        commit: LogIndex,
        /// Index of the last entry.
        last: LogIndex,
    },
}
