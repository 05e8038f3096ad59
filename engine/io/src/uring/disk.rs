//! [`UringDisk`], a directory of files accessed through one core's ring.

use std::cell::Cell;
use std::ffi::CString;
use std::os::fd::{AsRawFd, IntoRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, fs, io};

use coracle_wal::{AlignedBuf, Disk, DiskFile, OpenMode, SyncLatch};
use thiserror::Error;

use super::files::DirectWrites;
use super::operation::{self, Durable, Outcome, Payload, Request};
use super::preflight::{self, Io};
use super::quick_sync::{QUICK_BYTES_MAX, QuickSync};
use super::ring::Ring;
use super::threads::Threads;
use super::{DeviceFacts, SyncChoice, SyncMethod, WriteCache, choose_sync_method, files};
use crate::executor;
use crate::fork::CloseOnFork;

/// Maximum time to wait for a directory's lock. Longer than a typical disk stall.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_PAUSE: Duration = Duration::from_millis(2);

/// The file that is locked if the log's directory itself cannot be.
const LOCK_FILE: &str = "LOCK";

/// Advice for a file system that does not support locks.
pub const LOCKS_NEEDED: &str = "the file system must support locks, which prevent \
    concurrent use by two processes; on NFS, start the lock service or mount with local_lock=all";

/// Delay before an open is retried after a transient error, such as a lack of descriptors or memory
/// or a brief disk fault.
const OPENING_PAUSE: Duration = Duration::from_millis(250);

/// Delay between the writes that prefill a segment, which limits them to about 50 MiB/s.
const THROTTLE_PAUSE: Duration = Duration::from_millis(10);

/// Options for a [`UringDisk`].
#[derive(Clone, Copy, Debug, Default)]
pub struct UringOptions {
    /// The method for making writes durable.
    pub sync_method: SyncMethod,
    /// Time to busy-poll for completions before waiting for a signal. It saves a wakeup (a few
    /// microseconds) but uses CPU for that long while I/O is in flight. The default is zero, which
    /// never spins.
    pub spin: Duration,
}

/// The internal settings of a [`UringDisk`].
#[derive(Clone, Copy, Debug)]
pub struct Tuning<'a> {
    /// Time after which opening a locked directory fails with [`io::ErrorKind::ResourceBusy`].
    pub lock_timeout: Duration,
    /// Durable writes up to this size block the thread if no other operation is in flight. That
    /// saves the hand-off to a kernel worker and back, but suits only a thread without other work.
    pub blocking_bytes_max: Option<u32>,
    /// The CPUs of the node's pinned cores, which the kernel's I/O workers avoid.
    pub core_cpus: &'a [usize],
}

impl Default for Tuning<'_> {
    fn default() -> Self {
        Self { lock_timeout: LOCK_TIMEOUT, blocking_bytes_max: None, core_cpus: &[] }
    }
}

/// A directory of files, read and written through an io_uring of the core that opened it.
///
/// Clones share the ring. The ring is closed once the last clone and the last file are dropped and
/// all its operations have completed.
#[derive(Clone)]
pub struct UringDisk(pub(super) Rc<Directory>);

pub(super) struct Directory {
    pub(super) operations: Operations,
    fd: Arc<OwnedFd>,
    /// The locked descriptor: the directory itself, or a lock file in it.
    lock: CloseOnFork<Arc<OwnedFd>>,
    path: PathBuf,
    choice: SyncChoice,
    /// `None` if small writes must use the method of `choice` too.
    quick_sync: Option<Cell<QuickSync>>,
    /// Whether files are opened with O_DIRECT.
    direct: bool,
    /// Whether that is known to keep them out of the page cache, which hides a failed flush.
    bypasses_cache: bool,
    /// Whether the file system is copy-on-write. If so, copy-on-write is disabled for new files.
    copies_on_write: bool,
    names: SyncLatch,
    /// See [`Tuning::blocking_bytes_max`].
    blocking_bytes_max: Option<u32>,
}

/// The backend that executes file operations.
pub(super) enum Operations {
    Ring(RingHandle),
    Threads(Threads),
}

impl Operations {
    fn new(lock: &Arc<OwnedFd>, spin: Duration, core_cpus: &[usize]) -> io::Result<Self> {
        if preflight::io() == Io::Threads {
            return Ok(Self::Threads(Threads::new(lock.clone())));
        }
        let ring = match Ring::new(spin) {
            Ok(ring) => ring,
            Err(error) if error.raw_os_error() == Some(libc::ENOMEM) => {
                let reason = preflight::locked_memory_used_up(0);
                if preflight::is_uring_required() {
                    return Err(io::Error::new(error.kind(), reason));
                }
                coracle_wal::log_warn!("{reason}. Until then this core uses threads for disk I/O");
                return Ok(Self::Threads(Threads::new(lock.clone())));
            }
            Err(error) => {
                let reason = preflight::explain(&preflight::probe());
                let message = format!("no io_uring for the disk: {error}; {reason}");
                return Err(io::Error::new(error.kind(), message));
            }
        };
        ring.hold(lock.as_raw_fd())?;
        if let Some(cpus) = crate::affinity::worker_cpus(core_cpus)
            && let Err(error) = ring.spread_workers(&cpus)
        {
            // Before Linux 5.14, flushes may be delayed while the core is busy.
            tracing::debug!(%error, "the kernel's I/O workers stay on this core's CPU");
        }
        Ok(Self::Ring(RingHandle(ring)))
    }

    pub(super) async fn run(
        &self,
        payload: Payload,
        descriptor: &Arc<OwnedFd>,
        request: Request,
    ) -> (Outcome, Payload) {
        match self {
            Self::Ring(ring) => ring.0.run(payload, descriptor, request).await,
            Self::Threads(threads) => threads.run(payload, descriptor, request).await,
        }
    }

    /// Closes a file off the core's thread, because the last close of a deleted file frees its
    /// blocks.
    pub(super) fn close(&self, file: OwnedFd) {
        match self {
            Self::Ring(ring) => ring.0.close(file.into_raw_fd()),
            Self::Threads(_) => executor::spawn_blocking(move || drop(file)),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        match self {
            Self::Ring(ring) => ring.0.is_idle(),
            Self::Threads(threads) => threads.is_idle(),
        }
    }
}

/// Closes the ring when its last user is gone.
pub(super) struct RingHandle(Ring);

impl Drop for RingHandle {
    fn drop(&mut self) {
        self.0.close_ring();
    }
}

impl UringDisk {
    /// Opens the existing directory `dir` for the calling task's core.
    ///
    /// The directory stays locked as long as the ring exists, and the ring exists until the kernel
    /// has finished its last operation, even if the process is killed. A log therefore cannot be
    /// opened while writes from an earlier process can still land in it.
    ///
    /// Makes blocking calls (opening the directory, reading sysfs, probing for O_DIRECT), so use it
    /// only at startup.
    ///
    /// # Errors
    /// Fails if the directory cannot be opened or stays locked, or if io_uring is denied (the
    /// message gives the cause and the remedy).
    ///
    /// # Panics
    /// Panics outside a core started by [`crate::runtime`].
    pub async fn open(dir: &Path, method: SyncMethod) -> io::Result<Self> {
        Self::open_with(dir, UringOptions { sync_method: method, spin: Duration::ZERO }).await
    }

    /// Like [`UringDisk::open`], with more options.
    ///
    /// # Errors
    /// Same as [`UringDisk::open`].
    ///
    /// # Panics
    /// Panics outside a core started by [`crate::runtime`].
    pub async fn open_with(dir: &Path, options: UringOptions) -> io::Result<Self> {
        open_tuned(dir, options, Tuning::default()).await
    }

    /// Returns the sync method in use, which is never [`SyncMethod::Auto`], and the reason for it.
    pub fn sync_choice(&self) -> &SyncChoice {
        &self.0.choice
    }

    /// Returns true if files are opened with O_DIRECT.
    pub fn is_direct(&self) -> bool {
        self.0.direct
    }
}

/// Like [`UringDisk::open_with`], with the settings that are not public.
pub async fn open_tuned(
    dir: &Path,
    options: UringOptions,
    tuning: Tuning<'_>,
) -> io::Result<UringDisk> {
    let Tuning { lock_timeout, blocking_bytes_max, core_cpus } = tuning;
    let at = |error| on(error, "open the directory", dir.display());
    let (fd, file) = lock(dir, lock_timeout).await.map_err(at)?;
    let (fd, lock) = (OwnedFd::from(fd), file.map(OwnedFd::from));
    let device = DeviceFacts::of(dir).map_err(at)?;
    let choice = choose_sync_method(options.sync_method, &device);
    let (direct, bypasses_cache) = match choice.method {
        SyncMethod::BufferedNone => (false, false),
        _ => match probe_direct(dir)? {
            DirectWrites::Work => (true, true),
            DirectWrites::Unproven => (true, false),
            DirectWrites::Unavailable(_) => (false, false),
        },
    };
    let may_vary = options.sync_method == SyncMethod::Auto
        && choice.method == SyncMethod::Linked
        && device.write_cache == Some(WriteCache::WriteBack);
    let copies_on_write = files::copies_on_write(&fd).map_err(at)?;
    // A lack of space is final for a quick write, so these must only overwrite allocated blocks.
    let is_quick = may_vary && bypasses_cache && !copies_on_write;
    let quick_sync = is_quick.then(|| Cell::new(QuickSync::new()));
    let fd = Arc::new(fd);
    let lock = CloseOnFork::new(lock.map_or_else(|| fd.clone(), Arc::new));
    let operations = Operations::new(&lock, options.spin, core_cpus).map_err(at)?;
    tracing::debug!(
        dir = %dir.display(), sync = choice.reason, direct, bypasses_cache, copies_on_write,
        "disk opened"
    );
    let (path, names) = (dir.to_owned(), SyncLatch::default());
    let directory = Directory {
        operations,
        fd,
        lock,
        path,
        choice,
        quick_sync,
        direct,
        bypasses_cache,
        copies_on_write,
        names,
        blocking_bytes_max,
    };
    Ok(UringDisk(Rc::new(directory)))
}

/// Opens the directory and waits for its lock. A killed process keeps the lock until the kernel has
/// finished its operations.
///
/// If the directory cannot be locked, the second returned file holds the lock instead. NFS locks
/// only files that are open for writing.
async fn lock(dir: &Path, timeout: Duration) -> io::Result<(fs::File, Option<fs::File>)> {
    let directory = fs::File::open(dir)?;
    match wait_for_lock(&directory, timeout).await {
        Ok(()) => Ok((directory, None)),
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Err(error),
        Err(_) => {
            let file = fs::File::options().create(true).append(true).open(dir.join(LOCK_FILE))?;
            match wait_for_lock(&file, timeout).await {
                Err(error) if error.kind() != io::ErrorKind::ResourceBusy => {
                    let message = format!("{error}: {LOCKS_NEEDED}");
                    Err(io::Error::new(error.kind(), message))
                }
                result => result.map(|()| (directory, Some(file))),
            }
        }
    }
}

async fn wait_for_lock(file: &fs::File, timeout: Duration) -> io::Result<()> {
    let start = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(()),
            Err(fs::TryLockError::WouldBlock) if start.elapsed() < timeout => {
                executor::sleep(LOCK_PAUSE).await;
            }
            Err(fs::TryLockError::WouldBlock) => {
                let message = "another process is using it, or still has writes in flight";
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, message));
            }
            Err(fs::TryLockError::Error(error)) => return Err(error),
        }
    }
}

coracle_base::opaque_debug!(UringDisk, path in 0);

impl Drop for Directory {
    /// Releases the lock immediately if no operation is in flight, since the ring may linger for a
    /// while. Otherwise the lock is released with the ring.
    fn drop(&mut self) {
        if self.operations.is_idle() {
            // SAFETY: `self` keeps the descriptor open. An error would only leave the lock in
            // place.
            unsafe { libc::flock(self.lock.as_raw_fd(), libc::LOCK_UN) };
        }
    }
}

impl Directory {
    /// Returns true if `request` should run as blocking system calls on this thread.
    fn may_block(&self, request: Request) -> bool {
        let Request::Write { len, durable, .. } = request else { return false };
        self.blocking_bytes_max.is_some_and(|max| len <= max)
            && durable != Durable::No
            && self.operations.is_idle()
    }

    /// Runs an operation on the directory and returns its raw result.
    async fn op(&self, payload: Payload, request: Request) -> i32 {
        self.operations.run(payload, &self.fd, request).await.0.result
    }

    /// Opens a file with the flags of `open(2)`.
    pub(super) async fn open(&self, name: CString, flags: libc::c_int) -> io::Result<OwnedFd> {
        match self.operations.run(Payload::Name(name), &self.fd, Request::Open(flags)).await {
            (_, Payload::Opened(fd)) => Ok(fd),
            (outcome, _) => Err(io::Error::from_raw_os_error(-outcome.result)),
        }
    }

    fn named(&self, error: io::Error, what: &'static str, name: &str) -> io::Error {
        on(error, what, self.path.join(name).display())
    }
}

impl Disk for UringDisk {
    type File = UringFile;

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<UringFile> {
        let directory = &self.0;
        let mut flags = libc::O_RDWR | libc::O_CLOEXEC;
        if mode == OpenMode::CreateNew {
            flags |= libc::O_CREAT | libc::O_EXCL;
        }
        if directory.direct {
            flags |= libc::O_DIRECT;
        }
        let opened = directory.open(file_name(name)?, flags).await;
        let fd = opened.map_err(|e| directory.named(e, "open", name))?;
        if mode == OpenMode::CreateNew
            && directory.copies_on_write
            && let Err(error) = files::overwrite_in_place(&fd)
        {
            // The file still works, but each write allocates new blocks and may fail if the disk is
            // full.
            tracing::debug!(%error, name, "the file system copies this file on write");
        }
        let (fd, name, syncs) = (Some(Arc::new(fd)), name.to_owned(), SyncLatch::default());
        let file = UringFile(Rc::new(OpenFile { fd, name, directory: self.0.clone(), syncs }));
        if mode == OpenMode::Existing && !directory.bypasses_cache {
            file.forget_clean_pages().await?;
        }
        Ok(file)
    }

    /// Blocks, because io_uring has no `readdir` request, so use it only at startup.
    async fn list(&self) -> io::Result<Vec<String>> {
        let at = |error| on(error, "list", self.0.path.display());
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.0.path).map_err(at)? {
            let entry = entry.map_err(at)?;
            if !entry.file_type().map_err(at)?.is_dir() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        Ok(names)
    }

    async fn remove(&self, name: &str) -> io::Result<()> {
        let result = self.0.op(Payload::Name(file_name(name)?), Request::Remove).await;
        check(result).map(drop).map_err(|e| self.0.named(e, "remove", name))
    }

    async fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let names = Payload::Names(file_name(from)?, file_name(to)?);
        let result = self.0.op(names, Request::Rename).await;
        check(result).map(drop).map_err(|e| self.0.named(e, "rename", from))
    }

    async fn sync_dir(&self) -> io::Result<()> {
        if self.0.choice.method == SyncMethod::BufferedNone {
            return Ok(());
        }
        let sync = self.0.op(Payload::None, Request::Sync { data_only: false });
        let result = self.0.names.sync(async { check_sync(sync.await) }).await;
        result.map_err(|e| on(e, "sync the directory", self.0.path.display()))
    }

    async fn lull(&self) {
        executor::until_idle().await;
    }

    async fn throttle(&self) {
        executor::sleep(THROTTLE_PAUSE).await;
    }

    async fn pause(&self) {
        executor::sleep(OPENING_PAUSE).await;
    }

    /// Runs on a helper thread, because io_uring has no such request and a network file system has
    /// to ask its server.
    async fn free_bytes(&self) -> io::Result<Option<u64>> {
        let dir = CloseOnFork::new(fs::File::from(self.0.fd.try_clone()?));
        let ask = move || files::free_bytes(&dir);
        let answer = executor::unblock(ask).await;
        answer.map_err(|e| on(e, "query the free space of", self.0.path.display()))
    }
}

/// A file of a [`UringDisk`]. Clones share the open file, which is closed when the last one is
/// dropped.
#[derive(Clone)]
pub struct UringFile(Rc<OpenFile>);

struct OpenFile {
    /// Always `Some` until the file is dropped.
    fd: Option<Arc<OwnedFd>>,
    name: String,
    directory: Rc<Directory>,
    /// Remembers a failed sync of a buffered file, because the kernel reports the error only once.
    /// Without the page cache, each write and flush has its own result.
    syncs: SyncLatch,
}

impl OpenFile {
    async fn op(&self, mut payload: Payload, request: Request) -> (Outcome, Payload) {
        let fd = self.fd.as_ref().expect("a file is open until it is dropped");
        if self.directory.may_block(request) {
            return (request.carry_out(fd.as_raw_fd(), &mut payload), payload);
        }
        self.directory.operations.run(payload, fd, request).await
    }

    fn named(&self, error: io::Error, what: &'static str) -> io::Error {
        self.directory.named(error, what, &self.name)
    }

    /// Runs one transfer of `len` bytes of `buf`, and returns the buffer with the outcome.
    async fn transfer(
        &self,
        (buf, len): (AlignedBuf, usize),
        request: impl FnOnce(u32) -> Request,
    ) -> (Result<Outcome, io::Error>, AlignedBuf) {
        let Some(count) = u32::try_from(len).ok().filter(|_| len <= buf.len()) else {
            let message = format!("a transfer of {len} bytes in a buffer of {}", buf.len());
            return (Err(io::Error::new(io::ErrorKind::InvalidInput, message)), buf);
        };
        let (outcome, payload) = self.op(Payload::Buf(buf), request(count)).await;
        let Payload::Buf(buf) = payload else { unreachable!("an operation returns its payload") };
        (Ok(outcome), buf)
    }
}

impl UringFile {
    /// Drops the file's clean pages from the page cache, so that later reads see what is on disk.
    /// After a failed flush, the kernel marks pages as clean that never reached the disk. Dirty
    /// pages are kept.
    async fn forget_clean_pages(&self) -> io::Result<()> {
        let (outcome, _) = self.0.op(Payload::None, Request::ForgetPages { len: 0 }).await;
        check(outcome.result).map_err(|e| self.0.named(e, "drop cached pages of"))?;
        Ok(())
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        // Operations whose futures were dropped keep the file open, and the last of them closes it.
        if let Some(fd) = self.fd.take().and_then(Arc::into_inner) {
            self.directory.operations.close(fd);
        }
    }
}

coracle_base::opaque_debug!(UringFile, name in 0);

impl DiskFile for UringFile {
    async fn size(&self) -> io::Result<u64> {
        let (outcome, payload) = self.0.op(operation::no_stat(), Request::Size).await;
        check(outcome.result).map_err(|e| self.0.named(e, "look up the size of"))?;
        let Payload::Stat(stat) = payload else { unreachable!("an operation returns its payload") };
        Ok(stat.stx_size)
    }

    async fn allocate(&self, size: u64) -> io::Result<()> {
        if size == 0 {
            return Ok(()); // the kernel refuses an empty range
        }
        let (outcome, _) = self.0.op(Payload::None, Request::Allocate { bytes: size }).await;
        match check(outcome.result) {
            // NFS before 4.2 and many FUSE file systems cannot reserve space, so writes allocate it
            // instead.
            Err(error)
                if [Some(libc::EOPNOTSUPP), Some(libc::ENOSYS)].contains(&error.raw_os_error()) =>
            {
                Ok(())
            }
            Err(error) => Err(self.0.named(error, "allocate space for")),
            Ok(_) => Ok(()),
        }
    }

    async fn read_at(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        let read = |len| Request::Read { position, len };
        let (outcome, buf) = self.0.transfer((buf, len), read).await;
        let result = outcome.and_then(|outcome| check(outcome.result));
        (result.map_err(|e| self.0.named(e, "read")), buf)
    }

    async fn write_at(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        let write = |len| Request::Write { position, len, durable: Durable::No };
        let (outcome, buf) = self.0.transfer((buf, len), write).await;
        let result = outcome.and_then(|outcome| check_write(outcome.result, len));
        (result.map_err(|e| self.0.named(e, "write")), buf)
    }

    // Registered files and buffers are not used. Registered buffers would avoid page pinning, which
    // is negligible for 4 KiB writes and 11 % of the CPU in a profile of 1 MiB writes. However, the
    // log's buffers would have to come from one registered pool of locked memory, which small hosts
    // limit.
    async fn write_durable(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        let method = self.0.directory.choice.method;
        let quick_sync = self.0.directory.quick_sync.as_ref().filter(|_| len <= QUICK_BYTES_MAX);
        let durable = match method {
            SyncMethod::BufferedNone => Durable::Unsynced,
            SyncMethod::Dsync => Durable::Dsync,
            SyncMethod::Linked | SyncMethod::Auto => {
                quick_sync.map_or(Durable::ThenSync, |it| it.get().choose())
            }
        };
        let began = Instant::now();
        let request = |len| Request::Write { position, len, durable };
        // Holds the buffer while no transfer is using it.
        let mut buf = Some(buf);
        let result = {
            let write = async {
                let own = buf.take().expect("this runs once");
                let (outcome, own) = self.0.transfer((own, len), request).await;
                buf = Some(own);
                if self.0.directory.bypasses_cache {
                    // A quick write has one result for the write and its flush.
                    let is_quick = quick_sync.is_some() && durable == Durable::Dsync;
                    let check = if is_quick { check_data_sync } else { check_durable };
                    return Ok(outcome.and_then(|outcome| check(outcome, len)));
                }
                // Only an error that may come from the sync goes to the outer result, which `syncs`
                // remembers. An error of the write alone does not affect other operations.
                Ok(match outcome {
                    Ok(outcome) if method == SyncMethod::Dsync => {
                        Ok(check_data_sync(outcome, len)?)
                    }
                    Ok(Outcome { result, sync: Some(sync) }) if result == len as i32 => {
                        check_sync(sync)?;
                        Ok(len)
                    }
                    Ok(outcome) => check_write(outcome.result, len),
                    Err(error) => Err(error),
                })
            };
            let done = if self.0.directory.bypasses_cache {
                write.await
            } else {
                self.0.syncs.sync(write).await
            };
            done.flatten()
        };
        if let (Some(quick_sync), Ok(_)) = (quick_sync, &result) {
            quick_sync.update(|it| it.after(durable, began.elapsed()));
        }
        let buf = buf.expect("a transfer returns its buffer");
        (result.map_err(|e| self.0.named(e, "write durably to")), buf)
    }

    async fn sync(&self) -> io::Result<()> {
        if self.0.directory.choice.method == SyncMethod::BufferedNone {
            return Ok(());
        }
        let sync = async {
            let (outcome, _) = self.0.op(Payload::None, Request::Sync { data_only: true }).await;
            check_sync(outcome.result)
        };
        let synced = if self.0.directory.bypasses_cache {
            sync.await
        } else {
            self.0.syncs.sync(sync).await
        };
        synced.map_err(|e| self.0.named(e, "sync"))
    }
}

/// Converts a raw kernel result, which is a count or a negated error number.
pub(super) fn check(result: i32) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))
}

/// Checks a write result. The caller continues a short write, but a zero-length write is an error
/// because retrying would loop forever.
pub(super) fn check_write(result: i32, len: usize) -> io::Result<usize> {
    match check(result)? {
        0 if len > 0 => Err(io::Error::new(io::ErrorKind::WriteZero, "nothing was written")),
        count => Ok(count),
    }
}

/// Checks a sync result. Every sync error is final, even if its kind is normally retryable, because
/// the kernel may no longer know which pages were not written.
fn check_sync(result: i32) -> io::Result<()> {
    match check(result) {
        Ok(_) => Ok(()),
        Err(error) if is_retried(&error) || is_refused(&error) => {
            Err(io::Error::other(format!("the flush was not executed: {error}")))
        }
        Err(error) => Err(error),
    }
}

/// Checks the result of a data-sync write, where an error may come from either the write
/// or the sync. Only a "try again" error proves that neither has started.
fn check_data_sync(outcome: Outcome, len: usize) -> io::Result<usize> {
    match check_write(outcome.result, len) {
        Err(error) if is_refused(&error) => {
            Err(io::Error::other(format!("the write or its flush was not executed: {error}")))
        }
        result => result,
    }
}

fn check_durable(outcome: Outcome, len: usize) -> io::Result<usize> {
    let count = check_write(outcome.result, len)?;
    if count == len {
        // After a short write the kernel cancels the linked sync, and the caller continues the
        // write and syncs.
        check_sync(outcome.sync.unwrap_or(0))?;
    }
    Ok(count)
}

pub(super) fn is_retried(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}

/// Returns true for errors that tell the caller that nothing was done, such as a full disk. They
/// may be passed on for a write, but never for a sync.
fn is_refused(error: &io::Error) -> bool {
    use io::ErrorKind as OperationKind;
    matches!(
        error.kind(),
        OperationKind::StorageFull | OperationKind::QuotaExceeded | OperationKind::OutOfMemory
    )
}

/// An I/O error with the operation and path that caused it.
#[derive(Debug, Error)]
#[error("cannot {what} {place}: {source}")]
struct DiskError {
    what: &'static str,
    place: String,
    source: io::Error,
}

/// Adds the operation and path to an error, preserving its kind.
pub fn on(source: io::Error, what: &'static str, place: impl fmt::Display) -> io::Error {
    if is_retried(&source) {
        return source; // the caller retries, so skip formatting
    }
    io::Error::new(source.kind(), DiskError { what, place: place.to_string(), source })
}

fn file_name(name: &str) -> io::Result<CString> {
    let refused = || {
        let message = format!("{name:?} is not a plain file name");
        io::Error::new(io::ErrorKind::InvalidInput, message)
    };
    if name.is_empty() || name == "." || name == ".." || name.contains('/') {
        return Err(refused());
    }
    CString::new(name).map_err(|_| refused())
}

/// Tests the direct writes in `dir`, and warns if it has none. Blocking.
fn probe_direct(dir: &Path) -> io::Result<DirectWrites> {
    let found = files::direct_writes(dir)
        .map_err(|error| on(error, "write to the directory", dir.display()))?;
    if let DirectWrites::Unavailable(reason) = &found {
        coracle_wal::log_warn!(
            dir = %dir.display(),
            "{reason}: the log's writes go through the page cache, which is slower"
        );
    }
    Ok(found)
}

#[cfg(test)]
impl UringDisk {
    /// See [`Ring::take_at_most`].
    pub(super) fn take_at_most(&self, requests: u32) {
        if let Operations::Ring(ring) = &self.0.operations {
            ring.0.take_at_most(requests);
        }
    }
}
