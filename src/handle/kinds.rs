//! The writes and reads of typed machines, machines on bytes, and logs.

use std::convert::Infallible;

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_codec::format;
use coracle_engine::core::Consistency;
use coracle_shard::machine::layers::Layer;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::rollout::Sent;
use super::{Error, Shard};
use crate::call::{Call, Request};
use crate::client::{Client, ClientError, Producer, layers_of};
use crate::logs::{Log, Pure};
use crate::shards::{Calls, Signature};
use crate::typed::machine::{Emits, Machine};

/// The types that a [`Shard`] can have.
#[diagnostic::on_unimplemented(note = "a shard is a `Machine`, `Store`, `Log` or `Bytes`")]
pub trait Protocol: 'static {
    /// The content of [`Error::Refused`].
    type Refusal: 'static;

    /// The version of the machine that the types of the requests belong to.
    const REQUEST_VERSION: u32 = 1;

    /// Returns the machine that these calls are for, or `None` if any will do.
    fn signature() -> Option<Signature> {
        None
    }

    /// Finds out whether a `shard` with an unknown signature understands these calls, without changing
    /// it.
    fn fits(client: &Client, shard: ShardId) -> Call<bool, ClientError>;
}

/// The types of a [`Shard`] that can be followed.
#[diagnostic::on_unimplemented(note = "implement `Emits` for the machine")]
pub trait HasEvents: Protocol {
    /// The content of an [`Event`](super::Event).
    type Value: Send + 'static;

    /// Decodes an event.
    fn decode(event: Bytes) -> Result<Self::Value, String>;
}

impl<M: Machine> Protocol for M {
    type Refusal = M::Error;

    const REQUEST_VERSION: u32 = M::VERSION;

    fn signature() -> Option<Signature> {
        Some(Signature::typed::<M>(M::IDENTITY))
    }

    fn fits(client: &Client, shard: ShardId) -> Call<bool, ClientError> {
        Call::request(Request::Read(client.query(shard, "", Consistency::Stale)), |reply| {
            Ok(matches!(
                format::decode_reply::<(), ()>(reply?),
                Err(format::NoResult::Undecodable(_))
            ))
        })
    }
}

impl<M: Emits> HasEvents for M {
    type Value = M::Event;

    fn decode(event: Bytes) -> Result<M::Event, String> {
        format::decode_event(&event)
    }
}

impl<M: Machine> Shard<M> {
    /// Applies `command` exactly once, and returns the machine's reply.
    pub fn write(&self, command: &M::Command) -> Call<M::Reply, Error<M::Error>> {
        let request = format::with_request(command, |bytes| {
            self.fit::<M::Command>(Sent::Command, bytes);
            self.start_write(bytes)
        });
        Call::request(
            request.unwrap_or_else(|error| Request::failed(error.into())),
            decode_typed::<M>,
        )
    }

    /// Returns the machine's answer to `query`.
    pub fn read(&self, query: &M::Query) -> Call<M::Reply, Error<M::Error>> {
        let request = format::with_request(query, |bytes| {
            self.fit::<M::Query>(Sent::Query, bytes);
            self.start_read(bytes)
        });
        Call::request(
            request.unwrap_or_else(|error| Request::failed(error.into())),
            decode_typed::<M>,
        )
    }

    #[inline]
    pub(super) fn fit<T: Serialize + DeserializeOwned>(&self, sent: Sent, bytes: &mut Vec<u8>) {
        if M::VERSION > 1
            && let Some(rollout) = &self.rollout
        {
            rollout.fit::<T>(&self.client, sent, bytes);
        }
    }
}

pub(super) fn decode_typed<M: Machine>(
    reply: Result<&[u8], ClientError>,
) -> Result<M::Reply, Error<M::Error>> {
    let result = format::decode_reply(reply?).map_err(ClientError::from)?;
    result.map_err(Error::Refused)
}

impl Protocol for Bytes {
    type Refusal = Infallible;

    fn fits(_: &Client, _: ShardId) -> Call<bool, ClientError> {
        Call::new(async { Ok(true) })
    }
}

impl HasEvents for Bytes {
    type Value = Self;

    fn decode(event: Self) -> Result<Self, String> {
        Ok(event)
    }
}

impl Shard<Bytes> {
    /// Applies `command` exactly once, and returns the machine's reply.
    pub fn write(&self, command: impl AsRef<[u8]>) -> Call<Bytes, Error> {
        Call::request(self.start_write(command.as_ref()), |it| Ok(Bytes::copy_from_slice(it?)))
    }

    /// Returns the machine's answer to `query`.
    pub fn read(&self, query: impl AsRef<[u8]>) -> Call<Bytes, Error> {
        Call::request(self.start_read(query.as_ref()), |it| Ok(Bytes::copy_from_slice(it?)))
    }

    /// Creates a [`Producer`], which writes faster because it drops the replies.
    #[must_use]
    pub fn producer(&self) -> Producer {
        self.client.open_producer(self.id)
    }
}

impl Protocol for Log {
    type Refusal = Infallible;

    fn signature() -> Option<Signature> {
        Some(Calls::Log.into())
    }

    fn fits(client: &Client, shard: ShardId) -> Call<bool, ClientError> {
        let layers = layers_of(client, shard);
        Call::new(async move { Ok(layers.await?.is_some_and(|it| it.contains(&Layer::Log))) })
    }
}

impl HasEvents for Log {
    type Value = Bytes;

    fn decode(record: Bytes) -> Result<Bytes, String> {
        Ok(record)
    }
}

impl Shard<Log> {
    /// Appends `record` exactly once, and returns its [number](super::Event::number).
    pub fn write(&self, record: impl AsRef<[u8]>) -> Call<u64, Error> {
        const LOST: &str = "the record was retried, and the session did not keep its number";
        let write = self.client.call_once(self.client.call(self.id, record.as_ref()));
        Call::indexed(write, |answer, entry| {
            let lost = || ClientError::UnreadableReply(LOST.to_owned());
            Ok(Pure::index_of(&answer?, entry).ok_or_else(lost)?.0)
        })
    }

    /// Creates a [`Producer`], which appends faster. [`Producer::index_of`] returns the numbers.
    #[must_use]
    pub fn producer(&self) -> Producer {
        self.client.open_producer(self.id)
    }
}
