//! The interface to the operating system: the executor, io_uring, sockets, TLS and threads.
//!
//! `runtime` combines them into the `Env` that the engine runs on in production, and `uring`
//! provides its `Disk`. `memory` is the `Env` of a `MemoryCluster`, and `any` joins the two.
//! Nothing here depends on nodes or clients.

pub mod acceptor;
pub mod affinity;
pub mod any;
pub mod credentials;
pub mod directory;
pub mod executor;
pub mod fork;
pub mod limits;
pub mod memory;
pub mod page_cache;
pub mod private;
pub mod refusals;
pub mod runtime;
pub mod stderr;
pub mod tls;
pub mod tuning;
pub mod uncached;
pub mod uring;
pub mod volatile;
pub mod wait;
pub mod wal;
