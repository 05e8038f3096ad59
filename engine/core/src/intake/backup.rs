//! The types with which a node copies the state of a shard out of a core, and into one.

use std::{fmt, io};

use bytes::{Bytes, BytesMut};
use coracle_base::{HistoryId, ShardId, Term};
use coracle_raft::{Entry, EntryKind, HardState, VotingStatus};
use coracle_shard::machine::layers::Layer;
use coracle_shard::machine::versions::Marker;
use futures_channel::{mpsc, oneshot};
use futures_util::future::LocalBoxFuture;

use crate::snapshot::SnapshotId;

/// A part of the copy of a replica's state. A copy that lacks [`Part::End`] was interrupted.
#[derive(Debug)]
pub enum Part {
    /// The replica is still taking a snapshot.
    Waiting,
    /// The last entry in the state, and the layers that wrote it.
    Begin(SnapshotId, Vec<Layer>),
    /// The next chunk that a new replica would get, and its CRC-32.
    Chunk(Bytes, u32),
    /// The copy is complete.
    End,
    /// The copy has failed, for this reason.
    Failed(String),
    /// The state machine takes no snapshots.
    Unsupported,
}

/// The start of a restored shard's log. It is the same on all replicas.
#[derive(Clone, Copy, Debug)]
pub struct Seed {
    /// The snapshot that holds the restored state.
    pub id: SnapshotId,
    /// The history that begins after the snapshot, and the shard that was backed up. The catalog has none.
    pub history: Option<(HistoryId, ShardId)>,
}

impl Seed {
    /// Returns the entry that follows the snapshot.
    pub(crate) fn entry(&self) -> Entry {
        let payload = self
            .history
            .map(|(id, origin)| Marker::History(id, origin).encode())
            .unwrap_or_default();
        Entry { term: self.term(), index: self.id.index.next(), kind: EntryKind::Noop, payload }
    }

    pub(crate) fn hard_state(&self) -> HardState {
        HardState::new(self.term(), None, self.id.index, VotingStatus::Member)
    }

    fn term(&self) -> Term {
        Term(self.id.term.0 + 1)
    }
}

/// A request to found a replica of a created shard with a given state.
#[derive(Debug)]
pub struct Import {
    /// The position of the state, with the id of the new shard.
    pub seed: Seed,
    /// The [ticket](coracle_shard::directory) in the shard's definition. Its holder must use it at most once
    /// on each node.
    pub ticket: u64,
    /// The layers that wrote the state.
    pub layers: Vec<Layer>,
    /// The chunks of the state, and then an empty one.
    pub chunks: mpsc::Receiver<Bytes>,
}

/// Receives true if an import has begun, and false if the core has not learned of the shard yet.
pub(crate) type ImportAnswer = oneshot::Sender<Result<bool, String>>;

/// The connection of a backup client. Both methods fail if the client stalls.
pub trait Channel {
    /// Appends some bytes to the spare capacity of `buffer`. Returns 0 at the end.
    fn read<'a>(&'a mut self, buffer: &'a mut BytesMut) -> LocalBoxFuture<'a, io::Result<usize>>;

    /// Sends all of `parts`.
    fn write(&mut self, parts: Vec<Bytes>) -> LocalBoxFuture<'_, io::Result<()>>;
}

/// Serves the backup clients that connect to the peer port.
pub trait BackupPort: fmt::Debug {
    /// Serves one client until it disconnects.
    fn serve<'a>(&'a self, channel: &'a mut dyn Channel) -> LocalBoxFuture<'a, io::Result<()>>;
}
