//! The child process that runs one node with pure logs.

use std::error::Error;

use clap::Args;
use coracle::logs::{Log, Retention};

use crate::nodes::ChildArgs;

/// The hidden subcommand that runs a node.
pub const SUBCOMMAND: &str = "follow-node";

/// Options of a node's process.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    #[command(flatten)]
    child: ChildArgs,
    /// The disk budget of the Raft log. It is enforced only with --retention-bytes
    #[arg(long)]
    log_disk_mib: u32,
    /// The limit of each shard's log
    #[arg(long)]
    retention_bytes: Option<u64>,
}

/// Runs the node until the process is killed.
///
/// # Errors
/// The node cannot start.
pub fn run(args: &NodeArgs) -> Result<(), Box<dyn Error>> {
    args.child.run(|config| {
        // A budget must cover eight segments.
        config.segment_mib = config.segment_mib.min(args.log_disk_mib / 8);
        let Some(limit) = args.retention_bytes else { return Log::new() };
        // The retained messages count towards the node's budget.
        let retained_mib = limit.saturating_mul(config.shards.into()).div_ceil(1 << 20);
        config.log_disk_mib = retained_mib + u64::from(args.log_disk_mib);
        Log::new().retention(Retention::new().max_bytes(limit))
    })
}
