//! Blocking startup probes of how the file system under a directory handles log files.
//!
//! | file system | log behavior |
//! |---|---|
//! | supports O_DIRECT with blocks of 4096 bytes or less | bypasses the page cache |
//! | accepts O_DIRECT, but may ignore it, and the kernel does not say | uses O_DIRECT, and takes the precautions that the page cache needs after a failed flush |
//! | refuses O_DIRECT, is known to ignore it, or has larger blocks | writes through the page cache. A larger block is written whole, as the device would, so its earlier contents are lost or torn only if the device tears its own blocks |
//! | copy-on-write (btrfs) | disables copy-on-write for new files. Where it still happens, as for files that share blocks with a copy, a write may fail for lack of space, and the log then waits for space |

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::{io, mem};

use coracle_wal::AlignedBuf;
use coracle_wal::limits::BLOCK_BYTES;
use rustix::fs::{IFlags, StatVfs, fstatfs, fstatvfs, ioctl_getflags, ioctl_setflags};

/// Name of the probe file on file systems that do not support unnamed files.
const PROBE: &str = ".coracle-probe";

/// The way a file system handles O_DIRECT for writes of the log's block size.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DirectWrites {
    /// They bypass the page cache.
    Work,
    /// They succeed, but may go through the page cache.
    Unproven,
    /// They fail or go through the page cache, for this reason.
    Unavailable(String),
}

/// Tests the direct writes of files in `dir`.
pub(super) fn direct_writes(dir: &Path) -> io::Result<DirectWrites> {
    let refused = || DirectWrites::Unavailable("the file system does not support O_DIRECT".into());
    let file = match unnamed(dir, libc::O_DIRECT) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            unnamed(dir, 0)?; // check that files can be created at all
            return Ok(refused());
        }
        file => file?,
    };
    let reported = direct_align(&file)?;
    match reported {
        Some(0) => {
            let reason = "the file system ignores O_DIRECT, as ext4 does with `data=journal`";
            return Ok(DirectWrites::Unavailable(reason.to_owned()));
        }
        Some(align) if align > BLOCK_BYTES as u32 => {
            let reason = format!("the disk has blocks of {align} bytes, the log has {BLOCK_BYTES}");
            return Ok(DirectWrites::Unavailable(reason));
        }
        _ => {}
    }
    // Some file systems accept O_DIRECT on open but reject the write.
    if rejects_write(&file, BLOCK_BYTES) {
        return Ok(refused());
    }
    // Only the page cache can take a part of a block. btrfs uses it for such a write alone.
    let is_proven = reported.is_some() || rejects_write(&file, 1) || copies_on_write(&file)?;
    Ok(if is_proven { DirectWrites::Work } else { DirectWrites::Unproven })
}

/// Returns true if a write of this many `bytes` is invalid. The log will run into any other error, such
/// as a full disk, and report it.
pub(super) fn rejects_write(file: &File, bytes: usize) -> bool {
    let written = file.write_at(&AlignedBuf::zeroed(BLOCK_BYTES)[..bytes], 0);
    written.is_err_and(|error| error.raw_os_error() == Some(libc::EINVAL))
}

/// Creates a file that is deleted when it is closed.
pub(super) fn unnamed(dir: &Path, flags: libc::c_int) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).mode(0o600);
    match options.custom_flags(libc::O_TMPFILE | flags).open(dir) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EISDIR)) => {
            let path = dir.join(PROBE);
            let file = options.create(true).custom_flags(flags).open(&path);
            // Some file systems create the file before rejecting the flags.
            match std::fs::remove_file(&path) {
                Err(error) if file.is_ok() => Err(error),
                _ => file,
            }
        }
        opened => opened,
    }
}

/// Returns the alignment that direct I/O requires, if the kernel reports it (Linux 6.1). It is 0 if
/// the file has no direct I/O, even though it may accept O_DIRECT.
pub(crate) fn direct_align(file: &File) -> io::Result<Option<u32>> {
    // SAFETY: a statx structure holds only integers, so all zeros is valid.
    let mut stat: libc::statx = unsafe { mem::zeroed() };
    // SAFETY: an open descriptor, an empty NUL-terminated name, and a structure to be filled.
    let result = unsafe {
        let (fd, mask) = (file.as_raw_fd(), libc::STATX_DIOALIGN);
        libc::statx(fd, c"".as_ptr(), libc::AT_EMPTY_PATH, mask, &raw mut stat)
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    let known = stat.stx_mask & libc::STATX_DIOALIGN != 0;
    Ok(known.then_some(stat.stx_dio_offset_align.max(stat.stx_dio_mem_align)))
}

/// Returns true if the file system of an open file or directory is copy-on-write.
pub(super) fn copies_on_write(file: impl AsFd) -> io::Result<bool> {
    Ok(fstatfs(file)?.f_type as u64 == libc::BTRFS_SUPER_MAGIC as u64)
}

/// Returns the bytes available for new files in an open directory. Space reserved for root is
/// excluded, even if the process runs as root. Returns `None` if the file system reports no size.
pub(super) fn free_bytes(dir: &File) -> io::Result<Option<u64>> {
    Ok(available_bytes(&fstatvfs(dir)?))
}

/// Like `free_bytes`, from the figures of a file system.
pub fn available_bytes(stat: &StatVfs) -> Option<u64> {
    (stat.f_blocks > 0).then(|| stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Disables copy-on-write for a new, empty file, so that a segment keeps its preallocated blocks.
pub(super) fn overwrite_in_place(file: &OwnedFd) -> io::Result<()> {
    Ok(ioctl_setflags(file, ioctl_getflags(file)? | IFlags::NOCOW)?)
}
