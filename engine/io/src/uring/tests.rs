//! Tests the disk's contract on real files.
#![allow(clippy::unwrap_used)]

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_wal::{AlignedBuf, Disk, DiskFile, OpenMode, transfer};
use futures_util::FutureExt;

use super::files::{self, DirectWrites};
use super::preflight::{self, Io};
use super::{SyncMethod, UringDisk, UringOptions};
use crate::runtime::{CoreSpec, spawn_core};
use crate::wal;

const BLOCK: usize = coracle_wal::limits::BLOCK_BYTES;
const METHODS: [SyncMethod; 4] =
    [SyncMethod::Auto, SyncMethod::Linked, SyncMethod::Dsync, SyncMethod::BufferedNone];

/// Runs `test` on a core, in a new temporary directory.
fn on_core<F, Fut>(test: F)
where
    F: FnOnce(std::path::PathBuf) -> Fut + Send + 'static,
    Fut: Future<Output = ()> + 'static,
{
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_owned();
    // A panic identifies the test by the name of its thread.
    let spec = CoreSpec::new(std::thread::current().name().unwrap_or("test"));
    spawn_core(spec, move |_| test(path)).unwrap().join().unwrap();
}

fn filled(byte: u8, len: usize) -> AlignedBuf {
    let mut buf = AlignedBuf::zeroed(len);
    buf.fill(byte);
    buf
}

async fn read_all(disk: &UringDisk, name: &str, len: usize) -> Vec<u8> {
    let file = disk.open(name, OpenMode::Existing).await.unwrap();
    let (count, buf) = file.read_at(0, AlignedBuf::zeroed(len), len).await;
    buf[..count.unwrap()].to_vec()
}

#[test]
fn files_are_created_written_read_renamed_and_removed_with_every_method() {
    on_core(|dir| async move {
        for method in METHODS {
            let disk = UringDisk::open(&dir, method).await.unwrap();
            assert_ne!(disk.sync_choice().method, SyncMethod::Auto);
            let file = disk.open("a", OpenMode::CreateNew).await.unwrap();
            file.allocate(8 * BLOCK as u64).await.unwrap();
            assert_eq!(file.size().await.unwrap(), 8 * BLOCK as u64);
            let (count, buf) = file.write_at(0, filled(1, BLOCK), BLOCK).await;
            assert_eq!(count.unwrap(), BLOCK);
            assert!(buf.iter().all(|b| *b == 1));
            let (count, _) =
                file.write_durable(BLOCK as u64, filled(2, 2 * BLOCK), 2 * BLOCK).await;
            assert_eq!(count.unwrap(), 2 * BLOCK);
            file.sync().await.unwrap();
            disk.rename("a", "b").await.unwrap();
            disk.sync_dir().await.unwrap();
            assert_eq!(disk.list().await.unwrap(), ["b"]);
            let bytes = read_all(&disk, "b", 8 * BLOCK).await;
            assert_eq!(bytes.len(), 8 * BLOCK);
            assert!(bytes[..BLOCK].iter().all(|b| *b == 1), "{method}");
            assert!(bytes[BLOCK..3 * BLOCK].iter().all(|b| *b == 2), "{method}");
            assert!(bytes[3 * BLOCK..].iter().all(|b| *b == 0), "{method}");
            disk.remove("b").await.unwrap();
            assert!(disk.list().await.unwrap().is_empty());
        }
    });
}

#[test]
fn open_modes_and_bad_names_are_errors_that_name_the_file() {
    on_core(|dir| async move {
        let disk = UringDisk::open(&dir, SyncMethod::Auto).await.unwrap();
        let error = disk.open("absent", OpenMode::Existing).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotFound);
        assert!(error.to_string().contains("absent"), "{error}");
        disk.open("there", OpenMode::CreateNew).await.unwrap();
        let error = disk.open("there", OpenMode::CreateNew).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AlreadyExists);
        assert_eq!(disk.remove("absent").await.unwrap_err().kind(), ErrorKind::NotFound);
        assert_eq!(disk.rename("absent", "x").await.unwrap_err().kind(), ErrorKind::NotFound);
        for bad in ["", ".", "..", "a/b", "/etc/passwd", "nul\0"] {
            let error = disk.open(bad, OpenMode::CreateNew).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidInput, "{bad:?}");
        }
    });
}

#[test]
fn a_missing_directory_is_an_error_that_names_it() {
    on_core(|dir| async move {
        let error = UringDisk::open(&dir.join("gone"), SyncMethod::Auto).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotFound);
        assert!(error.to_string().contains("gone"), "{error}");
    });
}

#[test]
fn a_read_past_the_end_is_short_and_a_transfer_past_the_buffer_is_refused() {
    on_core(|dir| async move {
        let disk = UringDisk::open(&dir, SyncMethod::Auto).await.unwrap();
        let file = disk.open("f", OpenMode::CreateNew).await.unwrap();
        file.write_at(0, filled(7, BLOCK), BLOCK).await.0.unwrap();
        let (count, _) = file.read_at(0, AlignedBuf::zeroed(4 * BLOCK), 4 * BLOCK).await;
        assert_eq!(count.unwrap(), BLOCK);
        let (count, _) = file.read_at(BLOCK as u64, AlignedBuf::zeroed(BLOCK), BLOCK).await;
        assert_eq!(count.unwrap(), 0);
        let (result, _) = file.write_durable(0, filled(1, BLOCK), 2 * BLOCK).await;
        assert_eq!(result.unwrap_err().kind(), ErrorKind::InvalidInput);
    });
}

#[test]
#[ignore = "needs O_DIRECT"]
fn a_failed_write_of_a_linked_pair_is_that_error_and_not_its_cancelled_sync() {
    on_core(|dir| async move {
        let disk = UringDisk::open(&dir, SyncMethod::Linked).await.unwrap();
        assert!(disk.is_direct(), "only O_DIRECT rejects an unaligned position");
        let file = disk.open("f", OpenMode::CreateNew).await.unwrap();
        let (result, _) = file.write_durable(1, filled(1, BLOCK), BLOCK).await;
        let error = result.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
        let (result, _) = file.write_durable(0, filled(1, BLOCK), BLOCK).await;
        assert_eq!(result.unwrap(), BLOCK);
    });
}

#[test]
fn dropped_futures_leave_the_kernel_its_buffers_and_the_ring_usable() {
    on_core(|dir| async move {
        let disk = UringDisk::open(&dir, SyncMethod::Linked).await.unwrap();
        let file = disk.open("f", OpenMode::CreateNew).await.unwrap();
        file.allocate(1024 * BLOCK as u64).await.unwrap();
        for round in 0..1000_u64 {
            let position = round % 1024 * BLOCK as u64;
            // The first poll submits the write, and the future is then dropped.
            let write = file.write_durable(position, filled(9, BLOCK), BLOCK);
            drop(write.now_or_never());
        }
        file.sync().await.unwrap();
        let (count, buf) = file.read_at(0, AlignedBuf::zeroed(BLOCK), BLOCK).await;
        assert_eq!(count.unwrap(), BLOCK);
        assert!(buf.iter().all(|b| *b == 9));
        drop(disk.open("g", OpenMode::CreateNew).now_or_never());
        drop((file, disk)); // with operations in flight
    });
}

/// A future that was dropped between its completion and its next poll leaked the descriptor.
#[test]
fn an_open_that_is_dropped_after_its_completion_closes_the_file() {
    on_core(|dir| async move {
        let disk = UringDisk::open(&dir, SyncMethod::Auto).await.unwrap();
        let path = dir.canonicalize().unwrap().join("f");
        let is_open = || {
            let mut descriptors = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
            descriptors.any(|fd| fd.path().read_link().is_ok_and(|target| target == path))
        };
        let until = async |condition: &dyn Fn() -> bool| {
            let start = std::time::Instant::now();
            while !condition() {
                assert!(start.elapsed() < Duration::from_secs(60), "timed out");
                crate::executor::sleep(Duration::from_millis(1)).await;
            }
        };
        let mut open = Box::pin(disk.open("f", OpenMode::CreateNew));
        drop(open.as_mut().now_or_never());
        until(&|| disk.0.operations.is_idle()).await;
        drop(open);
        until(&|| !is_open()).await;
    });
}

/// The kernel resolves a directory's descriptor only when it starts the request. An abandoned
/// create must not land in another directory that has reused the descriptor number.
#[test]
fn an_abandoned_creation_stays_in_its_own_directory() {
    on_core(|dir| async move {
        let (own, other) = (dir.join("own"), dir.join("other"));
        std::fs::create_dir(&own).unwrap();
        std::fs::create_dir(&other).unwrap();
        for round in 0..200 {
            let disk = UringDisk::open(&own, SyncMethod::Auto).await.unwrap();
            drop(disk.open(&format!("f{round}"), OpenMode::CreateNew).now_or_never());
            drop(disk);
            let reused = std::fs::File::open(&other).unwrap();
            crate::executor::sleep(Duration::from_micros(200)).await;
            drop(reused);
        }
        assert_eq!(std::fs::read_dir(&other).unwrap().count(), 0);
    });
}

#[test]
fn more_operations_than_the_ring_holds_wait_for_room() {
    on_core(|dir| async move {
        let disk = UringDisk::open(&dir, SyncMethod::Linked).await.unwrap();
        let file = disk.open("f", OpenMode::CreateNew).await.unwrap();
        let count = super::ring::OPS_IN_FLIGHT_MAX * 5;
        file.allocate((count * BLOCK) as u64).await.unwrap();
        let writes = (0..count).map(|i| {
            let file = file.clone();
            let position = (i * BLOCK) as u64;
            async move { file.write_at(position, filled(i as u8, BLOCK), BLOCK).await.0.unwrap() }
        });
        futures_util::future::join_all(writes).await;
        let bytes = read_all(&disk, "f", count * BLOCK).await;
        for (i, block) in bytes.chunks(BLOCK).enumerate() {
            assert!(block.iter().all(|b| *b == i as u8), "block {i}");
        }
    });
}

/// A reader may poll its read-ahead much later or never. That must not block other bulk transfers
/// while the log is writing.
#[test]
fn bulk_that_nobody_polls_holds_up_nobody() {
    on_core(|dir| async move {
        const MIB: usize = 1 << 20;
        let disk = UringDisk::open(&dir, SyncMethod::Auto).await.unwrap();
        let file = disk.open("a", OpenMode::CreateNew).await.unwrap();
        file.allocate(MIB as u64).await.unwrap();
        let mut begun = Vec::new();
        for round in 0..8 {
            let (count, _) = file.write_durable(0, filled(round, BLOCK), BLOCK).await;
            assert_eq!(count.unwrap(), BLOCK);
            let mut read = Box::pin(file.read_at(0, AlignedBuf::zeroed(MIB), MIB));
            let _ = read.as_mut().now_or_never();
            begun.push(read);
        }
        let (count, _) = file.read_at(0, AlignedBuf::zeroed(MIB), MIB).await;
        assert_eq!(count.unwrap(), MIB);
    });
}

#[test]
fn spinning_for_completions_works_too() {
    on_core(|dir| async move {
        let options =
            UringOptions { sync_method: SyncMethod::Auto, spin: Duration::from_millis(5) };
        let disk = UringDisk::open_with(&dir, options).await.unwrap();
        let file = disk.open("f", OpenMode::CreateNew).await.unwrap();
        for _ in 0..20 {
            file.write_durable(0, filled(1, BLOCK), BLOCK).await.0.unwrap();
        }
    });
}

#[test]
fn a_directory_without_o_direct_still_works() {
    let shm = Path::new("/dev/shm");
    let dir = tempfile::tempdir_in(shm).unwrap();
    let path = dir.path().to_owned();
    let core = spawn_core(CoreSpec::new("test"), move |_| async move {
        let disk = UringDisk::open(&path, SyncMethod::Auto).await.unwrap();
        let file = disk.open("f", OpenMode::CreateNew).await.unwrap();
        file.allocate(4 * BLOCK as u64).await.unwrap();
        file.write_durable(0, filled(3, BLOCK), BLOCK).await.0.unwrap();
        file.sync().await.unwrap();
        disk.sync_dir().await.unwrap();
        assert_eq!(read_all(&disk, "f", BLOCK).await, vec![3; BLOCK]);
    });
    core.unwrap().join().unwrap();
}

/// If the kernel has no memory for the flush, it runs the write unlinked, and the flush runs later
/// or concurrently.
#[test]
#[ignore = "needs io_uring"]
fn a_write_whose_flush_the_kernel_did_not_take_is_not_durable_yet() {
    assert_ne!(preflight::io(), Io::Threads);
    on_core(|dir| async move {
        let disk = UringDisk::open(&dir, SyncMethod::Linked).await.unwrap();
        let file = disk.open("f", OpenMode::CreateNew).await.unwrap();
        file.allocate(64 * BLOCK as u64).await.unwrap();
        for round in 0..20 {
            disk.take_at_most(1);
            let (result, buf) = file.write_durable(0, filled(round, BLOCK), BLOCK).await;
            assert_eq!(result.unwrap_err().kind(), ErrorKind::WouldBlock);
            assert!(buf.iter().all(|byte| *byte == round), "it can be written again");
            disk.take_at_most(1);
            let (result, _) = transfer::write_durable(&file, 0, buf, BLOCK).await;
            assert_eq!(result.unwrap().resubmitted, 1);
            assert_eq!(read_all(&disk, "f", BLOCK).await, vec![round; BLOCK]);
        }
        // A failing write returns an error, regardless of when it completes.
        if disk.is_direct() {
            disk.take_at_most(1);
            assert!(file.write_durable(1, filled(1, BLOCK), BLOCK).await.0.is_err());
        }
        file.write_durable(0, filled(1, BLOCK), BLOCK).await.0.unwrap();
    });
}

/// A small tmpfs that is unmounted on drop.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount(options: &str) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let mounted = std::process::Command::new("mount")
            .args(["-t", "tmpfs", "-o", options, "none"])
            .arg(dir.path())
            .stderr(std::process::Stdio::null())
            .status();
        mounted.is_ok_and(|status| status.success()).then_some(Self(dir))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

#[test]
#[ignore = "needs root"]
fn a_full_disk_is_storage_full_and_works_again_when_space_returns() {
    let small = SmallDisk::mount("size=64k").expect("a tmpfs can be mounted");
    let path = small.0.path().to_owned();
    let core = spawn_core(CoreSpec::new("test"), move |_| async move {
        let disk = UringDisk::open(&path, SyncMethod::Linked).await.unwrap();
        let file = disk.open("f", OpenMode::CreateNew).await.unwrap();
        let error = file.allocate(1 << 20).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
        assert!(
            error.to_string().contains("allocate space for") && error.to_string().contains('f')
        );
        let len = 1 << 20;
        let (result, buf) = file.write_durable(0, filled(1, len), len).await;
        let written = result.unwrap(); // a short write fills the remaining space
        assert!(written < len);
        let (result, _) = file.write_durable(written as u64, buf, BLOCK).await;
        assert_eq!(result.unwrap_err().kind(), ErrorKind::StorageFull);
        drop(file);
        disk.remove("f").await.unwrap();
        let file = disk.open("g", OpenMode::CreateNew).await.unwrap();
        // The space is freed once the kernel's worker has closed the deleted file.
        let mut result = file.write_durable(0, filled(2, BLOCK), BLOCK).await.0;
        for _ in 0..1000 {
            if result.is_ok() {
                break;
            }
            crate::executor::sleep(Duration::from_millis(5)).await;
            result = file.write_durable(0, filled(2, BLOCK), BLOCK).await.0;
        }
        assert_eq!(result.unwrap(), BLOCK);
    });
    core.unwrap().join().unwrap();
}

/// A file system on a loop device that is removed on drop.
struct LoopDisk {
    dir: tempfile::TempDir,
    device: Option<String>,
}

impl LoopDisk {
    const BYTES: u64 = 400 << 20;

    /// Creates and mounts the file system. Returns `None` if the host or its privileges do not
    /// allow it.
    fn mount(block: usize, make: &[&str]) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("image");
        std::fs::File::create(&image).unwrap().set_len(Self::BYTES).unwrap();
        let mount = dir.path().join("mount");
        std::fs::create_dir(&mount).unwrap();
        let mut disk = Self { dir, device: None };
        let block = block.to_string();
        let image = image.to_str().unwrap();
        let device = run("losetup", &["--find", "--show", "--sector-size", &block, image])?;
        let device = disk.device.insert(device.trim().to_owned()).clone();
        run(make[0], &[&make[1..], &[&device]].concat())?;
        run("mount", &[&device, mount.to_str().unwrap()])?;
        Some(disk)
    }

    fn path(&self) -> std::path::PathBuf {
        self.dir.path().join("mount")
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        run("umount", &["--lazy", self.path().to_str().unwrap()]);
        if let Some(device) = &self.device {
            run("losetup", &["--detach", device]);
        }
    }
}

/// Runs a program and returns its stdout, or `None` if it is missing or fails.
fn run(program: &str, args: &[&str]) -> Option<String> {
    let output = std::process::Command::new(program).args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
}

async fn open_log(dir: &Path) -> (wal::Log, Vec<Vec<u8>>) {
    let mut options = coracle_wal::Options::default();
    options.segment_bytes = 4 << 20;
    let mut found = Vec::new();
    let mut visit = |record: coracle_wal::RecordView<'_>| found.push(record.payload.to_vec());
    let opened = wal::open(dir, UringOptions::default(), options, &mut visit).await;
    (opened.unwrap().0, found)
}

fn append(log: &wal::Log, body: &[u8]) -> coracle_wal::Lsn {
    log.append(&[coracle_wal::Record { stream: 1, kind: 1, head: &[], body }]).unwrap().end
}

#[test]
#[ignore = "needs root, xfsprogs and btrfs-progs"]
fn a_log_works_on_the_usual_file_systems_and_with_larger_blocks() {
    let kinds: [(usize, bool, &[&str]); 4] = [
        (512, true, &["mkfs.ext4", "-q"]),
        (512, true, &["mkfs.xfs", "-q"]),
        (512, true, &["mkfs.btrfs", "-q"]),
        (2 * BLOCK, false, &["mkfs.xfs", "-q", "-s", "size=8192", "-b", "size=8192"]),
    ];
    for (block, direct, make) in kinds {
        let Some(disk) = LoopDisk::mount(block, make) else {
            panic!("cannot mount {make:?} with blocks of {block} bytes");
        };
        for start in 0..3_u8 {
            let path = disk.path().join("log");
            let core = spawn_core(CoreSpec::new("test"), move |_| async move {
                let (log, found) = open_log(&path).await;
                assert_eq!(found.len(), 100 * usize::from(start), "{make:?}");
                let mut last = coracle_wal::Lsn(0);
                for _ in 0..100 {
                    last = append(&log, &[start; 30_000]);
                }
                wal::until_durable(&log, last).await.unwrap();
                let disk = UringDisk::open(path.parent().unwrap(), SyncMethod::Auto).await.unwrap();
                assert_eq!(disk.is_direct(), direct, "{make:?}");
            });
            core.unwrap().join().unwrap();
        }
    }
}

#[test]
#[ignore = "needs root and Linux 6.1"]
fn a_file_system_that_ignores_o_direct_is_noticed() {
    for (mode, is_direct) in [("ordered", true), ("journal", false)] {
        let disk = LoopDisk::mount(512, &["mkfs.ext4", "-q"]).expect("an ext4 can be mounted");
        let (device, path) = (disk.device.as_deref().unwrap(), disk.path());
        let (mount, option) = (path.to_str().unwrap(), format!("data={mode}"));
        run("umount", &[mount]).unwrap();
        run("mount", &["-o", &option, device, mount]).unwrap();
        let found = files::direct_writes(&path).unwrap();
        assert_eq!(found == DirectWrites::Work, is_direct, "{found:?}");
        assert_ne!(found, DirectWrites::Unproven, "the kernel reports it");
        // An older kernel reports nothing, and leaves only this sign.
        let file = files::unnamed(&path, libc::O_DIRECT).unwrap();
        assert_eq!(files::rejects_write(&file, 1), is_direct);
    }
}

/// It has nothing but the page cache, and accepts O_DIRECT from Linux 6.6 on.
#[test]
#[ignore = "needs /dev/shm"]
fn tmpfs_is_not_taken_for_direct() {
    assert_ne!(files::direct_writes(Path::new("/dev/shm")).unwrap(), DirectWrites::Work);
}

/// After a reflink copy, overwriting a log's preallocated blocks needs new space, so a write can
/// fail on a full disk.
#[test]
#[ignore = "needs root and xfsprogs"]
fn a_log_whose_blocks_are_shared_waits_for_room_on_a_full_disk() {
    let disk = LoopDisk::mount(512, &["mkfs.xfs", "-q"]).expect("an XFS can be mounted");
    let root = disk.path();
    let core = spawn_core(CoreSpec::new("test"), move |env| async move {
        let dir = root.join("log");
        let (log, _) = open_log(&dir).await;
        wal::until_durable(&log, append(&log, b"before")).await.unwrap();
        while log.stats().segments_ready < 2 {
            env.sleep(Duration::from_millis(5)).await;
        }
        let copy = root.join("copy");
        let (from, to) = (dir.to_str().unwrap(), copy.to_str().unwrap());
        run("cp", &["--recursive", "--reflink=always", from, to]).expect("XFS shares blocks");
        // Fill all but a few blocks, using smaller and smaller files.
        let mut fillers = 0;
        for bytes in (12..=28).rev().map(|power| 1_u64 << power) {
            while run(
                "fallocate",
                &["-l", &bytes.to_string(), &format!("{}/fill-{fillers}", root.display())],
            )
            .is_some()
            {
                fillers += 1;
            }
        }
        let mut written = 0;
        let mut last = append(&log, &[7; 100_000]);
        while log.has_room() && written < 100 {
            written += 1;
            last = append(&log, &[7; 100_000]);
            env.sleep(Duration::from_millis(5)).await;
        }
        assert!(!log.has_room(), "{:?}", log.stats());
        assert_eq!(log.failure(), None);
        assert!(log.durable() < last);
        for filler in 0..fillers {
            std::fs::remove_file(root.join(format!("fill-{filler}"))).unwrap();
        }
        while log.durable() < last {
            assert_eq!(log.failure(), None);
            log.retry_space();
            env.sleep(Duration::from_millis(20)).await;
        }
        assert!(log.has_room());
    });
    core.unwrap().join().unwrap();
}

/// Returns the number of flushes that the disk has performed since boot.
fn flushes_of(disk: &str) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/sys/block/{disk}/stat")).ok()?;
    stat.split_whitespace().nth(15)?.parse().ok()
}

/// Sequential writes cannot share a flush, because each starts after the previous one completes.
/// The disk must therefore count at least one flush per write, whatever other processes do.
#[test]
#[ignore = "needs root"]
fn the_device_carries_out_a_flush_for_each_durable_write() {
    const WRITES: u64 = 50;
    let disk = LoopDisk::mount(512, &["mkfs.ext4", "-q"]).expect("an ext4 can be mounted");
    let dir = disk.path();
    on_core(move |_| async move {
        let facts = super::DeviceFacts::of(&dir).unwrap();
        let flushes = || facts.disk.as_deref().and_then(flushes_of);
        assert_eq!(facts.write_cache, Some(super::WriteCache::WriteBack), "{facts}");
        for method in [SyncMethod::Linked, SyncMethod::Dsync] {
            let disk = UringDisk::open(&dir, method).await.unwrap();
            let file = disk.open(method.name(), OpenMode::CreateNew).await.unwrap();
            file.allocate(WRITES * BLOCK as u64).await.unwrap();
            let before = flushes().unwrap();
            for i in 0..WRITES {
                let write = file.write_durable(i * BLOCK as u64, filled(1, BLOCK), BLOCK).await;
                assert_eq!(write.0.unwrap(), BLOCK);
            }
            let count = flushes().unwrap() - before;
            assert!(count >= WRITES, "{method}: {count} flushes for {WRITES} durable writes");
        }
    });
}

/// Starts more cores than can register memory for the runtime. The rest run with unregistered
/// memory.
#[test]
fn many_cores_have_a_disk_each() {
    let dir = tempfile::tempdir().unwrap();
    let cores: Vec<_> = (0..8)
        .map(|i| {
            let path = dir.path().join(format!("core-{i}"));
            std::fs::create_dir(&path).unwrap();
            spawn_core(CoreSpec::new(format!("core-{i}")), move |_| async move {
                let disk = UringDisk::open(&path, SyncMethod::Auto).await.unwrap();
                let file = disk.open(&format!("f{i}"), OpenMode::CreateNew).await.unwrap();
                file.write_durable(0, filled(i, BLOCK), BLOCK).await.0.unwrap();
                let bytes = read_all(&disk, &format!("f{i}"), BLOCK).await;
                assert!(bytes.iter().all(|b| *b == i));
            })
            .unwrap()
        })
        .collect();
    for core in cores {
        core.join().unwrap();
    }
}

/// Two owners of one log would corrupt it.
#[test]
fn a_directory_has_one_owner_and_is_free_when_that_one_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_owned();
    let (has_opened, opened) = std::sync::mpsc::channel();
    let own = move |held: Option<std::sync::mpsc::Receiver<()>>| {
        let has_opened = has_opened.clone();
        let path = path.clone();
        spawn_core(CoreSpec::new("owner"), move |env| async move {
            let disk = UringDisk::open(&path, SyncMethod::Auto).await.unwrap();
            has_opened.send(()).unwrap();
            let file = disk.open(&format!("f{}", env.random()), OpenMode::CreateNew).await.unwrap();
            file.write_durable(0, filled(1, BLOCK), BLOCK).await.0.unwrap();
            while held.as_ref().is_some_and(|held| held.try_recv().is_err()) {
                env.sleep(Duration::from_millis(1)).await;
            }
            env.now()
        })
        .unwrap()
    };
    let (release, held) = std::sync::mpsc::channel();
    let first = own(Some(held));
    opened.recv().unwrap();
    let second = own(None);
    std::thread::sleep(Duration::from_millis(50)); // let a second owner succeed if locking is broken
    assert!(!second.is_finished(), "two owners at once");
    release.send(()).unwrap();
    first.join().unwrap();
    second.join().unwrap();
}
