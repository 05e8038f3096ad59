//! [`Producer`]: a stream of commands that are applied exactly once and in order.
//!
//! The caller appends commands to a `buffer`, from which the client's thread takes them in batches (`delivery`).

mod buffer;
mod delivery;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use coracle_engine::origin::Origin;
use thiserror::Error;

use self::buffer::Buffer;
pub(super) use self::buffer::Outlet;
pub(super) use self::delivery::deliver;
use super::ClientError;
use super::session::check_size;

/// Sends commands to one shard, where they are applied **exactly once and in the order sent**, across leader changes,
/// restarts and snapshots. Made by [`Client::producer`](crate::Client::producer).
///
/// The state machine must be wrapped in [`Sessions`](crate::Sessions). Each command is an entry with its own log index.
/// Replies are dropped.
///
/// Commands are batched automatically, and several batches are in flight. There is no timer: a command leaves at once,
/// or, if earlier batches are in flight, at the latest when those are acknowledged.
///
/// If no command is acknowledged for the client's [timeout](crate::ClientBuilder::timeout), or the shard refuses writes,
/// the producer fails permanently, and every call returns the same [`ProducerError`].
///
/// Dropping a producer does not block and cancels nothing. The client's thread delivers the remaining commands for as long
/// as the process lives, but reports no failure. Call [`flush`](Self::flush) first to learn the outcome.
///
/// ```no_run
/// # async fn example(client: coracle::Client) -> Result<(), coracle::ProducerError> {
/// let mut producer = client.producer(coracle::ShardId(0));
/// for number in 0..1_000_000_u64 {
///     producer.send(number.to_le_bytes()).await?;
/// }
/// producer.flush().await?;
/// assert_eq!(producer.acknowledged(), 1_000_000);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Producer {
    origin: Origin,
    buffer: Arc<Buffer>,
}

/// A call of a [`Producer`] failed.
///
/// The commands that take effect are always a prefix of those that were sent. Unless the outcome is
/// [unknown](ClientError::outcome_is_unknown), that prefix has exactly `acknowledged` commands, and a new producer can
/// continue after them. Two causes differ:
///
/// - [`ClientError::TooLarge`] refuses one command, and the producer stays usable.
/// - [`ClientError::Rejected`] means that a layer inside the sessions dropped a command. Later ones may be applied.
///   Only the last command of each batch is checked, so a dropped command can also go unnoticed and count as applied.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{cause} (the first {acknowledged} commands of the producer are known to be applied)")]
#[non_exhaustive]
pub struct ProducerError {
    /// The number of commands that are known to be applied.
    pub acknowledged: u64,
    /// What happened to the others.
    pub cause: ClientError,
}

impl Producer {
    /// Creates a producer, and the end of its buffer that belongs to the client's thread.
    pub(super) fn new() -> (Self, Outlet) {
        let buffer = Arc::new(Buffer::default());
        (Self { origin: Origin::current(), buffer: buffer.clone() }, Outlet::new(buffer))
    }

    /// Sets how many commands may be sent but not acknowledged: 65,536 by default, and at least 1. Their size is limited
    /// to 8 MiB as well.
    #[must_use]
    pub fn max_in_flight(self, commands: usize) -> Self {
        if !self.origin.is_inherited() {
            self.buffer.set_window(commands.max(1));
        }
        self
    }

    /// Copies a command into the producer. It waits only while [too many](Self::max_in_flight) are in flight, and not for
    /// this command to be applied. If the future is dropped before it completes, the command is not sent.
    ///
    /// # Errors
    /// [`ProducerError`]; the command is not sent.
    #[inline]
    pub async fn send(&mut self, command: impl AsRef<[u8]>) -> Result<(), ProducerError> {
        let command = command.as_ref();
        poll_fn(|cx| self.poll_send(cx, command)).await
    }

    /// Waits until all commands that were sent are durable on a majority and applied on the leader.
    ///
    /// # Errors
    /// [`ProducerError`].
    pub async fn flush(&mut self) -> Result<(), ProducerError> {
        poll_fn(|cx| self.poll_flush(cx)).await
    }

    /// Like [`send`](Self::send), but blocks the calling thread.
    ///
    /// # Errors
    /// [`ProducerError`]; the command is not sent.
    ///
    /// # Panics
    /// As [`Pending::wait`](crate::Pending::wait).
    #[inline]
    pub fn blocking_send(&mut self, command: impl AsRef<[u8]>) -> Result<(), ProducerError> {
        let command = command.as_ref();
        match self.poll_send(&mut Context::from_waker(std::task::Waker::noop()), command) {
            Poll::Ready(result) => result,
            Poll::Pending => futures_executor::block_on(self.send(command)),
        }
    }

    /// Like [`flush`](Self::flush), but blocks the calling thread.
    ///
    /// # Errors
    /// [`ProducerError`].
    ///
    /// # Panics
    /// As [`Pending::wait`](crate::Pending::wait).
    pub fn blocking_flush(&mut self) -> Result<(), ProducerError> {
        futures_executor::block_on(self.flush())
    }

    /// Like [`send`](Self::send), for implementations of futures and sinks. The command is sent only if this returns
    /// `Ready(Ok(()))`.
    #[inline]
    pub fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        command: &[u8],
    ) -> Poll<Result<(), ProducerError>> {
        self.check_origin()?;
        check_size(command.len()).map_err(|cause| self.error(cause))?;
        self.buffer.poll_push(cx, command)
    }

    /// Like [`flush`](Self::flush), for implementations of futures and sinks.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ProducerError>> {
        self.check_origin()?;
        self.buffer.poll_flush(cx)
    }

    /// Returns how many commands are known to be applied. They are the first ones that were sent.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        self.buffer.acknowledged()
    }

    /// After a fork, the lock of the buffer may be held by a thread that exists only in the parent process.
    #[inline]
    fn check_origin(&self) -> Result<(), ProducerError> {
        if self.origin.is_inherited() { Err(self.error(ClientError::Inherited)) } else { Ok(()) }
    }

    fn error(&self, cause: ClientError) -> ProducerError {
        ProducerError { acknowledged: self.acknowledged(), cause }
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        if !self.origin.is_inherited() {
            self.buffer.close();
        }
    }
}
