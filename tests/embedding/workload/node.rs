//! The process of a node.

use std::net::SocketAddr;
use std::path::PathBuf;

use coracle::config::Pin;
use coracle::status::ReplicaState;
use coracle::{App, Config, Kind, Log, Node, NodeHandle, NodeId, Retention, Store};
use futures_executor::block_on;
use serde::{Deserialize, Serialize};

use super::ledger::Ledger;
use super::{Outcome, album, control};

#[derive(Deserialize, Serialize)]
pub enum Request {
    /// Succeeds if the node has at least this many replicas, and all vote and are caught up.
    IsCaughtUp(usize),
    /// Takes a snapshot of every replica.
    Snapshot,
    /// Hands over the shards that the node leads. Succeeds if the given node already leads all.
    Follow(u64),
}

impl Request {
    fn answer(self, node: &NodeHandle) -> Outcome {
        let cores = block_on(node.metrics());
        let groups = Vec::from_iter(cores.iter().flat_map(|core| &core.replica_groups));
        let shards = Vec::from_iter(groups.iter().flat_map(|group| group.shards.iter().copied()));
        match self {
            Self::IsCaughtUp(count) => {
                if shards.len() < count
                    || groups.iter().any(|it| it.state != ReplicaState::CaughtUp)
                {
                    return Err(format!("{groups:?}").into());
                }
            }
            Self::Snapshot => {
                for snapshot in Vec::from_iter(shards.iter().map(|shard| node.snapshot(*shard))) {
                    snapshot.wait()?;
                }
            }
            Self::Follow(id) => {
                let leader = Some(NodeId(id));
                let others = shards.into_iter().filter(|it| block_on(node.leader(*it)) != leader);
                let transfers =
                    Vec::from_iter(others.map(|it| node.transfer_leadership(it, leader)));
                let results = Vec::from_iter(transfers.into_iter().map(|it| it.wait()));
                if !results.is_empty() {
                    return Err(format!("{results:?}").into());
                }
            }
        }
        Ok(())
    }
}

pub fn run(
    id: u64,
    members: &[String],
    data_dir: PathBuf,
    control: SocketAddr,
    has_albums: bool,
) -> Outcome {
    let members = members.iter().map(|member| member.parse()).collect::<Result<_, _>>()?;
    let mut config = Config::new(NodeId(id), data_dir, members);
    (config.cores, config.pin, config.spread_leaders) = (1, Pin::Never, false);
    (config.segment_mib, config.keep_log_mib, config.keep_log_s) = (16, 0, 0);
    // These feeds often begin a new file, and drop an old one.
    let short = Retention::new().max_bytes(1 << 20);
    let app = App::new()
        .store_memory_mib(2)
        .fixed("fixed-memory", Kind::of::<Ledger>(), 1)
        .fixed("fixed-disk", Kind::on_disk::<Ledger>(), 1)
        .fixed("fixed-store", Store::new(), 1)
        .fixed("fixed-log", Log::new(), 1)
        .kind("memory", Kind::of::<Ledger>().retention(short))
        .kind("disk", Kind::on_disk::<Ledger>().retention(short))
        .kind("store", Store::new())
        .kind("log", Log::new().retention(short));
    let app = if has_albums { album::add_kinds(app) } else { app };
    let node = Node::for_app(config, &app).start()?;
    control::serve(control, |request: Request| request.answer(&node.handle()))
}
