//! The child process that runs nodes for a load test.
//!
//! The child is the same program as its parent, with a hidden subcommand. It reports through files
//! in the cluster's directory, and runs until it gets a signal.

use std::path::PathBuf;
use std::time::Instant;

use clap::Args;
use coracle::status::ClusterEvent;
use coracle::{LocalClusterConfig, Node, NodeHandle, NodeId, ShardId};

use super::cluster::Define;
use super::drive::LEADERS_WITHIN;
use super::error::HarnessError;
use super::wait::{PARK_MAX, block_on};
use crate::flame::Profile;
use crate::interrupt;

/// The file to which the parent writes the number of the first shard under load.
pub const SHARD_FILE: &str = "shard";
/// The file to which each child writes the id of that shard's leader, whenever the leader changes.
pub const LEADER_FILE: &str = "leader";
/// The file to which a child that is profiled writes its flame graph when it gets SIGTERM.
pub const FLAME_FILE: &str = "flame.svg";

/// The cluster, and the part of it that a child runs.
#[derive(Args, Clone, Debug)]
pub struct NodesArgs {
    #[arg(long)]
    dir: PathBuf,
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=60_000))]
    port: u16,
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    #[arg(long)]
    cores: u16,
    #[arg(long)]
    shards: u32,
    /// The node to run [default: all]
    #[arg(long)]
    only: Option<u64>,
    #[arg(long)]
    profile: bool,
}

/// Runs the nodes until the process is asked to stop.
///
/// # Errors
/// Fails if a node cannot start, or a file cannot be written.
pub fn run(args: &NodesArgs, app: Define<'_>) -> Result<(), HarnessError> {
    let NodesArgs { dir, port, nodes, cores, shards, only, profile } = args.clone();
    let (leader_file, flame_file) = (dir.join(LEADER_FILE), dir.join(FLAME_FILE));
    let shard_file = dir.join(SHARD_FILE);
    let chosen = || std::fs::read_to_string(&shard_file).ok()?.parse().ok().map(ShardId);
    // This can take seconds, and the load begins as soon as the nodes run.
    let profile = profile.then(|| Profile::start(&flame_file)).transpose()?;
    let configs = LocalClusterConfig { nodes, cores, shards, port, data_dir: dir }.nodes();
    let own = configs.into_iter().filter(|config| only.is_none_or(|id| config.id.0 == id));
    let nodes = own.map(|config| Node::for_app(config, &app(shards)).start());
    let nodes: Vec<Node> =
        nodes.collect::<Result<_, _>>().map_err(|error| HarnessError::Start(error.into()))?;
    let node = nodes.first().ok_or(HarnessError::Options("there is no such node".to_owned()))?;
    let first = if app(shards).fixed_shards() > 0 { ShardId(0) } else { ShardId::CATALOG };
    watch_leader(&node.handle(), first, chosen, |leader| {
        // The parent may read the file at any time, and the other children write it too.
        let new_file = leader_file.with_extension(std::process::id().to_string());
        std::fs::write(&new_file, leader.0.to_string())
            .and_then(|()| std::fs::rename(&new_file, &leader_file))
            .map_err(|source| HarnessError::File { path: leader_file.clone(), source })
    })?;
    let samples = serde_json::json!(profile.map(Profile::finish).transpose()?).to_string();
    std::fs::write(&flame_file, samples)
        .map_err(|source| HarnessError::File { path: flame_file, source })
}

/// Calls `report` with each new leader of `watched`, or of the `chosen` shard once there is one,
/// until the process is asked to stop.
fn watch_leader(
    node: &NodeHandle,
    mut watched: ShardId,
    chosen: impl Fn() -> Option<ShardId>,
    report: impl Fn(NodeId) -> Result<(), HarnessError>,
) -> Result<(), HarnessError> {
    let stopped = || HarnessError::Start("the node has stopped".into());
    let current = |shard| block_on(node.leader(shard), Instant::now() + LEADERS_WITHIN).flatten();
    let mut events = node.subscribe().ok_or_else(stopped)?;
    let mut is_chosen = false;
    let mut leader = current(watched);
    while !interrupt::is_requested() {
        if !is_chosen && let Some(shard) = chosen() {
            (watched, is_chosen, leader) = (shard, true, current(shard));
        }
        leader.map_or(Ok(()), &report)?;
        leader = match block_on(events.next(), Instant::now() + PARK_MAX) {
            Some(Some(ClusterEvent::Leader { shard, leader, .. })) if shard == watched => leader,
            Some(Some(ClusterEvent::Missed { .. })) => current(watched),
            Some(None) => return Err(stopped()),
            _ => None,
        };
    }
    Ok(())
}
