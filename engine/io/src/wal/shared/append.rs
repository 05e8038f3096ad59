//! The futures that put records into the queue of a shared log.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt as _;

use super::link::Link;
use super::waiters::Waiter;
use super::{Durable, SharedLogError, Span};
use crate::wait::wait;

enum Records<'a, T> {
    One(T),
    Many(&'a [T]),
}

/// The future of [`SharedLog::append`](super::SharedLog::append) and
/// [`append_all`](super::SharedLog::append_all). It completes when the records are durable.
#[must_use = "nothing is appended unless you await this or call `wait`"]
pub struct Append<'a, T>(Enqueue<'a, T>);

impl<'a, T: AsRef<[u8]>> Append<'a, T> {
    pub(super) fn one(link: &'a Link, record: T) -> Self {
        Self::new(link, Records::One(record))
    }

    pub(super) fn many(link: &'a Link, records: &'a [T]) -> Self {
        Self::new(link, Records::Many(records))
    }

    fn new(link: &'a Link, records: Records<'a, T>) -> Self {
        Self(Enqueue { link, records, room: link.room.waiter(), queued: None })
    }

    /// Blocks the current thread until the records are durable.
    ///
    /// # Errors
    /// See [`SharedLog::append`](super::SharedLog::append).
    pub fn wait(self) -> Result<Span, SharedLogError> {
        wait(self)
    }

    /// Waits only until the records have their place in the log's queue, and returns a second
    /// future that waits until they are durable. One task can thus have many appends in flight.
    ///
    /// Check every result: after [`SharedLogError::NoSpace`], a later append can succeed.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let log = coracle_io::wal::SharedLog::open(&dir).wait()?;
    /// let first = log.append("one").enqueue().wait()?;
    /// let second = log.append("two").enqueue().wait()?;
    /// assert_eq!(first.wait()?.end, second.wait()?.start);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn enqueue(self) -> Enqueue<'a, T> {
        self.0
    }
}

impl<T: AsRef<[u8]>> Future for Append<'_, T> {
    type Output = Result<Span, SharedLogError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let durable = ready!(self.0.poll_unpin(cx))?;
        self.0.queued.insert(durable).poll_unpin(cx)
    }
}

/// The future of [`Append::enqueue`]. It completes when the records are in the log's queue.
#[must_use = "nothing is appended unless you await this or call `wait`"]
pub struct Enqueue<'a, T> {
    link: &'a Link,
    records: Records<'a, T>,
    room: Waiter<'a>,
    /// Set once an [`Append`] has queued the records, so that they are never queued again.
    queued: Option<Durable>,
}

/// The records are never pinned.
impl<T> Unpin for Enqueue<'_, T> {}

impl<T: AsRef<[u8]>> Enqueue<'_, T> {
    /// Blocks the current thread until the records are in the log's queue.
    ///
    /// # Errors
    /// See [`SharedLog::append`](super::SharedLog::append).
    pub fn wait(self) -> Result<Durable, SharedLogError> {
        wait(self)
    }
}

impl<T: AsRef<[u8]>> Future for Enqueue<'_, T> {
    type Output = Result<Durable, SharedLogError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { link, records, room, queued } = self.get_mut();
        if let Some(durable) = queued.take() {
            return Poll::Ready(Ok(durable));
        }
        let records = match records {
            Records::One(record) => std::slice::from_ref(record),
            Records::Many(records) => records,
        };
        room.poll(cx, || link.try_append(records))
    }
}

coracle_base::opaque_debug!(Append<'_, T>);

coracle_base::opaque_debug!(Enqueue<'_, T>);
