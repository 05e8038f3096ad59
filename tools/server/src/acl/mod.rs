//! Users and their permissions, in Redis ACL syntax.
//!
//! | users | source | changed by | a login requires |
//! |---|---|---|---|
//! | configured, including `default` | `requirepass` and the ACL file of each node | editing the file | nothing |
//! | stored | the register of shard 0 | `ACL SETUSER` and `ACL DELUSER`, on any node | one read of shard 0 since startup |
//!
//! Commands cannot change configured users. An operator therefore cannot be locked out, and a node
//! is never left unprotected because it has not yet received a change. Only password hashes are
//! written to the log.
//!
//! `user`, `rights`, `foreign`, `file` and `table` parse and check rules. `directory` keeps a
//! node's users up to date on a dedicated thread, `login` holds the user of a connection, and `log`
//! records denials.

mod directory;
mod file;
mod foreign;
mod log;
mod login;
mod rights;
mod table;
mod user;

#[cfg(test)]
mod tests;

pub(super) use directory::{Directory, Job, Users};
pub(super) use log::{Denial, Log, Reason};
pub(super) use login::Login;
pub(super) use rights::{CATEGORIES, Operation};
pub(super) use table::Table;
pub(super) use user::{DEFAULT, User};
