//! The producers of machines that can refuse commands.

use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use coracle_base::LogIndex;
use coracle_codec::format;
use coracle_codec::format::NoResult;
use coracle_shard::services::mail::Refused;

use super::rollout::Sent;
use super::{Error, Shard};
use crate::client::{Producer, ProducerError, TypedShard};
use crate::typed::machine::Machine;

/// The commands of a [`Producer`] that the machine has refused.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Refusals<E> {
    /// Their number.
    pub count: u64,
    /// The [log index](Producer::index_of) of the first one.
    pub first_index: LogIndex,
    /// Its error, unless that exceeds 16 KiB, or the command has panicked.
    pub first_error: Option<E>,
}

impl<M: Machine> Shard<M> {
    /// Creates a [`Producer`], which writes faster because it drops the replies. Its
    /// [`flush`](Producer::flush) fails if the machine has returned errors.
    #[must_use]
    pub fn producer(&self) -> Producer<M> {
        let mut producer = self.client.open_producer(self.id);
        producer.typed = Some(Box::new(self.clone()));
        producer.check_refusals(self.client.clone(), self.id, describe_refusal::<M>);
        producer
    }
}

/// Like `producer`, for the machines of the Python package, which report their refusals. `describe`
/// turns the reply to such a command into text.
#[must_use]
pub fn checked_producer(shard: &Shard<Bytes>, describe: fn(&[u8]) -> Option<String>) -> Producer {
    let mut producer = shard.producer();
    producer.check_refusals(shard.client.clone(), shard.id, describe);
    producer
}

fn describe_refusal<M: Machine>(reply: &[u8]) -> Option<String> {
    match format::decode_reply::<M::Reply, M::Error>(reply) {
        Ok(result) => serde_json::to_string(&result.err()?).ok(),
        Err(NoResult::Failed(_, reason) | NoResult::Undecodable(reason)) => Some(reason),
        Err(NoResult::UnreadableReply(_)) => None,
    }
}

fn error_in<M: Machine>(reply: &[u8]) -> Option<M::Error> {
    format::decode_reply::<M::Reply, M::Error>(reply).ok()?.err()
}

impl<M: Machine> TypedShard for Shard<M> {
    fn rewrite(&self, command: &mut Vec<u8>) {
        self.fit::<M::Command>(Sent::Command, command);
    }
}

impl<M: Machine> Producer<M> {
    /// Like [`send`](Producer::send), for a typed command.
    ///
    /// # Errors
    /// [`ProducerError`]; the command is not sent.
    pub async fn write(&mut self, command: &M::Command) -> Result<(), ProducerError> {
        poll_fn(|cx| self.poll_write(cx, command)).await
    }

    /// Like [`write`](Self::write), but blocks the calling thread.
    ///
    /// # Errors
    /// [`ProducerError`]; the command is not sent.
    pub fn blocking_write(&mut self, command: &M::Command) -> Result<(), ProducerError> {
        match self.poll_write(&mut Context::from_waker(Waker::noop()), command) {
            Poll::Ready(result) => result,
            Poll::Pending => futures_executor::block_on(self.write(command)),
        }
    }

    /// Like [`flush`](Producer::flush), but returns the commands that the machine has refused so far instead
    /// of failing. A later flush fails only for further ones.
    ///
    /// # Errors
    /// The other errors of `flush`. [`Error::ReplyLost`] if 1,024 newer producers of the shard have had
    /// refusals.
    pub async fn refusals(&mut self) -> Result<Option<Refusals<M::Error>>, Error<M::Error>> {
        poll_fn(|cx| self.poll_applied(cx)).await?;
        let refused = self.take_refusals().await?.filter(|refused| refused.count > 0);
        Ok(refused.map(|Refused { count, index, reply, .. }| Refusals {
            count: *count,
            first_index: LogIndex(*index),
            first_error: error_in::<M>(reply),
        }))
    }

    /// Like [`refusals`](Self::refusals), but blocks the calling thread.
    ///
    /// # Errors
    /// The same.
    pub fn blocking_refusals(&mut self) -> Result<Option<Refusals<M::Error>>, Error<M::Error>> {
        futures_executor::block_on(self.refusals())
    }

    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        command: &M::Command,
    ) -> Poll<Result<(), ProducerError>> {
        let send = |bytes: &mut Vec<u8>| {
            if M::VERSION > 1
                && let Some(shard) = &self.typed
            {
                shard.rewrite(bytes);
            }
            self.poll_send(cx, bytes)
        };
        format::with_request(command, send).map_err(|it| self.error(it.into()))?
    }
}
