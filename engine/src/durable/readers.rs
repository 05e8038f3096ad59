//! Serves reads of a shard's [history](super::history), beside the jobs of its machine.
//!
//! A read takes no part in the core's turns. It waits on the shard's feed, and then gets the newest
//! batch from memory, or reads the files through the core's cache. If that fails, another thread
//! repeats the read, and records any damage.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::rc::Rc;

use bytes::Bytes;

use super::feed_io::core_files;
use super::host::ReadThreads;
use super::worker::Worker;
use crate::feed::limits::{DISK_READS_PER_CONNECTION_MAX, READ_BYTES, SEQUELS_PER_CONNECTION_MAX};
use crate::feed::{Feed, Next, Read, ReadCache, Reply, Verify};
use crate::host::Machine;
use crate::task::fifo_lock::FifoLock;
use crate::{LogIndex, QueryError, ShardId};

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
        verify: Verify,
    ) -> Result<Bytes, QueryError> {
        let (mut read, max_bytes) = (*read, read.max_bytes);
        for _ in 0..read.skipped_reads {
            let end = match self {
                Self::InMemory(_) => None,
                Self::OnDisk(worker) => lanes.end_of((worker.shard(), read.from)).await,
            };
            let Some(end) = end else { return Ok(Reply::none(read.from)) };
            read.from = end;
        }
        let (retained, from) = match self.feed().next(&read, timeout).await {
            Next::Reply(reply) => return Ok(reply),
            Next::Fetch(retained, from) => (retained, from),
        };
        let Self::OnDisk(worker) = self else {
            let records = retained.read(from, max_bytes).ok().flatten();
            return Ok(records.unwrap_or_else(|| Reply::none(read.from)));
        };
        let start = (worker.shard(), from);
        let _lane = lanes.lane(start).enter().await;
        let host = worker.host();
        let files = core_files(host, &retained);
        // Most reads only wait, and should not take the memory of this future.
        let cached = Box::pin(lanes.cache.read(&*files, &retained, from, max_bytes, verify));
        if let Some((records, end)) = cached.await {
            if records.len() > READ_BYTES {
                lanes.note_end(start, end);
            }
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

type ReadStart = (ShardId, LogIndex);

/// Limits how many reads of one client hold data from the disk, and puts a sequel after its read.
#[derive(Debug, Default)]
pub(crate) struct Lanes {
    locks: [FifoLock; DISK_READS_PER_CONNECTION_MAX],
    /// The index after each of the latest large reads, newest first.
    ends: RefCell<VecDeque<(ReadStart, LogIndex)>>,
    /// All clients of a core share it.
    pub(crate) cache: Rc<ReadCache>,
}

impl Lanes {
    /// Returns the lanes for another client of the same core.
    pub(crate) fn for_another_client(&self) -> Rc<Self> {
        Rc::new(Self { cache: self.cache.clone(), ..Self::default() })
    }

    fn lane(&self, (shard, from): ReadStart) -> &FifoLock {
        let hash = crc32fast::hash([shard.0.into(), from.0].map(u64::to_le_bytes).as_flattened());
        &self.locks[hash as usize % self.locks.len()]
    }

    fn note_end(&self, start: ReadStart, end: LogIndex) {
        let mut ends = self.ends.borrow_mut();
        ends.truncate(SEQUELS_PER_CONNECTION_MAX - 1);
        ends.push_front((start, end));
    }

    /// Waits for the read from `start` if it is in progress, and returns the index after it.
    async fn end_of(&self, start: ReadStart) -> Option<LogIndex> {
        let _lane = self.lane(start).enter().await;
        self.ends.borrow().iter().find(|(found, _)| *found == start).map(|(_, end)| *end)
    }
}
