//! [`Site`], the cluster under load: in this process, in child processes, or remote.

use std::path::Path;
use std::time::{Duration, Instant};

use coracle::{Client, ClientBuilder, ClientError, Config, Node, NodeBuilder, ShardId};

use super::cluster::{Cluster, Define};
use super::drive::{LEADERS_WITHIN, Target};
use super::error::HarnessError;
use super::options::RunArgs;
use super::wait::block_on;
use crate::nodes::{Cluster as Processes, Spec};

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
    ///
    /// # Errors
    /// [`HarnessError::Start`].
    pub fn in_process(args: &RunArgs, dir: &Path, app: Define<'_>) -> Result<Self, HarnessError> {
        Self::build(args, dir, None, |node| Node::for_app(node, &app(args.shards)))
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
        builder: impl Fn(Config) -> NodeBuilder,
    ) -> Result<Self, HarnessError> {
        warn_of_unused_tls(args);
        let fixed = if kind.is_some() { args.cores.into() } else { args.shards };
        let size = (args.nodes, args.cores, fixed);
        let mut cluster = Cluster::build(dir, size, builder).map_err(HarnessError::Start)?;
        if let Some(kind) = kind {
            cluster.create_shards(kind, args.shards)?;
        }
        Ok(Self::InProcess(cluster))
    }

    /// Starts one node with one shard and a small log in this process.
    #[cfg(test)]
    pub fn small(dir: &Path, machines: impl super::cluster::Machines) -> Self {
        let cluster = Cluster::start_with(dir, (1, 1, 1), |node| node.segment_mib = 16, machines);
        Self::InProcess(cluster.expect("the node starts"))
    }

    /// Starts the nodes by running this program with `subcommand`: each in its own process with
    /// `--processes`, and otherwise all in one.
    ///
    /// # Errors
    /// Fails if the nodes do not start or cannot be reached.
    pub fn children(args: &RunArgs, dir: &Path, subcommand: &[&str]) -> Result<Self, HarnessError> {
        warn_of_unused_tls(args);
        let spec = Spec::own(&subcommand.join(" "), args.nodes, args.cores, args.shards);
        let processes = Processes::start(&Spec { is_one_process: !args.processes, ..spec }, dir)?;
        let client = connect(processes.client(), LEADERS_WITHIN)?;
        Ok(Self::Children(processes, client.with_timeout(args.timeout())))
    }

    /// Connects to the cluster that `--addr` names.
    ///
    /// # Errors
    /// Fails if the TLS files are unusable, or no node answers.
    pub fn remote(args: &RunArgs) -> Result<Self, HarnessError> {
        let builder = Client::builder(&args.addr).tls(args.tls.connector()?);
        let client = connect(builder, args.timeout().min(CONNECT_WITHIN))?;
        Ok(Self::Remote(client.with_timeout(args.timeout())))
    }

    /// Returns the number of shards under load.
    pub fn shards(&self) -> u32 {
        match self {
            Self::InProcess(cluster) => cluster.shards().len() as u32,
            Self::Children(_, client) | Self::Remote(client) => client.shards(),
        }
    }

    /// Returns the id of the shard that has the zero-based `index` among those under load.
    pub fn shard(&self, index: usize) -> ShardId {
        match self {
            Self::InProcess(cluster) => cluster.shard(index),
            Self::Children(..) | Self::Remote(_) => ShardId(index as u32),
        }
    }

    /// Returns a client of the cluster.
    ///
    /// # Errors
    /// Fails if no node answers.
    pub fn client(&self) -> Result<Client, HarnessError> {
        match self {
            Self::InProcess(cluster) => connect(cluster.client(), LEADERS_WITHIN),
            Self::Children(_, client) | Self::Remote(client) => Ok(client.clone()),
        }
    }

    /// Returns true if sessions are the outermost layer of the state machine of shard 0.
    ///
    /// # Errors
    /// Fails if no node answers.
    pub fn has_sessions(&self) -> Result<bool, HarnessError> {
        let layers = answer(self.client()?.with_timeout(LEADERS_WITHIN).layers(ShardId(0)))?;
        Ok(layers.unwrap_or_default().first().is_some_and(|layer| layer.is_sessions()))
    }

    /// Returns the child processes, if the nodes run in any.
    pub fn processes(&self) -> Option<&Processes> {
        if let Self::Children(processes, _) = self { Some(processes) } else { None }
    }

    /// Stops the nodes that this program has started.
    ///
    /// # Errors
    /// Fails if a child has exited by itself, or has panicked.
    pub fn stop(self) -> Result<(), HarnessError> {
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
    if !matches!(args.tls.connector(), Ok(None)) {
        eprintln!("this run does not use TLS: the TLS options apply only with --addr");
    }
}

fn connect(builder: ClientBuilder, timeout: Duration) -> Result<Client, HarnessError> {
    answer(builder.timeout(timeout).connect())
}

/// Waits for a call of a client, which has its own timeout.
///
/// # Errors
/// The error of the call, or [`HarnessError::Interrupted`].
pub fn answer<T>(call: impl Future<Output = Result<T, ClientError>>) -> Result<T, HarnessError> {
    let answer = block_on(call, Instant::now() + Duration::from_secs(86_400));
    answer.ok_or(HarnessError::Interrupted)?.map_err(HarnessError::Connect)
}
