//! [`FileDisk`]: blocking access to a core's files, for tools. Reads use memory maps.

mod map;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use coracle_wal::{AlignedBuf, Disk, DiskFile, OpenMode, SyncLatch};
use rustix::fs::OFlags;

/// Permissions of new files: owner only, because logs contain user data.
const FILE_MODE: u32 = 0o600;

/// Maximum number of files in a directory. A core has a few per shard and one per segment.
const FILES_MAX: usize = 1 << 20;

/// A directory of files. Wrap it in [`ReadOnly`](coracle_wal::ReadOnly) to read without changing
/// anything.
#[derive(Clone, Debug)]
pub struct FileDisk {
    dir: Rc<PathBuf>,
    writable: bool,
    latch: SyncLatch,
}

impl FileDisk {
    /// Creates a read-only disk for the files in `dir`.
    #[must_use]
    pub fn reading(dir: &Path) -> Self {
        Self { dir: Rc::new(dir.to_owned()), writable: false, latch: SyncLatch::default() }
    }

    /// Creates a writable disk for the files in `dir`.
    #[must_use]
    pub fn writing(dir: &Path) -> Self {
        Self { writable: true, ..Self::reading(dir) }
    }
}

/// Hides that `error` is a lack of space. A log would wait for some, but nothing frees any in a tool.
fn permanent(error: io::Error) -> io::Error {
    use io::ErrorKind::{OutOfMemory, QuotaExceeded, StorageFull};
    match error.kind() {
        StorageFull | QuotaExceeded | OutOfMemory => io::Error::other(error),
        _ => error,
    }
}

/// An open file of a [`FileDisk`].
#[derive(Clone, Debug)]
pub struct OpenFile {
    file: Rc<File>,
    latch: SyncLatch,
}

impl Disk for FileDisk {
    type File = OpenFile;

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<OpenFile> {
        let mut options = File::options();
        options.read(true).write(self.writable).mode(FILE_MODE);
        // Do not block if the name refers to a FIFO.
        options.custom_flags(OFlags::NONBLOCK.bits().cast_signed());
        options.create_new(mode == OpenMode::CreateNew);
        let file = options.open(self.dir.join(name)).map_err(permanent)?;
        if !file.metadata()?.is_file() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "not a regular file"));
        }
        Ok(OpenFile { file: Rc::new(file), latch: SyncLatch::default() })
    }

    async fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&*self.dir)? {
            // A core's files have ASCII names, so names that are not UTF-8 can be skipped.
            names.extend(entry?.file_name().into_string());
            if names.len() > FILES_MAX {
                let message = format!("it has more than {FILES_MAX} files");
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
        }
        Ok(names)
    }

    async fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.dir.join(name))
    }

    async fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.dir.join(from), self.dir.join(to)).map_err(permanent)
    }

    async fn sync_dir(&self) -> io::Result<()> {
        self.latch.sync(async { File::open(&*self.dir)?.sync_all() }).await.map_err(permanent)
    }
}

impl DiskFile for OpenFile {
    async fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    async fn allocate(&self, size: u64) -> io::Result<()> {
        let flags = rustix::fs::FallocateFlags::empty();
        rustix::fs::fallocate(&self.file, flags, 0, size).map_err(|error| permanent(error.into()))
    }

    async fn read_at(
        &self,
        position: u64,
        mut buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        let read = map::read(&self.file, position, &mut buf[..len]);
        (read, buf)
    }

    async fn write_at(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        (self.file.write_at(&buf[..len], position).map_err(permanent), buf)
    }

    async fn write_durable(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        let written = self.latch.sync(async {
            self.file.write_all_at(&buf[..len], position)?;
            self.file.sync_data()?;
            Ok(len)
        });
        (written.await.map_err(permanent), buf)
    }

    async fn sync(&self) -> io::Result<()> {
        self.latch.sync(async { self.file.sync_all() }).await.map_err(permanent)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle_wal::limits::BLOCK_BYTES;
    use coracle_wal::mem::run_to_end;

    use super::*;

    #[test]
    fn what_is_written_is_read_through_the_map_up_to_the_end_of_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FileDisk::writing(dir.path());
        run_to_end(async {
            let file = disk.open("file", OpenMode::CreateNew).await.unwrap();
            let mut buf = AlignedBuf::zeroed(3 * BLOCK_BYTES);
            buf[2 * BLOCK_BYTES] = 7;
            let (written, buf) = file.write_durable(0, buf, 3 * BLOCK_BYTES).await;
            assert_eq!(written.unwrap(), 3 * BLOCK_BYTES);
            let (read, buf) = file.read_at(2 * BLOCK_BYTES as u64, buf, 2 * BLOCK_BYTES).await;
            assert_eq!((read.unwrap(), buf[0]), (BLOCK_BYTES, 7));
            let (read, _) = file.read_at(9 * BLOCK_BYTES as u64, buf, BLOCK_BYTES).await;
            assert_eq!(read.unwrap(), 0, "past the end");
        });
    }

    #[test]
    fn a_directory_or_a_pipe_in_the_place_of_a_file_is_refused_at_once() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("dir")).unwrap();
        let made = std::process::Command::new("mkfifo").arg(dir.path().join("pipe")).status();
        assert!(made.unwrap().success());
        let disk = FileDisk::reading(dir.path());
        for name in ["dir", "pipe"] {
            let opened = run_to_end(disk.open(name, OpenMode::Existing));
            assert_eq!(opened.unwrap_err().kind(), io::ErrorKind::InvalidData, "{name}");
        }
    }
}
