//! The directories and files of [`AnyEnv`](super::AnyEnv).

use std::io;

use coracle_wal::mem::{MemDisk, MemFile};
use coracle_wal::{AlignedBuf, Disk, DiskFile, OpenMode};

use super::Any;
use crate::io::uring::{UringDisk, UringFile};

pub(crate) type AnyDisk = Any<UringDisk, MemDisk>;
type AnyFile = Any<UringFile, MemFile>;
type Transfer = (io::Result<usize>, AlignedBuf);

impl Disk for AnyDisk {
    type File = AnyFile;

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<AnyFile> {
        match self {
            Self::Real(disk) => disk.open(name, mode).await.map(Any::Real),
            Self::Memory(disk) => disk.open(name, mode).await.map(Any::Memory),
        }
    }

    async fn list(&self) -> io::Result<Vec<String>> {
        either!(self, disk => disk.list().await)
    }

    async fn remove(&self, name: &str) -> io::Result<()> {
        either!(self, disk => disk.remove(name).await)
    }

    async fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        either!(self, disk => disk.rename(from, to).await)
    }

    async fn sync_dir(&self) -> io::Result<()> {
        either!(self, disk => disk.sync_dir().await)
    }

    async fn pause(&self) {
        either!(self, disk => disk.pause().await);
    }

    async fn throttle(&self) {
        either!(self, disk => disk.throttle().await);
    }

    async fn lull(&self) {
        either!(self, disk => disk.lull().await);
    }

    async fn free_bytes(&self) -> io::Result<Option<u64>> {
        either!(self, disk => disk.free_bytes().await)
    }
}

impl DiskFile for AnyFile {
    async fn size(&self) -> io::Result<u64> {
        either!(self, file => file.size().await)
    }

    async fn allocate(&self, size: u64) -> io::Result<()> {
        either!(self, file => file.allocate(size).await)
    }

    async fn read_at(&self, position: u64, buf: AlignedBuf, len: usize) -> Transfer {
        either!(self, file => file.read_at(position, buf, len).await)
    }

    async fn write_at(&self, position: u64, buf: AlignedBuf, len: usize) -> Transfer {
        either!(self, file => file.write_at(position, buf, len).await)
    }

    async fn write_durable(&self, position: u64, buf: AlignedBuf, len: usize) -> Transfer {
        either!(self, file => file.write_durable(position, buf, len).await)
    }

    async fn sync(&self) -> io::Result<()> {
        either!(self, file => file.sync().await)
    }
}
