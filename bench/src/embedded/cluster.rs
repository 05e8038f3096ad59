//! Starts an in-process cluster with the state machine of the benchmarks, and reads from it.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle::{
    Config, Consistency, NodeHandle, NodeId, Pending, ProposeError, QueryError, ShardId,
};
use futures_util::TryFutureExt;
use futures_util::future::MapErr;

use super::machine;
use crate::harness::cluster::Cluster;
use crate::harness::drive::Target;
use crate::harness::error::HarnessError;
use crate::harness::wait::block_on;

/// How long a leader may take to answer a query.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

impl Cluster {
    /// Like [`Cluster::start_with`], with the state machine of the benchmarks.
    ///
    /// # Errors
    /// Fails if a node cannot start. The error suggests a remedy.
    pub fn start(
        dir: &Path,
        nodes: u16,
        cores: u16,
        shards: u32,
        adjust: impl Fn(&mut Config),
    ) -> Result<Self, HarnessError> {
        Self::start_with(dir, (nodes, cores, shards), adjust, machine::plain)
            .map_err(HarnessError::Start)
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
            self.handles().iter().position(|handle| !leads(handle)).unwrap_or(0)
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
        self.cluster.handles()[node].query(shard, payload, self.consistency).map_err(as_proposal)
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
