//! Measures durable writes to the raw device through plain io_uring, without any Coracle code.
//!
//! The thread either blocks in the kernel until a write completes ("idle"), or computes and
//! periodically polls the completion queue ("core busy"). The file is prefilled with zeros, like
//! the log's segments.

#![allow(unsafe_code, reason = "the baseline uses io_uring directly")]

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_io::uring::SyncMethod;
use coracle_io::uring::bare::squeue::Flags;
use coracle_io::uring::bare::{IoUring, opcode, types};
use coracle_wal::AlignedBuf;
use coracle_wal::limits::HUGE_PAGE_BYTES;

use super::{Mode, Sample, compute};
use crate::scenarios::ring::{
    BLOCK_BYTES, Way, fill_with_pattern, submit_and_wait, transfer_blocks,
};

/// Size of the file. Writes wrap around at its end.
pub(super) const FILE_BYTES: u64 = 64 << 20;

/// The number of reads that [`read_files`] keeps in flight.
const READ_DEPTH: usize = 16;

/// An io_uring instance and its file.
pub(super) struct RawDevice {
    ring: IoUring,
    file: File,
    method: SyncMethod,
    position: u64,
}

struct InFlight {
    buf: AlignedBuf,
    since: Instant,
}

impl RawDevice {
    /// Creates the file `path` and fills it with zeros. Blocks.
    pub(super) fn new(path: &Path, method: SyncMethod, direct: bool) -> io::Result<Self> {
        let mut filler = OpenOptions::new().create(true).truncate(true).write(true).open(path)?;
        let zeros = vec![0; 1 << 20];
        for _ in 0..FILE_BYTES / zeros.len() as u64 {
            filler.write_all(&zeros)?;
        }
        filler.sync_all()?;
        let flags = if direct { libc::O_DIRECT } else { 0 };
        let file = OpenOptions::new().read(true).write(true).custom_flags(flags).open(path)?;
        Ok(Self { ring: IoUring::new(64)?, file, method, position: 0 })
    }

    /// Keeps `depth` writes of `bytes` in flight for `time`. Blocks the core.
    pub(super) fn run(
        &mut self,
        bytes: usize,
        depth: usize,
        time: Duration,
        mode: Mode,
    ) -> io::Result<Sample> {
        let mut sample = Sample::new();
        let mut slots: Vec<InFlight> =
            (0..depth).map(|_| InFlight { buf: pattern(bytes), since: Instant::now() }).collect();
        let start = Instant::now();
        for (index, slot) in slots.iter_mut().enumerate() {
            slot.since = Instant::now();
            self.submit(index, &slot.buf, bytes)?;
        }
        let mut running = depth;
        while running > 0 {
            match mode {
                Mode::Idle => submit_and_wait(&self.ring)?,
                Mode::Busy => compute(),
            }
            loop {
                let next = self.ring.completion().next();
                let Some(entry) = next else { break };
                if entry.result() < 0 {
                    return Err(io::Error::from_raw_os_error(-entry.result()));
                }
                let now = Instant::now();
                let slot = &mut slots[entry.user_data() as usize];
                sample.record(now - slot.since, bytes as u64);
                if now - start < time {
                    slot.since = now;
                    self.submit(entry.user_data() as usize, &slot.buf, bytes)?;
                } else {
                    running -= 1;
                }
            }
        }
        sample.elapsed = start.elapsed();
        Ok(sample)
    }

    fn submit(&mut self, index: usize, buf: &AlignedBuf, bytes: usize) -> io::Result<()> {
        if self.position + bytes as u64 > FILE_BYTES {
            self.position = 0;
        }
        let fd = types::Fd(self.file.as_raw_fd());
        let write = opcode::Write::new(fd, buf.as_ptr(), bytes as u32).offset(self.position);
        self.position += bytes as u64;
        let id = index as u64;
        let mut queue = self.ring.submission();
        // SAFETY: the buffer lives until `run` has received the completion of this write (on an
        // error the program exits). The descriptor lives as long as the ring.
        let pushed = unsafe {
            match self.method {
                SyncMethod::BufferedNone => queue.push(&write.build().user_data(id)),
                SyncMethod::Dsync => {
                    queue.push(&write.rw_flags(libc::RWF_DSYNC).build().user_data(id))
                }
                SyncMethod::Linked | SyncMethod::Auto => queue.push_multiple(&[
                    write.build().flags(Flags::IO_LINK | Flags::SKIP_SUCCESS).user_data(id),
                    opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build().user_data(id),
                ]),
            }
        };
        pushed.map_err(io::Error::other)?;
        drop(queue);
        self.ring.submit()?;
        Ok(())
    }
}

/// Reads the files in full and returns the number of bytes read. Blocks the core.
pub(crate) fn read_files(paths: &[PathBuf], direct: bool) -> io::Result<u64> {
    let flags = if direct { libc::O_DIRECT } else { 0 };
    let files: Vec<File> = paths
        .iter()
        .map(|path| OpenOptions::new().read(true).custom_flags(flags).open(path))
        .collect::<Result<_, _>>()?;
    let mut places = Vec::new();
    for file in &files {
        places
            .extend((0..file.metadata()?.len()).step_by(BLOCK_BYTES).map(|offset| (file, offset)));
    }
    let mut bufs: Vec<_> = (0..READ_DEPTH).map(|_| AlignedBuf::zeroed(BLOCK_BYTES)).collect();
    transfer_blocks(Way::Read, places.into_iter(), &mut bufs)
}

/// Returns a buffer in huge pages with nonzero data, like the log's.
pub(super) fn pattern(bytes: usize) -> AlignedBuf {
    let mut buf = AlignedBuf::zeroed(bytes.next_multiple_of(HUGE_PAGE_BYTES));
    fill_with_pattern(&mut buf[..bytes]);
    buf
}
