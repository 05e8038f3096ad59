//! Checks how many files a log keeps open at once, because a log can have more segments than a
//! process may have open files.

use std::cell::Cell;
use std::io;
use std::rc::Rc;

use crate::common::options;
use coracle_wal::mem::{MemDisk, MemFile, run_to_end};
use coracle_wal::{AlignedBuf, Disk, DiskFile, OpenMode, Record, RecordView, Wal};
use futures_util::future::{Either, select};

/// A limit that suffices for any log. It covers the segments that are inspected concurrently, read
/// ahead and prepared.
const OPEN_MOST: usize = 32;

/// Counts the open files of a disk.
#[derive(Clone)]
struct Counted {
    disk: MemDisk,
    open: Rc<Cell<usize>>,
    most: Rc<Cell<usize>>,
}

#[derive(Clone)]
struct File {
    file: MemFile,
    /// Counts the file as open while any handle to it exists.
    _token: Rc<Token>,
}

struct Token(Rc<Cell<usize>>);

impl Drop for Token {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl Disk for Counted {
    type File = File;

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<File> {
        let file = self.disk.open(name, mode).await?;
        self.open.set(self.open.get() + 1);
        self.most.set(self.most.get().max(self.open.get()));
        Ok(File { file, _token: Rc::new(Token(self.open.clone())) })
    }
    async fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list().await
    }
    async fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name).await
    }
    async fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to).await
    }
    async fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir().await
    }
}

impl DiskFile for File {
    async fn size(&self) -> io::Result<u64> {
        self.file.size().await
    }
    async fn allocate(&self, size: u64) -> io::Result<()> {
        self.file.allocate(size).await
    }
    async fn read_at(
        &self,
        at: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        self.file.read_at(at, buf, len).await
    }
    async fn write_at(
        &self,
        at: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        self.file.write_at(at, buf, len).await
    }
    async fn write_durable(
        &self,
        at: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        self.file.write_durable(at, buf, len).await
    }
    async fn sync(&self) -> io::Result<()> {
        self.file.sync().await
    }
}

#[test]
fn a_log_of_many_segments_has_few_files_open() {
    let disk = MemDisk::new();
    let mut found = 0;
    for _ in 0..2 {
        let counted = Counted { disk: disk.clone(), open: Rc::default(), most: Rc::default() };
        let before = std::mem::take(&mut found);
        let mut visit = |_: RecordView<'_>| found += 1;
        let (wal, driver, recovery) =
            run_to_end(Wal::open(counted.clone(), options(), &mut visit)).unwrap();
        assert_eq!(found, before);
        assert!(before == 0 || recovery.segments > 200, "{recovery:?}");
        run_to_end(async {
            let work = async {
                for _ in 0..300 {
                    let body = [1; 40_000];
                    let record = Record { stream: 1, kind: 1, head: &[], body: &body };
                    let end = wal.append(&[record]).unwrap().end;
                    while wal.durable() < end {
                        wal.durable_beyond(wal.durable()).await.unwrap();
                    }
                }
                let mut reader = wal.reader(coracle_wal::Lsn(0));
                while reader.next().await.unwrap().is_some() {}
            };
            let (driver, work) = (std::pin::pin!(driver.run()), std::pin::pin!(work));
            assert!(matches!(select(work, driver).await, Either::Left(_)));
        });
        found += 300;
        assert!(counted.most.get() <= OPEN_MOST, "{} files at once", counted.most.get());
    }
}
