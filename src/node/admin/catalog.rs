//! The admin request for the shards that are [created at run time](crate::shards).
//!
//! ```text
//! {"protocol":1,"request":{"catalog":{"create":{"name":"orders","kind":"topic"}}}}
//! {"ok":{"catalog":[{"id":1000001,"name":"orders","kind":"topic","parameters":[],"replicas":null}]}}
//! ```

use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::answer::{Administered, not_yet, refused, within};
use super::protocol::{Failure, FailureKind};
use crate::client::ClientError;
use crate::limits::CATALOG_PAGE_SHARDS;
use crate::shards::{ShardInfo, ShardSpec};

/// A request, whose answer is a list of the shards that it has found, created or deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CatalogRequest {
    /// Lists the next shards whose names come after this one. The answer is empty at the end.
    ListAfter(String),
    /// Looks up the shard of this name.
    Find(String),
    /// Creates a shard. Its id is ignored.
    Create(NamedShard),
    /// Deletes the shard of this name and all its data.
    Delete(String),
    /// Looks up the first [`LOOKUP_SHARDS_MAX`](super::limits::LOOKUP_SHARDS_MAX) of these ids. It
    /// needs one replica of the catalog, and may miss the latest changes.
    Identify(Vec<u32>),
    /// Like `Delete`, even if the shard has messages to send.
    ForceDelete(String),
}

/// A shard that is created at run time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NamedShard {
    /// The id.
    pub id: u32,
    /// The name.
    pub name: String,
    /// The kind of its state machine.
    pub kind: String,
    /// The parameters of the kind.
    pub parameters: Vec<u8>,
    /// The replication factor, unless the shard follows that of the cluster.
    pub replicas: Option<usize>,
}

impl From<ShardInfo> for NamedShard {
    fn from(ShardInfo { id, name, spec }: ShardInfo) -> Self {
        let ShardSpec { kind, parameters, replicas } = spec;
        Self { id: id.0, name, kind, parameters: parameters.into(), replicas }
    }
}

impl Administered {
    pub(super) fn use_catalog(
        &self,
        request: CatalogRequest,
        deadline: Instant,
    ) -> Result<Vec<NamedShard>, Failure> {
        // Leave time to report why the client has given up.
        let timeout = deadline.saturating_duration_since(Instant::now()) * 3 / 4;
        let shards = within(deadline, async {
            let client = self.handle.client().timeout(timeout).connect().await?;
            Ok(match request {
                CatalogRequest::ListAfter(name) => {
                    client.list_shards_after(name, CATALOG_PAGE_SHARDS).await?
                }
                CatalogRequest::Find(name) => Vec::from_iter(client.find_shard(name).await?),
                CatalogRequest::Identify(ids) => client.identify_shards(ids).await?,
                CatalogRequest::Create(NamedShard { name, kind, parameters, replicas, .. }) => {
                    let spec = ShardSpec { kind, parameters: parameters.into(), replicas };
                    let id = client.ensure_shard(name.clone(), spec.clone()).await?;
                    vec![ShardInfo { id, name, spec }]
                }
                CatalogRequest::ForceDelete(name) => {
                    let found = client.find_shard(&name).await?;
                    client.force_delete_shard(name).await?;
                    Vec::from_iter(found)
                }
                CatalogRequest::Delete(name) => {
                    let found = client.find_shard(&name).await?;
                    client.delete_shard(name).await?;
                    Vec::from_iter(found)
                }
            })
        })?;
        match shards {
            Ok(shards) => Ok(shards.into_iter().map(NamedShard::from).collect()),
            Err(error @ ClientError::OutcomeUnknown(_)) => {
                Err(Failure::new(FailureKind::Unknown, error.to_string()))
            }
            Err(error) if error.is_retryable() => Err(not_yet(error)),
            Err(error) => Err(refused(error)),
        }
    }
}
