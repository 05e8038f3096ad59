//! Embedded nodes, each in its own process, for `store`, `follow` and `shards`.
//!
//! | file | contents |
//! |---|---|
//! | `cluster.rs`, `cgroup.rs` | the parent's side: all processes, and their memory limits |
//! | `child.rs`, `status.rs` | a node's process, and the status that it reports |
//! | `calls.rs` | the time limits of a client |

mod calls;
mod cgroup;
mod child;
mod cluster;
mod error;
mod status;

pub use self::calls::{TIMEOUT, finish};
pub use self::child::ChildArgs;
pub use self::cluster::{Activity, Cluster, Spec};
pub use self::error::ClusterError;
pub use self::status::Status;
