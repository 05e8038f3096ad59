//! Downloads snapshots from peers over dedicated connections, so that bulk data never delays
//! heartbeats or entries.
//!
//! # Usage
//!
//! 1. A core that serves snapshots creates one [`SnapshotService`](serve::SnapshotService) for its
//!    store and passes it to its peer listener. The service receives every connection that starts
//!    with `SnapshotHello`.
//! 2. A core that was offered a snapshot creates a [`Pull`](pull::Pull) and runs it with a function
//!    that [connects](crate::transport::snapshot_dial::connect) to the remote core that hosts the shard. The pull ends with
//!    the snapshot durable in the store, or with an error.
//! 3. Both sides charge their traffic to their core's [`TransferBudget`](budget::TransferBudget).
//!
//! # Protocol
//!
//! The puller sends requests, and the sender responds in the same order ([`message`]). Outstanding
//! requests act as credit: the sender sends only requested data, so memory use is bounded by the
//! puller's window and the sender's read-ahead. Pulling also makes transfers resumable. After a
//! broken connection only the missing chunks are requested, and a bad chunk is requested again
//! individually.
//!
//! Each side keeps a chunk in a single aligned buffer without copying it: the sender from the file
//! to the socket, the receiver from the socket to the file. Chunks are sent without the file
//! padding, which the receiver's store adds back.
//!
//! [`window`], [`budget`] and [`message`] contain the decision logic as plain functions. [`serve`]
//! and [`pull`] contain the I/O around it.

pub mod budget;
pub mod limits;
pub mod message;
pub mod pull;
mod requests;
pub mod serve;
mod stream;
pub mod window;
