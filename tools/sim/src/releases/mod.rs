//! Runs in which nodes restart with older and newer releases of the application.
//!
//! One in five seeds of [batches](crate::batches) and of [durable](crate::durable) runs does so, with
//! machines on bytes. The module `upgrades` does so with typed machines and created shards.
//!
//! | file | contents |
//! |---|---|
//! | `program.rs` | one release: the commands that it reads, and the calls that it may get |
//! | `plan.rs` | the rolling restarts and membership changes that are added to a plan |
//! | `rollout.rs` | the release that each node runs |
//! | `switches.rs` | the checks of switches, steps, rehearsals and suspensions |
//! | `../run/upgrades.rs` | the operator, who inspects nodes and finishes the upgrade |
//!
//! - `version`: a state is migrated once per version. A command is applied only by a program that
//!   reads it, and not before its version.
//! - `switch`: a version takes effect once every member runs it, and not before.
//! - `barrier`: the first shard with data switches only if all nodes run its version. No shard does
//!   while the rehearsal of one that is not excluded fails.
//! - `way_back`: a typed program is suspended only if a shard has left its version.
//! - `suspended`: a suspended replica answers no read and appends no command.
//! - `false_alarm`: neither digests nor comparisons of whole states report a difference, and only
//!   a faulty release fails a rehearsal.
//!
//! Not covered: replicas that really differ.

mod plan;
mod program;
mod rollout;
mod switches;

pub(crate) use plan::with_restarts;
pub(crate) use program::{Feature, Program, Release};
pub(crate) use rollout::Rollout;

/// The name of a violated invariant, and a message.
type Wrong = (&'static str, String);

/// One in this many seeds has several releases.
pub const ONE_IN: u64 = 5;
