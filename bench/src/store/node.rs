//! The child process that runs one node, and the [`Status`] that it reports to its parent.

use std::error::Error;
use std::io::{self, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

use bytes::{Bytes, BytesMut};
use clap::Args;
use coracle::status::{CoreMetrics, Histogram, ReplicaState};
use coracle::store::{Commands, Logic, LogicError, Reader, Refusal, Store, Transaction};
use coracle::{Apply, LocalClusterConfig, Node};
use serde::{Deserialize, Serialize};

use super::NodeSettings;
use crate::harness::wait::Deadline;

/// The hidden subcommand that runs a node.
pub const SUBCOMMAND: &str = "store-node";
/// A command whose `apply` blocks for [`BLOCK_TIME`].
pub const BLOCK: &[u8] = b"block";
/// A command without an effect.
pub const NOTHING: &[u8] = b"nothing";

const BLOCK_TIME: Duration = Duration::from_secs(2);
/// How long a node may take to report its status.
const STATUS_WITHIN: Duration = Duration::from_secs(60);

/// Options of a node's process.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    #[arg(long)]
    dir: PathBuf,
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=60_000))]
    port: u16,
    #[arg(long)]
    id: u64,
    /// The cgroup to move into
    #[arg(long)]
    cgroup: Option<PathBuf>,
    #[command(flatten)]
    settings: NodeSettings,
}

/// The state of a node. Counts are totals since its start.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Status {
    /// Whether all its replicas have a leader, may vote, and have applied what is committed.
    pub is_caught_up: bool,
    /// The reason that one of its replicas has stopped.
    pub failure: Option<String>,
    pub elections_won: u64,
    /// The buckets of [`CoreMetrics::turn`].
    pub turns: [u64; Histogram::BUCKETS],
    pub peak_resident_bytes: u64,
}

impl Status {
    /// Asks the node that has this client port.
    ///
    /// # Errors
    /// The node is not serving.
    pub fn fetch(port: u16) -> io::Result<Self> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        stream.set_read_timeout(Some(STATUS_WITHIN))?;
        Ok(serde_json::from_str(&io::read_to_string(stream)?)?)
    }

    fn of(cores: &[CoreMetrics]) -> io::Result<Self> {
        let groups = || cores.iter().flat_map(|core| &core.replica_groups);
        let process = fs::read_to_string("/proc/self/status")?;
        let peak = process.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let peak_kib = peak.and_then(|peak| peak.split_whitespace().next()?.parse::<u64>().ok());
        Ok(Self {
            is_caught_up: groups().all(|group| group.state == ReplicaState::CaughtUp),
            failure: groups().find_map(|group| group.reason.clone()),
            elections_won: cores.iter().map(|core| core.elections_won).sum(),
            turns: cores.iter().map(|core| core.turn).sum::<Histogram>().buckets,
            peak_resident_bytes: peak_kib.unwrap_or(0) << 10,
        })
    }
}

/// The store's own commands, and [`BLOCK`] and [`NOTHING`].
struct Blocking;

impl Logic for Blocking {
    fn apply(
        &self,
        entry: Apply<'_>,
        keys: &mut Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), LogicError> {
        match &entry.payload[..] {
            BLOCK => thread::sleep(BLOCK_TIME),
            NOTHING => {}
            _ => return Commands::new().apply(entry, keys, reply),
        }
        Ok(())
    }

    fn query(
        &self,
        request: &Bytes,
        keys: &Reader,
        reply: &mut BytesMut,
    ) -> Result<(), LogicError> {
        Commands::new().query(request, keys, reply)
    }

    fn refuse(&self, refusal: Refusal, reply: &mut BytesMut) {
        Commands::new().refuse(refusal, reply);
    }
}

/// Runs the node until the process is killed. Its client port, which the store does not use,
/// answers each connection with the node's [`Status`].
///
/// # Errors
/// The node cannot start.
pub fn run(args: &NodeArgs) -> Result<(), Box<dyn Error>> {
    if let Some(cgroup) = &args.cgroup {
        fs::write(cgroup.join("cgroup.procs"), std::process::id().to_string())?;
    }
    tracing_subscriber::fmt().init();
    let NodeSettings { nodes, cores, shards, memory_mib, log_memory_mib } = args.settings;
    let (port, data_dir) = (args.port, args.dir.clone());
    let cluster = LocalClusterConfig { nodes, cores, shards, port, data_dir };
    let mut own = cluster.nodes().into_iter().zip(cluster.members());
    let (mut config, member) = own.find(|(it, _)| it.id.0 == args.id).ok_or("no such node")?;
    config.log_memory_mib = log_memory_mib;
    let store = Store::with_logic(Blocking).with_sessions().memory_mib(memory_mib);
    let node = Node::durable_builder(config, store).start()?;
    for stream in TcpListener::bind((Ipv4Addr::LOCALHOST, member.client_port))?.incoming() {
        let cores = Deadline::after(STATUS_WITHIN).wait(node.handle().metrics());
        let status = Status::of(&cores.ok_or("the node's cores do not answer")?)?;
        stream?.write_all(&serde_json::to_vec(&status)?)?;
    }
    Ok(())
}
