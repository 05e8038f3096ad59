//! [`RequestShapes`]: lets a program call a typed machine without having its Rust types.

use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use coracle_base::ShardId;
use coracle_codec::format;
use coracle_codec::format::Shape;
use coracle_codec::format::foreign::{AnyValue, Converted};
use coracle_engine::core::Consistency;
use coracle_shard::machine::versions::Refusal;

use super::{Error, Shard};
use crate::call::Call;
use crate::client::{Client, ClientError};
use crate::shards::Calls;

/// Returns true if the nodes report that `shard` runs a typed machine.
///
/// # Errors
/// [`ClientError`].
pub async fn is_typed(client: &Client, shard: ShardId) -> Result<bool, ClientError> {
    client.check(shard)?;
    let kind = client.kind_of(shard).await?;
    Ok(kind.is_some_and(|kind| kind.machine.calls == Calls::Typed))
}

/// Returns the fixed shard that has a name such as `banks/3-of-16`.
#[must_use]
pub fn find_fixed(client: &Client, name: &str) -> Option<ShardId> {
    client.kinds.app.find_fixed(name)
}

/// Decodes the reply of a typed machine.
///
/// # Errors
/// The machine's refusal, or the reason why it has no result.
pub fn result_of(reply: &[u8]) -> Result<AnyValue, Error<AnyValue>> {
    format::decode_reply(reply).map_err(ClientError::from)?.map_err(Error::Refused)
}

/// The shapes of a machine's commands and queries, by which a caller converts its values. Clones share them.
///
/// A release may change them at any time, so they are fetched again whenever a shard rejects a request.
#[derive(Clone, Debug, Default)]
pub struct RequestShapes(Arc<ArcSwap<(Shape, Shape)>>);

impl RequestShapes {
    /// Asks `shard` for its shapes.
    ///
    /// # Errors
    /// [`ClientError`], also if the shard does not run a typed machine.
    pub async fn of(shard: &Shard<Bytes>) -> Result<Self, ClientError> {
        let shapes = Self::default();
        // Any replica will do, because a shape only guides.
        shapes.fetch(&shard.client, shard.id, Consistency::Stale).await?;
        Ok(shapes)
    }

    async fn fetch(
        &self,
        client: &Client,
        shard: ShardId,
        consistency: Consistency,
    ) -> Result<(), ClientError> {
        let reply = client.query(shard, format::SHAPES_QUERY, consistency).await?;
        let Some((_, command, query)) = format::decode_shapes(&reply) else {
            return Err(ClientError::Rejected(format!(
                "shard {shard} does not run a typed machine"
            )));
        };
        self.0.store(Arc::new((command, query)));
        Ok(())
    }

    /// Returns the shape of a command.
    #[must_use]
    pub fn command(&self) -> Shape {
        self.0.load().0.clone()
    }

    /// Returns the shape of a query.
    #[must_use]
    pub fn query(&self) -> Shape {
        self.0.load().1.clone()
    }

    /// Applies `command` exactly once. With an `id`, a caller in any language can repeat it.
    pub fn write(
        &self,
        shard: &Shard<Bytes>,
        id: Option<&[u8]>,
        command: Converted,
    ) -> Call<AnyValue, Error<AnyValue>> {
        let call = match id {
            Some(id) => shard.write_with_id(id, &command.bytes),
            None => shard.write(&command.bytes),
        };
        self.decoded(shard, call, command.mistake)
    }

    /// Returns the machine's answer to `query`.
    pub fn read(&self, shard: &Shard<Bytes>, query: Converted) -> Call<AnyValue, Error<AnyValue>> {
        self.decoded(shard, shard.read(&query.bytes), query.mistake)
    }

    fn decoded(
        &self,
        shard: &Shard<Bytes>,
        call: Call<Bytes, Error>,
        mistake: Option<String>,
    ) -> Call<AnyValue, Error<AnyValue>> {
        let (shapes, client, shard) = (self.clone(), shard.client.clone(), shard.id);
        Call::new(async move {
            let result = match call.await {
                Ok(reply) => result_of(&reply),
                Err(Error::NotApplied(cause) | Error::Unknown(cause) | Error::ReplyLost(cause)) => {
                    Err(cause.into())
                }
                Err(other) => unreachable!("only the reader of a feed gets this error: {other}"),
            };
            let Err(Error::NotApplied(
                cause @ (ClientError::Rejected(_) | ClientError::Undecodable(_)),
            )) = &result
            else {
                return result;
            };
            // The caller has its error in any case, and the next rejection tries again.
            let _ = Box::pin(shapes.fetch(&client, shard, Consistency::Linearizable)).await;
            match mistake {
                Some(mistake) if is_unreadable(cause) => {
                    Err(ClientError::Undecodable(mistake).into())
                }
                _ => result,
            }
        })
    }
}

fn is_unreadable(cause: &ClientError) -> bool {
    matches!(cause, ClientError::Undecodable(_))
        || matches!(cause.refusal(), Some(Refusal::Unreadable(_)))
}
