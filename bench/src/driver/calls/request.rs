//! Describes the calls that a load consists of.

use coracle::ShardId;

use crate::driver::stats::Kind;

/// The destinations and the kinds of the calls.
#[derive(Clone, Debug)]
pub struct Shape {
    /// The shards, which get calls in turn.
    pub shards: Vec<ShardId>,
    /// The number of nodes, whose ids count from 1. A client that finds the leaders is one node.
    pub nodes: usize,
    /// Commands in each call.
    pub commands: u64,
    /// The percentage of reads.
    pub read_percent: u8,
}

impl Shape {
    /// Returns the shape of single writes to `shards` through one node.
    pub fn new(shards: impl IntoIterator<Item = ShardId>) -> Self {
        Self { shards: Vec::from_iter(shards), nodes: 1, commands: 1, read_percent: 0 }
    }
}

/// A call to make.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// The node to ask, counting from 0.
    pub node: usize,
    /// The shard to call.
    pub shard: ShardId,
    /// The position of the shard in [`Shape::shards`].
    pub index: usize,
    /// Whether the call writes or reads.
    pub kind: Kind,
    /// The number of commands in the call.
    pub commands: usize,
}
