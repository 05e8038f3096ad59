//! Reads or writes files in large blocks through plain io_uring, as a baseline for Coracle's code.

#![allow(unsafe_code, reason = "the baseline uses io_uring directly")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use coracle_bench::interrupt::check_interrupt;
use coracle_io::uring::bare::{IoUring, opcode, types};
use coracle_wal::AlignedBuf;

/// Size of one read or write, the same as a chunk of a snapshot.
pub const BLOCK_BYTES: usize = 1 << 20;

/// Fills `buf` with nonzero data, because a host may optimize away writes of zeros.
pub fn fill_with_pattern(buf: &mut [u8]) {
    let pattern = Vec::from_iter(0..=250);
    buf.chunks_mut(pattern.len()).for_each(|part| part.copy_from_slice(&pattern[..part.len()]));
}

/// Waits for a completion. A signal, such as the profiler's, may end the wait early.
pub fn submit_and_wait(ring: &IoUring) -> io::Result<()> {
    match ring.submit_and_wait(1) {
        Err(error) if error.kind() != io::ErrorKind::Interrupted => Err(error),
        _ => Ok(()),
    }
}

/// The operation on a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    Read,
    Write,
}

/// Reads or writes a block at each file and offset, with one request in flight for each buffer.
/// Returns the number of bytes transferred. Blocks the thread, and fails after an interrupt.
pub fn transfer_blocks<'a>(
    way: Way,
    mut places: impl Iterator<Item = (&'a File, u64)>,
    bufs: &mut [AlignedBuf],
) -> io::Result<u64> {
    let mut ring = IoUring::new(bufs.len() as u32)?;
    let mut free: Vec<usize> = (0..bufs.len()).collect();
    let mut bytes = 0;
    // After a failure, the requests in flight must complete before the caller frees the buffers.
    let mut ending = Ok(());
    loop {
        ending = ending.and_then(|()| check_interrupt());
        while ending.is_ok()
            && let Some(&slot) = free.last()
            && let Some((file, offset)) = places.next()
        {
            free.pop();
            let (fd, len) = (types::Fd(file.as_raw_fd()), BLOCK_BYTES as u32);
            let buf = bufs[slot][..BLOCK_BYTES].as_mut_ptr();
            let entry = match way {
                Way::Read => opcode::Read::new(fd, buf, len).offset(offset).build(),
                Way::Write => opcode::Write::new(fd, buf, len).offset(offset).build(),
            };
            // SAFETY: the file outlives this call, and the buffer is not touched until its
            // completion is received. If the ring itself fails, the program exits.
            let pushed = unsafe { ring.submission().push(&entry.user_data(slot as u64)) };
            pushed.map_err(io::Error::other)?;
        }
        if free.len() == bufs.len() {
            return ending.map(|()| bytes);
        }
        submit_and_wait(&ring)?;
        for entry in ring.completion() {
            match u64::try_from(entry.result()) {
                Ok(count) => bytes += count,
                Err(_) => ending = Err(io::Error::from_raw_os_error(-entry.result())),
            }
            free.push(entry.user_data() as usize);
        }
    }
}
