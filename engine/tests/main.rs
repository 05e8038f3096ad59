//! Black-box tests of Raft, snapshot files and the wire format.

#![allow(clippy::unwrap_used)]

mod raft;
mod snapshot;
mod transfer;
mod wire;
