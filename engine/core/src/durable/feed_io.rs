//! The jobs and the file operations of a feed that the core runs itself.
//!
//! A pure log has no machine that could block, so most of its jobs need no thread:
//!
//! 1. The core applies the entries, and the feed collects its writes.
//! 2. The core writes them. Only then do readers and proposers learn of the job.
//! 3. If a flush is due, the core syncs the segments.
//! 4. A thread flushes the machine and removes old segments, if there is such work.
//!
//! A job that may have to search the files, such as one with a trim, runs on a thread as a whole.

use std::io;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use coracle_base::panics::contain_panic;
use coracle_raft::EntryRun;
use coracle_shard::feed::{CoreFiles, HistoryFiles, Retained, Started, StoredFeed};
use coracle_shard::machine::durable::{MachineError, in_flush};
use coracle_shard::on_disk::{DiskApplier, Job};
use futures_channel::oneshot;
use futures_util::FutureExt;

use super::host::{DurableShards, ReadQueue, ReadThreads, Workers};

/// Returns the feed, if the jobs of its machine need not block for the machine's sake.
fn feed_on_core(applier: &mut DiskApplier) -> Option<&mut StoredFeed> {
    let is_plain = !applier.disk.needs_clear && applier.client_timers.is_none();
    if is_plain && applier.state.runs_on_core() { applier.feed_mut() } else { None }
}

/// Prepares `applier` to run `job` on the core, apart from its flush. Returns false if it may block.
pub(super) fn begin_job(applier: &mut DiskApplier, job: &Job) -> bool {
    let Some((feed, now_ms)) = feed_on_core(applier).zip(job.unix_ms) else { return false };
    let entries = job.runs.iter().flat_map(EntryRun::payloads);
    !(job.freezes || job.keeps_files || job.digests_at.is_some() || job.task.is_some())
        && feed.begin_on_core(entries, &job.queries, now_ms)
}

/// Returns the wait for the turn of the next job, if that may run on the core.
pub(super) fn take_turn(host: &DurableShards, applier: &mut DiskApplier) -> Option<Started<()>> {
    Some(core_files(host, feed_on_core(applier)?.retained()).take_turn())
}

/// Carries out the writes of a job on the core. Returns the work that is left for a thread.
pub(super) async fn end_job(
    host: &DurableShards,
    applier: &mut DiskApplier,
    flushes: bool,
) -> Result<Option<Job>, MachineError> {
    let flushed = applier.disk.status.flushed;
    let Some(feed) = applier.feed_mut() else { return Ok(None) };
    let files = core_files(host, feed.retained());
    for (file, parts) in feed.end_on_core() {
        files.write(file, parts).await?;
    }
    let is_untidy = feed.is_untidy(flushed);
    let flushes = flushes || applier.wants_flush();
    if let Some(feed) = applier.feed_mut().filter(|_| flushes) {
        for file in feed.unsynced_by_core() {
            files.sync(file).await.map_err(|error| in_flush(MachineError::from(error)))?;
            feed.note_synced(file);
        }
    }
    Ok((flushes || is_untidy).then(|| Job { flushes, ..Job::default() }))
}

/// Returns the core's access to the files of a feed.
pub(super) fn core_files(host: &DurableShards, retained: &Retained) -> Box<dyn CoreFiles> {
    retained.files.clone().on_core().unwrap_or_else(|| {
        let (workers, reads) = (host.workers.clone(), host.reads.clone());
        Box::new(OnThreads { files: retained.files.clone(), workers, reads })
    })
}

/// Files that have only blocking operations.
struct OnThreads {
    files: Arc<dyn HistoryFiles>,
    workers: Rc<dyn Workers>,
    reads: Arc<ReadQueue>,
}

impl OnThreads {
    fn start<T: Send + 'static>(
        &self,
        is_read: bool,
        code: impl FnOnce(&dyn HistoryFiles) -> io::Result<T> + Send + 'static,
    ) -> Started<T> {
        let (files, (sender, result)) = (self.files.clone(), oneshot::channel());
        let job = Box::new(move || drop(contain_panic(move || drop(sender.send(code(&*files))))));
        match is_read {
            true => ReadThreads { queue: &self.reads, workers: &*self.workers }.run(job),
            false => self.workers.run(job),
        }
        let ended = |_| Err(io::Error::other("an operation on its feed did not finish"));
        result.map(move |result| result.unwrap_or_else(ended)).boxed_local()
    }
}

impl CoreFiles for OnThreads {
    fn read(&self, file: u64, offset: u64, length: usize, mut buffer: Vec<u8>) -> Started<Vec<u8>> {
        self.start(true, move |files| {
            let start = buffer.len();
            buffer.resize(start + length, 0);
            files.read(file, offset, &mut buffer[start..]).map(|()| buffer)
        })
    }

    fn write(&self, file: u64, parts: Vec<(u64, Bytes)>) -> Started<()> {
        self.start(false, move |files| {
            parts.iter().try_for_each(|(offset, bytes)| files.write(file, *offset, bytes))
        })
    }

    fn sync(&self, file: u64) -> Started<()> {
        self.start(false, move |files| files.sync(file))
    }
}
