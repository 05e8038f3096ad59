//! Revokes the [pass](crate::gate) of a remote client.

use std::time::Duration;

use bytes::Bytes;

use crate::client::handle::CoreHandle;
use crate::env::Env;
use crate::{QueryError, ShardId};

/// The pause between two looks at the leader's commit index.
const COMMIT_PAUSE: Duration = Duration::from_millis(2);

/// Revokes the pass of `holder`. Succeeds once all proposals that it has admitted are committed or lost.
///
/// Each status is confirmed by a quorum, so no later leader has given out a gate before this call.
pub(super) async fn revoke(
    core: CoreHandle,
    env: impl Env,
    (shard, holder): (ShardId, u64),
    timeout: Duration,
) -> Result<Bytes, QueryError> {
    let deadline = env.now() + timeout;
    core.gate(shard, Some(holder)).await?;
    let mut status = core.shard_status(shard).await?;
    let (term, last) = (status.term, status.last);
    while status.term == term && status.commit < last {
        if env.now() >= deadline {
            return Err(QueryError::Overloaded("earlier proposals are not committed yet"));
        }
        env.sleep(COMMIT_PAUSE).await;
        status = core.shard_status(shard).await?;
    }
    Ok(Bytes::new())
}
