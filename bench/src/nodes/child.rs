//! The child process that runs one node.

use std::error::Error;
use std::fs;
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;

use clap::{Args, value_parser};
use coracle::durable::Durable;
use coracle::{Config, LocalClusterConfig, Node};

use super::status::{STATUS_WITHIN, Status};
use crate::harness::wait::Deadline;

/// The options that a [`Cluster`](super::Cluster) passes to each of its processes.
#[derive(Args, Clone, Debug)]
pub struct ChildArgs {
    #[arg(long)]
    dir: PathBuf,
    #[arg(long, value_parser = value_parser!(u16).range(1..=60_000))]
    port: u16,
    #[arg(long)]
    id: u64,
    #[arg(long, value_parser = value_parser!(u16).range(1..=9))]
    nodes: u16,
    #[arg(long)]
    cores: u16,
    #[arg(long)]
    shards: u32,
    #[arg(long)]
    log_memory_mib: u64,
    /// The cgroup to move into
    #[arg(long)]
    cgroup: Option<PathBuf>,
}

impl ChildArgs {
    /// Runs the node until the process is killed. `machines` may change the configuration, and
    /// returns the state machines. The node's client port, which is otherwise unused, answers each
    /// connection with the node's [`Status`].
    ///
    /// # Errors
    /// The node cannot start.
    pub fn run<M: Into<Durable>>(
        &self,
        machines: impl FnOnce(&mut Config) -> M,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        self.run_with(|mut config| {
            let machines: Durable = machines(&mut config).into();
            Ok(Node::durable_builder(config, machines).start()?)
        })
    }

    /// Like [`ChildArgs::run`], for the node that `start` returns.
    ///
    /// # Errors
    /// The node cannot start.
    pub fn run_with(
        &self,
        start: impl FnOnce(Config) -> Result<Node, Box<dyn Error + Send + Sync>>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        if let Some(cgroup) = &self.cgroup {
            fs::write(cgroup.join("cgroup.procs"), std::process::id().to_string())?;
        }
        tracing_subscriber::fmt().init();
        let Self { port, id, nodes, cores, shards, log_memory_mib, .. } = *self;
        let cluster = LocalClusterConfig { nodes, cores, shards, port, data_dir: self.dir.clone() };
        let mut own = cluster.nodes().into_iter().zip(cluster.members());
        let (mut config, member) = own.find(|(it, _)| it.id.0 == id).ok_or("no such node")?;
        config.log_memory_mib = log_memory_mib;
        let node = start(config)?;
        for stream in TcpListener::bind((Ipv4Addr::LOCALHOST, member.client_port))?.incoming() {
            let cores = Deadline::after(STATUS_WITHIN).wait(node.handle().metrics());
            let status = Status::of(&cores.ok_or("the node's cores do not answer")?)?;
            stream?.write_all(&serde_json::to_vec(&status)?)?;
        }
        Ok(())
    }
}
