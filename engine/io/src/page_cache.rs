//! Control over the kernel's cache of a file, for threads that may block.

#![allow(unsafe_code, reason = "`sync_file_range` has no safe wrapper")]

use std::fs::File;
use std::num::NonZeroU64;
use std::os::fd::AsRawFd;

/// Starts to write the first `bytes` of `file` to the device. The writer's next sync reports any error.
pub fn start_writing(file: &File, bytes: NonZeroU64) {
    let (descriptor, bytes) = (file.as_raw_fd(), bytes.get().cast_signed());
    // SAFETY: the call takes only integers, and the descriptor is open.
    unsafe { libc::sync_file_range(descriptor, 0, bytes, libc::SYNC_FILE_RANGE_WRITE) };
}
