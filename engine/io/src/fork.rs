//! Keeps a forked child from disturbing the nodes and clients of its parent.
//!
//! A handler runs in the child of every `fork`. It marks existing values as [inherited](Origin),
//! and releases the child's copies of the descriptors that are wrapped in [`CloseOnFork`].
//! Otherwise a child that outlives a node would hold that node's locks and ports, and the node
//! could not restart.

#![allow(unsafe_code, reason = "`pthread_atfork`, and the system calls of its handler")]

use std::fs::File;
use std::ops::{Deref, DerefMut};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use coracle_base::task::origin::{Origin, note_fork};

/// The default of `fs.nr_open`. Descriptors with higher numbers stay open in a child.
const DESCRIPTORS_MAX: usize = 1 << 20;

/// One bit per descriptor to release. The handler cannot take a lock, which another thread may have
/// held at the fork.
static MARKED: [AtomicU64; DESCRIPTORS_MAX / 64] =
    [const { AtomicU64::new(0) }; DESCRIPTORS_MAX / 64];
/// Number of leading words of [`MARKED`] in which a bit may be set.
static WORDS_USED: AtomicUsize = AtomicUsize::new(0);

/// Installs the fork handler, unless it is installed already. The handler touches only Coracle's
/// own state.
pub fn watch() {
    static IS_INSTALLED: AtomicBool = AtomicBool::new(false);
    if IS_INSTALLED.load(Ordering::Relaxed) || IS_INSTALLED.swap(true, Ordering::Relaxed) {
        return;
    }
    // SAFETY: the handler uses only atomics and async-signal-safe system calls.
    if unsafe { libc::pthread_atfork(None, None, Some(in_child)) } != 0 {
        IS_INSTALLED.store(false, Ordering::Relaxed); // out of memory; the next call tries again
    }
}

/// Replaces each marked descriptor with a placeholder. Closing the descriptor would free its number
/// for reuse, and the value that owns the descriptor could later close an unrelated file.
extern "C" fn in_child() {
    note_fork();
    // SAFETY: a plain system call. Unlike `/dev/null`, an eventfd is available in every sandbox.
    let placeholder = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
    if placeholder < 0 {
        return;
    }
    for (index, word) in MARKED.iter().enumerate().take(WORDS_USED.load(Ordering::Relaxed)) {
        let bits = word.swap(0, Ordering::Relaxed);
        for bit in (0..64).filter(|bit| bits >> bit & 1 == 1) {
            let fd = (index * 64 + bit) as RawFd;
            if fd != placeholder {
                // SAFETY: the descriptor belongs to a `CloseOnFork`, and stays valid for it.
                unsafe { libc::dup3(placeholder, fd, libc::O_CLOEXEC) };
            }
        }
    }
    // SAFETY: opened above, and not used again.
    unsafe { libc::close(placeholder) };
}

/// A file or socket that forked children do not keep open.
#[derive(Debug)]
pub struct CloseOnFork<T: AsRawFd>(T);

impl<T: AsRawFd> CloseOnFork<T> {
    pub(crate) fn new(file: T) -> Self {
        watch();
        if let Some((index, bit)) = position(&file) {
            WORDS_USED.fetch_max(index + 1, Ordering::SeqCst);
            MARKED[index].fetch_or(bit, Ordering::SeqCst);
        }
        Self(file)
    }
}

/// Returns the index into [`MARKED`] and the bit mask for `file`.
fn position(file: &impl AsRawFd) -> Option<(usize, u64)> {
    let fd = usize::try_from(file.as_raw_fd()).ok().filter(|fd| *fd < DESCRIPTORS_MAX)?;
    Some((fd / 64, 1 << (fd % 64)))
}

impl<T: AsRawFd> Drop for CloseOnFork<T> {
    /// Runs before the descriptor is closed, so a reused number is never marked.
    fn drop(&mut self) {
        if let Some((index, bit)) = position(&self.0) {
            MARKED[index].fetch_and(!bit, Ordering::SeqCst);
        }
    }
}

impl<T: AsRawFd> Deref for CloseOnFork<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: AsRawFd> DerefMut for CloseOnFork<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

/// A locked file that is unlocked when dropped. Closing it would not be enough, because a child that
/// another thread is starting shares the lock until it gets to run.
#[derive(Debug)]
pub struct LockedFile {
    /// The file that holds the lock.
    pub file: CloseOnFork<File>,
    origin: Origin,
}

impl LockedFile {
    /// Wraps `file`, whose lock belongs to this process.
    pub fn new(file: File) -> Self {
        Self { file: CloseOnFork::new(file), origin: Origin::current() }
    }
}

impl Drop for LockedFile {
    fn drop(&mut self) {
        if !self.origin.is_inherited() {
            // After an error, the lock ends when the last copy is closed.
            let _ = self.file.unlock();
        }
    }
}

/// A value that a forked child can neither use nor drop, such as the handle of a thread.
#[derive(Debug)]
pub struct ProcessLocal<T> {
    value: Option<T>,
    origin: Origin,
}

impl<T> ProcessLocal<T> {
    /// Ties `value` to this process.
    pub fn new(value: T) -> Self {
        watch();
        Self { value: Some(value), origin: Origin::current() }
    }

    /// Returns the value, or `None` if it is inherited.
    pub(crate) fn get(&self) -> Option<&T> {
        self.value.as_ref().filter(|_| !self.origin.is_inherited())
    }

    /// Returns the value, or `None` if it is inherited.
    pub(crate) fn into_inner(mut self) -> Option<T> {
        self.value.take_if(|_| !self.origin.is_inherited())
    }
}

impl<T> Drop for ProcessLocal<T> {
    fn drop(&mut self) {
        if self.origin.is_inherited() {
            std::mem::forget(self.value.take());
        }
    }
}
