//! The files of a feed, as the node or the simulator provides them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, TryFutureExt};

use super::buffers;

/// The numbered files of one shard's feed. The methods may block, and [`read`](Self::read) is
/// called from several threads while others run.
#[allow(clippy::missing_errors_doc)] // any error of the disk
pub trait HistoryFiles: Send + Sync + 'static {
    /// Returns the size of each file by its number.
    fn list(&self) -> io::Result<BTreeMap<u64, u64>>;

    /// Writes into a file, which is created if necessary. Until the next [`sync`](Self::sync), a
    /// crash may lose any part of the write.
    fn write(&self, file: u64, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes a file's content and name durable. A failed sync is never retried.
    fn sync(&self, file: u64) -> io::Result<()>;

    /// Fills `buffer`. Fails with `NotFound` or `UnexpectedEof` if the data is missing.
    fn read(&self, file: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Like [`read`](Self::read), from the disk itself and not from a cache.
    fn read_uncached(&self, file: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read(file, offset, buffer)
    }

    /// Gives up the unsynced writes of a file that gets no more of them. It can still be read.
    fn close(&self, _file: u64) {}

    /// Removes a file if it exists. A crash may bring it back.
    fn remove(&self, file: u64) -> io::Result<()>;

    /// Returns true if a sync may not have reported the loss of a write, because the file was closed
    /// in between. The writes are then read back. It does not block.
    fn was_closed_unsynced(&self, _file: u64) -> bool {
        false
    }

    /// Returns access for the calling core. Without it, the core calls the other methods on threads.
    fn on_core(self: Arc<Self>) -> Option<Box<dyn CoreFiles>> {
        None
    }
}

/// The result of an operation, which runs to its end even if this is not polled.
pub type Started<T> = LocalBoxFuture<'static, io::Result<T>>;

/// The operations of [`HistoryFiles`] that a core starts itself. They do not block.
pub trait CoreFiles {
    /// Appends exactly `length` bytes of a file to `buffer`.
    fn read(&self, file: u64, offset: u64, length: usize, buffer: Vec<u8>) -> Started<Vec<u8>>;

    /// Reads a large part of a file that need not be cached afterwards.
    fn read_once(&self, file: u64, offset: u64, length: usize) -> Started<Bytes> {
        Box::pin(self.read(file, offset, length, buffers::take(length)).map_ok(buffers::share))
    }

    /// Writes bytes at offsets, in any order.
    fn write(&self, file: u64, parts: Vec<(u64, Bytes)>) -> Started<()>;

    /// Makes a file's content and name durable.
    fn sync(&self, file: u64) -> Started<()>;

    /// Waits until a job may run on the core. The jobs of many shards would otherwise delay each step
    /// of all other tasks.
    fn take_turn(&self) -> Started<()> {
        Box::pin(async { Ok(()) })
    }
}
