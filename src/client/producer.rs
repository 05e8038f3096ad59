//! [`Producer`]: a stream of commands that are applied exactly once and in order.
//!
//! A producer has a `writer` of its own. Instead of a future for each command, it counts the commands
//! of the rounds that have finished.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::ops::Range;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_base::task::origin::Origin;
use coracle_engine::Batch;
use coracle_engine::call::round::{Part, Responder};
use coracle_shard::machine::layers::session::{RoundHeader, SessionId};
use coracle_shard::services::mail::Refused;
use futures_channel::mpsc;
use futures_util::task::AtomicWaker;
use thiserror::Error;

use super::refusals::{Describe, RefusalCheck};
use super::round::{Buffer, Capacity, Method, Round};
use super::session::check_command;
use super::{Client, ClientError, THREAD_ENDED};
use crate::limits::{
    PRODUCER_BATCH_BYTES, PRODUCER_BATCH_COMMANDS, PRODUCER_BATCHES_PER_WINDOW, PRODUCER_BYTES_MAX,
    PRODUCER_IN_FLIGHT, PRODUCER_INDEXED_BATCHES,
};

/// Sends commands to one shard, where they are applied **exactly once and in the order sent**,
/// across leader changes, restarts and snapshots. Created by
/// the `producer` method of a [`Shard`](crate::Shard). `K` is a typed machine, or `Bytes`.
///
/// Each command is an entry with its own [log index](Self::index_of). Replies are discarded, but
/// [`flush`](Self::flush) fails if a typed machine has refused a command. A producer has a session of its own, so its commands are not ordered relative to other writes. It
/// may outlive its client.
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
/// # async fn example(shard: coracle::Shard<coracle::Log>) -> Result<(), coracle::error::ProducerError> {
/// let mut producer = shard.producer();
/// for number in 0..1_000_000_u64 {
///     producer.send(number.to_le_bytes()).await?;
/// }
/// producer.flush().await?;
/// assert_eq!(producer.acknowledged(), 1_000_000);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Producer<K = Bytes> {
    commands: PhantomData<fn(K)>,
    origin: Origin,
    rounds: mpsc::UnboundedSender<Round>,
    /// The newest round.
    open: Option<Arc<Buffer>>,
    progress: Arc<Progress>,
    window: usize,
    sent: Total,
    /// The totals before each round, from the oldest one that may be unfinished.
    starts: VecDeque<Total>,
    /// The sessions that its writer has opened.
    sessions: Sessions,
    /// `None` if the machine cannot refuse commands.
    refusals: Option<Box<RefusalCheck>>,
    pub(crate) typed: Option<Box<dyn TypedShard>>,
}

pub(super) type Sessions = Arc<Mutex<Vec<SessionId>>>;

/// The shard of a typed producer.
pub(crate) trait TypedShard: std::fmt::Debug + Send + Sync {
    /// Changes a command after it has been encoded.
    fn rewrite(&self, command: &mut Vec<u8>);
}

impl<K> UnwindSafe for Producer<K> {}
impl<K> RefUnwindSafe for Producer<K> {}

#[derive(Clone, Copy, Debug, Default)]
struct Total {
    commands: u64,
    /// As in [`Batch::bytes`].
    bytes: u64,
}

/// The results of a producer's rounds.
#[derive(Debug, Default)]
struct Progress {
    acknowledged: AtomicU64,
    /// The positions of the latest rounds, and the index of the first command of each.
    indexes: Mutex<VecDeque<(Range<u64>, u64)>>,
    failure: OnceLock<ClientError>,
    caller: AtomicWaker,
}

impl Progress {
    fn note(&self, part: Option<Part<ClientError>>) {
        let gone = Err(ClientError::OutcomeUnknown(THREAD_ENDED.into()));
        match part.map_or(gone, |part| part.result) {
            Ok(applied) => {
                let mut indexes = self.indexes.lock().unwrap_or_else(PoisonError::into_inner);
                let count = applied.count as u64;
                let start = self.acknowledged.fetch_add(count, Ordering::Release);
                if indexes.len() == PRODUCER_INDEXED_BATCHES {
                    indexes.pop_front();
                }
                indexes.push_back((start..start + count, applied.first_index.0));
            }
            Err(cause) => drop(self.failure.set(cause)),
        }
        self.caller.wake();
    }
}

/// An error from a [`Producer`] call.
///
/// The commands that take effect are always a prefix of those sent. Unless the outcome is
/// [unknown](ClientError::outcome_is_unknown), that prefix has exactly `acknowledged` commands, and
/// a new producer can continue after them. These are the exceptions:
///
/// - [`ClientError::CommandsRefused`] comes from a flush. The machine has run all commands, and returned an
///   error for some. The producer stays usable.
/// - [`ClientError::TooLarge`] and [`ClientError::Unencodable`] reject a single command, and the producer stays usable.
/// - [`ClientError::Rejected`] means that a wrapper inside the sessions dropped a command. Later
///   commands may be applied. Only the last command of each batch is checked, so a dropped command
///   can also go unnoticed and count as applied.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{cause} (the first {acknowledged} commands of the producer are known to have run)")]
#[non_exhaustive]
pub struct ProducerError {
    /// The number of commands that are known to be applied.
    pub acknowledged: u64,
    /// The reason that the remaining commands were not acknowledged.
    pub cause: ClientError,
}

impl Producer {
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
}

impl<K> Producer<K> {
    pub(super) fn new(
        rounds: mpsc::UnboundedSender<Round>,
        sessions: Sessions,
        failure: Option<ClientError>,
    ) -> Self {
        let failure = failure.map_or_else(OnceLock::new, OnceLock::from);
        let progress = Arc::new(Progress { failure, ..Progress::default() });
        let (origin, window) = (Origin::current(), PRODUCER_IN_FLIGHT);
        let (open, sent, starts, typed) = Default::default();
        Self {
            commands: PhantomData,
            origin,
            rounds,
            open,
            progress,
            window,
            sent,
            starts,
            sessions,
            refusals: None,
            typed,
        }
    }

    /// Makes each flush ask `shard` for the commands that its machine has refused.
    pub(crate) fn check_refusals(&mut self, client: Client, shard: ShardId, describe: Describe) {
        self.refusals = Some(Box::new(RefusalCheck::new(client, shard, describe)));
    }

    /// Asks for the refusals among the commands that were sent, which must all be applied.
    fn poll_refusals(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ClientError>> {
        let Some(check) = &mut self.refusals else { return Poll::Ready(Ok(())) };
        let sessions = self.sessions.lock().unwrap_or_else(PoisonError::into_inner).clone();
        check.poll_update(cx, self.sent.commands, sessions)
    }

    /// Returns the refusals so far, which no later flush reports. All commands must be applied.
    pub(crate) async fn take_refusals(&mut self) -> Result<Option<&Refused>, ClientError> {
        poll_fn(|cx| self.poll_refusals(cx)).await?;
        Ok(self.refusals.as_mut().map(|check| check.report_all()))
    }

    /// Sets the maximum number of unacknowledged commands. The default is 65,536 and the minimum
    /// is 1. Their total size is also limited to 8 MiB.
    #[must_use]
    pub fn max_in_flight(mut self, commands: usize) -> Self {
        self.window = commands.max(1);
        self
    }

    /// Waits until all commands that were sent are durable on a majority and applied on the leader.
    ///
    /// # Errors
    /// [`ProducerError`]. Its cause is [`ClientError::CommandsRefused`] if a typed machine has refused a
    /// command since the last flush.
    pub async fn flush(&mut self) -> Result<(), ProducerError> {
        poll_fn(|cx| self.poll_flush(cx)).await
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
        self.check()?;
        check_command(command).map_err(|cause| self.error(cause))?;
        if !self.has_room(self.window) {
            ready!(self.poll_room(cx, self.window))?;
        }
        if self.open.as_ref().and_then(|round| round.join(command)).is_none() {
            self.open_round(command);
        }
        self.sent.commands += 1;
        self.sent.bytes += (size_of::<u32>() + command.len()) as u64;
        Poll::Ready(Ok(()))
    }

    #[cold]
    fn open_round(&mut self, command: &[u8]) {
        let calls = PRODUCER_BATCH_COMMANDS.min(self.window / PRODUCER_BATCHES_PER_WINDOW);
        let capacity = Capacity { calls, bytes: PRODUCER_BATCH_BYTES };
        // A round is likely to be as large as the one before it. Each command has a tag.
        let last_bytes = self.starts.back().map_or(0, |start| {
            (self.sent.bytes - start.bytes) + (self.sent.commands - start.commands)
        });
        let batch = Batch::with_capacity(0, (last_bytes as usize).next_power_of_two());
        let buffer = self
            .open
            .insert(Buffer::new(batch, Some(RoundHeader::COMMAND), command, capacity, None))
            .clone();
        self.forget_finished();
        self.starts.push_back(self.sent);
        let (progress, mut is_reported) = (self.progress.clone(), false);
        // The parts of a round are reported together and in order.
        let responder = Responder::new(move |part| {
            if !std::mem::replace(&mut is_reported, true) || part.is_some() {
                progress.note(part);
            }
        });
        let round =
            Round { buffer, method: Method::ProposeOnce, grouping: None, times: None, responder };
        drop(self.rounds.unbounded_send(round));
    }

    /// Returns true if fewer than `window` commands are known to be unfinished, and they are small.
    #[inline]
    fn has_room(&self, window: usize) -> bool {
        let oldest = self.starts.front().unwrap_or(&self.sent);
        self.sent.commands - oldest.commands < window as u64
            && self.sent.bytes - oldest.bytes < PRODUCER_BYTES_MAX as u64
    }

    fn forget_finished(&mut self) {
        let acknowledged = self.acknowledged();
        while !self.starts.is_empty()
            && self.starts.get(1).unwrap_or(&self.sent).commands <= acknowledged
        {
            self.starts.pop_front();
        }
    }

    fn poll_room(&mut self, cx: &Context<'_>, window: usize) -> Poll<Result<(), ProducerError>> {
        self.progress.caller.register(cx.waker());
        self.forget_finished();
        self.check()?;
        if self.has_room(window) { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Lets the newest round leave, because it will not grow.
    fn seal(&mut self) {
        self.open.take().inspect(|round| round.seal());
    }

    /// Like [`flush`](Self::flush), for implementations of futures and sinks.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ProducerError>> {
        ready!(self.poll_applied(cx))?;
        let mut result = ready!(self.poll_refusals(cx));
        if let (Ok(()), Some(check)) = (&result, &mut self.refusals) {
            result = check.report_new();
        }
        Poll::Ready(result.map_err(|cause| self.error(cause)))
    }

    /// Waits until all commands that were sent are applied, or refused by the machine.
    pub(crate) fn poll_applied(&mut self, cx: &Context<'_>) -> Poll<Result<(), ProducerError>> {
        self.check()?;
        self.seal();
        self.poll_room(cx, 1)
    }

    /// Returns the number of commands known to be applied. They are always a prefix of the commands
    /// sent.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        self.progress.acknowledged.load(Ordering::Acquire)
    }

    /// Returns the log index of an [acknowledged](Self::acknowledged) command, which in a
    /// [`Log`](crate::Log) is the number of the record. The first command sent has `position` 0.
    ///
    /// Returns `None` if the command is not in the last 4,096 acknowledged batches. If a reply
    /// is lost, the producer asks the shard for the indexes. They are also `None` if the shard does not
    /// answer that within the timeout.
    #[must_use]
    pub fn index_of(&self, position: u64) -> Option<u64> {
        if self.origin.is_inherited() {
            return None;
        }
        let indexes = self.progress.indexes.lock().unwrap_or_else(PoisonError::into_inner);
        let (round, first) = indexes.get(indexes.partition_point(|(it, _)| it.end <= position))?;
        position.checked_sub(round.start).filter(|_| *first > 0)?.checked_add(*first)
    }

    /// Also fails in a forked child, where a thread of the parent may hold the lock of a round.
    #[inline]
    fn check(&self) -> Result<(), ProducerError> {
        match self.progress.failure.get() {
            _ if self.origin.is_inherited() => Err(self.error(ClientError::Inherited)),
            Some(cause) => Err(self.error(cause.clone())),
            None => Ok(()),
        }
    }

    pub(crate) fn error(&self, cause: ClientError) -> ProducerError {
        ProducerError { acknowledged: self.acknowledged(), cause }
    }
}

impl<K> Drop for Producer<K> {
    fn drop(&mut self) {
        if !self.origin.is_inherited() {
            self.seal();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::task::{Wake, Waker};

    use coracle_base::{LogIndex, Payloads, Term};
    use coracle_engine::CommittedBatch;

    use super::*;

    #[derive(Default)]
    struct Wakes(AtomicU64);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn counter() -> (Waker, impl Fn() -> u64) {
        let wakes = Arc::new(Wakes::default());
        (wakes.clone().into(), move || wakes.0.load(Ordering::Relaxed))
    }

    #[test]
    fn the_thread_is_woken_once_per_batch_that_it_would_take() {
        let ((sender, mut rounds), (waker, wakes)) = (mpsc::unbounded(), counter());
        let mut producer = Producer::new(sender, Sessions::default(), None)
            .max_in_flight(10 * PRODUCER_BATCHES_PER_WINDOW);
        let mut send = |count| (0..count).for_each(|_| producer.blocking_send("x").unwrap());
        send(3);
        let round = rounds.try_recv().unwrap();
        assert!(!round.buffer.is_ready(&Context::from_waker(&waker), usize::MAX));
        send(6);
        assert_eq!(wakes(), 0);
        send(2);
        assert_eq!((wakes(), round.buffer.close().0.len()), (1, 10));
    }

    #[test]
    fn the_caller_waits_at_either_limit_until_a_batch_is_acknowledged() {
        for (window, bytes, fit) in [(5, 1, 5), (100, 1 << 20, PRODUCER_BYTES_MAX >> 20)] {
            let ((sender, mut rounds), (waker, wakes)) = (mpsc::unbounded(), counter());
            let (mut producer, command) = (
                <Producer>::new(sender, Sessions::default(), None).max_in_flight(window),
                vec![0; bytes],
            );
            let mut send = || producer.poll_send(&mut Context::from_waker(&waker), &command);
            assert_eq!((0..200).take_while(|_| send().is_ready()).count(), fit);
            let Round { buffer, mut responder, .. } = rounds.try_recv().unwrap();
            let count = buffer.close().0.len();
            responder
                .succeed(0, CommittedBatch::new(Term(0), LogIndex(0), count, Payloads::default()));
            drop(responder);
            assert_eq!((wakes(), send()), (1, Poll::Ready(Ok(()))));
            drop(rounds);
            let error = producer.blocking_flush().unwrap_err();
            assert!(error.acknowledged > 0 && error.cause.outcome_is_unknown(), "{error}");
        }
    }
}
