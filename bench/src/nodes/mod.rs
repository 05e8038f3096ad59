//! Runs the nodes of a cluster as child processes on loopback.
//!
//! A node is either a `coracle serve`, or this program with a hidden subcommand.
//!
//! | file | contents |
//! |---|---|
//! | `spec.rs` | the description of a cluster, and the command line of each node |
//! | `cluster.rs`, `process.rs`, `cgroup.rs` | the parent's side: all nodes, one node, its memory |
//! | `child.rs`, `status.rs` | this program as a node, and the requests that it answers |
//! | `calls.rs` | waiting for the calls of a client |

mod calls;
mod cgroup;
mod child;
mod cluster;
mod error;
mod process;
mod spec;
mod status;

pub use self::calls::{TIMEOUT, call_all, finish, fixed_shards};
pub use self::child::ChildArgs;
pub use self::cluster::Cluster;
pub use self::error::ClusterError;
pub use self::process::Activity;
pub use self::spec::Spec;
pub use self::status::{Recovery, Request, Stage, Status};
