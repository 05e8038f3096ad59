//! The steps of `delete_range`. Like any other write, the call is not cancelled when it is dropped.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Buf;
use coracle_base::ShardId;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::calls::{CallError, Target, call, control, in_turns};
use super::codec::{self, Control};
use super::error::Error;
use super::keys::KeyRange;
use crate::call::Call;
use crate::client::{Client, ClientError, RangeRemoval};

/// Starts to remove `range`. The result is the number of keys.
pub(super) fn start<E: CallError>(target: &Target<'_>, range: KeyRange) -> Call<u64, E> {
    let shards = target.placement.shards_of(target.client, &range);
    let (own_shards, own_range) = (shards.clone(), range.clone());
    let covers =
        move |shard: ShardId, key: &[u8]| own_shards.contains(&shard.0) && own_range.contains(key);
    let removal = Arc::new(target.client.begin_range_removal(Box::new(covers)));
    let shared = removal.clone();
    let counts = in_turns(shards, move |shard| remove_from(shared.clone(), shard, range.clone()));
    let steps = async move { Ok(counts.await?.iter().sum()) };
    call(Removing { steps: Some(Box::pin(steps)), removal })
}

/// Tells the unfinished removals of `client` about the keys of `command`, before it is sent.
#[inline]
pub(super) fn note_write(client: &Client, shard: ShardId, command: &[u8]) {
    if !client.has_range_removals() {
        return;
    }
    // The command comes from a `WriteBatch`, so it is valid.
    let Ok(operations) = codec::operations(command) else { return };
    for operation in operations.map_while(Result::ok) {
        client.overtake_range_removals(shard, operation.key);
    }
}

/// Starts to remove `range` from one shard, entry by entry.
fn remove_from(removal: Arc<RangeRemoval>, shard: u32, range: KeyRange) -> Call<u64, Error> {
    let send = move |from: &[u8]| {
        let rest = Control::DeleteRange(range.clone().at_or_after(from));
        removal.step(|client| control(client, shard, &rest)).ok_or_else(overtaken)
    };
    let (mut next, mut count) = (Some(send(&[])), 0);
    call(async move {
        while let Some(reply) = next {
            let mut reply = reply?.await?;
            count += reply.try_get_u64_le().map_err(|_| Error::UnknownReply)?;
            let key = codec::fields(&reply).next().transpose().map_err(|_| Error::UnknownReply)?;
            next = key.map(&send);
        }
        Ok(count)
    })
}

fn overtaken() -> Error {
    let reason = "its client has written into the range since: await the call before such a write";
    ClientError::Rejected(reason.to_owned()).into()
}

/// Passes its remaining steps to the client's thread when it is dropped.
struct Removing {
    /// `None` once they are finished.
    steps: Option<BoxFuture<'static, Result<u64, Error>>>,
    removal: Arc<RangeRemoval>,
}

impl Future for Removing {
    type Output = Result<u64, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let steps = self.steps.as_mut().expect("a finished call is not polled again");
        let result = ready!(steps.poll_unpin(cx));
        self.steps = None;
        Poll::Ready(result)
    }
}

impl Drop for Removing {
    fn drop(&mut self) {
        let Some(steps) = self.steps.take() else { return };
        self.removal.finish_alone(async move {
            if let Err(error) = steps.await {
                coracle_wal::log_warn!(
                    "a `delete_range` that was not awaited has left keys: {error}"
                );
            }
        });
    }
}
