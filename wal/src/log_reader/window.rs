//! The part of a segment that a reader has in memory, and its reads in flight.
//!
//! ```text
//!          chunks          reads in flight
//! ----[########|########][........|........]------ limit
//!       ^cursor         ^loaded            ^next_read
//! ```
//! After a seek, the window issues one small read of at most one batch. Once the reader advances
//! sequentially, the window keeps maximum-size reads in flight ahead of it.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::task::Poll;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;

use crate::buf::AlignedBuf;
use crate::disk::DiskFile;
use crate::limits::{BLOCK_BYTES, READ_AHEAD, READ_BYTES_MAX, SEEK_READ_BYTES};
use crate::transfer;

struct Chunk {
    offset: u64,
    bytes: Bytes,
}

impl Chunk {
    fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }
}

/// A completed read.
struct Done {
    len: usize,
    result: io::Result<usize>,
    buf: AlignedBuf,
}

type Read = Pin<Box<dyn Future<Output = Done>>>;

pub(super) struct Window<F> {
    /// Sequence number and file of the segment being read.
    segment: Option<(u64, F)>,
    /// Contiguous data that ends at `loaded`.
    chunks: VecDeque<Chunk>,
    loaded: u64,
    /// Reads in flight, in order, covering `loaded` to `next_read`.
    reads: FuturesOrdered<Read>,
    next_read: u64,
    /// Whether the reader is advancing sequentially.
    pub(super) sequential: bool,
    /// Number of reads to keep in flight ahead of a sequential cursor.
    pub(super) ahead: usize,
}

impl<F: DiskFile> Window<F> {
    pub(super) fn new() -> Self {
        Self {
            segment: None,
            chunks: VecDeque::new(),
            loaded: 0,
            reads: FuturesOrdered::new(),
            next_read: 0,
            sequential: false,
            ahead: READ_AHEAD,
        }
    }

    /// Moves the cursor. Returns `false` if the window is on another segment; call [`Window::open`]
    /// in that case.
    pub(super) fn aim(&mut self, sequence: u64, offset: u64) -> bool {
        if self.segment.as_ref().is_none_or(|(known, _)| *known != sequence) {
            return false;
        }
        let first = self.chunks.front().map_or(self.loaded, |chunk| chunk.offset);
        if first <= offset && offset <= self.next_read {
            self.pass(offset);
        } else {
            self.restart(offset);
        }
        true
    }

    /// Switches to another segment.
    pub(super) fn open(&mut self, sequence: u64, file: F, offset: u64) {
        self.segment = Some((sequence, file));
        self.restart(offset);
    }

    /// Discards the buffered data, so that the next access reads it again.
    pub(super) fn forget(&mut self) {
        self.segment = None;
        self.sequential = false;
        self.restart(0);
    }

    fn restart(&mut self, offset: u64) {
        self.chunks.clear();
        self.reads = FuturesOrdered::new();
        (self.loaded, self.next_read) = (offset, offset);
    }

    /// Drops the chunks that lie before `offset`.
    fn pass(&mut self, offset: u64) {
        while self.chunks.front().is_some_and(|chunk| chunk.end() <= offset) {
            self.chunks.pop_front();
        }
    }

    /// Returns `bytes` bytes at `offset`, or `None` if the file is too short. The range must lie
    /// before `limit`, and nothing beyond `limit` is read.
    pub(super) async fn fetch(
        &mut self,
        offset: u64,
        bytes: usize,
        limit: u64,
    ) -> io::Result<Option<Bytes>> {
        let end = offset + bytes as u64;
        self.pass(offset);
        self.submit(offset, end, limit);
        self.collect().await?;
        self.pass(offset); // after a seek, new chunks may lie entirely before `offset`
        while self.loaded < end {
            self.submit(offset, end, limit);
            let Some(done) = self.reads.next().await else { return Ok(None) };
            if !self.take(done)? {
                return Ok(None);
            }
            self.pass(offset);
        }
        Ok(Some(self.bytes(offset, bytes)))
    }

    /// Submits reads up to `end`, and beyond it if the window moves sequentially.
    fn submit(&mut self, offset: u64, end: u64, limit: u64) {
        let ahead = if self.sequential { (self.ahead * READ_BYTES_MAX) as u64 } else { 0 };
        let wanted = end.max(offset + ahead).min(limit);
        let Some((_, file)) = &self.segment else { return };
        while self.next_read < wanted {
            let least = if self.sequential { READ_BYTES_MAX } else { SEEK_READ_BYTES };
            let len = ((wanted - self.next_read) as usize).clamp(least, READ_BYTES_MAX);
            let len = len.min((limit - self.next_read) as usize);
            let buf = AlignedBuf::arbitrary(len);
            let (file, from) = (file.clone(), self.next_read);
            self.reads.push_back(Box::pin(async move {
                let (result, buf) = transfer::read(&file, from, buf, len).await;
                Done { len, result, buf }
            }));
            self.next_read += len as u64;
        }
    }

    /// Starts the submitted reads and takes the completed ones, without waiting.
    async fn collect(&mut self) -> io::Result<()> {
        while let Some(done) = poll_fn(|cx| match self.reads.poll_next_unpin(cx) {
            Poll::Ready(done) => Poll::Ready(done),
            Poll::Pending => Poll::Ready(None),
        })
        .await
        {
            if !self.take(done)? {
                break;
            }
        }
        Ok(())
    }

    /// Adds the data of a completed read. Returns `false` if the file was too short.
    fn take(&mut self, done: Done) -> io::Result<bool> {
        let Done { len, result, buf } = done;
        if !matches!(result, Ok(got) if got == len) {
            // Discard the later reads, which would leave a gap.
            self.restart(self.loaded);
            return result.map(|_| false);
        }
        let bytes = Bytes::from_owner(buf).slice(..len);
        self.chunks.push_back(Chunk { offset: self.loaded, bytes });
        self.loaded += len as u64;
        Ok(true)
    }

    /// Returns how much memory a [`Window::fetch`] of this range keeps alive.
    pub(super) fn memory_bytes(&self, offset: u64, bytes: usize) -> usize {
        let joined = self.chunks.front().is_some_and(|first| first.end() < offset + bytes as u64);
        if joined { bytes.max(READ_BYTES_MAX) } else { bytes }
    }

    /// Returns buffered bytes, copying them together if they span several chunks.
    fn bytes(&self, offset: u64, bytes: usize) -> Bytes {
        let first = &self.chunks[0];
        let at = (offset - first.offset) as usize;
        if at + bytes <= first.bytes.len() {
            return first.bytes.slice(at..at + bytes);
        }
        sometimes!(read_batch_joined);
        let mut joined = AlignedBuf::arbitrary(bytes);
        let mut len = first.bytes.len() - at;
        joined[..len].copy_from_slice(&first.bytes[at..]);
        for chunk in self.chunks.iter().skip(1) {
            let more = chunk.bytes.len().min(bytes - len);
            joined[len..len + more].copy_from_slice(&chunk.bytes[..more]);
            len += more;
        }
        Bytes::from_owner(joined).slice(..bytes)
    }
}

const _: () = assert!(SEEK_READ_BYTES >= BLOCK_BYTES);
