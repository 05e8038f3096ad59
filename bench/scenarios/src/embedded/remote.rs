//! The hidden subcommand with which `--via client` and `--processes` run nodes in child processes.

use clap::Args;
use coracle_bench::nodes;

use super::machine;

/// The name of the child's subcommand.
pub const SUBCOMMAND: &str = "embedded-nodes";

/// Options of the child.
#[derive(Args, Debug)]
pub struct ChildArgs {
    /// Run the state machine for producers
    #[arg(long)]
    ordered: bool,
    #[command(flatten)]
    nodes: nodes::ChildArgs,
}

/// Returns the first arguments of a child.
pub fn subcommand(is_for_producers: bool) -> &'static [&'static str] {
    if is_for_producers { &[SUBCOMMAND, "--ordered"] } else { &[SUBCOMMAND] }
}

/// Runs the nodes in the child process.
///
/// # Errors
/// Fails if a node cannot start, or a file cannot be written.
pub fn run_child(args: &ChildArgs) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let app = if args.ordered { machine::ordered } else { machine::plain };
    args.nodes.run(&|node| coracle::Node::for_app(node.clone(), &app(node.shards)))
}
