//! Complete reads and writes over a disk whose operations may be short or may need to be
//! resubmitted.

use std::io;

use crate::buf::AlignedBuf;
use crate::disk::DiskFile;
use crate::limits::{BLOCK_BYTES, RESUBMITS_MAX};
use crate::retry::is_refused;

/// Counts of the retries that a write needed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Effort {
    /// Number of short writes, after which the rest was resubmitted.
    pub short: u64,
    /// Number of writes that returned "try again" and were resubmitted.
    pub resubmitted: u64,
}

/// The remaining part of a write that is in progress or was rejected partway.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rest {
    /// File position of the remaining bytes.
    position: u64,
    /// Number of remaining bytes, which are at the start of the buffer.
    len: usize,
    /// The retries so far.
    effort: Effort,
}

impl Rest {
    /// Creates the state of a write that has not started.
    pub(crate) fn new(position: u64, len: usize) -> Self {
        Self { position, len, effort: Effort::default() }
    }
}

/// Writes the first `len` bytes of `buf` at `position`; on success they are durable.
///
/// The content of `buf` is arbitrary afterwards.
pub async fn write_durable<F: DiskFile>(
    file: &F,
    position: u64,
    buf: AlignedBuf,
    len: usize,
) -> (io::Result<Effort>, AlignedBuf) {
    write_rest(file, &mut Rest::new(position, len), buf).await
}

/// Durably writes the first bytes of `buf`, as described by `rest`. If the disk rejects the write,
/// it can be resumed with the same `rest` and `buf`.
pub(crate) async fn write_rest<F: DiskFile>(
    file: &F,
    rest: &mut Rest,
    buf: AlignedBuf,
) -> (io::Result<Effort>, AlignedBuf) {
    let (result, buf) = write(file, rest, buf, true).await;
    match result {
        // The flush that accompanies a durable write is not guaranteed after a short write, so
        // flush separately.
        Ok(()) if rest.effort.short > 0 => (flush(file).await.map(|()| rest.effort), buf),
        other => (other.map(|()| rest.effort), buf),
    }
}

/// Syncs the file. A flush that fails for lack of space leaves the data in doubt like any other
/// failed flush, so it is not reported as a rejection.
async fn flush<F: DiskFile>(file: &F) -> io::Result<()> {
    let synced = file.sync().await;
    synced.map_err(|error| match is_refused(&error) {
        true => io::Error::other(format!("the flush failed: {error}")),
        false => error,
    })
}

/// Writes the first `len` bytes of `buf` at `position`. The content of `buf` is arbitrary
/// afterwards if the write was short.
pub async fn write_all<F: DiskFile>(
    file: &F,
    position: u64,
    buf: AlignedBuf,
    len: usize,
) -> (io::Result<Effort>, AlignedBuf) {
    let mut rest = Rest::new(position, len);
    let (result, buf) = write(file, &mut rest, buf, false).await;
    (result.map(|()| rest.effort), buf)
}

async fn write<F: DiskFile>(
    file: &F,
    rest: &mut Rest,
    mut buf: AlignedBuf,
    durable: bool,
) -> (io::Result<()>, AlignedBuf) {
    let Rest { position, len, effort } = rest;
    let mut in_vain = 0;
    loop {
        let (result, returned) = if durable {
            file.write_durable(*position, buf, *len).await
        } else {
            file.write_at(*position, buf, *len).await
        };
        buf = returned;
        match result {
            Ok(written) if written == *len => return (Ok(()), buf),
            Ok(0) => return (Err(io::ErrorKind::WriteZero.into()), buf),
            Ok(written) => {
                // O_DIRECT writes whole blocks, so a partly written block is written again.
                let whole = written.min(*len) / BLOCK_BYTES * BLOCK_BYTES;
                effort.short += 1;
                sometimes!(short_write);
                sometimes!(short_write_in_vain, whole == 0);
                in_vain = if whole == 0 { in_vain + 1 } else { 0 };
                buf.copy_within(whole..*len, 0);
                *position += whole as u64;
                *len -= whole;
            }
            Err(error) if may_resubmit(&error) => {
                effort.resubmitted += 1;
                sometimes!(write_resubmitted);
                in_vain += 1;
            }
            Err(error) => return (Err(error), buf),
        }
        if in_vain > RESUBMITS_MAX {
            let error = io::Error::other("the write kept failing with 'try again'");
            return (Err(error), buf);
        }
    }
}

/// Reads `len` bytes at `position`, fewer only at the end of the file.
pub async fn read<F: DiskFile>(
    file: &F,
    position: u64,
    mut buf: AlignedBuf,
    len: usize,
) -> (io::Result<usize>, AlignedBuf) {
    let mut in_vain = 0;
    loop {
        let (result, returned) = file.read_at(position, buf, len).await;
        buf = returned;
        match result {
            Ok(got) if got == len || got == 0 => return (Ok(got), buf),
            Ok(got) => {
                sometimes!(short_read);
                return read_rest(file, position, buf, len, got).await;
            }
            Err(error) if may_resubmit(&error) && in_vain < RESUBMITS_MAX => {
                sometimes!(read_resubmitted);
                in_vain += 1;
            }
            Err(error) => return (Err(error), buf),
        }
    }
}

/// Continues block by block after a short read. This is rare and happens at the end of a file.
async fn read_rest<F: DiskFile>(
    file: &F,
    position: u64,
    mut buf: AlignedBuf,
    len: usize,
    got: usize,
) -> (io::Result<usize>, AlignedBuf) {
    let mut at = got / BLOCK_BYTES * BLOCK_BYTES;
    let mut block = AlignedBuf::zeroed(BLOCK_BYTES);
    let mut in_vain = 0;
    while at < len {
        let (result, returned) = file.read_at(position + at as u64, block, BLOCK_BYTES).await;
        block = returned;
        match result {
            Ok(BLOCK_BYTES) => {
                buf[at..at + BLOCK_BYTES].copy_from_slice(&block);
                at += BLOCK_BYTES;
                in_vain = 0;
            }
            // The file ends here, and a partial block cannot hold a batch.
            Ok(_) => break,
            Err(error) if may_resubmit(&error) && in_vain < RESUBMITS_MAX => in_vain += 1,
            Err(error) => return (Err(error), buf),
        }
    }
    (Ok(at), buf)
}

/// Returns whether the system rejected the transfer without attempting it.
fn may_resubmit(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}
