//! The commands, queries and replies of the catalog, and the questions to single nodes. All are CBOR,
//! and the names of their fields and variants are part of the stored format.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use coracle_base::{NodeId, ShardId};
use coracle_shard::directory::{Definition, Founder};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::shards::{KindReport, ShardInfo, ShardSpec};

pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    let mut out = Vec::new();
    ciborium::into_writer(message, &mut out).expect("a vector accepts any message");
    out.into()
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    ciborium::from_reader(bytes).ok()
}

/// The stored form of a [`Definition`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) kind: String,
    pub(crate) parameters: Vec<u8>,
    pub(crate) replicas: Option<usize>,
    /// The node and the process of each founder.
    pub(crate) founders: Vec<(u64, Option<u128>)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<u32>,
}

impl Plan {
    pub(crate) fn new(spec: &ShardSpec, founders: Vec<(u64, Option<u128>)>) -> Self {
        let (kind, parameters) = (spec.kind.clone(), spec.parameters.to_vec());
        Self { kind, parameters, replicas: spec.replicas, founders, version: None }
    }

    /// Returns true if the founders wait for the state from a backup.
    pub(crate) fn is_restored(&self) -> bool {
        self.founders.iter().any(|(_, instance)| instance.is_some_and(Founder::is_ticket))
    }

    pub(crate) fn spec(&self) -> ShardSpec {
        let (kind, parameters) = (self.kind.clone(), self.parameters.clone().into());
        ShardSpec { kind, parameters, replicas: self.replicas }
    }
}

impl From<&Definition> for Plan {
    fn from(definition: &Definition) -> Self {
        Self {
            kind: definition.kind.clone(),
            parameters: definition.parameters.to_vec(),
            replicas: definition.replicas,
            founders: definition.founders.iter().map(|it| (it.node.0, it.instance)).collect(),
            version: definition.version,
        }
    }
}

impl From<Plan> for Definition {
    fn from(Plan { kind, parameters, replicas, founders, version }: Plan) -> Self {
        let founder = |(node, instance)| Founder::new(NodeId(node), instance);
        let mut definition = Self::default();
        (definition.kind, definition.parameters) = (kind, parameters.into());
        (definition.replicas, definition.version) = (replicas, version);
        definition.founders = founders.into_iter().map(founder).collect();
        definition
    }
}

/// A shard in the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) id: u32,
    pub(crate) name: String,
    pub(crate) is_ready: bool,
    pub(crate) plan: Plan,
}

impl From<Record> for ShardInfo {
    fn from(Record { id, name, plan, .. }: Record) -> Self {
        Self { id: ShardId(id), name, spec: plan.spec() }
    }
}

/// A change of the catalog. Each may be applied more than once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Starts to accept shards, because the catalog itself has enough replicas.
    Open,
    /// Adds an unfinished shard, unless the name is in use. Returns the shard of that name.
    Create { name: String, plan: Plan },
    /// Makes a shard ready. Returns it if it exists.
    Activate(u32),
    /// Removes a shard unless it is ready. Returns it if it remains.
    Abandon(u32),
    /// Removes a shard.
    Delete(u32),
    /// Adds a shard of an earlier cluster, or skips the ids below this one. The id must be unused.
    Adopt { id: u32, shard: Option<(String, Plan)> },
    /// Removes a shard whose outbox was closed after this many `Cancel`s, unless there have been more. This
    /// and the next command need peer protocol 9, as a closed outbox does.
    DeleteClosed { id: u32, cancellations: u64 },
    /// Voids each `DeleteClosed` that is on its way, for any shard. Returns this shard if it exists.
    Cancel(u32),
}

/// A query of the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Query {
    /// Returns the shard of this name, even if it is unfinished.
    Find(String),
    /// Returns the first ready shards whose names follow this one.
    ListAfter(String),
    /// Returns the shards with these ids, up to a page.
    Identify(Vec<u32>),
    /// Returns the oldest unfinished shards.
    Unfinished,
    /// Returns the changes that a directory lacks, given its next id and its number of shards.
    Changes { next: u32, count: usize },
    /// Like `ListAfter`, for the names that start with one of the prefixes. Only a node's own guard
    /// sends this and the next query, so they never reach an older release.
    ListWithin { after: String, prefixes: Vec<String> },
    /// Like `Changes` for a directory that is up to date, except that it tells nothing about shards.
    HasReached(u32),
    /// Returns the next shards from this id on, even unfinished ones. With prefixes, it leaves out the names
    /// that start with none.
    ListSince { from: u32, prefixes: Vec<String> },
    /// Returns those of the `ids` that may belong to deleted shards of this kind. With prefixes, it leaves
    /// out those whose names are known to start with none. Coracle 0.4 replies `Invalid`.
    DeletedOfKind { ids: Range<u32>, kind: String, prefixes: Vec<String> },
}

/// The reply to a [`Command`] or a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    Shard(Option<Record>),
    Shards(Vec<Record>),
    Ids(Vec<u32>),
    /// Some shards, the id at which to go on, and whether there are more already.
    Since(Vec<Record>, u32, bool),
    Changes {
        page: Page,
        /// If present, the directory's other shards are deleted too.
        remaining: Option<Vec<u32>>,
        has_more: bool,
    },
    /// A `DeleteClosed` is void, because there have been this many `Cancel`s.
    Cancelled(u64),
    /// The catalog is not open, or knows less than the directory that asks.
    Closed,
    /// The catalog has reached its limit.
    Full,
    /// The request is malformed, or from a later version.
    Invalid,
}

/// The stored form of an [`Update`](coracle_shard::directory::Update). See `page.rs`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Page {
    pub(super) next: u32,
    pub(super) plans: Vec<Plan>,
    /// The id of each new shard, and the position of its plan.
    pub(super) created: Vec<(u32, usize)>,
    pub(super) deleted: Vec<u32>,
}

/// A question to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Question {
    /// Returns a [`NodeReport`].
    Describe,
    /// Returns a [`ReplicaReport`] at once.
    Inspect(u32),
    /// Like `Inspect`, once the node has learned of the shard and its election is over.
    AwaitLeader(u32),
    /// Like `Inspect`, once the node has learned that the shard is deleted.
    AwaitDeletion(u32),
    /// Returns the description of the types that a kind has in `version`, or nothing. The kind is
    /// given by the digest of its name. A node that may yet find one gives no answer. It needs peer
    /// protocol 9.
    Types { kind: u64, version: u32 },
}

/// A node's report of its own state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeReport {
    pub(crate) instance: u128,
    pub(crate) zone: Option<String>,
    pub(crate) kinds: Vec<String>,
    /// Whether its role in the balancer lets it get replicas.
    pub(crate) is_active: bool,
    pub(crate) has_room: bool,
    /// The cluster's replication factor.
    pub(crate) replicas: Option<usize>,
    /// Whether it knows that the catalog accepts shards.
    pub(crate) is_open: bool,
    /// The member that it would allow to begin the catalog. `None` if one may exist.
    pub(crate) founder: Option<u64>,
    /// The highest machine version that it knows a shard of each kind to have reached. A node of
    /// Coracle 0.4 omits it until it has learned its cluster's floor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) versions: Option<BTreeMap<String, u32>>,
}

/// A node's report on its replica of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReplicaReport {
    Absent,
    Deleted,
    Failed(String),
    /// The node has rejected the question. A client makes this from the response.
    #[serde(skip)]
    Rejected(String),
    Running {
        /// An encoded [`LayerMap`](coracle_shard::machine::layers::LayerMap).
        layers: Vec<u8>,
        is_established: bool,
        /// `None` for the catalog, and from a node without an `App`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        kind: Option<KindReport>,
    },
}
