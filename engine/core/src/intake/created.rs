//! A core's reports on the shards that are created at run time.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_base::{NodeId, opaque_debug};
use coracle_shard::machine::layers::Layer;
use futures_util::future::LocalBoxFuture;

use crate::placement::{NodeRole, Settings};

/// The reason with which requests fail while a replica that has left its shard is dropped.
pub const REMOVED: &str = "it was removed from its shard";

/// The state of a node's replica of a shard that is not fixed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Presence {
    /// The node has no replica, or is still opening it.
    Absent,
    /// The shard was deleted.
    Deleted,
    /// The replica does not run, for this reason.
    Failed(String),
    /// The replica runs.
    Running {
        /// The layers of its state machine, outermost first.
        layers: Vec<Layer>,
        /// The leader, if the replica knows one.
        leader: Option<NodeId>,
        /// Whether an entry is known to be committed, so that a majority has stored the shard.
        is_established: bool,
    },
}

/// Whether and where a core can take new shards.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Capacity {
    /// The [process](crate::core::CoreConfig::instance) of the core.
    pub instance: u128,
    /// See [`Node::has_room`](crate::placement::Node::has_room).
    pub has_room: bool,
    /// Whether the core has a replica of the catalog or of a created shard.
    pub has_created: bool,
    /// The number of shards that are not fixed and belong to the core, with or without a replica on
    /// this node.
    pub created_shards: u32,
    /// The balancer's settings and this node's role, if the balancer runs on the core.
    pub balancer: Option<(Settings, NodeRole)>,
    /// The highest machine version that the core's shards of each kind are known to have reached.
    pub versions: BTreeMap<String, u32>,
    /// The newest peer protocol version that all nodes support, if any is known.
    pub protocol: Option<u8>,
}

/// Answers [`Request::Catalog`](crate::transport::wire::client::Request::Catalog). The reply
/// is `None` if the node is too busy.
pub(crate) struct CatalogPort(pub(crate) Box<dyn Fn(Bytes) -> CatalogReply>);

type CatalogReply = LocalBoxFuture<'static, Option<Bytes>>;

opaque_debug!("CatalogPort" for CatalogPort);
