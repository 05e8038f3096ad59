//! The interface of a state machine that keeps its state on disk.

use std::error::Error as StdError;
use std::ops::{Range, RangeInclusive};
use std::{fmt, io};

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, ShardId};

use crate::machine::contract::Apply;
use crate::machine::digests::Digest;
use crate::machine::feed_sync::FeedSync;
use crate::machine::gauges::Gauges;
use crate::machine::sink::ChunkSink;
use crate::machine::small_bytes::SmallBytes;
use crate::machine::versions::Schema;

/// The state of one shard, kept in the application's own files.
///
/// The Raft log is its write-ahead log, so it needs no log of its own and need not flush after each
/// write. Its methods run on threads beside the cores, one at a time, and may block.
///
/// Coracle calls [`apply`](Self::apply) for each entry of a batch, and then
/// [`commit`](Self::commit). The one rule for the files is: **after a crash, they hold the state as
/// of one of the commits, and not an earlier one than the last [`flush`](Self::flush) covered.**
///
/// An error or a panic stops the replica on this node, with the cause in its status. Other shards
/// and other nodes continue. Only a panic in [`query`](Self::query) fails just that request. Report
/// invalid input in the reply, because an error that depends on the entry would stop every replica.
///
/// After [damage](MachineError::damaged) or a [full disk](MachineError::is_disk_full), Coracle drops
/// the machine and its views, and opens the files again as it does at a start.
pub trait DurableMachine: Send + 'static {
    /// Returns all records that [`commit`](Self::commit) has stored, in any order. Called once,
    /// after opening. A new machine has none.
    ///
    /// The records tell Coracle the applied index, and only later entries are replayed.
    ///
    /// # Errors
    /// The files cannot be read.
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError>;

    /// Applies one committed entry, and writes the proposer's reply into the empty `reply`. It must
    /// be deterministic, and must see the effects of earlier entries of the same batch.
    ///
    /// # Errors
    /// The files cannot be read or written.
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError>;

    /// Stores the changes since the last commit together with [`Commit::records`], **atomically**.
    /// They need not be durable yet.
    ///
    /// # Errors
    /// The files cannot be written.
    fn commit(&mut self, commit: &Commit) -> Result<(), MachineError>;

    /// Answers a read from the state as of the last commit, by writing into the empty `reply`.
    ///
    /// # Errors
    /// The files cannot be read.
    fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError>;

    /// Makes all commits durable. Coracle then frees the log that they cover.
    ///
    /// # Errors
    /// The files cannot be written. A failed flush is never retried.
    fn flush(&mut self) -> Result<(), MachineError>;

    /// Returns a view of the state as of the last commit, without the records. It is called only
    /// to send or compare the whole state, and should not copy the data.
    ///
    /// # Errors
    /// The files cannot be read.
    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError>;

    /// Removes all data and all records. Called before the first entry of a new machine, before the
    /// state of another replica is loaded, and while the replica is moved away from this node.
    ///
    /// It need not be atomic, but the records must disappear first: a crash must not leave them
    /// beside a part of the data.
    ///
    /// # Errors
    /// The files cannot be written.
    fn clear(&mut self) -> Result<(), MachineError>;

    /// Adds a chunk that [`StateView::read`] wrote on another replica. The chunks come in order,
    /// after [`clear`](Self::clear), and are followed by one [`commit`](Self::commit). They may be
    /// stored before that commit, because a state without records is never used.
    ///
    /// # Errors
    /// The files cannot be written, or the chunk is not in this machine's format.
    fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError>;

    /// Returns the disk space of the files, which counts towards the node's disk budget. Called
    /// after each batch, so it must be cheap.
    fn disk_use(&self) -> DiskUse;

    /// Returns the machine's [version](crate::machine::versions), and the check of its commands, which also
    /// runs on the cores. It must not change. The default has version 1 and accepts all commands.
    fn schema(&self) -> Schema {
        Schema::default()
    }

    /// Converts the state from the previous version to `version`, like
    /// [`StateMachine::migrate`](crate::machine::contract::StateMachine::migrate). The changes belong to the next
    /// [`commit`](Self::commit), like those of an entry.
    ///
    /// # Errors
    /// The files cannot be read or written.
    fn migrate(&mut self, version: u32) -> Result<(), MachineError> {
        let _ = version;
        Ok(())
    }

    /// Reports numbers for the node's metrics. Called after each batch, so it must be cheap.
    fn gauges(&self, gauges: &mut Gauges) {
        let _ = gauges;
    }

    /// Returns true if the changes since the last commit take so much memory that the batch should
    /// end. Called after each entry. The default is `false`.
    fn is_batch_full(&self) -> bool {
        false
    }

    /// Returns false if a crash always leaves the state of the last [`flush`](Self::flush), and never
    /// a later one. A shard that keeps its log for readers then writes less. The default is `true`.
    fn stores_unflushed_commits(&self) -> bool {
        true
    }

    /// Returns a handle whose [`sync`](FeedSync::sync) the machine calls between a commit and the
    /// moment at which that commit can survive a crash, also in [`flush`](Self::flush). A flush that
    /// omits the call stops the replica. This method is called when the machine is opened, and after
    /// each [`clear`](Self::clear).
    ///
    /// With the default, `None`, the records of a machine that
    /// [stores unflushed commits](Self::stores_unflushed_commits) hold copies of its newest events.
    fn feed_sync(&self) -> Option<FeedSync> {
        None
    }

    /// Returns [`Commit::applied`] of a commit that is known to be durable. A machine that flushes
    /// on its own saves calls of [`flush`](Self::flush) by reporting it. The default is 0.
    fn durable_index(&self) -> LogIndex {
        LogIndex(0)
    }
}

/// An unchanging view of a [`DurableMachine`]'s state, which stays valid while entries are applied.
pub trait StateView: Send + Sync + 'static {
    /// Writes the part of the state that starts at the position `from` into the empty `chunk`,
    /// until [`ChunkSink::is_full`] returns true. Returns the position of the next part, or `None`
    /// after the last one.
    ///
    /// The first position is empty, and the others are opaque to Coracle; a key works well. Each
    /// position is read at least twice, in any order, and must give the same bytes every time.
    ///
    /// # Errors
    /// The files cannot be read. This stops the replica.
    fn read(&self, from: &[u8], chunk: &mut ChunkSink<'_>)
    -> Result<Option<Vec<u8>>, MachineError>;

    /// Returns a [digest](crate::machine::digests) of the whole state, when the replicas are compared on
    /// request. The shard keeps serving meanwhile. With the default, `None`, they cannot be compared.
    ///
    /// # Errors
    /// The files cannot be read. This stops the replica.
    fn digest(&self) -> Result<Option<Digest>, MachineError> {
        Ok(None)
    }
}

/// The end of a batch. See [`DurableMachine::commit`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Commit {
    /// The index of the batch's last entry.
    pub applied: LogIndex,
    /// Changes to Coracle's own records, which hold the applied index, the membership, sessions and
    /// timers. Store each value under its number, and remove the number if the value is `None`. A
    /// number occurs at most once, and a value has at most about 2 MiB.
    pub records: Vec<(u64, Option<Vec<u8>>)>,
    pub(crate) rows: Vec<RowChange>,
}

/// Returns the changes that `commit` makes to the rows that [`StoredRows`] reads.
#[must_use]
pub fn rows_of(commit: &Commit) -> &[RowChange] {
    &commit.rows
}

/// Like [`rows_of`], for changing them.
pub fn rows_of_mut(commit: &mut Commit) -> &mut Vec<RowChange> {
    &mut commit.rows
}

/// The first byte in the keys of the reserved rows that hold request ids.
pub const ID_ROWS: u8 = 4;

/// Reads the reserved rows of a shard as of its last commit.
#[allow(clippy::missing_errors_doc)]
pub trait StoredRows: Send {
    /// Passes the value of `key` to `take`, if there is one.
    fn get(&self, key: &[u8], take: &mut dyn FnMut(&[u8])) -> Result<(), MachineError>;

    /// Passes the rows in `range` to `visit`, in order, until that returns false.
    fn scan(
        &self,
        range: Range<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MachineError>;

    /// Tells it that the next commit gives `key` a value.
    fn note_set(&mut self, key: &[u8]);
}

/// A reserved row that is set or removed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RowChange(pub(crate) SmallBytes, pub(crate) Option<SmallBytes>);

impl RowChange {
    /// Creates the change that gives `key` this `value`.
    #[must_use]
    pub fn new(key: &[u8], value: Option<&[u8]>) -> Self {
        Self(key.into(), value.map(Into::into))
    }

    /// Returns the key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.0
    }

    /// Returns the new value.
    #[must_use]
    pub fn value(&self) -> Option<&[u8]> {
        self.1.as_deref()
    }
}

impl Commit {
    /// Creates a commit, for example to test a state machine.
    #[must_use]
    pub fn new(applied: LogIndex, records: Vec<(u64, Option<Vec<u8>>)>) -> Self {
        Self { applied, records, rows: Vec::new() }
    }
}

/// The disk space that a [`DurableMachine`] needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskUse {
    /// The size of its own files, in bytes.
    pub bytes: u64,
    /// The size of files that all shards of the node share. Only the latest report counts.
    pub shared_bytes: u64,
    /// Further bytes to keep free, such as the room for a compaction. A core keeps the largest
    /// reserve of its shards.
    pub reserve_bytes: u64,
    /// An estimate of this shard's part of the shared files, for metrics and for the balancer.
    pub part_bytes: u64,
}

impl DiskUse {
    /// Creates the report of a machine whose files take `bytes`, and that needs `reserve_bytes`
    /// more from time to time.
    #[must_use]
    pub fn new(bytes: u64, reserve_bytes: u64) -> Self {
        Self { bytes, shared_bytes: 0, reserve_bytes, part_bytes: 0 }
    }

    /// Like [`DiskUse::new`], for a machine whose files all shards of the node share.
    #[must_use]
    pub fn shared(shared_bytes: u64, reserve_bytes: u64) -> Self {
        Self { bytes: 0, shared_bytes, reserve_bytes, part_bytes: 0 }
    }
}

/// A failure of a [`DurableMachine`]. Any [`io::Error`] converts into one that is not damage.
#[derive(Debug)]
pub struct MachineError {
    cause: Box<dyn StdError + Send + Sync>,
    is_damage: bool,
    /// Whether a flush returned it, so that the files may show data that is not durable.
    is_from_flush: bool,
    /// Whether the damage is in files that other shards use too.
    pub(crate) is_in_shared_files: bool,
    /// The shards that a repair of the damage may drop.
    lost_shards: Option<RangeInclusive<ShardId>>,
    /// Whether the next flush replaces the damaged file from memory.
    pub(crate) is_cured_by_flush: bool,
}

impl MachineError {
    /// Creates an error that leaves the files usable once the cause is removed, such as a full disk
    /// or a missing permission.
    pub fn failed(cause: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        Self {
            cause: cause.into(),
            is_damage: false,
            is_from_flush: false,
            is_in_shared_files: false,
            lost_shards: None,
            is_cured_by_flush: false,
        }
    }

    /// Creates an error for files that are damaged, such as a wrong checksum. The node sets them
    /// aside, and rebuilds the state from the other replicas.
    pub fn damaged(cause: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        Self { is_damage: true, ..Self::failed(cause) }
    }

    /// Returns true if the files are damaged.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        self.is_damage
    }

    /// Returns true if the cause, or one of its sources, is an [`io::Error`] for a full disk or an
    /// exceeded quota. The replica then continues once there is room.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.io_errors().any(|it| {
            matches!(it.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        })
    }

    fn io_errors(&self) -> impl Iterator<Item = &io::Error> {
        let cause: &(dyn StdError + 'static) = &*self.cause;
        std::iter::successors(Some(cause), |&error| error.source())
            .filter_map(|it| it.downcast_ref())
    }
}

/// Returns true if the process or the system has run out of file descriptors.
pub fn lacks_descriptors(error: &MachineError) -> bool {
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;
    error.io_errors().any(|it| matches!(it.raw_os_error(), Some(ENFILE | EMFILE)))
}

/// Says that a flush has returned the error.
pub fn in_flush(error: MachineError) -> MachineError {
    MachineError { is_from_flush: true, ..error }
}

/// Says that the damage is in files that other shards use too, so this shard may be intact.
#[must_use]
pub fn in_shared_files(error: MachineError) -> MachineError {
    MachineError { is_in_shared_files: true, ..error }
}

/// Names the shards that a repair of this damage in shared files may drop.
#[must_use]
pub fn losing(error: MachineError, lost_shards: Option<RangeInclusive<ShardId>>) -> MachineError {
    MachineError { lost_shards, ..error }
}

/// Says that the data is still in memory, and that the next flush writes it to a new file.
#[must_use]
pub fn cured_by_flush(error: MachineError) -> MachineError {
    MachineError { is_cured_by_flush: true, ..error }
}

/// Returns true if a flush has returned the error, so that the files may show data that is not
/// durable.
#[must_use]
pub fn is_from_flush(error: &MachineError) -> bool {
    error.is_from_flush
}

/// Returns true if the damage is [in shared files](in_shared_files).
#[must_use]
pub fn is_in_shared_files(error: &MachineError) -> bool {
    error.is_in_shared_files
}

/// Returns the shards that a repair of the damage [may drop](losing).
#[must_use]
pub fn lost_shards(error: &MachineError) -> Option<RangeInclusive<ShardId>> {
    error.lost_shards.clone()
}

/// Returns true if the next flush [cures](cured_by_flush) the damage.
#[must_use]
pub fn is_cured_by_flush(error: &MachineError) -> bool {
    error.is_cured_by_flush
}

impl fmt::Display for MachineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cause.fmt(f)
    }
}

impl StdError for MachineError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.cause.source()
    }
}

impl From<io::Error> for MachineError {
    fn from(error: io::Error) -> Self {
        Self::failed(error)
    }
}
