//! The disk half of the I/O abstraction: one directory of files, with the operations that the log
//! needs.
//!
//! It is implemented by the root package's io_uring ring, this crate's in-memory disk, and the
//! simulator. Every implementation keeps the following contract, on which the log relies.
//!
//! * Calls run on one thread, so futures need not be `Send`. Operations of different calls may
//!   complete in any order.
//! * A write may be **short** (fewer bytes than requested) or fail with `WouldBlock`/`Interrupted`.
//!   Durability is then not guaranteed, and the caller resubmits the rest.
//! * A write that fails with `StorageFull`, `QuotaExceeded` or `OutOfMemory` was rejected, and the
//!   caller may resubmit all of it when there is room. These errors therefore never indicate a
//!   failed flush.
//! * Any other error of a write or sync is final for those blocks: the caller must never treat a
//!   retry as a success.
//! * Dropping a future does not cancel its operation. The implementation keeps the buffer alive
//!   until the operation completes.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::io;
use std::rc::Rc;

use crate::buf::AlignedBuf;
use crate::notifier::Notifier;

/// Whether [`Disk::open`] opens an existing file or creates a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// The file must exist.
    Existing,
    /// The file must not exist; it is created empty. The new name is durable only after
    /// [`Disk::sync_dir`].
    CreateNew,
}

/// A directory that one log owns. Cloning gives another handle to the same directory.
#[allow(async_fn_in_trait)] // one thread per core: futures are never sent
pub trait Disk: Clone + 'static {
    /// An open file of this directory.
    type File: DiskFile;

    /// Opens the file `name` (no path separators) for reading and writing.
    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<Self::File>;
    /// Returns the names of all files in the directory, in no particular order.
    async fn list(&self) -> io::Result<Vec<String>>;
    /// Removes the file `name`; durable after [`Disk::sync_dir`].
    async fn remove(&self, name: &str) -> io::Result<()>;
    /// Renames a file, replacing `to` if it exists; durable after [`Disk::sync_dir`].
    async fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Makes creations, removals and renames in this directory durable. Once a call has failed on
    /// any handle, all other calls fail too: see [`SyncLatch`].
    async fn sync_dir(&self) -> io::Result<()>;
    /// Waits briefly before an operation is retried while opening the log, for example after
    /// running out of descriptors or memory, or after a disk error. It is called at most
    /// [`OPENING_TRIES_MAX`](crate::limits::OPENING_TRIES_MAX) times in a row. The default
    /// implementation does not wait.
    async fn pause(&self) {}
    /// Waits a few milliseconds between two background writes, leaving the disk to commits. The
    /// default implementation does not wait.
    async fn throttle(&self) {}
    /// Waits until the core is idle, but only for a short time.
    ///
    /// A durable write costs the core and the disk the same regardless of its content, so delaying
    /// it lets it include the records appended in the meantime. The default implementation does not
    /// wait, so writes start immediately.
    async fn lull(&self) {}
    /// Returns the space available to new files in this directory, as currently reported by the
    /// file system. Returns `None` if that is unknown; a full disk is then only detected by a
    /// rejected write.
    async fn free_bytes(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }
}

/// Makes the syncs of a directory, or of a file behind a page cache, fail once any earlier or
/// concurrent sync has failed. Clones refer to the same file.
///
/// A kernel that fails to write a change discards it, and the next sync succeeds although the
/// change is not durable. Of two concurrent syncs, only one may receive the error, regardless of
/// whose change was lost. A sync therefore succeeds only after all concurrent syncs have finished
/// without error. A log shares its directory with other users, so one user's failure also affects
/// the others' renames.
#[derive(Clone, Debug, Default)]
pub struct SyncLatch(Rc<Syncs>);

#[derive(Debug, Default)]
struct Syncs {
    failed: Cell<bool>,
    begun: Cell<u64>,
    /// Numbers of the syncs in flight.
    in_flight: RefCell<Vec<u64>>,
    finished: Notifier,
}

/// A guard for a sync in flight. Dropping it marks the sync as finished.
struct InFlight<'s>(&'s Syncs, u64);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.in_flight.borrow_mut().retain(|number| *number != self.1);
        self.0.finished.notify();
    }
}

impl SyncLatch {
    /// Runs a sync of the file or directory, or a write that ends with a sync.
    ///
    /// # Errors
    /// Fails if `sync` fails, or if an earlier or concurrent sync has failed.
    pub async fn sync<T>(&self, sync: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let lost = || io::Error::other("an earlier sync of this file failed: reopen it");
        let Syncs { failed, begun, in_flight, finished } = &*self.0;
        if failed.get() {
            return Err(lost());
        }
        begun.set(begun.get() + 1);
        in_flight.borrow_mut().push(begun.get());
        let guard = InFlight(&self.0, begun.get());
        let result = sync.await;
        failed.set(failed.get() || result.is_err());
        drop(guard);
        let done = result?;
        let last = begun.get();
        finished.until(|| failed.get() || in_flight.borrow().iter().all(|it| *it > last)).await;
        // A concurrent sync may have received the error for this sync's change.
        if failed.get() { Err(lost()) } else { Ok(done) }
    }
}

/// An open file. Cloning gives another handle to the same open file.
///
/// Positions and lengths of transfers are multiples of
/// [`BLOCK_BYTES`](crate::limits::BLOCK_BYTES); `len` is at most `buf.len()`.
#[allow(async_fn_in_trait)]
pub trait DiskFile: Clone + 'static {
    /// Returns the current size in bytes.
    async fn size(&self) -> io::Result<u64>;
    /// Reserves disk space for the first `size` bytes and makes the file that long. Fails with
    /// [`io::ErrorKind::StorageFull`] if the disk has no room. Does nothing if the disk cannot
    /// reserve space.
    async fn allocate(&self, size: u64) -> io::Result<()>;
    /// Reads up to `len` bytes at `position` into the start of `buf`; fewer at the end of the file.
    async fn read_at(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf);
    /// Writes the first `len` bytes of `buf` at `position`. Not durable before [`DiskFile::sync`].
    async fn write_at(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf);
    /// Like [`DiskFile::write_at`], but when it returns `Ok(n)` with `n == len` the bytes are
    /// durable (one write with data sync, or a write and a flush linked in one submission).
    async fn write_durable(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf);
    /// Makes all completed writes to this file durable, including the metadata needed to read them
    /// back.
    async fn sync(&self) -> io::Result<()>;
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn, ready};
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn poll<T>(future: impl Future<Output = T>) -> Option<T> {
        match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => Some(result),
            Poll::Pending => None,
        }
    }

    fn failed() -> io::Result<()> {
        Err(io::Error::other("no"))
    }

    #[test]
    fn no_sync_succeeds_after_or_beside_a_failed_one() {
        let latch = SyncLatch::default();
        assert!(poll(latch.sync(ready(Ok(())))).is_some_and(|result| result.is_ok()));
        assert!(
            poll(latch.sync(pending::<io::Result<()>>())).is_none(),
            "dropped: it says nothing"
        );
        let other = latch.clone();
        let beside = async {
            assert!(other.sync(ready(failed())).await.is_err());
            Ok(())
        };
        assert!(poll(latch.sync(beside)).is_some_and(|result| result.is_err()));
        let asked = poll_fn(|_| -> Poll<io::Result<()>> { unreachable!("not even asked") });
        assert!(poll(latch.sync(asked)).is_some_and(|result| result.is_err()));
    }

    /// The kernel reports an error to only one of two syncs. The other must not appear to have made
    /// its change durable.
    #[test]
    fn a_sync_that_ends_first_waits_for_those_beside_it() {
        for fails in [false, true] {
            let latch = SyncLatch::default();
            let answer = RefCell::new(None);
            let late = latch.sync(poll_fn(|_| answer.take().map_or(Poll::Pending, Poll::Ready)));
            let early = latch.sync(ready(Ok(())));
            let (mut late, mut early) = (pin!(late), pin!(early));
            let cx = &mut Context::from_waker(Waker::noop());
            assert!(late.as_mut().poll(cx).is_pending());
            assert!(early.as_mut().poll(cx).is_pending(), "the other one may hold its error");
            answer.replace(Some(if fails { failed() } else { Ok(()) }));
            assert!(late.as_mut().poll(cx).is_ready());
            let Poll::Ready(early) = early.as_mut().poll(cx) else {
                panic!("nothing is under way")
            };
            assert_eq!(early.is_err(), fails);
        }
    }
}
