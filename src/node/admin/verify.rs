//! The admin request that [compares the replicas](crate::digests) of shards. Any node answers it.
//!
//! ```text
//! {"protocol":1,"request":{"verify":[0,1]}}
//! {"ok":{"verify":[{"shard":0,"verdict":"different","index":57,"equal":[1,2],"odd":[3],...},...]}}
//! ```

use std::time::Instant;

use coracle_base::{NodeId, ShardId, join_all};
use coracle_shard::machine::digests::Verification;
use serde::{Deserialize, Serialize};

use super::answer::{Administered, not_yet, refused, within};
use super::limits::VERIFY_SHARDS_MAX;
use super::protocol::Failure;
use crate::client::ClientError;

/// The result for one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Comparison {
    /// The shard.
    pub shard: u32,
    /// The summary of the other fields.
    pub verdict: Verdict,
    /// The log index at which the states were compared, if they were.
    pub index: Option<u64>,
    /// See [`Verification::equal`].
    pub equal: Vec<u64>,
    /// See [`Verification::odd`].
    pub odd: Vec<u64>,
    /// See [`Verification::missing`].
    pub missing: Vec<u64>,
    /// Why no states were compared.
    pub error: Option<String>,
}

/// The summary of a [`Comparison`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Verdict {
    /// All members have the same state.
    Equal,
    /// Some members have different states.
    Different,
    /// Some members were not compared, and the others have the same state.
    Incomplete,
    /// The state machine provides no digest.
    NoDigest,
    /// The comparison could not be made.
    #[default]
    #[serde(other)]
    Failed,
}

impl Comparison {
    /// Creates the result for a shard that could not be compared.
    #[must_use]
    pub fn failed(shard: u32, error: String) -> Self {
        Self { shard, error: Some(error), ..Self::default() }
    }

    fn new(shard: u32, outcome: Result<Verification, ClientError>) -> Self {
        let result = match outcome {
            Ok(result) => result,
            Err(ClientError::Rejected(error)) => {
                return Self { verdict: Verdict::NoDigest, ..Self::failed(shard, error) };
            }
            Err(ClientError::Unavailable(error)) => return Self::failed(shard, error),
            Err(error) => return Self::failed(shard, error.to_string()),
        };
        let verdict = match (&result.odd[..], &result.missing[..]) {
            ([], []) => Verdict::Equal,
            ([], _) => Verdict::Incomplete,
            _ => Verdict::Different,
        };
        let ids = |nodes: Vec<NodeId>| nodes.into_iter().map(|node| node.0).collect();
        let [equal, odd, missing] = [result.equal, result.odd, result.missing].map(ids);
        Self { shard, verdict, index: Some(result.index.0), equal, odd, missing, error: None }
    }
}

impl Administered {
    /// Compares all `shards` at once.
    pub(super) fn verify(
        &self,
        shards: &[u32],
        deadline: Instant,
    ) -> Result<Vec<Comparison>, Failure> {
        if shards.len() > usize::from(VERIFY_SHARDS_MAX) {
            return Err(refused(format!("more than {VERIFY_SHARDS_MAX} shards at once")));
        }
        // Leave time to report why the client has given up.
        let timeout = deadline.saturating_duration_since(Instant::now()) * 9 / 10;
        let client = within(deadline, self.handle.client().timeout(timeout).connect())?;
        let client = client.map_err(not_yet)?;
        let compare = async |shard| Comparison::new(shard, client.verify(ShardId(shard)).await);
        within(deadline, join_all(shards.iter().map(|shard| compare(*shard))))
    }
}
