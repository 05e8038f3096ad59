//! Revokes the [pass](crate::call::gate) of a remote client.

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_base::env::Env;

use crate::error::QueryError;
use crate::intake::handle::CoreHandle;
use crate::limits::{REVOCATION_PAUSE_MAX, REVOCATION_PAUSE_MIN, REVOCATION_TIMEOUT};

/// Revokes the pass of `holder`. Succeeds once all proposals that it has admitted are applied or lost.
///
/// Each status is confirmed by a quorum, so no later leader has given out a gate before this call.
pub(super) async fn revoke(
    core: CoreHandle,
    env: impl Env,
    (shard, holder): (ShardId, u64),
) -> Result<Bytes, QueryError> {
    let deadline = env.now() + REVOCATION_TIMEOUT;
    core.gate(shard, Some(holder)).await?;
    let mut status = core.shard_status(shard).await?;
    let (term, last) = (status.term, status.last);
    let mut pause = REVOCATION_PAUSE_MIN;
    while status.term == term && status.applied < last {
        if env.now() >= deadline {
            return Err(QueryError::Overloaded("earlier proposals are not applied yet"));
        }
        env.sleep(pause).await;
        pause = REVOCATION_PAUSE_MAX.min(2 * pause);
        status = core.shard_status(shard).await?;
    }
    Ok(Bytes::new())
}
