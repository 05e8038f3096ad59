//! The child process that runs one node with pure logs.

use clap::Args;
use coracle::{App, Log, Node, Retention};
use coracle_bench::frame::Fallible;
use coracle_bench::nodes::ChildArgs;
use rustix::process::{Resource, Rlimit, setrlimit};

/// The number of segments in the budget of the Raft log. With the minimum of eight, a node under
/// full load has to refuse writes before it can free a segment.
const BUDGET_SEGMENTS: u32 = 32;

/// Options of a node's process.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    #[command(flatten)]
    child: ChildArgs,
    #[arg(long)]
    log_memory_mib: u64,
    /// The disk budget of the Raft log. It is enforced only with --retention-bytes
    #[arg(long)]
    log_disk_mib: u32,
    /// The limit of each shard's log
    #[arg(long)]
    retention_bytes: Option<u64>,
    /// The limit on open files
    #[arg(long)]
    open_files: Option<u64>,
}

/// Runs the node until the process is killed.
pub fn run(args: &NodeArgs) -> Fallible {
    if let limit @ Some(_) = args.open_files {
        setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit })?;
    }
    args.child.run(&|mut config| {
        config.log_memory_mib = args.log_memory_mib;
        let mut log = Log::new();
        if let Some(limit) = args.retention_bytes {
            config.segment_mib =
                (args.log_disk_mib / BUDGET_SEGMENTS).clamp(16, config.segment_mib);
            // The retained messages count towards the node's budget.
            let retained_mib = limit.saturating_mul(config.shards.into()).div_ceil(1 << 20);
            config.log_disk_mib = retained_mib + u64::from(args.log_disk_mib);
            log = log.retention(Retention::new().max_bytes(limit));
        }
        let app = App::new().fixed("log", log, config.shards);
        Node::for_app(config, &app)
    })
}
