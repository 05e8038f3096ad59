//! Reads, writes and syncs the files of feeds through a core's ring.
//!
//! A file stays open while it is in use, if the process has descriptors to spare. Otherwise each
//! operation opens it. Reads, writes and syncs wait in separate queues, so that readers delay no
//! writer, and the Raft log always finds room in the ring.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::{io, iter};

use bytes::Bytes;
use coracle_io::executor;
use coracle_io::uring::{CachedFile, CoreRing, UringDisk};
use coracle_shard::feed::{CoreFiles, Started, buffers};
use coracle_wal::limits::BLOCK_BYTES;
use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, join_all};

use super::log_files::{Kept, LogFiles, cannot, completed_part};
use crate::limits::{
    FEED_FILE_IDLE, FEED_JOBS_MAX, FEED_READS_MAX, FEED_SYNCS_MAX, FEED_WRITES_MAX,
    LOG_CACHED_BYTES,
};

thread_local! {
    static FEEDS: RefCell<Option<Rc<Feeds>>> = const { RefCell::new(None) };
}

/// Lets the feeds of the calling core use the ring of its log.
pub(crate) fn share_ring_with_feeds(disk: &UringDisk) {
    let [reads, writes, syncs] = [FEED_READS_MAX, FEED_WRITES_MAX, FEED_SYNCS_MAX].map(Queue::new);
    let (ring, (open, is_short, jobs, cached)) = (CoreRing::of(disk), Default::default());
    FEEDS.set(Some(Rc::new(Feeds { ring, open, is_short, jobs, cached, reads, writes, syncs })));
}

/// Returns the calling core's access to `files`, if it has a ring.
pub(super) fn access(files: Arc<LogFiles>) -> Option<Box<dyn CoreFiles>> {
    Some(Box::new(Access { feeds: FEEDS.with_borrow(Clone::clone)?, files }))
}

/// The state that all feeds of a core share.
struct Feeds {
    ring: CoreRing,
    /// A task sweeps these files while there are any.
    open: RefCell<BTreeMap<Key, (Rc<Segment>, Kept)>>,
    /// Whether a file could not be kept open since the last sweep.
    is_short: Cell<bool>,
    /// The jobs that wait for their turn. A task releases them while there are any.
    jobs: RefCell<VecDeque<oneshot::Sender<()>>>,
    /// The parts of files that stay in the page cache, from the oldest.
    cached: RefCell<VecDeque<Part>>,
    reads: Rc<Queue>,
    writes: Rc<Queue>,
    syncs: Rc<Queue>,
}

/// The address of a [`LogFiles`], and the number of a file. Neither is reused while the file is open.
type Key = (usize, u64);

/// Bytes of a file that are on their way to the disk.
struct Part {
    owner: Weak<LogFiles>,
    file: u64,
    bytes: Range<u64>,
}

struct Segment {
    file: CachedFile,
    /// The file with `O_DIRECT`, or `None` if it cannot be opened so.
    direct: OnceCell<Option<(CachedFile, Kept)>>,
    owner: Weak<LogFiles>,
    number: u64,
    is_recent: Cell<bool>,
    is_unsynced: Cell<bool>,
}

impl Drop for Segment {
    fn drop(&mut self) {
        if let Some(owner) = self.owner.upgrade().filter(|_| self.is_unsynced.get()) {
            owner.note_closing(self.number);
        }
    }
}

impl Feeds {
    /// Lets a few jobs run, and lines up behind them.
    fn release_jobs(&self, cx: &Context<'_>) -> Poll<()> {
        let mut jobs = self.jobs.borrow_mut();
        let count = jobs.len().min(FEED_JOBS_MAX);
        jobs.drain(..count).for_each(|job| _ = job.send(()));
        if jobs.is_empty() {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Removes the oldest parts from the page cache, until the rest fit [`LOG_CACHED_BYTES`].
    async fn trim_cache(self: Rc<Self>) {
        let take_excess = || {
            let mut cached = self.cached.borrow_mut();
            let bytes: u64 = cached.iter().map(|part| part.bytes.end - part.bytes.start).sum();
            if bytes > LOG_CACHED_BYTES { cached.pop_front() } else { None }
        };
        for Part { owner, file, bytes } in Vec::from_iter(iter::from_fn(take_excess)) {
            if let Some(files) = owner.upgrade().filter(|it| !it.may_be_dropped(file))
                && let Ok(segment) = (Access { feeds: self.clone(), files }).open(file, false).await
            {
                // Earlier pages may have been read again, or were still being written last time.
                segment.file.forget_pages(bytes.end as u32).await;
            }
        }
    }

    /// Closes idle files. Those with unsynced writes stay open unless others need their descriptors.
    async fn sweep(self: Rc<Self>) {
        while !self.open.borrow().is_empty() {
            executor::sleep(FEED_FILE_IDLE).await;
            let is_short = self.is_short.take();
            self.open.borrow_mut().retain(|_, (it, _)| {
                let is_live = it.owner.upgrade().is_some_and(|own| !own.may_be_dropped(it.number));
                it.is_recent.take() || (it.is_unsynced.get() && is_live && !is_short)
            });
        }
    }
}

#[derive(Clone)]
struct Access {
    feeds: Rc<Feeds>,
    files: Arc<LogFiles>,
}

impl Access {
    async fn open(&self, number: u64, creates: bool) -> io::Result<Rc<Segment>> {
        let (Feeds { ring, open, .. }, key) =
            (&*self.feeds, (Arc::as_ptr(&self.files).addr(), number));
        let cached = || open.borrow().get(&key).map(|(segment, _)| segment.clone());
        if let Some(segment) = cached() {
            segment.is_recent.set(true);
            return Ok(segment);
        }
        // An open that may create the file always takes a kernel worker.
        let path = self.files.path(number);
        let file = match ring.open(&path, libc::O_RDWR).await {
            Err(error) if creates && error.kind() == io::ErrorKind::NotFound => {
                ring.open(&path, libc::O_RDWR | libc::O_CREAT).await?
            }
            opened => opened?,
        };
        if let Some(opened_meanwhile) = cached() {
            return Ok(opened_meanwhile);
        }
        let (owner, is_recent, is_unsynced) =
            (Arc::downgrade(&self.files), true.into(), false.into());
        let direct = OnceCell::new();
        let segment = Rc::new(Segment { file, direct, owner, number, is_recent, is_unsynced });
        if let Some(kept) = Kept::reserve() {
            if open.borrow().is_empty() {
                executor::spawn(self.feeds.clone().sweep());
            }
            open.borrow_mut().insert(key, (segment.clone(), kept));
        } else {
            self.feeds.is_short.set(true);
        }
        Ok(segment)
    }

    /// Reads past the page cache, which saves a copy and leaves the cache to the newest records.
    async fn read_direct(&self, segment: &Segment, offset: u64, length: usize) -> Option<Bytes> {
        if segment.direct.get().is_none() {
            let (kept, path) = (Kept::reserve()?, self.files.path(segment.number));
            let opened = self.feeds.ring.open(&path, libc::O_RDONLY | libc::O_DIRECT).await;
            segment.direct.get_or_init(|| opened.ok().zip(Some(kept)));
        }
        let ((file, _), before) = (segment.direct.get()?.as_ref()?, offset as usize % BLOCK_BYTES);
        let read =
            file.read_blocks(offset - before as u64, before + length, buffers::take_blocks());
        Some(buffers::share_blocks(read.await?).slice(before..before + length))
    }

    /// Starts an operation on a file, and adds the path to its error.
    fn start<T: 'static>(
        &self,
        (queue, what, file): (&Rc<Queue>, &'static str, u64),
        operation: impl AsyncFnOnce(&Self) -> io::Result<T> + 'static,
    ) -> Started<T> {
        let (this, (sender, result)) = (self.clone(), oneshot::channel());
        queue.push(Box::pin(async move {
            let result = operation(&this).await;
            drop(sender.send(result.map_err(|error| cannot(what, &this.files.path(file))(error))));
        }));
        let stopped = |_| Err(io::Error::other("the core has stopped"));
        result.map(move |result| result.unwrap_or_else(stopped)).boxed_local()
    }
}

impl CoreFiles for Access {
    fn take_turn(&self) -> Started<()> {
        let (feeds, (job, turn)) = (self.feeds.clone(), oneshot::channel());
        if feeds.jobs.borrow().is_empty() {
            executor::spawn(poll_fn(move |cx| feeds.release_jobs(cx)));
        }
        self.feeds.jobs.borrow_mut().push_back(job);
        turn.map(|turn| turn.map_err(io::Error::other)).boxed_local()
    }

    fn read(&self, file: u64, offset: u64, length: usize, buffer: Vec<u8>) -> Started<Vec<u8>> {
        self.start((&self.feeds.reads, "read", file), async move |this| {
            this.open(file, false).await?.file.read(offset, length, buffer).await
        })
    }

    fn read_once(&self, file: u64, offset: u64, length: usize) -> Started<Bytes> {
        self.start((&self.feeds.reads, "read", file), async move |this| {
            let segment = this.open(file, false).await?;
            if segment.file.is_uncached(offset, length)
                && let Some(bytes) = this.read_direct(&segment, offset, length).await
            {
                return Ok(bytes);
            }
            segment.file.read(offset, length, buffers::take(length)).await.map(buffers::share)
        })
    }

    fn write(&self, file: u64, parts: Vec<(u64, Bytes)>) -> Started<()> {
        self.start((&self.feeds.writes, "write", file), async move |this| {
            let segment = this.open(file, true).await?;
            segment.is_unsynced.set(true);
            let completed = parts.iter().find_map(|(offset, bytes)| completed_part(*offset, bytes));
            let writes = parts.into_iter().map(|(offset, bytes)| segment.file.write(offset, bytes));
            join_all(writes).await.into_iter().collect::<io::Result<()>>()?;
            if let Some((from, length)) = completed.filter(|_| this.feeds.syncs.room.get() > 0) {
                let (feeds, owner) = (this.feeds.clone(), segment.owner.clone());
                let part = Part { owner, file, bytes: from..from + length.get() };
                feeds.cached.borrow_mut().push_back(part);
                this.feeds.syncs.push(Box::pin(async move {
                    segment.file.write_back(from, length.get() as u32).await;
                    drop(segment);
                    feeds.trim_cache().await;
                }));
            }
            Ok(())
        })
    }

    fn sync(&self, file: u64) -> Started<()> {
        self.start((&self.feeds.syncs, "sync", file), async move |this| {
            let segment = this.open(file, false).await?;
            segment.file.sync(true).await?;
            segment.is_unsynced.set(false);
            drop(segment);
            this.feeds.ring.open(&this.files.dir, libc::O_RDONLY).await?.sync(false).await
        })
    }
}

/// Runs a limited number of operations at once. Shards and connections limit how many can wait.
struct Queue {
    room: Cell<usize>,
    waiting: RefCell<VecDeque<LocalBoxFuture<'static, ()>>>,
}

impl Queue {
    fn new(running_max: usize) -> Rc<Self> {
        Rc::new(Self { room: running_max.into(), waiting: RefCell::default() })
    }

    fn push(self: &Rc<Self>, mut operation: LocalBoxFuture<'static, ()>) {
        if self.room.get() == 0 {
            return self.waiting.borrow_mut().push_back(operation);
        }
        // A new task runs only after the core's sends. The disk can work during those.
        if (&mut operation).now_or_never().is_some() {
            return;
        }
        self.room.update(|room| room - 1);
        let (runner, mut next) = (Runner(self.clone()), Some(operation));
        executor::spawn_first(async move {
            while let Some(operation) = next {
                operation.await;
                next = runner.0.waiting.borrow_mut().pop_front();
            }
        });
    }
}

/// Takes room in a [`Queue`].
struct Runner(Rc<Queue>);

impl Drop for Runner {
    fn drop(&mut self) {
        self.0.room.update(|room| room + 1);
        // Operations are left only if the core has stopped. They would keep its files open.
        drop(self.0.waiting.take());
    }
}
