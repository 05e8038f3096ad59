//! Output buffering. Small replies are copied into a shared buffer, and large ones are sent from
//! their own memory.

use std::cell::Cell;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::limits::{
    REPLY_DELAY_MAX, REPLY_OWN_CHUNK_BYTES_MIN, WRITE_BYTES_MAX, WRITE_PIECE_BYTES_MAX,
};

/// Size of the chunks that hold the small replies of all connections.
const CHUNK_BYTES: usize = 32 << 10;

thread_local! {
    /// Unused remainder of the newest reply buffer. All connections share it, because
    /// per-connection buffers would drop out of the CPU cache between replies.
    static CHUNK: Cell<BytesMut> = Cell::default();
}

/// Replies queued for the next gather write.
#[derive(Debug, Default)]
pub(super) struct Output {
    chunks: Vec<Bytes>,
    /// The piece being written, when the output is too large for one write.
    piece: Vec<Bytes>,
    tail: BytesMut,
    bytes: usize,
    /// Cached time, read once for all replies that are ready together.
    now: Option<Duration>,
    /// Arrival time of the requests whose replies are buffered or come next, if they all arrived
    /// together.
    arrived: Option<Duration>,
}

impl Output {
    /// Records the arrival time of the request that is answered next.
    pub(super) fn expect(&mut self, arrived: Duration) {
        self.arrived = (self.is_empty() || self.arrived == Some(arrived)).then_some(arrived);
    }

    /// Returns how long the buffered replies may wait for the next one. A pipelining client usually
    /// waits for all its replies, and an extra send costs more than several requests.
    pub(super) fn delay_left(&self, now: impl FnOnce() -> Duration) -> Option<Duration> {
        let arrived = self.arrived.filter(|_| !self.is_empty())?;
        (arrived + REPLY_DELAY_MAX).checked_sub(now())
    }

    /// Adds a reply.
    pub(super) fn push(&mut self, reply: Bytes) {
        if reply.is_empty() {
            return;
        }
        self.bytes += reply.len();
        if reply.len() < REPLY_OWN_CHUNK_BYTES_MIN {
            if self.tail.capacity() == 0 {
                self.tail = CHUNK.take();
            }
            if self.tail.capacity() - self.tail.len() < reply.len() {
                self.close_tail();
                self.tail = BytesMut::with_capacity(CHUNK_BYTES);
            }
            self.tail.extend_from_slice(&reply);
        } else {
            self.close_tail();
            self.chunks.push(reply);
        }
    }

    /// Returns the time, cached since the first reply after the last wait.
    pub(super) fn now(&mut self, clock: impl FnOnce() -> Duration) -> Duration {
        *self.now.get_or_insert_with(clock)
    }

    /// Invalidates the cached time after a wait.
    pub(super) fn has_waited(&mut self) {
        self.now = None;
    }

    fn close_tail(&mut self) {
        if !self.tail.is_empty() {
            self.chunks.push(self.tail.split().freeze());
            CHUNK.set(std::mem::take(&mut self.tail));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Returns whether the output should be written even if more replies are ready.
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= WRITE_BYTES_MAX
    }

    /// Returns the length and buffers of the next write, which covers all output unless it contains
    /// a long reply. The caller must drain the buffers.
    pub(super) fn next(&mut self) -> Option<(usize, &mut Vec<Bytes>)> {
        self.close_tail();
        let all = self.bytes;
        if all <= WRITE_PIECE_BYTES_MAX {
            self.bytes = 0;
            return (all > 0).then_some((all, &mut self.chunks));
        }
        let mut room = WRITE_PIECE_BYTES_MAX;
        self.piece.clear();
        let whole = self.chunks.iter().take_while(|chunk| {
            let fits = chunk.len() <= room;
            room -= if fits { chunk.len() } else { 0 };
            fits
        });
        let whole = whole.count();
        self.piece.extend(self.chunks.drain(..whole));
        if let Some(first) = self.chunks.first_mut() {
            self.piece.push(first.split_to(room));
        }
        self.bytes -= WRITE_PIECE_BYTES_MAX;
        Some((WRITE_PIECE_BYTES_MAX, &mut self.piece))
    }
}
