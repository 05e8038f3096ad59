//! [`CachedFile`]: a file in any directory, used through the page cache and the ring of a core's log.

use std::ffi::{CString, c_int};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use coracle_wal::AlignedBuf;
use coracle_wal::limits::BLOCK_BYTES;

use super::disk::{Directory, UringDisk, check, check_write, is_retried};
use super::operation::{Payload, Request};

/// The ring of a [`UringDisk`]. It does not keep the disk open or its directory locked.
#[derive(Clone)]
pub struct CoreRing(Weak<Directory>);

impl CoreRing {
    /// Returns the ring of `disk`.
    pub fn of(disk: &UringDisk) -> Self {
        Self(Rc::downgrade(&disk.0))
    }

    fn disk(&self) -> io::Result<Rc<Directory>> {
        self.0.upgrade().ok_or_else(|| io::Error::other("the core has stopped"))
    }

    /// Opens a file or a directory with the flags of `open(2)`.
    pub async fn open(&self, path: &Path, flags: c_int) -> io::Result<CachedFile> {
        let name = CString::new(std::path::absolute(path)?.into_os_string().into_vec())?;
        let fd = self.disk()?.open(name, flags | libc::O_CLOEXEC).await?;
        Ok(CachedFile { ring: self.clone(), fd: Some(Arc::new(fd)) })
    }
}

/// An open file. Its transfers need no alignment, unless it was opened with `O_DIRECT`.
pub struct CachedFile {
    ring: CoreRing,
    /// Always `Some` until the file is dropped.
    fd: Option<Arc<OwnedFd>>,
}

impl CachedFile {
    async fn op(&self, payload: Payload, request: Request) -> io::Result<(i32, Payload)> {
        let fd = self.fd.as_ref().expect("a file is open until it is dropped");
        let (outcome, payload) = self.ring.disk()?.operations.run(payload, fd, request).await;
        Ok((outcome.result, payload))
    }

    /// Appends exactly `length` bytes of the file to `buffer`.
    pub async fn read(
        &self,
        mut position: u64,
        length: usize,
        mut buffer: Vec<u8>,
    ) -> io::Result<Vec<u8>> {
        let end = position + length as u64;
        buffer.reserve_exact(length);
        while position < end {
            let request = Request::Read { position, len: (end - position) as u32 };
            let (result, Payload::Spare(filled)) = self.op(Payload::Spare(buffer), request).await?
            else {
                unreachable!("an operation returns its payload")
            };
            buffer = filled;
            let count = match check(result) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(error) if is_retried(&error) => 0,
                count => count?,
            };
            // SAFETY: the kernel has initialized this many bytes of the spare capacity.
            unsafe { buffer.set_len(buffer.len() + count) };
            position += count as u64;
        }
        Ok(buffer)
    }

    /// Returns true if most of a range is missing from the page cache, and none of it is waiting to be
    /// written. It is always false before Linux 6.5, and under a seccomp filter, which may end the
    /// process for a system call that it does not know.
    pub fn is_uncached(&self, position: u64, length: usize) -> bool {
        const SYS_CACHESTAT: libc::c_long = 451;
        // SAFETY: this option takes no arguments.
        let is_filtered = unsafe { libc::prctl(libc::PR_GET_SECCOMP) } != 0;
        let Some(fd) = self.fd.as_ref().filter(|_| !is_filtered) else { return false };
        let (range, mut pages) = ([position, length as u64], [0_u64; 5]);
        // SAFETY: the arrays have the layouts of `cachestat_range` and `cachestat`, and outlive the call.
        let (result, page_bytes) = unsafe {
            (
                libc::syscall(SYS_CACHESTAT, fd.as_raw_fd(), &raw const range, &raw mut pages, 0),
                libc::sysconf(libc::_SC_PAGESIZE),
            )
        };
        let [cached, dirty, being_written, ..] = pages;
        result == 0 && dirty + being_written == 0 && cached * (page_bytes as u64) < range[1] / 2
    }

    /// Reads the blocks that hold `length` bytes from `position`, which starts a block. Returns `None`
    /// if they do not fit into `buffer`, or if one request does not deliver those bytes.
    pub async fn read_blocks(
        &self,
        position: u64,
        length: usize,
        buffer: AlignedBuf,
    ) -> Option<AlignedBuf> {
        let len = buffer.get(..length.next_multiple_of(BLOCK_BYTES))?.len() as u32;
        match self.op(Payload::Buf(buffer), Request::Read { position, len }).await.ok()? {
            (result, Payload::Buf(buffer)) if check(result).ok()? >= length => Some(buffer),
            _ => None,
        }
    }

    /// Writes all of `bytes`.
    pub async fn write(&self, mut position: u64, mut bytes: Bytes) -> io::Result<()> {
        while !bytes.is_empty() {
            let request = Request::WriteCached { position };
            let (result, _) = self.op(Payload::Shared(bytes.clone()), request).await?;
            let count = match check_write(result, bytes.len()) {
                Err(error) if is_retried(&error) => 0,
                count => count?,
            };
            bytes.advance(count);
            position += count as u64;
        }
        Ok(())
    }

    /// Starts to write a part of the file to the device. The next sync reports any error.
    pub async fn write_back(&self, position: u64, len: u32) {
        drop(self.op(Payload::None, Request::WriteBack { position, len }).await);
    }

    /// Removes the first `len` bytes from the page cache, as far as they are on the device.
    pub async fn forget_pages(&self, len: u32) {
        drop(self.op(Payload::None, Request::ForgetPages { len }).await);
    }

    /// Makes the file's data or the directory's entries durable. Every error is final.
    pub async fn sync(&self, data_only: bool) -> io::Result<()> {
        check(self.op(Payload::None, Request::Sync { data_only }).await?.0).map(drop)
    }
}

impl Drop for CachedFile {
    fn drop(&mut self) {
        if let (Some(fd), Ok(disk)) = (self.fd.take().and_then(Arc::into_inner), self.ring.disk()) {
            disk.operations.close(fd);
        }
    }
}
