//! [`ReadOnly`], a directory wrapper for inspecting another process's data without changing it.

use std::io;

use crate::buf::AlignedBuf;
use crate::disk::{Disk, DiskFile, OpenMode};

/// A view of the directory `D` that rejects writes, renames and removals.
///
/// Syncs succeed without doing anything, so data that was read may still be lost in a power
/// failure.
#[derive(Clone, Debug)]
pub struct ReadOnly<D>(pub D);

fn refused<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl<D: Disk> Disk for ReadOnly<D> {
    type File = ReadOnly<D::File>;

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<Self::File> {
        match mode {
            OpenMode::Existing => self.0.open(name, mode).await.map(ReadOnly),
            OpenMode::CreateNew => refused(),
        }
    }

    async fn list(&self) -> io::Result<Vec<String>> {
        self.0.list().await
    }

    async fn remove(&self, _: &str) -> io::Result<()> {
        refused()
    }

    async fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        refused()
    }

    async fn sync_dir(&self) -> io::Result<()> {
        Ok(())
    }

    async fn pause(&self) {
        self.0.pause().await;
    }
}

impl<F: DiskFile> DiskFile for ReadOnly<F> {
    async fn size(&self) -> io::Result<u64> {
        self.0.size().await
    }

    async fn allocate(&self, _: u64) -> io::Result<()> {
        refused()
    }

    async fn read_at(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        self.0.read_at(position, buf, len).await
    }

    async fn write_at(&self, _: u64, buf: AlignedBuf, _: usize) -> (io::Result<usize>, AlignedBuf) {
        (refused(), buf)
    }

    async fn write_durable(
        &self,
        _: u64,
        buf: AlignedBuf,
        _: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        (refused(), buf)
    }

    async fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
