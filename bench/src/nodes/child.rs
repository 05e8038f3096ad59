//! This program as the process of a node.

use std::io::Write;
use std::net::TcpListener;
use std::path::PathBuf;
use std::{fs, io};

use clap::Args;
use coracle::{Config, Member, NodeBuilder, NodeHandle, NodeId, ShardId};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use super::calls::finish;
use super::status::{Request, Status, request_address};
use crate::flame::Profile;
use crate::frame::{self, Fallible};

/// The snapshots that are requested at the same time.
const SNAPSHOTS_IN_FLIGHT: usize = 1024;

/// The options that a [`Cluster`](super::Cluster) passes to each of its processes.
#[derive(Args, Clone, Debug)]
pub struct ChildArgs {
    #[arg(long)]
    data_dir: PathBuf,
    #[arg(long)]
    id: u64,
    #[arg(long)]
    member: Vec<Member>,
    #[arg(long)]
    cores: u16,
    #[arg(long)]
    shards: u32,
    /// Also run the other members
    #[arg(long)]
    all: bool,
    /// The cgroup to move into
    #[arg(long)]
    cgroup: Option<PathBuf>,
    /// Take samples for a flame graph
    #[arg(long)]
    profile: bool,
}

impl ChildArgs {
    /// Runs the node that `build` describes, and answers each [`Request`] until it is killed.
    pub fn run(&self, build: &dyn Fn(Config) -> NodeBuilder) -> Fallible {
        let own = self.member.iter().find(|it| it.id.0 == self.id).ok_or("no such node")?;
        frame::begin();
        if let Some(cgroup) = &self.cgroup {
            fs::write(cgroup.join("cgroup.procs"), std::process::id().to_string())?;
        }
        // A program that uses the library may have set up its own logging.
        let _ = tracing_subscriber::fmt().with_ansi(false).try_init();
        let mut profile = self.profile.then(Profile::begin).transpose()?;
        let start = |id: NodeId| {
            let dir = self.data_dir.with_file_name(format!("node-{id}"));
            let mut config = Config::new(id, dir, self.member.clone());
            (config.cores, config.shards) = (self.cores, self.shards);
            build(config).start()
        };
        let ids = self.member.iter().map(|it| it.id).filter(|id| self.all || *id == own.id);
        let nodes = ids.map(start).collect::<Result<Vec<_>, _>>()?;
        eprintln!("node {} serves on {} core(s)", self.id, self.cores);
        for stream in TcpListener::bind(request_address(own))?.incoming() {
            let mut stream = stream?;
            let reply = answer(&stream, &nodes[0].handle(), &mut profile);
            // The parent may have stopped waiting.
            let _ = stream.write_all(&serde_json::to_vec(&reply.map_err(|it| it.to_string()))?);
        }
        Ok(())
    }
}

fn answer(
    request: impl io::Read,
    node: &NodeHandle,
    profile: &mut Option<Profile>,
) -> Fallible<Value> {
    Ok(match serde_json::from_reader(io::BufReader::new(request))? {
        Request::Status => json!(Status::of(&finish(node.metrics())?)),
        Request::Leader(shard) => json!(finish(node.leader(ShardId(shard)))?.map(|id| id.0)),
        Request::Applied => {
            let shards = finish(node.status())?.into_iter().flat_map(|core| core.shards);
            shards.map(|status| (status.shard.0.to_string(), status.applied.0)).collect()
        }
        Request::Terms => {
            let shards = finish(node.status())?.into_iter().flat_map(|core| core.shards);
            shards.map(|status| (status.shard.0.to_string(), status.term.0)).collect()
        }
        Request::Samples => {
            let samples = profile.take().ok_or("the node is not profiled")?.finish()?;
            *profile = Some(Profile::begin()?);
            json!(samples)
        }
        Request::Snapshots => {
            let shards = finish(node.status())?.into_iter().flat_map(|core| core.shards);
            let snapshots = stream::iter(shards).map(|status| node.snapshot(status.shard));
            finish(
                snapshots.buffer_unordered(SNAPSHOTS_IN_FLIGHT).try_for_each(async |_| Ok(())),
            )??;
            Value::Null
        }
    })
}
