//! Users and their rights, in the ACL syntax of Redis.
//!
//! | users | come from | change by | need for a login |
//! |---|---|---|---|
//! | configured, among them `default` | `requirepass` and the ACL file of each node | editing the file | nothing |
//! | stored | the register of shard 0 | `ACL SETUSER` and `ACL DELUSER`, on any node | shard 0, once since the start |
//!
//! Commands cannot change configured users, so an operator cannot be locked out, and a node is never open because it has
//! not heard of a change yet. Only hashes of passwords reach the log.
//!
//! `user`, `rights` and `table` are pure. `directory` keeps the users of a node up to date on a thread of its own, and
//! `commands` serves the connections.

mod commands;
mod directory;
mod error;
mod rights;
mod table;
mod user;

#[cfg(test)]
mod tests;

pub(super) use commands::{Login, apply_changes, consult};
pub(super) use directory::{Directory, Job, Users};
pub use error::AclError;
pub(super) use table::Table;

/// The user of a connection that has not logged in.
const DEFAULT: &str = "default";
