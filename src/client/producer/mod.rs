//! [`Producer`]: a stream of commands that are applied exactly once and in order.
//!
//! The caller appends commands to a `buffer`, from which the client's thread takes them in batches
//! (`delivery`).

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
use crate::limits::PRODUCER_IN_FLIGHT;

/// Sends commands to one shard, where they are applied **exactly once and in the order sent**,
/// across leader changes, restarts and snapshots. Created by
/// [`Client::producer`](crate::Client::producer).
///
/// The state machine must be wrapped in [`Sessions`](crate::Sessions). Each command is an entry
/// with its own log index. Replies are discarded.
///
/// Commands are batched automatically, and several batches can be in flight. There is no linger
/// timer: a command is sent immediately or, if earlier batches are in flight, at the latest when
/// they are acknowledged.
///
/// If no command is acknowledged within the client's [timeout](crate::ClientBuilder::timeout), or
/// the shard rejects writes, the producer fails permanently and every call returns the same
/// [`ProducerError`].
///
/// Dropping a producer neither blocks nor cancels any command. The client's thread delivers the
/// remaining commands as long as the process runs, but does not report failures. Call
/// [`flush`](Self::flush) first to learn the outcome.
///
/// ```no_run
/// # async fn example(client: coracle::Client) -> Result<(), coracle::error::ProducerError> {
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

/// An error from a [`Producer`] call.
///
/// The commands that take effect are always a prefix of those sent. Unless the outcome is
/// [unknown](ClientError::outcome_is_unknown), that prefix has exactly `acknowledged` commands, and
/// a new producer can continue after them. There are two exceptions:
///
/// - [`ClientError::TooLarge`] rejects a single command, and the producer stays usable.
/// - [`ClientError::Rejected`] means that a layer inside the sessions dropped a command. Later
///   commands may be applied. Only the last command of each batch is checked, so a dropped command
///   can also go unnoticed and count as applied.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{cause} (the first {acknowledged} commands of the producer are known to be applied)")]
#[non_exhaustive]
pub struct ProducerError {
    /// The number of commands that are known to be applied.
    pub acknowledged: u64,
    /// The reason that the remaining commands were not acknowledged.
    pub cause: ClientError,
}

impl Producer {
    /// Creates a producer and the consumer end of its buffer, for the client's thread.
    pub(super) fn new() -> (Self, Outlet) {
        let buffer = Arc::new(Buffer::default());
        buffer.set_window(PRODUCER_IN_FLIGHT);
        (Self { origin: Origin::current(), buffer: buffer.clone() }, Outlet(buffer))
    }

    /// Sets the maximum number of unacknowledged commands. The default is 65,536 and the minimum
    /// is 1. Their total size is also limited to 8 MiB.
    #[must_use]
    pub fn max_in_flight(self, commands: usize) -> Self {
        if !self.origin.is_inherited() {
            self.buffer.set_window(commands.max(1));
        }
        self
    }

    /// Copies a command into the producer. Waits only while [too many](Self::max_in_flight)
    /// commands are in flight, not for this command to be applied. If the future is dropped before
    /// it completes, the command is not sent.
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
    /// Panics in the same cases as [`Pending::wait`](crate::Pending::wait).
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
    /// Panics in the same cases as [`Pending::wait`](crate::Pending::wait).
    pub fn blocking_flush(&mut self) -> Result<(), ProducerError> {
        futures_executor::block_on(self.flush())
    }

    /// Like [`send`](Self::send), for implementations of futures and sinks. The command is sent
    /// only if this returns `Ready(Ok(()))`.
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

    /// Returns the number of commands known to be applied. They are always a prefix of the commands
    /// sent.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        self.buffer.acknowledged()
    }

    /// Fails in a forked child, where the buffer's lock may be held by a thread that exists only in
    /// the parent.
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
