//! [`Follow`], a stream of the records of a shared log.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use coracle_wal::Lsn;
use futures_util::stream::FusedStream;
use futures_util::{FutureExt as _, Stream, StreamExt as _};

use super::link::Link;
use super::{Pending, SharedLogError, StoredRecord};
use crate::wait::wait;

/// The stream of [`SharedLog::follow`](super::SharedLog::follow).
///
/// The stream ends after its first error, or when the log is closed. If the log is closed before
/// the stream has read all records, the last item is [`SharedLogError::Closed`].
///
/// # Cancel safety
/// No record is lost if a future that waits for the next item is dropped.
#[must_use = "a stream does nothing unless it is polled"]
pub struct Follow {
    link: Arc<Link>,
    /// Records that have been read but not returned yet.
    records: std::vec::IntoIter<StoredRecord>,
    /// The read of the records after `records`, or `None` if the stream has ended.
    read: Option<Pending<Vec<StoredRecord>>>,
}

impl Follow {
    pub(super) fn new(link: Arc<Link>, from: Lsn) -> Self {
        Self { read: Some(read(link.clone(), from)), records: Vec::new().into_iter(), link }
    }

    /// Blocks the current thread until the next item is available.
    pub fn blocking_next(&mut self) -> Option<Result<StoredRecord, SharedLogError>> {
        self.records.next().map(Ok).or_else(|| wait(self.next()))
    }
}

fn read(link: Arc<Link>, from: Lsn) -> Pending<Vec<StoredRecord>> {
    Pending::new(async move { link.wait_and_read(from).await })
}

impl Stream for Follow {
    type Item = Result<StoredRecord, SharedLogError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.records.as_slice().is_empty()
            && let Some(pending) = &mut self.read
        {
            let outcome = ready!(pending.poll_unpin(cx));
            self.read = None;
            let records = outcome?;
            self.read = records.last().map(|last| read(self.link.clone(), last.end));
            self.records = records.into_iter();
        }
        Poll::Ready(self.records.next().map(Ok))
    }
}

impl FusedStream for Follow {
    fn is_terminated(&self) -> bool {
        self.read.is_none()
    }
}

coracle_base::opaque_debug!(Follow, dir in link);
