//! [`Site`], the cluster under load: in this process, in child processes, or remote.

use std::path::Path;
use std::time::Duration;

use coracle::{Client, ClientBuilder, Config, Node, NodeBuilder, ShardId};

use super::cluster::{Cluster, Define};
use super::options::RunArgs;
use crate::driver::calls::{LEADERS_WITHIN, Shape};
use crate::frame::Fallible;
use crate::interrupt;
use crate::nodes::{Cluster as Processes, Spec};
use crate::wait::answer;

/// How long a remote cluster may take to answer, unless `--timeout-ms` is shorter.
const CONNECT_WITHIN: Duration = Duration::from_secs(10);

/// A running cluster and the means to load it.
pub enum Site {
    /// Nodes in this process.
    InProcess(Cluster),
    /// Nodes in child processes.
    Children(Processes, Client),
    /// Nodes that this program did not start.
    Remote(Client),
}

impl Site {
    /// Starts the nodes in this process, with their data in `dir`.
    pub fn in_process(args: &RunArgs, dir: &Path, app: Define<'_>) -> Fallible<Self> {
        Self::build(args, dir, None, &|node| Node::for_app(node, &app(args.shards)))
    }

    /// Like [`Site::in_process`], with a function that creates the builder of each node. With a
    /// `kind`, the load goes to created shards, and each core has one idle fixed shard.
    ///
    /// # Errors
    /// Fails if the nodes do not start, or a shard cannot be created.
    pub fn build(
        args: &RunArgs,
        dir: &Path,
        kind: Option<&str>,
        builder: &dyn Fn(Config) -> NodeBuilder,
    ) -> Fallible<Self> {
        warn_of_unused_tls(args);
        let fixed = if kind.is_some() { args.cores.into() } else { args.shards };
        let size = (args.nodes, args.cores, fixed);
        let mut cluster = Cluster::build(dir, size, builder)?;
        if let Some(kind) = kind {
            cluster.create_shards(kind, args.shards)?;
        }
        Ok(Self::InProcess(cluster))
    }

    /// Starts one node with one shard and a small log in this process.
    pub fn small(dir: &Path, app: Define<'_>) -> Self {
        let cluster = Cluster::start_with(dir, (1, 1, 1), |node| node.segment_mib = 16, app);
        Self::InProcess(cluster.expect("the node starts"))
    }

    /// Starts the nodes by running this program with `subcommand`: each in its own process with
    /// `--processes`, and otherwise all in one.
    ///
    /// # Errors
    /// Fails if the nodes do not start or cannot be reached.
    pub fn children(args: &RunArgs, dir: &Path, subcommand: &[&str]) -> Fallible<Self> {
        warn_of_unused_tls(args);
        let spec = Spec::own(&subcommand.join(" "), args.nodes, args.cores, args.shards);
        let started = Processes::start(&Spec { is_one_process: !args.processes, ..spec }, dir);
        interrupt::check()?;
        let processes = started?;
        let client = connect(processes.client(), LEADERS_WITHIN)?;
        Ok(Self::Children(processes, client.with_timeout(args.timeout())))
    }

    /// Connects to the cluster that `--addr` names.
    ///
    /// # Errors
    /// Fails if the TLS files are unusable, or no node answers.
    pub fn remote(args: &RunArgs) -> Fallible<Self> {
        let builder = Client::builder(&args.addr).tls(args.connector()?);
        let client = connect(builder, args.timeout().min(CONNECT_WITHIN))?;
        Ok(Self::Remote(client.with_timeout(args.timeout())))
    }

    /// Returns the number of shards under load.
    pub fn shards(&self) -> u32 {
        self.shape().shards.len() as u32
    }

    /// Returns the shape of single writes to the shards under load.
    pub fn shape(&self) -> Shape {
        match self {
            Self::InProcess(cluster) => cluster.shape(),
            Self::Children(_, client) | Self::Remote(client) => {
                Shape::new((0..client.shards()).map(ShardId))
            }
        }
    }

    /// Returns a client of the cluster.
    ///
    /// # Errors
    /// Fails if no node answers.
    pub fn client(&self) -> Fallible<Client> {
        match self {
            Self::InProcess(cluster) => connect(cluster.client(), LEADERS_WITHIN),
            Self::Children(_, client) | Self::Remote(client) => Ok(client.clone()),
        }
    }

    /// Returns true if sessions are the outermost layer of the state machine of shard 0.
    ///
    /// # Errors
    /// Fails if no node answers.
    pub fn has_sessions(&self) -> Fallible<bool> {
        answer("read a shard", self.client()?.with_timeout(LEADERS_WITHIN).has_sessions(ShardId(0)))
    }

    /// Returns the child processes, if the nodes run in any.
    pub fn processes(&self) -> Option<&Processes> {
        if let Self::Children(processes, _) = self { Some(processes) } else { None }
    }

    /// Stops the nodes that this program has started.
    ///
    /// # Errors
    /// Fails if a child has exited by itself, or has panicked.
    pub fn stop(self) -> Fallible {
        match self {
            Self::InProcess(cluster) => cluster.stop(),
            Self::Children(processes, _) => processes.check()?,
            Self::Remote(_) => {}
        }
        Ok(())
    }
}

/// Prints a warning rather than fails, because the TLS options may come from the environment.
fn warn_of_unused_tls(args: &RunArgs) {
    if !matches!(args.connector(), Ok(None)) {
        eprintln!("this run does not use TLS: the TLS options apply only with --addr");
    }
}

fn connect(builder: ClientBuilder, timeout: Duration) -> Fallible<Client> {
    let advise =
        |error| format!("{error}; check that the nodes run, their peer addresses, and TLS");
    answer("connect", async { builder.timeout(timeout).connect().await.map_err(advise) })
}
