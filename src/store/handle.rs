//! The calls of a [`Shard`] that is a [`Store`].

use std::borrow::Cow;

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_engine::core::Consistency;

use super::calls::{Target, call, common_calls, revision_of};
use super::codec::{NO, Query, fingerprint};
use super::error::{self, Refusal};
use super::placement::Placement;
use super::{KeyRange, Store, WriteBatch};
use crate::call::Call;
use crate::client::{Client, ClientError};
use crate::handle::{Error, Protocol, Shard, first_result};
use crate::shards::{Calls, Signature};

impl Protocol for Store {
    type Refusal = Refusal;

    fn signature() -> Option<Signature> {
        Some(Calls::Store.into())
    }

    fn fits(client: &Client, shard: ShardId) -> Call<bool, ClientError> {
        let no_keys = Query::Scan(KeyRange::all().before(""), 0).encode();
        let reply = client.query(shard, no_keys, Consistency::Stale);
        Call::new(async move { Ok(reply.await? == [NO][..]) })
    }
}

impl Shard<Store> {
    /// Returns the value of `key`. This is [`get`](Self::get), by the name that all shards have.
    pub fn read(&self, key: impl AsRef<[u8]>) -> Call<Option<Bytes>, Error<Refusal>> {
        self.get(key)
    }

    common_calls!(Error<Refusal>);

    /// Like [`write`](Self::write), but a [repetition](Shard::write_with_id) with this `id` returns the first
    /// result.
    pub fn write_with_id(
        &self,
        id: impl AsRef<[u8]>,
        batch: WriteBatch,
    ) -> Call<super::Applied, Error<Refusal>> {
        let command = match batch.into_command() {
            Ok(command) => command,
            Err(refusal) => return call(async move { Err(refusal.into()) }),
        };
        super::removal::note_write(&self.client, self.id(), &command);
        let request = self.start_identified(id.as_ref(), fingerprint(&command), &command);
        Call::request(request, |reply| {
            Ok(revision_of(first_result(reply).map(|(_, reply)| reply))?.is_some().into())
        })
    }

    fn target(&self) -> Target<'_> {
        let placement = Cow::Owned(Placement::One(self.id()));
        Target { client: &self.client, placement, consistency: self.consistency }
    }
}

impl From<error::Error> for Error<Refusal> {
    fn from(error: error::Error) -> Self {
        match error {
            error::Error::Refused(refusal) => Self::Refused(refusal),
            error::Error::Client(cause) => cause.into(),
            error::Error::Gone { first, .. } => Self::Gone { first },
            error::Error::RolledBack { from, .. } => Self::RolledBack { from },
            error::Error::UnknownReply => ClientError::UnreadableReply(error.to_string()).into(),
            invalid => ClientError::Rejected(invalid.to_string()).into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_shows_its_message() {
        let refusal = Refusal::KeyTooLong(70_000);
        let shown = Error::<Refusal>::from(error::Error::from(refusal)).to_string();
        assert_eq!(shown, format!("the shard refused the request: {refusal}"));
    }
}
