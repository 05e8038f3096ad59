//! Discovery, validation and communication between the cores of different nodes.
//!
//! [`wire`] defines the frames, and `handshake` starts a connection. The `manager` dials, accepts
//! and runs each `connection`. A `detector` decides when a silent peer counts as down. The `view`
//! holds one core's view of members and leaders. [`members`] defines the member table, and the
//! `membership_queue` carries changes to the thread that maintains it. `clocks` compares the
//! nodes' clocks.

pub(crate) mod acks;
pub(crate) mod clocks;
pub(crate) mod cluster;
pub(crate) mod connection;
pub(crate) mod detector;
pub(crate) mod handshake;
mod lateness;
pub(crate) mod liveness;
pub(crate) mod manager;
pub mod members;
pub(crate) mod membership_queue;
pub(crate) mod question;
pub mod snapshot_dial;
mod version;
pub(crate) mod view;
mod waiting;
pub mod wire;
