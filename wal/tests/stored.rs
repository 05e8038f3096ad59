//! Tests of reading a log without opening it. The same rules apply, nothing is modified, and the
//! log may be written concurrently.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::task::Poll;

use coracle_wal::mem::{MemDisk, run_to_end};
use coracle_wal::recovery::Label;
use coracle_wal::{AlignedBuf, Disk, DiskFile, Lsn, OpenMode, Record, RecordView, StoredLog, Wal};
use futures_util::future::{join, join3};

use crate::common::{SEGMENT_BYTES, numbered, options};

/// Size of each record. A few records fill a segment.
const RECORD_BYTES: usize = 6000;

fn contents(disk: &MemDisk) -> Vec<(String, Option<Vec<u8>>)> {
    let mut names = run_to_end(disk.list()).unwrap();
    names.sort();
    names.into_iter().map(|name| (name.clone(), disk.contents(&name))).collect()
}

/// Appends records with the numbers of `range`, each durable before the next.
async fn write(wal: &Wal<MemDisk>, range: std::ops::Range<u64>, written: &Cell<u64>) {
    for number in range {
        let body = numbered(number, RECORD_BYTES);
        let end = wal.append(&[Record { stream: 1, kind: 1, head: &[], body: &body }]).unwrap().end;
        written.set(number + 1);
        while wal.durable() < end {
            wal.durable_beyond(wal.durable()).await.unwrap();
        }
    }
}

fn filled(count: u64) -> MemDisk {
    let disk = MemDisk::new();
    run_to_end(async {
        let nothing = &mut |_: RecordView<'_>| ();
        let (wal, driver, _) = Wal::open(disk.clone(), options(), nothing).await.unwrap();
        let work = async {
            write(&wal, 0..count, &Cell::new(0)).await;
            wal.close().await;
        };
        join(driver.run(), work).await.0.unwrap();
    });
    disk
}

#[test]
fn all_records_are_given_again_from_any_batch_on_and_nothing_changes() {
    let disk = filled(50);
    disk.put("fill-0000000000000099", b"left by a crash");
    let before = contents(&disk);
    let mut found: Vec<(Lsn, Vec<u8>)> = Vec::new();
    let mut visit = |record: RecordView<'_>| found.push((record.batch, record.payload.to_vec()));
    let log = run_to_end(StoredLog::read(disk.clone(), &options().log_id, &mut visit)).unwrap();
    assert_eq!(log.recovery().label, Label::CleanEnd);
    assert!(log.recovery().segments > 3 && log.segment_bytes() == SEGMENT_BYTES);
    let expected: Vec<Vec<u8>> = (0..50).map(|number| numbered(number, RECORD_BYTES)).collect();
    assert_eq!(found.iter().map(|(_, payload)| payload.clone()).collect::<Vec<_>>(), expected);
    for (place, (batch, _)) in found.iter().enumerate() {
        let (mut batches, mut again) = (log.batches(*batch), Vec::new());
        let mut visit = |record: RecordView<'_>| again.push(record.payload.to_vec());
        while run_to_end(batches.next(&mut visit)).unwrap().is_some() {}
        assert_eq!(again, expected[place..], "from {batch}");
    }
    assert_eq!(contents(&disk), before);
}

#[test]
fn damage_is_told_and_what_follows_is_given() {
    let disk = filled(50);
    let mut places = Vec::new();
    let mut visit = |record: RecordView<'_>| places.push(record.batch);
    let log = run_to_end(StoredLog::read(disk.clone(), &options().log_id, &mut visit)).unwrap();
    assert_eq!(log.recovery().damage, []);
    // All segments are of one size, and the first begins at position 0.
    let (segment, offset) = (places[20].0 / SEGMENT_BYTES + 1, places[20].0 % SEGMENT_BYTES);
    let name = format!("seg-{segment:016x}");
    disk.corrupt(&name, offset + 100, 1);
    let mut found = Vec::new();
    let mut visit = |record: RecordView<'_>| found.push(record.batch);
    let log = run_to_end(StoredLog::read(disk, &options().log_id, &mut visit)).unwrap();
    let damage = &log.recovery().damage;
    assert_eq!((damage.len(), &damage[0].segment, damage[0].offset), (1, &name, offset));
    places.remove(20);
    assert_eq!(found, places);
}

/// A disk that yields to other tasks before each read.
#[derive(Clone)]
struct Slow<D>(D);

async fn give_way() {
    let mut waited = false;
    poll_fn(|cx| {
        cx.waker().wake_by_ref();
        if std::mem::replace(&mut waited, true) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

impl<D: Disk> Disk for Slow<D> {
    type File = Slow<D::File>;

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<Self::File> {
        self.0.open(name, mode).await.map(Slow)
    }

    async fn list(&self) -> io::Result<Vec<String>> {
        self.0.list().await
    }

    async fn remove(&self, name: &str) -> io::Result<()> {
        panic!("{name} is removed")
    }

    async fn rename(&self, from: &str, _: &str) -> io::Result<()> {
        panic!("{from} is renamed")
    }

    async fn sync_dir(&self) -> io::Result<()> {
        panic!("the directory is synced")
    }
}

impl<F: DiskFile> DiskFile for Slow<F> {
    async fn size(&self) -> io::Result<u64> {
        self.0.size().await
    }

    async fn allocate(&self, _: u64) -> io::Result<()> {
        panic!("a file grows")
    }

    async fn read_at(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        give_way().await;
        self.0.read_at(position, buf, len).await
    }

    async fn write_at(&self, _: u64, _: AlignedBuf, _: usize) -> (io::Result<usize>, AlignedBuf) {
        panic!("a file is written")
    }

    async fn write_durable(
        &self,
        _: u64,
        _: AlignedBuf,
        _: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        panic!("a file is written")
    }

    async fn sync(&self) -> io::Result<()> {
        panic!("a file is synced")
    }
}

/// A batch that is appended after the reader has passed its position is not a sign of damage.
#[test]
fn a_log_that_is_written_to_is_whole_up_to_some_moment() {
    let disk = MemDisk::new();
    let looks = run_to_end(async {
        let nothing = &mut |_: RecordView<'_>| ();
        let (wal, driver, _) = Wal::open(disk.clone(), options(), nothing).await.unwrap();
        let (written, done) = (Cell::new(0), Cell::new(false));
        let work = async {
            write(&wal, 0..400, &written).await;
            done.set(true);
            wal.close().await;
        };
        let looks = async {
            let mut looks = 0_u64;
            while !done.get() {
                let (before, found) = (written.get().saturating_sub(1), RefCell::new(Vec::new()));
                let mut visit = |record: RecordView<'_>| {
                    found.borrow_mut().push(record.payload.to_vec());
                };
                let read = StoredLog::read(Slow(disk.clone()), &options().log_id, &mut visit).await;
                let log = read.unwrap();
                assert_eq!(log.recovery().damage, [], "look {looks}");
                let found = found.into_inner();
                let expected = (0..found.len() as u64).map(|it| numbered(it, RECORD_BYTES));
                assert!(found.iter().cloned().eq(expected), "look {looks}");
                assert!(found.len() as u64 >= before, "{} of {before}", found.len());
                looks += 1;
            }
            looks
        };
        let (driver, (), looks) = join3(driver.run(), work, looks).await;
        driver.unwrap();
        looks
    });
    assert!(looks > 3, "{looks} looks");
}
