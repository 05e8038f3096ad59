//! Runs in which nodes restart with older and newer releases of the application.
//!
//! One in five seeds of [batches](crate::batches) and of [durable](crate::durable) runs does so.
//!
//! | file | contents |
//! |---|---|
//! | `program.rs` | one release: the commands that it reads, and the calls that it may get |
//! | `plan.rs` | the rolling restarts and membership changes that are added to a plan |
//! | `rollout.rs` | the release that each node runs, and the checks of switches and suspensions |
//! | `../run/upgrades.rs` | the operator, who inspects nodes and finishes the upgrade |
//!
//! - `version`: a state is migrated once per version. A command is applied only by a program that
//!   reads it, and not before its version.
//! - `switch`: a version takes effect once every member runs it, and not before.
//! - `suspended`: a suspended replica answers no read and appends no command.
//! - `false_alarm`: neither digests nor comparisons of whole states report a difference.
//!
//! Not covered: typed machines, created shards, and replicas that really differ.

mod plan;
mod program;
mod rollout;

pub(crate) use plan::with_restarts;
pub(crate) use program::{Feature, Program};
pub(crate) use rollout::Rollout;

/// The name of a violated invariant, and a message.
type Wrong = (&'static str, String);

/// One in this many seeds has several releases.
pub const ONE_IN: u64 = 5;
