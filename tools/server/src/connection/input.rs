//! A connection's input stream and receive buffer.
//!
//! # Clients that send everything before they read
//! Such a client would deadlock with the server, each waiting for the other to read. While a client
//! reads no replies, its input is therefore buffered in [`Source`], up to
//! [`REQUESTS_AHEAD_BYTES_MAX`], and processed once the replies have been sent. Input beyond that
//! limit is dropped, and an error after the last reply reports this.

use std::rc::Rc;

use bytes::BytesMut;
use coracle::service::{Env, StreamReader};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::client::Client;
use crate::limits::{
    LINGER_BYTES_MAX, READ_BYTES_MAX, READ_BYTES_MIN, READ_BYTES_PER_CORE_MAX, READS_AHEAD_MAX,
    REQUESTS_AHEAD_BYTES_MAX, STALL_MIN, STALLED_MAX,
};
use crate::state::{Shared, add};

/// A client's input stream. Buffers input while the client is not reading replies.
pub(super) struct Source<E: Env> {
    server: Rc<Shared<E>>,
    client: Rc<Client>,
    pub(super) reader: E::Reader,
    ahead: BytesMut,
    /// Bytes that `ahead` contributes to the core's receive buffer total.
    counted_bytes: usize,
    /// Number of read-aheads started since the last read completed.
    reads_started: u32,
    /// Whether the stream has ended after the data in `ahead`.
    ended: bool,
    /// Number of bytes dropped, once the client has sent more than can be buffered.
    dropped_bytes: Option<usize>,
}

/// Result of a read.
pub(super) enum Received {
    Bytes(usize),
    Closed,
    /// The client sent more than can be buffered.
    Overflow,
}

impl<E: Env> Source<E> {
    pub(super) fn new(server: Rc<Shared<E>>, client: Rc<Client>, reader: E::Reader) -> Self {
        Self {
            server,
            client,
            reader,
            ahead: BytesMut::new(),
            counted_bytes: 0,
            reads_started: 0,
            ended: false,
            dropped_bytes: None,
        }
    }

    /// Waits until the stream is readable, so that an idle connection needs no buffer.
    pub(super) async fn readable(&mut self) {
        if self.ahead.is_empty() && self.dropped_bytes.is_none() && !self.ended {
            self.client.reader.unless(|| self.client.stops_reading(), self.reader.readable()).await;
        }
    }

    /// Appends the next input to `buffer`.
    pub(super) async fn read(&mut self, buffer: &mut BytesMut) -> Received {
        if !self.ahead.is_empty() {
            let bytes = self.ahead.len();
            match buffer.is_empty() {
                true => std::mem::swap(buffer, &mut self.ahead),
                false => buffer.extend_from_slice(&self.ahead),
            }
            self.ahead = BytesMut::new();
            self.count();
            return Received::Bytes(bytes);
        }
        if self.dropped_bytes.is_some() {
            return Received::Overflow;
        }
        if self.ended {
            return Received::Closed;
        }
        let client = self.client.clone();
        let reading = self.reader.read(buffer);
        match client.reader.unless(|| client.stops_reading(), reading).await {
            None | Some(Ok(0) | Err(_)) => Received::Closed,
            Some(Ok(bytes)) => {
                self.reads_started = 0;
                add(&self.server.stats.input_bytes, bytes as u64);
                Received::Bytes(bytes)
            }
        }
    }

    /// Updates the core's receive buffer total.
    fn count(&mut self) {
        let others = self.server.read_bytes.get() - self.counted_bytes;
        self.counted_bytes = self.ahead.capacity();
        self.server.read_bytes.set(others + self.counted_bytes);
    }

    /// Waits for a condition that depends on replies. If the client is not reading replies, reads
    /// ahead in the meantime.
    pub(super) async fn until(&mut self, condition: impl Fn(&Client) -> bool) {
        let client = self.client.clone();
        let done = || condition(&client) || client.is_killed();
        loop {
            client.room.until(|| done() || self.reads_ahead()).await;
            if done() {
                return;
            }
            let kept_bytes = self.ahead.len();
            if self.is_full() {
                self.dropped_bytes.get_or_insert(0);
            }
            self.ahead.reserve(READ_BYTES_MAX);
            self.count();
            self.reads_started += 1;
            // The runtime tracks each poll of a read, so poll the read only when its own waker has
            // fired.
            let mut reading = FuturesUnordered::from_iter([self.reader.read(&mut self.ahead)]);
            let read = client.room.unless(done, reading.next()).await;
            drop(reading);
            match read.flatten() {
                None => return,
                Some(Ok(0) | Err(_)) => self.ended = true,
                Some(Ok(bytes)) => {
                    self.reads_started = 0;
                    add(&self.server.stats.input_bytes, bytes as u64);
                }
            }
            if let Some(dropped_bytes) = &mut self.dropped_bytes {
                *dropped_bytes += self.ahead.len() - kept_bytes;
                self.ahead.truncate(kept_bytes);
            }
        }
    }

    /// Returns whether the client has stopped reading replies and its input should be read ahead.
    fn reads_ahead(&self) -> bool {
        let now = self.server.env.now();
        let stalled = self.client.writing_since.get().map(|since| now.saturating_sub(since));
        let Some(stalled) = stalled.filter(|stalled| *stalled >= STALL_MIN) else { return false };
        let has_room = match self.dropped_bytes {
            Some(bytes) => bytes < LINGER_BYTES_MAX,
            None => !self.is_full() || stalled >= STALLED_MAX,
        };
        has_room
            && !self.client.login.is_missing()
            && !self.ended
            && self.reads_started < READS_AHEAD_MAX
    }

    /// Returns whether no more input can be buffered.
    fn is_full(&self) -> bool {
        self.ahead.len() >= REQUESTS_AHEAD_BYTES_MAX
            || self.server.read_bytes.get() >= READ_BYTES_PER_CORE_MAX
    }
}

impl<E: Env> Drop for Source<E> {
    fn drop(&mut self) {
        self.server.read_bytes.set(self.server.read_bytes.get() - self.counted_bytes);
    }
}

/// The receive buffer. Capacity beyond the initial size counts against the core's limit.
pub(super) struct Input<E: Env> {
    server: Rc<Shared<E>>,
    pub(super) buffer: BytesMut,
    extra_bytes: usize,
}

impl<E: Env> Input<E> {
    pub(super) fn new(server: Rc<Shared<E>>) -> Self {
        Self { server, buffer: BytesMut::new(), extra_bytes: 0 }
    }

    /// Grows the buffer to hold at least `bytes` in total. Returns `false` if this exceeds the
    /// core's limit.
    pub(super) fn make_room(&mut self, bytes: usize) -> bool {
        let missing = bytes.saturating_sub(self.buffer.len()).max(1);
        if self.buffer.capacity() - self.buffer.len() < missing {
            self.buffer.reserve(missing);
        }
        let extra = self.buffer.capacity().saturating_sub(READ_BYTES_MIN);
        let others = self.server.read_bytes.get() - self.extra_bytes;
        self.extra_bytes = extra;
        self.server.read_bytes.set(others + extra);
        extra == 0 || others + extra <= READ_BYTES_PER_CORE_MAX
    }

    /// Releases the empty buffer for reuse by the next connection, unless the buffer is large.
    pub(super) fn release(&mut self) {
        let buffer = std::mem::take(&mut self.buffer);
        if buffer.capacity() <= READ_BYTES_MAX {
            self.server.spare_input.set(buffer);
        }
        let counted = std::mem::take(&mut self.extra_bytes);
        self.server.read_bytes.set(self.server.read_bytes.get() - counted);
    }

    /// Takes the most recently used buffer, which is still in the CPU cache. Skipped when buffer
    /// memory is low, so that a large spare buffer cannot cause a small request to be rejected.
    pub(super) fn take_spare(&mut self) {
        if self.server.read_bytes.get() + READ_BYTES_MAX <= READ_BYTES_PER_CORE_MAX / 2 {
            self.buffer = self.server.spare_input.take();
        }
    }
}

impl<E: Env> Drop for Input<E> {
    fn drop(&mut self) {
        self.server.read_bytes.set(self.server.read_bytes.get() - self.extra_bytes);
    }
}
