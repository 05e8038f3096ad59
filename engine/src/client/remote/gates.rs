//! Revokes the [pass](crate::gate) of a remote client.

use std::time::Duration;

use bytes::Bytes;

use crate::client::handle::CoreHandle;
use crate::env::Env;
use crate::{QueryError, ShardId};

/// The first and the longest pause between two looks at the leader's progress.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The time after which the client has to ask again. It then waits for later entries too, so a short time
/// would never suffice on a busy shard.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Revokes the pass of `holder`. Succeeds once all proposals that it has admitted are applied or lost.
///
/// Each status is confirmed by a quorum, so no later leader has given out a gate before this call.
pub(super) async fn revoke(
    core: CoreHandle,
    env: impl Env,
    (shard, holder): (ShardId, u64),
) -> Result<Bytes, QueryError> {
    let deadline = env.now() + TIMEOUT;
    core.gate(shard, Some(holder)).await?;
    let mut status = core.shard_status(shard).await?;
    let (term, last) = (status.term, status.last);
    let mut pause = PAUSE_MIN;
    while status.term == term && status.applied < last {
        if env.now() >= deadline {
            return Err(QueryError::Overloaded("earlier proposals are not applied yet"));
        }
        env.sleep(pause).await;
        pause = PAUSE_MAX.min(2 * pause);
        status = core.shard_status(shard).await?;
    }
    Ok(Bytes::new())
}
