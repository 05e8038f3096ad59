//! Inspection of a running core after each turn, for checking invariants.
//!
//! The simulator installs an [`Observer`] and checks the replicas' safety invariants. A core
//! without an observer pays one branch per turn. Observers have read-only access.

use std::collections::BTreeMap;

use coracle_base::{CoreId, LogIndex, NodeId, ShardId, opaque_debug};
use coracle_raft::Raft;
use coracle_shard::machine::layers::section::Section;
use coracle_wal::Lsn;

use crate::intake::metrics::UpgradeState;
use crate::limits::Limits;
use crate::replica::Replica;

/// A callback that inspects a core after each turn.
pub trait Observer: 'static {
    /// Called with all shards when the observer is installed, and after each turn with the shards
    /// that the turn touched. The turn's messages have not left the process yet.
    fn after_turn(&mut self, core: &CoreView<'_>);
}

/// A read-only view of a core after a turn.
pub struct CoreView<'a> {
    /// The node's id.
    pub node: NodeId,
    /// The core's id within the node.
    pub core: CoreId,
    /// Whether the core's log has failed. If so, the core sends no more votes or acknowledgements.
    pub failed: bool,
    /// The number of messages received that contradict an earlier vote or acknowledgement.
    pub faults: u64,
    /// The core's limits.
    pub limits: &'a Limits,
    /// The core's queue lengths.
    pub queues: Queues,
    /// The durable position reported by the log.
    pub durable: Lsn,
    /// The end position of the last append to the log.
    pub appended: Lsn,
    /// Bytes of durable entries held in memory, and their budget.
    pub memory: (u64, u64),
    /// Bytes used by the core's directory (segments, spare segments and snapshots), and the current
    /// limit, or 0 if there is none.
    pub disk: (u64, u64),
    /// Replicas that failed to start, with the reason.
    pub lost: &'a BTreeMap<ShardId, String>,
    pub(crate) shards: &'a [Replica],
    /// The slots of the shards that the turn touched, or `None` for all shards.
    pub(crate) touched: Option<&'a [usize]>,
}

opaque_debug!(CoreView<'_>, node, core, queues);

impl<'a> CoreView<'a> {
    /// Returns the shards that the turn touched.
    pub fn touched(&self) -> impl Iterator<Item = ShardView<'a>> {
        let shards = self.shards;
        let all = if self.touched.is_none() { 0..shards.len() } else { 0..0 };
        let touched = self.touched.unwrap_or_default().iter().copied();
        touched.chain(all).filter_map(|slot| shards.get(slot)).map(ShardView)
    }

    /// Returns all shards of the core.
    pub fn shards(&self) -> impl Iterator<Item = ShardView<'a>> {
        self.shards.iter().map(ShardView)
    }
}

/// The queue lengths of a core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Queues {
    /// Requests from the core's own tasks that are in its command queue.
    pub requests: usize,
    /// Payload bytes of the queued requests.
    pub request_bytes: usize,
    /// Peer messages in the event queue.
    pub frames: usize,
    /// Size of the entries in the queued peer messages, including per-entry overhead.
    pub frame_bytes: usize,
    /// Commands in the mailbox.
    pub letters: usize,
    /// Bytes in the fullest connection's buffer.
    pub link_bytes_max: usize,
    /// Connections that are up.
    pub links: usize,
    /// Groups of records that the log refused and that await a retry.
    pub groups_refused: usize,
    /// Votes and acknowledgements waiting for log writes to become durable.
    pub promises: usize,
    /// Bytes appended to the log and not durable.
    pub backlog_bytes: usize,
}

/// One replica of a core.
#[derive(Clone, Copy)]
pub struct ShardView<'a>(&'a Replica);

impl std::fmt::Debug for ShardView<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ShardView").field("id", &self.id()).finish_non_exhaustive()
    }
}

impl<'a> ShardView<'a> {
    /// Returns the shard's id.
    #[must_use]
    pub fn id(&self) -> ShardId {
        self.0.id
    }

    /// Returns the Raft core: term, vote, role, log and, on a leader, follower progress.
    #[must_use]
    pub fn raft(&self) -> &'a Raft {
        &self.0.raft
    }

    /// Returns the reason why the replica halted, if it did.
    #[must_use]
    pub fn halted(&self) -> Option<&'a str> {
        self.0.halted()
    }

    /// Returns the reason why the replica is [suspended](coracle_shard::machine::versions), if it is.
    #[must_use]
    pub fn suspended(&self) -> Option<&'a str> {
        self.0.suspended()
    }

    /// Returns the machine version in effect, as far as the replica has applied the log.
    #[must_use]
    pub fn version_in_effect(&self) -> u32 {
        self.0.machine().version_in_effect()
    }

    /// Returns how far the replica is from its program's machine version.
    #[must_use]
    pub fn upgrade_state(&self) -> UpgradeState {
        self.0.upgrade_state()
    }

    /// Returns true if the replica leads, and holds writes for a switch that it has decided on.
    #[must_use]
    pub fn is_switching(&self) -> bool {
        self.0.is_switching()
    }

    /// Returns the index of the last entry applied to the state machine.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        self.0.applied()
    }

    /// Encodes the sessions of a machine in memory. Equal sessions have equal encodings.
    #[must_use]
    pub fn encode_sessions(&self) -> Option<Vec<u8>> {
        let applier = self.0.machine().applier();
        let mut encoded = Vec::new();
        let mut put_record = applier.sessions.as_ref()?.table.encode(&mut encoded);
        let mut record = Vec::new();
        while put_record(&mut record) {
            encoded.append(&mut record);
        }
        Some(encoded)
    }

    /// Returns the number of queries waiting for leadership confirmation or for an entry to be
    /// applied.
    #[must_use]
    pub fn queries(&self) -> usize {
        self.0.queries()
    }

    /// Returns the number of proposals in the log that are waiting to be applied.
    #[must_use]
    pub fn proposals(&self) -> usize {
        self.0.proposals()
    }
}
