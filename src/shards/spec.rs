//! The settings of a shard that is created at run time, and their limits.

use std::fmt;

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_base::limits::VOTERS_MAX;
use coracle_engine::limits::{SHARD_NAME_BYTES_MAX, SHARD_PARAMETER_BYTES_MAX};

/// The settings of a shard, for [`Client::create`](crate::Client::create). They never
/// change.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct ShardSpec {
    /// The name of the [kind](crate::Kind) of its state machine.
    pub kind: String,
    /// The parameters that the kind receives.
    pub parameters: Bytes,
    /// The replication factor, unless the shard follows that of the cluster.
    pub replicas: Option<usize>,
}

impl ShardSpec {
    /// Describes a shard of a registered kind, without parameters. It follows the replication factor
    /// of the [balancer](crate::placement). If that has none, the shard gets three replicas, or one
    /// on each node of a smaller cluster.
    pub fn new(kind: impl Into<String>) -> Self {
        Self { kind: kind.into(), parameters: Bytes::new(), replicas: None }
    }

    /// Sets the parameters, of up to [`SHARD_PARAMETER_BYTES_MAX`] bytes.
    pub fn parameters(mut self, parameters: impl Into<Bytes>) -> Self {
        self.parameters = parameters.into();
        self
    }

    /// Sets the replication factor, from 1 to 9.
    pub fn replicas(mut self, replicas: usize) -> Self {
        self.replicas = Some(replicas);
        self
    }

    /// Returns a message if a limit is exceeded.
    pub(crate) fn check(&self) -> Result<(), String> {
        check_name("kind", &self.kind)?;
        if let bytes @ 1.. = self.parameters.len().saturating_sub(SHARD_PARAMETER_BYTES_MAX) {
            return Err(format!(
                "the parameters of a shard are limited to {SHARD_PARAMETER_BYTES_MAX} bytes, and \
                 these have {bytes} more"
            ));
        }
        match self.replicas {
            None | Some(1..=VOTERS_MAX) => Ok(()),
            Some(replicas) => {
                Err(format!("a shard has 1 to {VOTERS_MAX} replicas, not {replicas}"))
            }
        }
    }
}

impl From<&str> for ShardSpec {
    fn from(kind: &str) -> Self {
        Self::new(kind)
    }
}

impl fmt::Display for ShardSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kind {:?}, parameters \"{}\" and ", self.kind, self.parameters.escape_ascii())?;
        match self.replicas {
            Some(replicas) => write!(f, "replication factor {replicas}"),
            None => write!(f, "the cluster's replication factor"),
        }
    }
}

/// A shard that was created at run time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardInfo {
    /// The id, which no other shard of the cluster will ever have.
    pub id: ShardId,
    /// The name.
    pub name: String,
    /// The settings.
    pub spec: ShardSpec,
}

/// Returns a message unless `name` is valid as the name of a `what`.
pub(crate) fn check_name(what: &str, name: &str) -> Result<(), String> {
    let bytes = name.len();
    if !(1..=SHARD_NAME_BYTES_MAX).contains(&bytes) {
        return Err(format!(
            "the name of a {what} has 1 to {SHARD_NAME_BYTES_MAX} bytes, not {bytes}"
        ));
    }
    match name.chars().find(|c| c.is_control()) {
        Some(control) => Err(format!("the name of a {what} cannot contain {control:?}: {name:?}")),
        None => Ok(()),
    }
}
