//! [`NewCluster`]: the target of a restore, its identity and its placement.

use std::path::PathBuf;

use coracle_base::limits::VOTERS_MAX;
use coracle_base::{HistoryId, NodeId, new_history};
use coracle_engine::identity::ClusterUuid;
use coracle_engine::limits::MEMBERS_MAX;

use super::BackupError;
use super::format::{Manifest, State};
use super::take::unix_ms;
use crate::catalog::messages::encode;
use crate::limits::{CORES_MAX, DEFAULT_REPLICAS};

/// The cluster that [`Backups::restore`](super::Backups::restore) creates.
#[derive(Clone, Debug)]
#[must_use]
pub struct NewCluster {
    pub(crate) dir: PathBuf,
    nodes: u16,
    pub(crate) cores: u16,
    pub(crate) only: Option<NodeId>,
    uuid: Option<ClusterUuid>,
}

impl NewCluster {
    /// Describes a cluster with the node ids 1 to `nodes`. Their data directories become `node-1`,
    /// `node-2` and so on in `dir`, which must be new or empty.
    pub fn new(dir: impl Into<PathBuf>, nodes: u16) -> Self {
        Self { dir: dir.into(), nodes, cores: 1, only: None, uuid: None }
    }

    /// Sets the number of cores per node. The default is 1. A node that starts with another number
    /// copies its data once more.
    pub fn cores(mut self, cores: u16) -> Self {
        self.cores = cores;
        self
    }

    /// Writes only the directory of `node`, so that each host can restore its own. Pass `None` for
    /// node 1, and the UUID that its restore returned for all others.
    ///
    /// Never use this to replace a node that has run: it would have forgotten its votes.
    pub fn only(mut self, node: NodeId, cluster: Option<ClusterUuid>) -> Self {
        (self.only, self.uuid) = (Some(node), cluster);
        self
    }

    /// Checks the settings, and returns the identity of the cluster.
    ///
    /// The UUID starts with the time, from which all nodes derive the same history. It ends with a
    /// checksum of the inputs, so that nodes with different data cannot form one cluster.
    pub(crate) fn identity(&self, manifest: &Manifest) -> Result<ClusterUuid, BackupError> {
        let cores_max = match manifest.cluster.fixed_shards {
            0 => CORES_MAX.into(),
            fixed => fixed.min(CORES_MAX.into()),
        };
        let inputs = crc32fast::hash(&encode(&(manifest, self.nodes)));
        Err(BackupError::Refused(match (self.only, self.uuid) {
            _ if !(1..=MEMBERS_MAX).contains(&self.nodes.into()) => {
                format!("a cluster has 1 to {MEMBERS_MAX} nodes, not {}", self.nodes)
            }
            _ if !(1..=cores_max).contains(&self.cores.into()) => {
                format!("a node of this cluster has 1 to {cores_max} cores, not {}", self.cores)
            }
            (Some(node), _) if self.written().next().is_none() => {
                format!("the new cluster has the nodes 1 to {}, and no node {node}", self.nodes)
            }
            (None | Some(NodeId(1)), None) => {
                let random = fastrand::u128(..1 << 48) << 32;
                let bits = u128::from(unix_ms()) << 80 | random | u128::from(inputs);
                return Ok(ClusterUuid::from_random(bits));
            }
            (_, Some(uuid)) if uuid.to_bits() as u32 == inputs => return Ok(uuid),
            _ => "this node needs the cluster UUID from the restore of node 1, with the same \
                  backup and the same number of nodes"
                .to_owned(),
        }))
    }

    /// Returns the history that the shards of the cluster with this identity begin.
    pub(crate) fn history(identity: ClusterUuid) -> HistoryId {
        let bits = identity.to_bits();
        new_history((bits >> 80) as u64, (bits >> 32) as u64)
    }

    /// Returns a random number of further shard ids that the cluster with this identity skips. A restore cannot
    /// know which ids an earlier restore of the same backup has given out.
    pub(crate) fn id_offset(identity: ClusterUuid) -> u32 {
        (identity.to_bits() >> 32) as u32 % (1 << 24)
    }

    /// Returns the nodes whose directories are written.
    pub(crate) fn written(&self) -> impl Iterator<Item = NodeId> {
        (1..=self.nodes.into()).map(NodeId).filter(|node| self.only.is_none_or(|it| it == *node))
    }

    /// Returns up to `count` consecutive nodes, starting with the `nth` of the ring.
    pub(crate) fn ring(&self, nth: usize, count: usize) -> Vec<NodeId> {
        let nodes = usize::from(self.nodes);
        (nth..nth + count.min(nodes)).map(|at| NodeId((at % nodes) as u64 + 1)).collect()
    }

    /// Returns the voters of the `nth` shard. As in any new cluster, a fixed shard is on all nodes.
    pub(crate) fn voters(&self, nth: usize, state: &State) -> Vec<NodeId> {
        match &state.created {
            Some(created) => self.ring(nth, created.replicas.unwrap_or(DEFAULT_REPLICAS)),
            None => self.ring(0, VOTERS_MAX),
        }
    }
}
