//! The thread of a shared log: it opens the log, runs its tasks and releases the directory.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use coracle_wal::{AlignedBuf, Disk, Lsn, RecordView, Wal, WalFailure};
use futures_channel::oneshot;

use super::index::Index;
use super::limits::{BLOCKING_BYTES_MAX, READERS, SPIN_MAX, TICK, TICKS_PER_SPARE};
use super::link::Link;
use super::readers::Readers;
use super::round::Queue;
use super::writer::Writer;
use super::{Owner, SharedLog, SharedLogError, SharedLogOptions};
use crate::executor::{self, Sockets};
use crate::runtime::{IO_MEMORY_BYTES, RuntimeError, preflight};
use crate::uring::{Tuning, UringDisk, UringOptions, open_tuned};
use crate::wal::{OpenLogError, make_dir};

const NAME: &str = "coracle-log";

type Opened = oneshot::Sender<Result<SharedLog, SharedLogError>>;

/// Starts the thread of the log in `dir`, and waits until the log is open.
pub(super) async fn start<D: Disk>(
    dir: Arc<Path>,
    options: SharedLogOptions,
    open_disk: impl AsyncFnOnce(&Path, &SharedLogOptions) -> Result<D, SharedLogError> + Send + 'static,
) -> Result<SharedLog, SharedLogError> {
    let link = Arc::new(Link::new(dir.clone(), options.for_wal().group_bytes_max()));
    let (opened, outcome) = oneshot::channel();
    let spawned = thread::Builder::new().name(NAME.to_owned()).spawn(move || {
        let _exit = Exit(link.clone());
        if let Err(error) = start_executor() {
            return drop(opened.send(Err(not_started(&link.dir, error))));
        }
        executor::run(async move {
            match open_disk(&link.dir, &options).await {
                Ok(disk) => run(disk, &options, link, opened).await,
                Err(error) => drop(opened.send(Err(error))),
            }
        });
    });
    let name = NAME.to_owned();
    if let Err(source) = spawned {
        return Err(not_started(&dir, RuntimeError::Thread { name, source }));
    }
    let reason = "its thread panicked".to_owned();
    outcome.await.map_err(|_| not_started(&dir, RuntimeError::Start { name, reason }))?
}

fn not_started(dir: &Path, source: RuntimeError) -> SharedLogError {
    SharedLogError::Start { dir: dir.to_owned(), source }
}

/// Starts an executor without glommio, which would need another thread and locked memory.
fn start_executor() -> Result<(), RuntimeError> {
    preflight::prepare(1, IO_MEMORY_BYTES)?;
    executor::start(Duration::ZERO, Sockets::Epoll)
        .map_err(|error| RuntimeError::Start { name: NAME.to_owned(), reason: error.to_string() })
}

/// Creates `dir` if necessary, and locks it.
pub(super) async fn open_directory(
    dir: &Path,
    options: &SharedLogOptions,
) -> Result<UringDisk, SharedLogError> {
    let at = |source: io::Error| match source.kind() {
        io::ErrorKind::ResourceBusy => SharedLogError::InUse { dir: dir.to_owned() },
        _ => OpenLogError::Directory { dir: dir.to_owned(), source }.into(),
    };
    make_dir(dir).map_err(at)?;
    let disk = UringOptions { sync_method: options.sync_method, ..UringOptions::default() };
    let blocking_bytes_max = Some(BLOCKING_BYTES_MAX);
    let tuning = Tuning { lock_timeout: options.lock_timeout, blocking_bytes_max, core_cpus: &[] };
    open_tuned(dir, disk, tuning).await.map_err(at)
}

/// Opens the log, sends the first handle to `opened`, and serves all handles until the log closes.
async fn run<D: Disk>(disk: D, options: &SharedLogOptions, link: Arc<Link>, opened: Opened) {
    let (mut index, mut end) = (Index::new(), Lsn(0));
    let mut visit = |record: RecordView<'_>| {
        index.add(record.batch, end);
        end = record.lsn;
    };
    let (wal, driver, _) = match Wal::open(disk, options.for_wal(), &mut visit).await {
        Ok(log) => log,
        Err(source) => {
            let error = OpenLogError::Log { dir: link.dir.to_path_buf(), source };
            return drop(opened.send(Err(error.into())));
        }
    };
    link.set_end(end.max(wal.trimmed()));
    let (index, spare) = (Rc::new(RefCell::new(index)), Rc::<RefCell<Queue>>::default());
    let readers = Rc::new(Readers::new(wal.clone(), link.clone(), index.clone()));
    for _ in 0..READERS {
        let readers = readers.clone();
        executor::spawn(async move { readers.serve().await });
    }
    executor::spawn(maintain(wal.clone(), link.clone(), readers, spare.clone()));
    let owner = Owner { link: link.clone(), thread: thread::current().id() };
    // If the caller is gone, this drops the only handle, which closes the log.
    drop(opened.send(Ok(SharedLog(Arc::new(owner)))));
    Writer::new(wal, link, index, spare, options.spin.min(SPIN_MAX)).run(driver).await;
}

/// Does the log's periodic work, forever.
async fn maintain<D: Disk>(
    wal: Wal<D>,
    link: Arc<Link>,
    readers: Rc<Readers<D>>,
    spare: Rc<RefCell<Queue>>,
) {
    for tick in 1..u64::MAX {
        let end = link.end();
        executor::sleep(TICK).await;
        let is_idle = link.end() == end;
        if is_idle {
            wal.vouch();
            link.shrink_queue();
            spare.take();
        }
        if is_idle || tick.is_multiple_of(TICKS_PER_SPARE) {
            wal.give_back_spares(1);
        }
        wal.retry_space();
        readers.shrink();
        AlignedBuf::give_back();
    }
}

/// Reports the end of the thread to the handles, even after a panic.
struct Exit(Arc<Link>);

impl Drop for Exit {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.fail(&WalFailure::Stopped { durable: self.0.end() });
        }
        self.0.set_closed();
    }
}
