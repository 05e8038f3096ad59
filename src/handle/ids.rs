//! Writes that carry a request id.

use std::time::Duration;

use bytes::Bytes;
use coracle_base::LogIndex;
use coracle_codec::format;
use coracle_shard::limits::{ID_BYTES_MAX, ID_LIFETIME_MAX};
use coracle_shard::machine::identified::{IdReply, Identified};
use xxhash_rust::xxh3::xxh3_64;

use super::kinds::decode_typed;
use super::rollout::Sent;
use super::{Error, Protocol, Shard};
use crate::call::{Call, Request};
use crate::client::ClientError;
use crate::logs::Log;
use crate::typed::machine::Machine;

impl<K: Protocol> Shard<K> {
    /// Returns a clone whose request ids are remembered for this long: at least a millisecond, and at most 366
    /// days. The default is 24 hours.
    #[must_use]
    pub fn with_id_lifetime(&self, id_lifetime: Duration) -> Self {
        Self { id_lifetime, ..self.clone() }
    }

    /// Starts a write whose reply [`first_result`] decodes.
    pub(crate) fn start_identified(&self, id: &[u8], fingerprint: u64, command: &[u8]) -> Request {
        let (bytes, lifetime) = (id.len(), self.id_lifetime);
        let flaw = if !(1..=ID_BYTES_MAX).contains(&bytes) {
            format!("a request id has 1 to {ID_BYTES_MAX} bytes, not {bytes}")
        } else if !(Duration::from_millis(1)..=ID_LIFETIME_MAX).contains(&lifetime) {
            format!(
                "a request id is remembered for a millisecond to 366 days, not for {lifetime:?}"
            )
        } else {
            let entry =
                Identified::new(id, fingerprint, lifetime.as_millis() as u64, command).encode();
            let mut call = self.client.call(self.id, &entry);
            call.has_id = true;
            return Request::Write(self.client.call_once(call));
        };
        Request::failed(ClientError::InvalidId(flaw))
    }
}

/// Returns the index of the entry that has applied a request, and the machine's reply.
pub(crate) fn first_result(
    reply: Result<&[u8], ClientError>,
) -> Result<(LogIndex, &[u8]), ClientError> {
    let lost = |why: &str| ClientError::UnreadableReply(why.to_owned());
    match IdReply::decode(reply?) {
        Some(IdReply::Applied(index, reply)) => Ok((index, reply)),
        Some(IdReply::ReplyGone) => {
            Err(lost("it exceeded the 64 KiB, or the shard's room, for replies to request ids"))
        }
        Some(IdReply::Conflict) => Err(ClientError::IdInUse),
        Some(IdReply::Full) => Err(ClientError::TooManyIds),
        Some(IdReply::Postponed) => Err(ClientError::CannotSend),
        _ => Err(lost("it is not one to a command with a request id")),
    }
}

impl<M: Machine> Shard<M> {
    /// Like [`write`](Self::write), with an `id` of 1 to 255 bytes that the caller chooses.
    ///
    /// If any process repeats the call on this shard within the id's [lifetime](Self::with_id_lifetime), the
    /// command is not applied again, and the call returns the first result, even if that was a refusal. So
    /// repeat it after [`Error::Unknown`] or a crash, until it returns the machine's result. The repetition
    /// may come from a release whose command has [other names or further fields](crate::guide::versions#changing-types).
    ///
    /// # Errors
    /// [`ClientError::IdInUse`] if the id belongs to another command. [`ClientError::CannotSend`], instead of
    /// a refusal, if the outbox is full or closed. [`Error::NotApplied`] speaks only of this call, and not of
    /// earlier ones with the id.
    pub fn write_with_id(
        &self,
        id: impl AsRef<[u8]>,
        command: &M::Command,
    ) -> Call<M::Reply, Error<M::Error>> {
        let request = format::with_request(command, |bytes| {
            self.fit::<M::Command>(Sent::Command, bytes);
            self.start_identified(id.as_ref(), format::fingerprint(command), bytes)
        });
        Call::request(request.unwrap_or_else(|error| Request::failed(error.into())), |reply| {
            decode_typed::<M>(first_result(reply).map(|(_, reply)| reply))
        })
    }
}

impl Shard<Bytes> {
    /// Like `write`, but a [repetition](Shard::write_with_id) with this `id` returns the first reply.
    pub fn write_with_id(
        &self,
        id: impl AsRef<[u8]>,
        command: impl AsRef<[u8]>,
    ) -> Call<Bytes, Error> {
        let request =
            self.start_identified(id.as_ref(), xxh3_64(command.as_ref()), command.as_ref());
        Call::request(request, |reply| Ok(Bytes::copy_from_slice(first_result(reply)?.1)))
    }
}

impl Shard<Log> {
    /// Like `write`, but a [repetition](Shard::write_with_id) with this `id` returns the number of the first
    /// record.
    pub fn write_with_id(
        &self,
        id: impl AsRef<[u8]>,
        record: impl AsRef<[u8]>,
    ) -> Call<u64, Error> {
        let request = self.start_identified(id.as_ref(), xxh3_64(record.as_ref()), record.as_ref());
        Call::request(request, |reply| Ok(first_result(reply)?.0.0))
    }
}
