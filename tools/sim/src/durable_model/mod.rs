//! The state machines of [durable](crate::durable) runs, with their files and threads.
//!
//! | file | contents |
//! |---|---|
//! | `files.rs` | a model of a machine's files, which loses unflushed commits |
//! | `machine.rs` | the state machine on those files, and its errors |
//! | `host.rs` | the threads and files of all nodes, and the faults that affect them |
//! | `ledger.rs` | the history of each shard, against which states and replies are checked |

mod files;
mod host;
mod ledger;
mod machine;

pub(crate) use host::Host;
pub(crate) use ledger::WriteId;
pub(crate) use machine::{INJECTED, Shared};
