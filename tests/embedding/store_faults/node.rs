//! The process of a node. It answers [`Request`]s from its own state, because a client may be
//! served by any replica.

use std::io::{self, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::thread;

use coracle::membership::{Change, Reconfiguration, Transition};
use coracle::status::ReplicaState;
use coracle::store::Store;
use coracle::{App, Consistency, Node, NodeHandle, NodeId, ShardId};
use serde::{Deserialize, Serialize};

use super::logic::Numbered;
use crate::embedding::cluster::{child_config, quick_elections, short_log};
use crate::support::wait::SOON;

pub const SHARDS: [ShardId; 2] = [ShardId(0), ShardId(1)];
pub const SEGMENT_MIB: u32 = 16;

#[derive(Clone, Copy, Deserialize, Serialize)]
pub enum Commands {
    BuiltIn,
    Numbered,
}

#[derive(Deserialize, Serialize)]
pub struct Arguments {
    pub id: u64,
    /// The first port of the cluster.
    pub port: u16,
    pub data_dir: PathBuf,
    pub commands: Commands,
    /// The address for [`Request`]s.
    pub control: SocketAddr,
}

#[derive(Deserialize, Serialize)]
pub enum Request {
    /// Succeeds if all replicas vote and are caught up. Otherwise the error has their states.
    IsCaughtUp,
    /// A stale query of a shard.
    Query(u32, Vec<u8>),
    /// Asks the leader of a shard to give a node this role.
    SetRole(u32, u64, Role),
    /// Succeeds if the replica of a shard has no entries.
    IsFreed(u32),
    Checkpoint(u32),
}

#[derive(Clone, Copy, Deserialize, Serialize)]
pub enum Role {
    None,
    Learner,
    Voter,
}

impl Request {
    pub fn send(&self, control: SocketAddr) -> Result<Vec<u8>, String> {
        let exchange = || -> io::Result<Vec<u8>> {
            let (mut stream, mut reply) = (TcpStream::connect(control)?, Vec::new());
            stream.set_read_timeout(Some(SOON))?;
            stream.write_all(&serde_json::to_vec(self)?)?;
            stream.shutdown(Shutdown::Write)?;
            io::copy(&mut stream, &mut reply)?;
            Ok(reply)
        };
        // The status is at the end, so that a reply that was cut short is an error.
        let mut reply = exchange().map_err(|error| error.to_string())?;
        match reply.pop() {
            Some(b'+') => Ok(reply),
            _ => Err(String::from_utf8_lossy(&reply).into()),
        }
    }

    fn answer(self, node: &NodeHandle) -> Result<Vec<u8>, String> {
        match self {
            Self::IsCaughtUp => {
                let core = futures_executor::block_on(node.metrics()).pop().ok_or("no core")?;
                let groups = core.replica_groups;
                match groups.iter().all(|group| group.state == ReplicaState::CaughtUp) {
                    true => Ok(Vec::new()),
                    false => Err(format!("{groups:?}")),
                }
            }
            Self::SetRole(shard, id, role) => {
                let change = match role {
                    Role::None => Change::Remove,
                    Role::Learner => Change::AddLearner,
                    Role::Voter => Change::AddVoter,
                };
                let (changes, transition) = (vec![change(NodeId(id))], Transition::Auto);
                let done = node
                    .reconfigure(ShardId(shard), Reconfiguration::Change { changes, transition });
                done.wait().map(|_| Vec::new()).map_err(|error| error.to_string())
            }
            Self::IsFreed(shard) => {
                let core = futures_executor::block_on(node.status()).pop().ok_or("no core")?;
                let replica = &core.shards[shard as usize];
                (replica.last.0 == 0).then(Vec::new).ok_or(format!("{replica:?}"))
            }
            Self::Checkpoint(shard) => node
                .snapshot(ShardId(shard))
                .wait()
                .map(|_| Vec::new())
                .map_err(|it| it.to_string()),
            Self::Query(shard, query) => {
                let reply = node.query(ShardId(shard), query, Consistency::Stale).wait();
                reply.map(Vec::from).map_err(|error| error.to_string())
            }
        }
    }
}

pub fn run(Arguments { id, port, data_dir, commands, control }: Arguments) {
    tracing_subscriber::fmt().with_ansi(false).init();

    let shards = SHARDS.len() as u32;
    let mut config = child_config(id, port, data_dir, shards);
    quick_elections(&mut config);
    short_log(&mut config);
    config.segment_mib = SEGMENT_MIB;
    (config.snapshot_log_mib, config.snapshot_interval_s) = (1, 1);
    let store = match commands {
        Commands::BuiltIn => Store::new(),
        Commands::Numbered => Store::with_logic(Numbered),
    };
    let app = App::new().fixed("store", store.memory_mib(1), shards);
    let node = Node::for_app(config, &app).start().unwrap();

    for stream in TcpListener::bind(control).unwrap().incoming() {
        let (mut stream, node) = (stream.unwrap(), node.handle());
        thread::spawn(move || {
            let request: Request = serde_json::from_reader(&stream)?;
            match request.answer(&node) {
                Ok(reply) => stream.write_all(&[&reply[..], b"+"].concat()),
                Err(error) => write!(stream, "{error}-"),
            }
        });
    }
}
