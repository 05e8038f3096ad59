//! The key-value server: RESP2 and RESP3 clients, one Redis Cluster node per core.
//!
//! A core's connections run on the core's thread and reach its shards through
//! [`CoreHandle`](coracle::service::CoreHandle):
//!
//! ```text
//! bytes -> resp::Decoder -> commands (table, arity, slot, arguments) -> cluster::route
//!       -> query or proposal of the shard -> kv::Kv -> reply, in the order of the requests
//! ```
//! [`Kv`] is the state machine of each shard and can be used on its own. The server wraps it in
//! client sessions ([`KvSessions`]), which `SESSION` and `ONCE` use. [`Server`] accepts
//! connections, and [`start`] runs a node with both.
//!
//! The names at the top of this crate are supported. Its modules are public for the tools of this workspace,
//! and may change in any release.
//!
//! # Layout
//! Imports run one way: `listen` -> `connection`, `housekeeping` -> `fan_out` -> `state` (per core)
//! -> `client` (per connection) -> `watch`, `acl` -> `commands` -> `kv` -> `resp`.
//!
//! # Error replies
//! | reply | meaning | action |
//! |---|---|---|
//! | `MOVED slot host:port` | another core leads the shard | send the command there |
//! | `CLUSTERDOWN ...` | no leader is known, or the node is stopping | retry, also on other nodes |
//! | `TRYAGAIN ...` | a limit was reached; nothing was done | retry later |
//! | `UNKNOWN ...` | the write was in flight when leadership was lost | check before retrying; with `ONCE`, just retry |
//! | `NOSPACE ...` | the disk is full; nothing was written | delete keys or free disk space; reads still work |
//! | `OOM ...` | a replica has reached `maxmemory`; nothing was written | delete keys or raise the limit; reads still work |
//! | `IOERR ...` | the core's log failed | repair the disk, then restart the node |
//!
//! # Order
//! Commands from one connection to one shard take effect in the order in which they were sent,
//! including reads and pipelined commands. Commands to different shards are not ordered. `order.rs`
//! describes the rule that ensures this.

mod acl;
mod client;
mod clock;
pub mod cluster;
mod command_stats;
pub mod commands;
mod config;
mod connection;
pub mod dump;
mod expiry;
mod fan_out;
pub mod fuzzing;
mod housekeeping;
pub mod kv;
mod leadership;
pub mod limits;
mod listen;
mod machine;
pub mod manual;
mod metrics;
mod node;
mod order;
mod refusal;
pub mod resp;
mod settings;
mod state;
mod usage;
mod waiter;
mod watch;

#[cfg(test)]
mod tests;

#[doc(inline)]
pub use cluster::{node_id, shard_of_slot, slot_of, slots_of_shard};
pub use config::ServerConfig;
#[doc(inline)]
pub use kv::Kv;
pub use listen::{ServeError, Server, ServerOptions};
pub use machine::KvSessions;
pub use node::{builder, builder_with, start};
