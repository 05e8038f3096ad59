//! Closes a shard's [gate](crate::gate) for a remote client.

use std::time::Duration;

use bytes::Bytes;

use crate::client::handle::CoreHandle;
use crate::env::Env;
use crate::{QueryError, ShardId};

/// The pause between two looks at the leader's commit index.
const COMMIT_PAUSE: Duration = Duration::from_millis(2);

/// Closes the gate. Succeeds once all proposals that have passed it, or an earlier one, are committed or lost.
///
/// Each status is confirmed by a quorum, so no later leader has given out a gate before this call.
pub(super) async fn close(
    core: CoreHandle,
    env: impl Env,
    shard: ShardId,
    patience: Duration,
) -> Result<Bytes, QueryError> {
    let deadline = env.now() + patience;
    core.gate(shard, true).await?;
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
