//! [`Follower`]: a stream of a shard's commands.
//!
//! Only a reply tells where the next read starts. To keep the node busy meanwhile, a follower that
//! catches up also requests the *sequels* of the read in flight. It uses such a reply only if it
//! starts with exactly the next index, and otherwise reads again.

use std::collections::VecDeque;
use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use coracle_base::{HistoryId, LogIndex, is_unnamed};
use coracle_shard::feed::limits::{READ_BYTES, READ_BYTES_MAX, READ_WAIT_MAX, READ_WAIT_MIN};
use coracle_shard::feed::{Entries, Located, Read, Start};
use futures_util::{FutureExt, Stream};

use super::Error;
use super::budget::{Room, StreamBudget};
use super::feed::{Feed, Pending};
use crate::limits::{
    BACKLOG_REPLY_BYTES, CATCH_UP_BATCHES, CATCH_UP_BYTES_MAX, FIRST_SEQUELS, LOG_NAME_CHECK_READS,
    SEQUEL_PAUSE_READS, SMALL_STREAM_READ_BYTES,
};

/// A stream of the commands of one shard, in batches that are never empty.
///
/// It continues across failures of nodes without a gap or a duplicate. It reads one batch ahead, so
/// a slow consumer holds up nothing else. While it catches up on a backlog, it reads up to 28 MiB ahead,
/// or less if the other streams of its client hold much.
///
/// After a [retryable](Error::is_retryable) error, such as a cluster that is down for longer than the
/// client's timeout, poll it again to continue. After any other error, the stream ends.
#[derive(Debug)]
#[must_use = "a follower does nothing unless it is polled"]
pub struct Follower {
    log: Feed,
    history: HistoryId,
    /// The request for the name of `history`, if that has none.
    naming: Option<Pending<(Located, HistoryId)>>,
    /// The number of reads before the next such request.
    naming_pause: u8,
    /// The commands that were not returned yet, or `None` after the stream has ended.
    received: Option<Entries>,
    /// The read of the commands after those.
    reading: Option<Pending<Entries>>,
    /// Whether `reading` was requested as a sequel.
    reads_sequel: bool,
    /// The reads that follow `reading`.
    sequels: VecDeque<Pending<Entries>>,
    /// Grows while sequels are used, because one that misses wastes those after it too.
    sequels_max: u8,
    /// The number of reads that get no sequel.
    sequel_pause: u8,
    /// Whether the consumer has waited for one of the full reads that led up to `reading`.
    is_catching_up: bool,
    /// The size of the last reply.
    last_bytes: usize,
    /// The largest size that `reading` and the `sequels` have asked for.
    asked_bytes: usize,
    /// Whether those are likely to return that much, rather than wait.
    expects_backlog: bool,
    budget: StreamBudget,
    max_bytes: usize,
    /// How long the next read waits for new commands.
    wait: Duration,
}

impl Follower {
    pub(super) fn new(log: Feed, from: LogIndex, history: HistoryId) -> Self {
        let (received, max_bytes) = (Some(Entries::none(from)), READ_BYTES);
        let total = log.client.stream_bytes().clone();
        Self {
            log,
            history,
            naming: None,
            naming_pause: 0,
            received,
            reading: None,
            reads_sequel: false,
            sequels: VecDeque::new(),
            sequels_max: FIRST_SEQUELS,
            sequel_pause: 0,
            is_catching_up: false,
            last_bytes: 0,
            asked_bytes: 0,
            expects_backlog: true,
            budget: StreamBudget::new(total),
            max_bytes,
            wait: READ_WAIT_MIN,
        }
    }

    /// Sets the size that a batch exceeds only if it has a single command. The default is 1 MiB, and
    /// the maximum 4 MiB.
    pub fn max_bytes(self, max_bytes: usize) -> Self {
        Self { max_bytes: max_bytes.min(READ_BYTES_MAX), ..self }
    }

    /// Lets the nodes skip the events that an encoded filter does not select.
    #[cfg(feature = "store")]
    pub(crate) fn filtered(mut self, filter: bytes::Bytes) -> Self {
        self.log.filter = filter;
        self
    }

    /// Returns the size for another read, and records it.
    fn read_bytes(&mut self) -> usize {
        let bytes = match self.budget.room() {
            Room::CatchingUp if self.is_catching_up => {
                (CATCH_UP_BATCHES * self.max_bytes).min(CATCH_UP_BYTES_MAX).max(self.max_bytes)
            }
            Room::CatchingUp | Room::OneBatch => self.max_bytes,
            Room::Small => self.max_bytes.min(SMALL_STREAM_READ_BYTES),
        };
        self.asked_bytes = self.asked_bytes.max(bytes);
        bytes
    }

    fn update_budget(&mut self) {
        let reads = usize::from(self.reading.is_some()) + self.sequels.len();
        let is_expected = self.expects_backlog || !self.sequels.is_empty();
        let has_received = self.received.as_ref().is_some_and(|it| !it.is_empty());
        let received = if has_received { self.last_bytes } else { 0 };
        self.budget.hold(received + if is_expected { reads * self.asked_bytes } else { 0 });
    }

    fn read(&mut self, from: LogIndex) -> Pending<Entries> {
        (self.reads_sequel, self.sequels, self.asked_bytes) = (false, VecDeque::new(), 0);
        let read = Read::new(from, self.read_bytes(), mem::replace(&mut self.wait, READ_WAIT_MAX));
        self.log.fetch(read)
    }

    /// Takes the result of a read, and starts the next one.
    fn receive(&mut self, entries: Entries) {
        if !entries.is_empty() {
            self.wait = READ_WAIT_MIN;
            self.check_name();
        }
        // A single short read may only be the end of a segment.
        let previous = mem::replace(&mut self.last_bytes, entries.bytes());
        self.is_catching_up &= self.is_full(previous.max(self.last_bytes));
        self.expects_backlog = self.last_bytes > SMALL_STREAM_READ_BYTES / 2;
        let next = entries.next_index();
        self.sequels_max = Read::SEQUELS_MAX.min(self.sequels_max + u8::from(self.reads_sequel));
        self.reads_sequel = !self.sequels.is_empty();
        self.reading = Some(self.sequels.pop_front().unwrap_or_else(|| self.read(next)));
        self.sequel_pause = self.sequel_pause.saturating_sub(1);
        self.request_sequels(next);
        self.received = Some(entries);
        self.update_budget();
    }

    /// Adopts the name that the history gets at the end of an upgrade. It never delays the stream.
    fn check_name(&mut self) {
        if let Some(located) = self.naming.as_mut().and_then(FutureExt::now_or_never) {
            (self.history, self.naming) = (located.map_or(self.history, |it| it.1), None);
        } else if is_unnamed(self.history) && self.naming.is_none() {
            self.naming = (self.naming_pause == 0).then(|| self.log.locate(Start::End));
            self.naming_pause = self.naming_pause.checked_sub(1).unwrap_or(LOG_NAME_CHECK_READS);
        }
    }

    fn is_full(&self, bytes: usize) -> bool {
        bytes > self.max_bytes / 2
    }

    /// Tops up the sequels of the read from `next`.
    fn request_sequels(&mut self, next: LogIndex) {
        let has_sequels = self.log.filter.is_empty();
        while has_sequels
            && self.sequels.len() < self.sequels_max.into()
            && self.is_catching_up
            && self.last_bytes > BACKLOG_REPLY_BYTES
            && self.sequel_pause == 0
            && self.budget.room() == Room::CatchingUp
        {
            let mut sequel = Read::new(next, self.read_bytes(), Duration::ZERO);
            sequel.skipped_reads = self.sequels.len() as u8 + 1;
            self.sequels.push_back(self.log.fetch(sequel));
        }
    }
}

impl Stream for Follower {
    type Item = Result<Entries, Error>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        while let Some(received) = &mut this.received {
            if !received.is_empty() {
                let batch = received.split_to(this.max_bytes).in_history(this.history);
                return Poll::Ready(Some(Ok(batch)));
            }
            let next = received.next_index();
            *received = Entries::none(next);
            let mut reading = this.reading.take().unwrap_or_else(|| this.read(next));
            let follows = |it: &Entries| it.iter().next().is_some_and(|first| first.index == next);
            match reading.poll_unpin(cx) {
                // This includes the refusal of a node that knows no sequels.
                Poll::Ready(read) if this.reads_sequel && !read.as_ref().is_ok_and(follows) => {
                    (this.sequels_max, this.sequel_pause) = (1, SEQUEL_PAUSE_READS);
                }
                Poll::Ready(Ok(entries)) => this.receive(entries),
                Poll::Ready(Err(error)) => {
                    this.received.take_if(|_| !error.is_retryable());
                    this.update_budget();
                    return Poll::Ready(Some(Err(error)));
                }
                Poll::Pending => {
                    if !this.is_catching_up && this.is_full(this.last_bytes) {
                        this.is_catching_up = true;
                        this.request_sequels(next);
                    }
                    this.reading = Some(reading);
                    this.update_budget();
                    return Poll::Pending;
                }
            }
        }
        Poll::Ready(None)
    }
}
