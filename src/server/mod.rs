//! The key-value server: RESP2 and RESP3 clients, one Redis Cluster node per core.
//!
//! A core's connections live on the core's thread and reach its shards through
//! [`CoreHandle`](coracle_engine::core::CoreHandle):
//!
//! ```text
//! bytes -> resp::Decoder -> commands (table, arity, slot, arguments) -> cluster::route
//!       -> query or proposal of the shard -> kv::Kv -> reply, in the order of the requests
//! ```
//! [`Kv`] is the state machine of each shard and can be used without the rest; the server has it in client sessions
//! ([`KvSessions`]), which `SESSION` and `ONCE` use (`once.rs`). [`Server`] listens;
//! [`start`] runs a node with both.
//!
//! # What clients are told
//! | reply | meaning | do |
//! |---|---|---|
//! | `MOVED slot host:port` | another core leads the shard | go there |
//! | `CLUSTERDOWN ...` | no leader is known, or the node stops | try again, elsewhere too |
//! | `TRYAGAIN ...` | a limit was reached; nothing was done | try again later |
//! | `UNKNOWN ...` | the write was under way when leadership was lost | look before repeating it; under `ONCE`: repeat it |
//! | `UPGRADE ...` | a member could not apply the entry; nothing was done | upgrade all nodes |
//! | `NOSPACE ...` | the disk is full; nothing was written | delete keys or make room; reads go on |
//! | `IOERR ...` | the core's log failed | mend the disk, restart the node |
//!
//! # Order
//! Commands of one connection to one shard take effect in the order in which they were sent, reads included, also
//! when they are pipelined. Commands to different shards are not ordered. `order.rs` has the rule that ensures this.

mod acl;
mod clients;
mod clock;
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
#[cfg_attr(not(feature = "internals"), deprecated = "internal to Coracle; see the upgrade notes")]
pub mod commands;
mod connection;
#[doc(hidden)]
pub mod dump;
mod expiry;
mod fan;
#[doc(hidden)]
pub mod kv;
mod leadership;
pub mod limits;
mod listen;
mod local;
mod machine;
mod node;
mod once;
mod order;
mod output;
mod record;
mod refusal;
mod replies;
#[doc(hidden)]
#[cfg_attr(not(feature = "internals"), deprecated = "internal to Coracle; see the upgrade notes")]
pub mod resp;
mod scan;
mod session;
mod settings;
mod signal;
mod state;
mod transaction;
mod upgrade;
mod watch;

#[cfg(test)]
mod tests;

#[doc(inline)]
pub use cluster::{node_id, shard_of_slot, slot_of, slots_of_shard};
#[doc(inline)]
pub use kv::Kv;
pub use listen::{ServeError, Server, ServerOptions};
pub use machine::KvSessions;
pub use node::{builder, start};
