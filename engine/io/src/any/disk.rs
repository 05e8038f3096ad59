//! The directories and files of [`AnyEnv`](super::AnyEnv).

use std::io;

use coracle_wal::mem::{MemDisk, MemFile};
use coracle_wal::{AlignedBuf, Disk, DiskFile, OpenMode};

use super::{Any, boxed};
use crate::uring::{UringDisk, UringFile};

/// A real disk, or one in memory.
pub type AnyDisk = Any<UringDisk, MemDisk>;
type AnyFile = Any<UringFile, MemFile>;
type Transfer = (io::Result<usize>, AlignedBuf);

impl Disk for AnyDisk {
    type File = AnyFile;

    fn open(&self, name: &str, mode: OpenMode) -> impl Future<Output = io::Result<AnyFile>> {
        let name = name.to_owned();
        boxed(async move {
            match self {
                Self::Real(disk) => disk.open(&name, mode).await.map(Any::Real),
                Self::Memory(disk) => disk.open(&name, mode).await.map(Any::Memory),
            }
        })
    }

    fn list(&self) -> impl Future<Output = io::Result<Vec<String>>> {
        boxed(async move { either!(self, disk => disk.list().await) })
    }

    fn remove(&self, name: &str) -> impl Future<Output = io::Result<()>> {
        let name = name.to_owned();
        boxed(async move { either!(self, disk => disk.remove(&name).await) })
    }

    fn rename(&self, from: &str, to: &str) -> impl Future<Output = io::Result<()>> {
        let from = from.to_owned();
        let to = to.to_owned();
        boxed(async move { either!(self, disk => disk.rename(&from, &to).await) })
    }

    fn sync_dir(&self) -> impl Future<Output = io::Result<()>> {
        boxed(async move { either!(self, disk => disk.sync_dir().await) })
    }

    fn pause(&self) -> impl Future<Output = ()> {
        boxed(async move { either!(self, disk => disk.pause().await) })
    }

    fn throttle(&self) -> impl Future<Output = ()> {
        boxed(async move { either!(self, disk => disk.throttle().await) })
    }

    fn lull(&self) -> impl Future<Output = ()> {
        boxed(async move { either!(self, disk => disk.lull().await) })
    }

    fn free_bytes(&self) -> impl Future<Output = io::Result<Option<u64>>> {
        boxed(async move { either!(self, disk => disk.free_bytes().await) })
    }
}

impl DiskFile for AnyFile {
    fn size(&self) -> impl Future<Output = io::Result<u64>> {
        boxed(async move { either!(self, file => file.size().await) })
    }

    fn allocate(&self, size: u64) -> impl Future<Output = io::Result<()>> {
        boxed(async move { either!(self, file => file.allocate(size).await) })
    }

    fn read_at(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> impl Future<Output = Transfer> {
        boxed(async move { either!(self, file => file.read_at(position, buf, len).await) })
    }

    fn write_at(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> impl Future<Output = Transfer> {
        boxed(async move { either!(self, file => file.write_at(position, buf, len).await) })
    }

    fn write_durable(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> impl Future<Output = Transfer> {
        boxed(async move { either!(self, file => file.write_durable(position, buf, len).await) })
    }

    fn sync(&self) -> impl Future<Output = io::Result<()>> {
        boxed(async move { either!(self, file => file.sync().await) })
    }
}
