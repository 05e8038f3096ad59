//! The state machines of [durable](crate::durable) runs, with their files and threads.
//!
//! | file | contents |
//! |---|---|
//! | `files.rs` | a model of a machine's files, which loses unflushed commits |
//! | `machine.rs` | the state machine on those files |
//! | `node_files.rs` | opens a node's machines, and replaces their damaged files |
//! | `model.rs` | the state that all machines share, and their errors |
//! | `log.rs` | the settings of the logs that the shards keep for readers, and their directories |
//! | `log_directory.rs` | a model of one log's files, which loses unsynced writes and names |
//! | `log_files.rs` | the engine's access to those files, and its errors |
//! | `host.rs` | the threads and files of all nodes, and the faults that affect them |
//! | `ledger.rs` | the history of each shard, against which states and replies are checked |
//! | `app_files.rs` | the files of an application's own machines |

mod app_files;
mod files;
mod host;
mod ledger;
mod log;
mod log_directory;
mod log_files;
mod machine;
mod model;
mod node_files;

pub(crate) use app_files::AppFiles;
pub(crate) use host::Host;
pub(crate) use ledger::WriteId;
#[cfg(feature = "server")]
pub(crate) use log::draw_retention;
pub(crate) use model::{INJECTED, Shared};
