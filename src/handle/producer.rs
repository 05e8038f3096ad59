//! The producers of typed machines.

use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use coracle_engine::mail::{Question, Refused, Wire};

use super::rollout::Sent;
use super::{Error, Shard};
use crate::client::{ClientError, Producer, ProducerError, TypedShard};
use crate::typed::format;
use crate::{Consistency, LogIndex, Machine, Pending};

/// The commands of a [`Producer`] that the machine has refused.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Refusals<E> {
    /// Their number.
    pub count: u64,
    /// The [log index](Producer::index_of) of the first one.
    pub first_index: LogIndex,
    /// Its error, unless that exceeds 16 KiB.
    pub first_error: Option<E>,
}

impl<M: Machine> Shard<M> {
    /// Creates a [`Producer`], which writes faster because it drops the results. Ask it for the machine's
    /// [errors](Producer::refusals).
    #[must_use]
    pub fn producer(&self) -> Producer<M> {
        let mut producer = self.client.open_producer(self.id);
        producer.typed = Some(Box::new(self.clone()));
        producer
    }
}

impl<M: Machine> TypedShard for Shard<M> {
    fn rewrite(&self, command: &mut Vec<u8>) {
        self.fit::<M::Command>(Sent::Command, command);
    }

    fn ask(&self, query: Bytes) -> Pending<Bytes, ClientError> {
        self.client.query(self.id, query, Consistency::Linearizable)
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

    /// [Flushes](Producer::flush), and returns the commands that the machine has refused so far, if any.
    ///
    /// # Errors
    /// Those of `flush`. [`Error::ReplyLost`] if 1,024 newer producers of the shard have had refusals, or if
    /// its leader runs Coracle 0.3. Refusals count only once all nodes run a later release.
    pub async fn refusals(&mut self) -> Result<Option<Refusals<M::Error>>, Error<M::Error>> {
        self.flush().await?;
        let (mut count, mut first) = (0, None);
        for (shard, session) in self.typed.iter().cycle().zip(self.sessions()) {
            let reply = shard.ask(Question::Refusals(session.0).to_payload()).await?;
            let unknown = || ClientError::UnreadableReply("the shard has no record of them".into());
            let refused = Option::<Refused>::decode(&reply).flatten().ok_or_else(unknown)?;
            count += refused.count;
            first = first.or((refused.count > 0).then_some(refused));
        }
        Ok(first.map(|Refused { index, reply, .. }| {
            let result = format::decode_reply::<M::Reply, M::Error>(&reply).ok();
            Refusals {
                count,
                first_index: LogIndex(index),
                first_error: result.and_then(Result::err),
            }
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
        format::with_request(command, send).map_err(|it| self.error(it))?
    }
}
