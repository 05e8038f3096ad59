//! The in-process cluster to which the benchmark sends proposals, batches and reads.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle::{
    Batch, BatchError, Committed, CommittedBatch, Config, Consistency, LocalCluster,
    LocalClusterConfig, Node, NodeHandle, NodeId, Pending, ProposeError, QueryError, Sessions,
    ShardId, StateMachine,
};
use futures_util::TryFutureExt;
use futures_util::future::MapErr;

use super::drive::{Target, block_on};
use super::machine::{Reader, Tally};

/// How long a leader may take to answer a query.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Total time allowed for reading the command counts of all shards.
const TALLIES_WITHIN: Duration = Duration::from_secs(30);
/// Delay before querying again the shards that did not report their command counts.
const TALLY_PAUSE: Duration = Duration::from_millis(10);

/// The reason that a cluster does not start.
pub type StartError = Box<dyn std::error::Error + Send + Sync>;

/// A running cluster with handles to its nodes.
pub struct Cluster {
    nodes: LocalCluster,
    handles: Vec<NodeHandle>,
    addresses: Vec<String>,
}

impl Cluster {
    /// Starts `nodes` nodes of `cores` cores on free loopback ports, with their data in `dir`.
    /// `adjust` may change the configuration of each.
    ///
    /// # Errors
    /// Fails if a node cannot start. The error suggests a remedy.
    pub fn start(
        dir: &Path,
        nodes: u16,
        cores: u16,
        shards: u32,
        adjust: impl Fn(&mut Config),
    ) -> Result<Self, StartError> {
        Self::start_with(dir, (nodes, cores, shards), adjust, |_| Box::new(Reader::default()))
    }

    /// Starts a cluster for a load from `Producer`s. Its state machines have sessions, and check
    /// the order of the commands.
    ///
    /// # Errors
    /// As [`Cluster::start`].
    pub fn start_ordered(
        dir: &Path,
        nodes: u16,
        cores: u16,
        shards: u32,
    ) -> Result<Self, StartError> {
        let machine = |_| Box::new(Sessions::new(Reader::ordered())) as Box<dyn StateMachine>;
        Self::start_with(dir, (nodes, cores, shards), |_| {}, machine)
    }

    fn start_with(
        dir: &Path,
        (nodes, cores, shards): (u16, u16, u32),
        adjust: impl Fn(&mut Config),
        machine: fn(ShardId) -> Box<dyn StateMachine>,
    ) -> Result<Self, StartError> {
        let free = LocalClusterConfig::on_free_ports(dir)?;
        let config = LocalClusterConfig { nodes, cores, shards, ..free };
        let nodes = LocalCluster::start_with(&config, |mut node| {
            adjust(&mut node);
            Node::builder(node, machine)
        })?;
        let handles = nodes.handles();
        let address =
            |member: &coracle::Member| format!("{}:{}", member.peer_host, member.peer_port);
        Ok(Self { nodes, handles, addresses: config.members().iter().map(address).collect() })
    }

    /// Returns the peer addresses of the nodes, to which clients connect.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Returns the node handles, ordered by node id.
    pub fn handles(&self) -> &[NodeHandle] {
        &self.handles
    }

    /// Reads the tally of every shard from its leader. Returns `None` if a shard does not answer in
    /// time.
    pub fn tallies(&self, shards: u32) -> Option<Vec<Tally>> {
        let deadline = Instant::now() + TALLIES_WITHIN;
        let mut tallies = vec![None; shards as usize];
        for handle in self.handles.iter().cycle() {
            let ask = |shard| handle.query(ShardId(shard), Bytes::new(), Consistency::Linearizable);
            let missing = (0..).zip(&mut tallies).filter(|(_, tally)| tally.is_none());
            let asked: Vec<_> = missing.map(|(shard, tally)| (ask(shard), tally)).collect();
            for (answer, tally) in asked {
                *tally = block_on(answer, deadline)?.ok().and_then(|bytes| Tally::decode(&bytes));
            }
            if tallies.iter().all(Option::is_some) || Instant::now() >= deadline {
                break;
            }
            std::thread::sleep(TALLY_PAUSE);
        }
        tallies.into_iter().collect()
    }

    /// Stops all nodes.
    pub fn stop(self) {
        self.nodes.stop();
    }
}

impl Target for Cluster {
    type Reply = Committed;
    type Error = ProposeError;
    type Answer = Pending<Committed, ProposeError>;

    fn request(&self, node: usize, shard: ShardId, payload: Bytes) -> Self::Answer {
        self.handles[node].propose(shard, payload)
    }

    fn place(&self, id: NodeId) -> Option<usize> {
        self.handles.iter().position(|handle| handle.id() == id)
    }

    fn nodes(&self) -> usize {
        self.handles.len()
    }
}

/// Fills a batch with `commands` copies of `payload`, one by one as an application would.
pub fn fill_batch(commands: usize, payload: &[u8]) -> Batch {
    let mut batch = Batch::with_capacity(commands, commands * payload.len());
    for _ in 0..commands {
        batch.push(payload);
    }
    batch
}

/// A `Target` that proposes batches to the cluster.
pub struct Batches<'a> {
    /// The cluster.
    pub cluster: &'a Cluster,
    /// Commands in each batch.
    pub commands: usize,
}

impl Target for Batches<'_> {
    type Reply = CommittedBatch;
    type Error = BatchError;
    type Answer = Pending<CommittedBatch, BatchError>;

    fn request(&self, node: usize, shard: ShardId, payload: Bytes) -> Self::Answer {
        self.cluster.handles[node].propose_batch(shard, fill_batch(self.commands, &payload))
    }

    fn place(&self, id: NodeId) -> Option<usize> {
        self.cluster.place(id)
    }

    fn nodes(&self) -> usize {
        self.cluster.nodes()
    }

    fn commands(&self) -> u64 {
        self.commands as u64
    }

    fn probe(&self, node: usize, shard: ShardId) -> Self::Answer {
        self.cluster.handles[node].propose_batch(shard, fill_batch(1, &[]))
    }
}

/// A `Target` that sends reads to the cluster.
pub struct Reads<'a> {
    /// The cluster.
    pub cluster: &'a Cluster,
    /// The consistency level of the reads.
    pub consistency: Consistency,
    /// For each shard, the node that serves reads in place of the requested node. If empty, the
    /// requested node serves them.
    pub instead: Vec<usize>,
}

impl Cluster {
    /// Returns, for each shard, a node that is not known to lead it. In a single-node cluster,
    /// returns that node.
    pub fn followers(&self, shards: u32) -> Vec<usize> {
        let follower = |shard| {
            let leads = |handle: &NodeHandle| {
                let leader =
                    block_on(handle.leader(ShardId(shard)), Instant::now() + ANSWER_WITHIN);
                leader.flatten() == Some(handle.id())
            };
            self.handles.iter().position(|handle| !leads(handle)).unwrap_or(0)
        };
        (0..shards).map(follower).collect()
    }
}

impl Target for Reads<'_> {
    type Reply = Bytes;
    type Error = ProposeError;
    type Answer = MapErr<Pending<Bytes, QueryError>, fn(QueryError) -> ProposeError>;

    fn request(&self, node: usize, shard: ShardId, payload: Bytes) -> Self::Answer {
        let node = self.instead.get(shard.0 as usize).copied().unwrap_or(node);
        self.cluster.handles[node].query(shard, payload, self.consistency).map_err(as_proposal)
    }

    fn place(&self, id: NodeId) -> Option<usize> {
        self.cluster.place(id)
    }

    fn nodes(&self) -> usize {
        self.cluster.nodes()
    }
}

/// Converts a read error to the equivalent proposal error.
fn as_proposal(error: QueryError) -> ProposeError {
    match error {
        QueryError::NotLeader { shard, leader } | QueryError::TooStale { shard, leader } => {
            ProposeError::NotLeader { shard, leader }
        }
        QueryError::Overloaded(what) => ProposeError::Overloaded(what),
        QueryError::Stopped { shard, reason } => {
            ProposeError::Stopped { shard, reason, in_log: false }
        }
        QueryError::ShuttingDown => ProposeError::ShuttingDown,
        QueryError::UnknownShard(shard) => ProposeError::UnknownShard(shard),
    }
}
