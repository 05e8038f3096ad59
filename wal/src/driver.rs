//! [`Driver`], the task that performs a log's I/O: durable writes and the preparation of upcoming
//! segments.
//!
//! # When a write or flush of a batch fails
//! It is then unknown how much of the batch is durable, and a later successful flush proves nothing
//! about it. The log therefore latches the failure.
//!
//! It cannot seal the segment and continue in another one. The owner already has the positions of
//! the records that are not durable yet and may have stored or sent them, and those positions lie
//! in the failed segment. Later records would be durable beyond a hole, which recovery correctly
//! treats as damage. Reopening the log has the effect that sealing would have, and also shows the
//! owner what survived: it reads the durable records, truncates the rest, and continues in a new
//! generation.
//!
//! Errors that leave no doubt about the data do not stop the log; see the table in `retry.rs`.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::buf::AlignedBuf;
use crate::disk::Disk;
use crate::error::{Fault, Trouble, WalFailure};
use crate::format::SegmentId;
use crate::retry::{is_refused, may_pass};
use crate::segment::{self, FileName};
use crate::state::{Refused, Task, Write};
use crate::transfer::{self, Effort, Rest};
use crate::writer::Wal;

/// A completed write.
struct Written {
    number: u64,
    sequence: u64,
    result: io::Result<Effort>,
    buf: AlignedBuf,
    used: usize,
}

/// The outcome of a background task.
enum Finished<F> {
    Retired {
        spare: Option<String>,
        archived: bool,
    },
    SpareRemoved,
    Summarized {
        written: bool,
    },
    Prepared {
        id: SegmentId,
        file: F,
        filled: bool,
    },
    /// Preparing a segment failed temporarily.
    NotPrepared {
        spare: Option<String>,
        fault: Fault,
    },
    /// Removing a file failed temporarily.
    NotRemoved {
        spare: Option<String>,
        fault: Fault,
    },
    Stopped,
    Failed(Fault),
}

type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

/// Performs the I/O of a log. The log's owner runs it as a task on the same thread.
///
/// Dropping the driver before the log is closed stops the log, and no further records become
/// durable.
#[must_use = "a log does nothing unless its driver runs"]
pub struct Driver<D: Disk> {
    disk: D,
    wal: Wal<D>,
    writes: FuturesUnordered<Boxed<Written>>,
    task: Option<Boxed<Finished<D::File>>>,
    /// A future that completes when the core is idle. Records accumulate in the open batch until
    /// then.
    idle_wait: Option<Boxed<()>>,
}

impl<D: Disk> Driver<D> {
    pub(crate) fn new(disk: D, wal: Wal<D>) -> Self {
        Self { disk, wal, writes: FuturesUnordered::new(), task: None, idle_wait: None }
    }

    /// Runs until the log is closed.
    ///
    /// # Errors
    /// Returns the failure that stopped the log.
    pub async fn run(mut self) -> Result<(), WalFailure> {
        poll_fn(|cx| self.poll(cx)).await
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), WalFailure>> {
        self.wal.state.borrow_mut().driver = Some(cx.waker().clone());
        loop {
            self.start(cx);
            let moved = self.poll_writes(cx) | self.poll_task(cx);
            if let Some(failure) = self.wal.failure() {
                return Poll::Ready(Err(failure));
            }
            if self.task.is_none() && self.wal.state.borrow().is_finished() {
                self.finish();
                return Poll::Ready(Ok(()));
            }
            if !moved {
                return Poll::Pending;
            }
        }
    }

    /// Submits the writes and the background task that may start now.
    fn start(&mut self, cx: &mut Context<'_>) {
        while self.may_write_now(cx) {
            let mut state = self.wal.state.borrow_mut();
            let Some(write) = state.next_write() else { break };
            let wal = self.wal.clone();
            let is_closing = move || wal.state.borrow().closing;
            self.writes.push(Box::pin(run_write(write, state.refused_writes.clone(), is_closing)));
        }
        let mut state = self.wal.state.borrow_mut();
        if self.task.is_none()
            && let Some(task) = state.next_task()
        {
            self.task = Some(Box::pin(run_task(self.disk.clone(), self.wal.clone(), task)));
        }
    }

    /// Returns whether the next write may start. A batch that could take more records waits for an
    /// idle moment.
    fn may_write_now(&mut self, cx: &mut Context<'_>) -> bool {
        if !self.wal.state.borrow().may_collect() {
            return true;
        }
        let idle_wait = self.idle_wait.get_or_insert_with(|| {
            let disk = self.disk.clone();
            Box::pin(async move { disk.lull().await })
        });
        let is_over = idle_wait.as_mut().poll(cx).is_ready();
        if is_over {
            self.idle_wait = None;
        }
        is_over
    }

    fn poll_writes(&mut self, cx: &mut Context<'_>) -> bool {
        let mut moved = false;
        while let Poll::Ready(Some(written)) = self.writes.poll_next_unpin(cx) {
            let mut state = self.wal.state.borrow_mut();
            let Written { number, sequence, result, buf, used } = written;
            let woken = match result {
                Ok(effort) => state.complete(number, effort, buf, used),
                Err(error) => {
                    let name = FileName::Segment(sequence).text();
                    state.fail(Fault::new("writing to", &name, error).into())
                }
            };
            drop(state);
            wake(woken);
            moved = true;
        }
        moved
    }

    fn poll_task(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(task) = &mut self.task else { return false };
        let Poll::Ready(finished) = task.as_mut().poll(cx) else { return false };
        self.task = None;
        let mut state = self.wal.state.borrow_mut();
        state.task_ended();
        let woken = match finished {
            Finished::Retired { spare, archived } => {
                state.retired(spare, archived);
                Vec::new()
            }
            Finished::SpareRemoved => Vec::new(),
            Finished::Summarized { written } => {
                state.summarized(written);
                Vec::new()
            }
            Finished::Prepared { id, file, filled } => {
                state.prepared(id, file, filled);
                Vec::new()
            }
            Finished::NotPrepared { spare, fault } => {
                if !state.out_of_space {
                    let Fault { action, file, source } = &fault;
                    crate::log_warn!(
                        error = %source,
                        "the next log segment can't be prepared, trying again: {action} {file} failed"
                    );
                }
                if state.no_room(spare) { Vec::new() } else { state.fail(fault.into()) }
            }
            Finished::NotRemoved { spare, fault } => {
                if state.postpone_removal(spare) {
                    let Fault { action, file, source } = fault;
                    crate::log_warn!(error = %source, "{action} {file} failed, will retry later");
                }
                Vec::new()
            }
            Finished::Stopped => {
                sometimes!(fill_stopped);
                Vec::new()
            }
            Finished::Failed(fault) => state.fail(fault.into()),
        };
        drop(state);
        wake(woken);
        true
    }

    fn finish(&self) {
        let mut state = self.wal.state.borrow_mut();
        state.closed = true;
        let woken = state.waiters.ended();
        drop(state);
        wake(woken);
    }
}

impl<D: Disk> Drop for Driver<D> {
    fn drop(&mut self) {
        let mut state = self.wal.state.borrow_mut();
        if state.closed {
            return;
        }
        sometimes!(driver_dropped);
        let durable = state.durable;
        let woken = state.fail(WalFailure::Stopped { durable });
        drop(state);
        wake(woken);
    }
}

fn wake(woken: Vec<Waker>) {
    for waker in woken {
        waker.wake();
    }
}

/// Writes a batch. If the disk rejects it for lack of space, retries at the next `Wal::retry_space`
/// call, unless the log is closing.
async fn run_write<F: crate::disk::DiskFile>(
    write: Write<F>,
    refused: Refused,
    is_closing: impl Fn() -> bool,
) -> Written {
    let Write { number, file, sequence, batch } = write;
    let used = batch.header.padded_bytes();
    let (mut rest, mut buf) = (Rest::new(batch.offset, used), batch.buf);
    loop {
        let (result, returned) = transfer::write_rest(&file, &mut rest, buf).await;
        buf = returned;
        match result {
            Err(error) if is_refused(&error) && !is_closing() => {
                if refused.is_empty() {
                    let file = FileName::Segment(sequence).text();
                    crate::log_warn!(%error, file, "the disk refused a log write, trying again");
                }
                refused.wait().await;
                sometimes!(refused_write_repeated);
            }
            result => return Written { number, sequence, result, buf, used },
        }
    }
}

async fn run_task<D: Disk>(disk: D, wal: Wal<D>, task: Task) -> Finished<D::File> {
    let log_id = wal.state.borrow().options.log_id;
    match task {
        Task::Retire { sequence, spare } => {
            let retired = segment::retire(&disk, sequence, spare).await;
            removed(retired, None, |spare| Finished::Retired { spare, archived: false })
        }
        Task::Remove { sequence } => {
            let gone = segment::remove(&disk, &FileName::Segment(sequence).text()).await;
            removed(gone, None, |()| Finished::Retired { spare: None, archived: false })
        }
        Task::Archive { sequence } => {
            let archived = segment::archive(&disk, sequence).await;
            removed(archived, None, |archived| Finished::Retired { spare: None, archived })
        }
        Task::RemoveSpare { spare } => {
            let gone = segment::remove(&disk, &spare).await;
            removed(gone, Some(spare), |()| Finished::SpareRemoved)
        }
        Task::Summarize { sequence, offset, buf } => {
            let written = segment::summarize(&disk, sequence, offset, buf).await;
            Finished::Summarized { written }
        }
        Task::Reuse { id, spare, tail } => {
            match segment::prepare_spare(&disk, &log_id, &id, Some(tail), &spare).await {
                Ok(file) => Finished::Prepared { id, file, filled: false },
                Err(trouble) => {
                    let there = segment::exists(&disk, &spare).await;
                    not_prepared(trouble, there.then_some(spare))
                }
            }
        }
        Task::Create { id, tail } => {
            let began = wal.durable();
            let goes_on = async |filled| {
                let ready = wal.state.borrow().ready();
                if segment::fill_may_wait(filled, wal.durable().0 - began.0, ready) {
                    disk.throttle().await;
                }
                wal.state.borrow().fill()
            };
            match segment::prepare_new(&disk, &log_id, &id, Some(tail), goes_on).await {
                Ok(file) => Finished::Prepared { id, file, filled: true },
                Err(trouble) => not_prepared(trouble, None),
            }
        }
    }
}

fn not_prepared<F>(trouble: Trouble, spare: Option<String>) -> Finished<F> {
    match trouble {
        Trouble::Passing(fault) if may_pass(&fault.source) => {
            Finished::NotPrepared { spare, fault }
        }
        Trouble::Stopped => Finished::Stopped,
        Trouble::Passing(fault) | Trouble::Final(fault) => Finished::Failed(fault),
    }
}

/// Converts the result of removing a file into a task outcome. `spare` is the file's name if it is
/// a trimmed segment that was kept for reuse.
fn removed<T, F>(
    result: Result<T, Trouble>,
    spare: Option<String>,
    done: impl FnOnce(T) -> Finished<F>,
) -> Finished<F> {
    match result {
        Ok(value) => done(value),
        Err(Trouble::Passing(fault)) if may_pass(&fault.source) => {
            Finished::NotRemoved { spare, fault }
        }
        Err(Trouble::Stopped) => Finished::Stopped,
        Err(Trouble::Passing(fault) | Trouble::Final(fault)) => Finished::Failed(fault),
    }
}
