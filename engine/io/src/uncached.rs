//! [`Uncached`]: reads a file from its device, for threads that may block.

use std::fs::{File, Metadata};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use coracle_wal::limits::BLOCK_BYTES;
use rustix::fs::{Advice, OFlags, fadvise, fcntl_setfl};

use super::uring::files::direct_align;

/// A file whose reads neither use nor fill the page cache. Where `O_DIRECT` does not work, each read
/// evicts its pages first.
pub struct Uncached {
    file: File,
    /// Whether the file system would accept `O_DIRECT`, and answer from the page cache.
    ignores_direct: bool,
    /// As of the time when the file was opened.
    pub metadata: Metadata,
}

impl Uncached {
    /// Opens the file at `path` for reading.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let ignores_direct = matches!(direct_align(&file), Ok(Some(0)));
        Ok(Self { metadata: file.metadata()?, file, ignores_direct })
    }

    /// Reads `length` bytes, or fewer at the end of the file.
    pub fn read(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        let length = self.metadata.len().saturating_sub(offset).min(length as u64) as usize;
        if length == 0 {
            return Ok(Bytes::new());
        }
        let skipped = (offset % BLOCK_BYTES as u64) as usize;
        let (start, needed) = (offset - skipped as u64, skipped + length);
        // An `AlignedBuf` would stay with this thread as a spare buffer.
        let mut buffer = vec![0; needed.next_multiple_of(BLOCK_BYTES) + BLOCK_BYTES];
        let padding = buffer.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        let blocks = &mut buffer[padding..][..needed.next_multiple_of(BLOCK_BYTES)];
        let direct = match self.ignores_direct {
            true => Err(io::ErrorKind::InvalidInput.into()),
            false => fcntl_setfl(&self.file, OFlags::DIRECT).map_err(io::Error::from),
        };
        match direct.and_then(|()| self.file.read_at(blocks, start)) {
            Ok(bytes) if bytes >= needed => {}
            Err(error) if error.kind() != io::ErrorKind::InvalidInput => return Err(error),
            _ => {
                fcntl_setfl(&self.file, OFlags::empty())?;
                let _ = fadvise(
                    &self.file,
                    start,
                    NonZeroU64::new(blocks.len() as u64),
                    Advice::DontNeed,
                );
                self.file.read_exact_at(&mut blocks[..needed], start)?;
            }
        }
        Ok(Bytes::from(buffer).slice(padding + skipped..padding + needed))
    }

    /// Like [`Self::read`], but fails if the file is too short.
    pub fn read_exact(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        let bytes = self.read(offset, length)?;
        if bytes.len() == length { Ok(bytes) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes_from_devices() -> Option<u64> {
        let counters = std::fs::read_to_string("/proc/thread-self/io").ok()?;
        counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok())
    }

    #[test]
    fn a_cached_file_is_read_from_its_device() -> io::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let content = Vec::from_iter((0..=250).cycle().take(10_000));
        std::fs::write(&file, &content)?;
        file.as_file().sync_all()?;
        fadvise(&file, 0, None, Advice::DontNeed)?;
        let before = bytes_from_devices();
        std::fs::read(&file)?;
        let cached = bytes_from_devices();
        assert_eq!(Uncached::open(file.path())?.read(5000, 8000)?, content[5000..]);
        // The directory may have no device.
        assert_eq!(bytes_from_devices() > cached, cached > before);
        Ok(())
    }
}
