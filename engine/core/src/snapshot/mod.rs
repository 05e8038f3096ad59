//! Shard snapshots, stored as files in the core's directory and accessed only through
//! [`coracle_wal::Disk`].
//!
//! # Files
//!
//! A snapshot has two files. `snap-SHARD-INDEX-TERM.chunks` holds variable-length chunks, each
//! padded to whole blocks, and a label that identifies the snapshot. The `.manifest` file lists the
//! chunks and their checksums. The log shares the directory and ignores these files. The format is
//! specified in `docs/snapshot-format.md`. **A snapshot exists if and only if its manifest has its
//! final name**, and renaming the manifest is the last step:
//!
//! ```text
//! own state    chunks --> sync --> manifest as .part, sync --> sync dir --> rename to .manifest --> sync dir
//! received     manifest as .offer, sync; empty .chunks --> sync dir --> chunks in any order, sync now and then
//!                  --> all there: sync --> rename .offer to .manifest --> sync dir
//! removal      manifest (or offer) --> sync dir --> chunks --> sync dir
//! ```
//!
//! A small snapshot of a created shard has its chunks *inline*, after the manifest in the same file.
//!
//! After a crash at any point, each snapshot is therefore either complete or absent. An old
//! snapshot stays until [`SnapshotStore::remove_older`] removes it, which happens only if a newer
//! one supersedes it. `.part` files, and `.chunks` files without a manifest or an offer, are
//! garbage and are deleted at the next start.
//!
//! A partially received snapshot is kept, and the chunks already on disk are recognized by their
//! checksums. After a restart they are also rewritten, because the outcome of the previous
//! process's writes is unknown: a failed write may have left its bytes in a cache, where they read
//! back correctly but no sync makes them durable.
//!
//! # Usage
//!
//! 1. [`SnapshotStore::open`] reports the existing snapshots and their problems. Damage to one
//!    shard's files is a [`Problem`] of that shard only, and the files are kept until a newer
//!    snapshot is durable.
//! 2. [`SnapshotStore::create`] and [`Writer::put`] store the local state, and the state machine
//!    fills each buffer through a `ChunkSink`. [`SnapshotStore::receive`] and [`Receiver::put`]
//!    store another replica's snapshot. A snapshot becomes durable, and the shard's newest, only
//!    with `finish`.
//! 3. [`SnapshotStore::remove_older`] deletes older snapshots once nothing depends on them.
//! 4. [`SnapshotStore::reader`] pins a snapshot and reads its chunks, verifying each against the
//!    manifest. A corrupt chunk results in [`ReadError::Damaged`]. In that case,
//!    [`SnapshotStore::discard`] the snapshot and take or download another.
//!
//! # Failures
//!
//! * **Out of space** (disk, [`Quota`], file descriptors): returns [`WriteError::NoRoom`]. The
//!   partial snapshot is removed immediately to free its space, and can be started again.
//! * **A write or sync fails**: the snapshot is aborted and its files are removed. Nothing is
//!   retried.
//! * **A rename or a directory sync fails**: it is unknown which names will survive a crash. The
//!   store latches the error ([`WriteError::Latched`]) and is read-only until it is reopened.
//! * **A removal fails**: the file remains garbage, and the next modification of the store retries.
//! * **A writer is dropped**: its files become garbage and are deleted by the next modification.
//! * **A receiver is dropped**: its files are kept for the next receiver. Writes that were in
//!   flight are awaited before the file's contents are trusted.
//! * **`finish` is dropped during the rename**: the store latches.
//!
//! # Resource bounds
//!
//! The store keeps the manifests of all snapshots in memory, at 8 bytes per chunk of typically 1
//! MiB. A writer uses 4 buffers of 2 MiB plus the one being filled. A receiver uses the same number
//! of buffers, sized for the largest chunk, and a sequential read uses 8 of that size. Each shard
//! has at most one writer and one receiver at a time. One thread owns the store, and sequences of
//! directory changes are serialized, except within a group of small snapshots (`small.rs`).

mod check;
mod error;
pub(crate) mod fold;
pub(crate) mod installer;
pub(crate) mod label;
mod manifest;
mod name;
mod open;
mod pipe;
mod problem;
mod reader;
mod receiver;
pub(crate) mod scheduler;
mod small;
mod store;
pub mod transfer;
mod writer;

pub use error::{ChunkError, Damage, OpenError, ReadError, WriteError};
pub use fold::FoldTask;
pub use manifest::{INLINE_CHUNKS_OFFSET, Manifest, ManifestError};
pub use name::SnapshotId;
pub use open::Inventory;
pub use problem::{Problem, ProblemKind};
pub use reader::{Piece, Reader, Sequential};
pub use receiver::Receiver;
pub use store::{Pin, Quota, SnapshotStore};
pub use writer::Writer;
