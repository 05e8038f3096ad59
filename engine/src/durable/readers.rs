//! Serves reads of a shard's [history](super::history), beside the jobs of its machine.
//!
//! A read takes no part in the core's turns. It waits on the shard's feed, and then gets the newest
//! batch from memory, or reads the files through the core's cache. If that fails, another thread
//! repeats the read, and records any damage.

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;

use bytes::Bytes;

use super::feed_io::core_files;
use super::host::ReadThreads;
use super::worker::Worker;
use crate::QueryError;
use crate::feed::limits::DISK_READS_PER_CONNECTION_MAX;
use crate::feed::{Feed, Next, Read, ReadCache, Reply};
use crate::host::Machine;
use crate::task::fifo_lock::FifoLock;

/// Access to the history of one replica.
pub(crate) enum HistorySource {
    InMemory(Machine),
    OnDisk(Rc<Worker>),
}

impl fmt::Debug for HistorySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HistorySource").finish_non_exhaustive()
    }
}

impl HistorySource {
    pub(crate) fn feed(&self) -> &Feed {
        match self {
            Self::InMemory(machine) => machine.feed(),
            Self::OnDisk(worker) => &worker.feed,
        }
    }

    /// Returns the encoded [`Reply`]. The wait for new commands ends when `timeout` resolves.
    pub(crate) async fn read(
        &self,
        read: &Read,
        timeout: impl Future,
        lanes: &Lanes,
    ) -> Result<Bytes, QueryError> {
        let max_bytes = read.max_bytes;
        let (retained, from) = match self.feed().next(read, timeout).await {
            Next::Reply(reply) => return Ok(reply),
            Next::Fetch(retained, from) => (retained, from),
        };
        let _lane = lanes.next().enter().await;
        let Self::OnDisk(worker) = self else {
            let records = retained.read(from, max_bytes).ok().flatten();
            return Ok(records.unwrap_or_else(|| Reply::none(read.from)));
        };
        let host = worker.host();
        let files = core_files(host, &retained);
        // Most reads only wait, and should not take the memory of this future.
        let cached = Box::pin(lanes.cache.read(&*files, &retained, from, max_bytes));
        if let Some(records) = cached.await {
            return Ok(records);
        }
        let threads = ReadThreads { queue: &host.reads, workers: &*host.workers };
        let fetch =
            worker.run_with(&|job| threads.run(job), move || retained.read(from, max_bytes));
        match fetch.await {
            // If the records were dropped meanwhile, the next read says so.
            Ok(records) => Ok(records.unwrap_or_else(|| Reply::none(read.from))),
            Err(error) if error.is_damage() => {
                let reason = worker.stop(&error).to_string();
                Err(QueryError::Stopped { shard: worker.shard(), reason })
            }
            Err(error) => {
                tracing::warn!(shard = %worker.shard(), %error, "cannot read a shard's log");
                // This error is retryable, and sends a remote reader to another replica.
                Err(QueryError::NotLeader { shard: worker.shard(), leader: None })
            }
        }
    }
}

/// Limits how many reads of one client hold data from the disk.
#[derive(Debug, Default)]
pub(crate) struct Lanes {
    locks: [FifoLock; DISK_READS_PER_CONNECTION_MAX],
    last: Cell<usize>,
    /// All clients of a core share it.
    pub(crate) cache: Rc<ReadCache>,
}

impl Lanes {
    /// Returns the lanes for another client of the same core.
    pub(crate) fn for_another_client(&self) -> Rc<Self> {
        Rc::new(Self { cache: self.cache.clone(), ..Self::default() })
    }

    fn next(&self) -> &FifoLock {
        self.last.update(|last| (last + 1) % self.locks.len());
        &self.locks[self.last.get()]
    }
}
