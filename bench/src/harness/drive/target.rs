//! [`Target`], the driver's interface to a cluster.

use bytes::Bytes;
use coracle::{NodeId, ShardId};

use crate::harness::failure::Failure;

/// A cluster that accepts one kind of request. Tests implement it with fakes.
pub trait Target {
    /// The reply to a successful request.
    type Reply;
    /// The error of a failed request.
    type Error: Into<Failure> + ToString;
    /// The future of a request in flight.
    type Answer: Future<Output = Result<Self::Reply, Self::Error>> + Unpin;

    /// Sends `payload` to `shard` through the node with the zero-based index `node`.
    fn request(&self, node: usize, shard: ShardId, payload: Bytes) -> Self::Answer;

    /// Returns the id of the shard that has the zero-based `index` among those under load.
    #[inline]
    fn shard(&self, index: usize) -> ShardId {
        ShardId(index as u32)
    }

    /// Returns the index of the node `id`.
    fn place(&self, _id: NodeId) -> Option<usize> {
        None
    }

    /// Returns the number of nodes. A target that finds the leaders itself counts as one node.
    fn nodes(&self) -> usize {
        1
    }

    /// Returns the number of commands in each request.
    fn commands(&self) -> u64 {
        1
    }

    /// Sends one empty command, to find out whether `node` leads `shard`.
    fn probe(&self, node: usize, shard: ShardId) -> Self::Answer {
        self.request(node, shard, Bytes::new())
    }
}
