//! The interface to the operating system: the executor, io_uring, sockets, TLS and threads.
//!
//! `runtime` combines them into the `Env` that the engine runs on in production, and `uring`
//! provides its `Disk`. `memory` is the `Env` of a `MemoryCluster`, and `any` joins the two.
//! Nothing here depends on nodes or clients.

pub(crate) mod acceptor;
pub(crate) mod affinity;
pub(crate) mod any;
pub(crate) mod credentials;
pub(crate) mod directory;
pub(crate) mod executor;
pub(crate) mod fork;
pub(crate) mod memory;
#[cfg(feature = "store")]
pub(crate) mod page_cache;
pub(crate) mod private;
pub(crate) mod refusals;
pub mod runtime;
pub(crate) mod stderr;
pub mod tls;
pub(crate) mod tuning;
pub(crate) mod uncached;
pub mod uring;
pub(crate) mod volatile;
pub(crate) mod wait;
pub mod wal;
