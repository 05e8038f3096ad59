//! Automatic placement of replicas and leaders, without I/O: what operators ask for, what the
//! cluster looks like, and the steps that follow from both. [`balancer`](crate::balancer) collects
//! the input and carries out the steps.

mod cluster;
mod directives;
mod plan;
mod policy;
mod status;

pub use cluster::{Cluster, Liveness, Node, NodeRole, Shard, Zone};
pub use directives::{Change, Directives, Settings};
pub use plan::{Action, Obstacle, Plan, Reason, Step};
pub use policy::{Rules, forecast, plan};
pub use status::{Activity, NodeLoad, Status};
