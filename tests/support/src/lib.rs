//! The harness for whole-process tests: real `coracle` processes on loopback, a cluster client, and
//! checks of the clients' observations.
//!
//! * [`process`] starts, signals and stops processes, which always die with the test.
//! * [`child`] runs a part of a test in a process of its own.
//! * [`released`] finds the programs and the data of earlier releases.
//! * [`confine`] restricts a process's memory, user, io_uring access and open files.
//! * [`ports`] finds port ranges that no other test uses.
//! * [`scratch`] creates temporary directories.
//! * [`harness`] starts, stops and observes the nodes of one test. On top of it, [`cluster`] runs
//!   three `serve` processes or one `dev` process, and [`single`] runs a single node.
//! * [`probe`] checks that every shard accepts writes, and that a replica has caught up.
//! * [`client`] follows `MOVED` and retries when that is safe.
//! * [`history`] records the clients' operations and results.
//! * [`network`] connects the nodes directly, through a proxy, or through network namespaces.
//! * [`small_disk`] is a file system that a test may fill, and [`faulty_disk`] one that fails.
//! * [`ledger`] repeatedly writes large values and verifies them.
//! * [`snapshots`] inspects and damages snapshot and segment files.
//! * [`load`] runs client threads that record histories while nodes fail and restart.
//! * [`nemesis`] injects faults from a seeded plan, [`traffic`] runs clients during those faults,
//!   and [`traffic::replicas`] reads from individual nodes.
//!
//! Nothing here relies on fixed sleeps. Every wait has a condition and a timeout, and reports the
//! condition if it times out.

#![allow(unsafe_code, reason = "resource limits, signals and a seccomp filter for child processes")]
#![allow(clippy::unwrap_used, clippy::new_without_default, missing_docs)]

pub mod child;
pub mod client;
pub mod cluster;
pub mod confine;
pub mod faulty_disk;
pub mod harness;
pub mod history;
pub mod http;
pub mod ledger;
pub mod load;
pub mod nemesis;
pub mod network;
pub mod ports;
pub mod probe;
pub mod process;
pub mod random;
pub mod released;
pub mod scratch;
pub mod seccomp;
pub mod single;
pub mod small_disk;
pub mod snapshots;
pub mod traffic;
pub mod wait;

pub use coracle_testkit::connection::Connection;

/// A parsed RESP reply.
pub type Reply = coracle_testkit::resp::Reply<'static>;
