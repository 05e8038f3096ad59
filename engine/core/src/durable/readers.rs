//! Serves reads of a shard's [feed](super::history), beside the jobs of its machine.
//!
//! A read takes no part in the core's turns. It waits on the shard's feed, and then gets the newest
//! batch from memory, or reads the files through the core's cache. If that fails, another thread
//! repeats the read, and records any damage.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::task::fifo_lock::{FifoLock, Turn};
use coracle_base::{LogIndex, ShardId, opaque_debug};
use coracle_shard::feed::limits::{DISK_READS_PER_CONNECTION_MAX, READ_BYTES};
use coracle_shard::feed::{
    BudgetClient, Feed, KeyFilter, Lease, Next, Read, ReadBudget, ReadCache, Reply, Retained,
    Verify,
};
use coracle_shard::host::HostedMachine;
use futures_util::future::{Either, select};

use super::feed_io::core_files;
use super::host::ReadThreads;
use super::worker::Worker;
use crate::error::QueryError;
use crate::limits::{SEQUELS_PER_CONNECTION_MAX, SKIPPED_BYTES_MAX};

/// Access to the feed of one replica.
pub(crate) enum FeedSource {
    InMemory(HostedMachine),
    OnDisk(Rc<Worker>),
}

opaque_debug!(FeedSource);

impl FeedSource {
    pub(crate) fn feed(&self) -> &Feed {
        match self {
            Self::InMemory(machine) => machine.feed(),
            Self::OnDisk(worker) => worker.machine().feed(),
        }
    }

    /// Returns the encoded [`Reply`], which counts towards the core's budget until [`Lanes::note_sent`].
    /// The wait for new commands or for room ends when `timeout` resolves.
    pub(crate) async fn read(
        &self,
        (mut read, filter): (Read, Option<&KeyFilter>),
        timeout: impl Future,
        lanes: &Lanes,
        verify: Verify,
    ) -> Result<Bytes, QueryError> {
        let (mut timeout, mut skipped, mut skipped_bytes) = (pin!(timeout), None, 0);
        loop {
            let (mut reply, lease) = self.read_all(read, &mut timeout, lanes, verify).await?;
            match filter.map(|it| it.apply(&reply)) {
                Some((selected, Some(last))) if selected.is_empty() => {
                    (read.from, skipped) = (last.next(), Some(last));
                    skipped_bytes += reply.len();
                    if skipped_bytes < SKIPPED_BYTES_MAX {
                        continue;
                    }
                    reply = KeyFilter::skipped(last);
                }
                Some((selected, Some(_))) => reply = selected.into(),
                _ => reply = skipped.map_or(reply, KeyFilter::skipped),
            }
            if let Some(mut lease) = lease {
                lease.resize(reply.len());
                lanes.unsent.borrow_mut().push(lease);
            }
            return Ok(reply);
        }
    }

    /// Like [`Self::read`] without a filter. A reply without records may have used up `timeout`.
    async fn read_all(
        &self,
        mut read: Read,
        mut timeout: impl Future + Unpin,
        lanes: &Lanes,
        verify: Verify,
    ) -> Result<(Bytes, Option<Lease>), QueryError> {
        let mut _turn = None;
        if read.skipped_reads > 0 {
            let found = match self {
                Self::InMemory(_) => None,
                Self::OnDisk(worker) => {
                    lanes.skip((worker.shard(), read.from), read.skipped_reads).await
                }
            };
            let Some((from, turn)) = found else { return Ok((Reply::none(read.from), None)) };
            (read.from, read.wait, _turn) = (from, Duration::ZERO, Some(turn));
        }
        let (retained, from) = match self.feed().next(&read, &mut timeout).await {
            Next::Reply(reply) => return Ok((reply, None)),
            Next::Fetch(retained, from) => (retained, from),
        };
        let _lane = match self {
            Self::InMemory(_) => None,
            Self::OnDisk(worker) => Some(lanes.lane((worker.shard(), from)).enter().await),
        };
        let wanted = read.max_bytes.min(retained.bytes() as usize);
        let lease = pin!(lanes.budget.lease(&lanes.client, wanted, retained.mean_record_bytes()));
        let Either::Left((lease, _)) = select(lease, timeout).await else {
            return Ok((Reply::none(read.from), None));
        };
        let max_bytes = if lease.bytes() < wanted { lease.bytes() } else { read.max_bytes };
        // Most reads only wait, and should not take the memory of this future.
        let records = Box::pin(self.fetch((retained, from), max_bytes, lanes, verify)).await?;
        // If the records were dropped meanwhile, the next read says so.
        Ok((records.unwrap_or_else(|| Reply::none(read.from)), Some(lease)))
    }

    async fn fetch(
        &self,
        (retained, from): (Retained, LogIndex),
        max_bytes: usize,
        lanes: &Lanes,
        verify: Verify,
    ) -> Result<Option<Bytes>, QueryError> {
        let Self::OnDisk(worker) = self else {
            return Ok(retained.read(from, max_bytes).ok().flatten());
        };
        let host = worker.host();
        let files = core_files(host, &retained);
        let cached = lanes.cache.read(&*files, &retained, from, max_bytes, verify);
        if let Some((records, end)) = cached.await {
            if records.len() > READ_BYTES / 2 {
                lanes.note_end((worker.shard(), from), end);
            }
            return Ok(Some(records));
        }
        let threads = ReadThreads { queue: &host.reads, workers: &*host.workers };
        let fetch =
            worker.run_with(&|job| threads.run(job), move || retained.read(from, max_bytes));
        match fetch.await {
            Ok(records) => Ok(records),
            Err(error) if error.is_damage() => {
                let reason = worker.stop(&error).to_string();
                Err(QueryError::Stopped { shard: worker.shard(), reason })
            }
            Err(error) => {
                coracle_wal::log_warn!(shard = %worker.shard(), %error, "cannot read a shard's log");
                // This error is retryable, and sends a remote reader to another replica.
                Err(QueryError::NotLeader { shard: worker.shard(), leader: None })
            }
        }
    }
}

type ReadStart = (ShardId, LogIndex);

fn lane_of((shard, from): ReadStart) -> usize {
    let hash = crc32fast::hash([shard.0.into(), from.0].map(u64::to_le_bytes).as_flattened());
    hash as usize % DISK_READS_PER_CONNECTION_MAX
}

/// Limits how many reads of one client hold data from the disk, and puts a sequel after its read.
#[derive(Debug, Default)]
pub(crate) struct Lanes {
    locks: [FifoLock; DISK_READS_PER_CONNECTION_MAX],
    /// Keeps the sequels of a shard in order. They wait in different lanes, and one that overtook another
    /// would not find its start.
    sequels: [FifoLock; DISK_READS_PER_CONNECTION_MAX],
    /// The index after each of the latest large reads, newest first.
    ends: RefCell<VecDeque<(ReadStart, LogIndex)>>,
    unsent: RefCell<Vec<Lease>>,
    /// Identifies the client to the budget.
    client: Rc<BudgetClient>,
    /// All clients of a core share these two.
    pub(crate) cache: Rc<ReadCache>,
    budget: Rc<ReadBudget>,
}

impl Lanes {
    /// Returns the lanes for another client of the same core.
    pub(crate) fn for_another_client(&self) -> Rc<Self> {
        Rc::new(Self { cache: self.cache.clone(), budget: self.budget.clone(), ..Self::default() })
    }

    /// Records that the client has been given all replies so far.
    pub(crate) fn note_sent(&self) {
        self.unsent.borrow_mut().clear();
    }

    fn lane(&self, start: ReadStart) -> &FifoLock {
        &self.locks[lane_of(start)]
    }

    fn note_end(&self, start: ReadStart, end: LogIndex) {
        let mut ends = self.ends.borrow_mut();
        ends.truncate(SEQUELS_PER_CONNECTION_MAX - 1);
        ends.push_front((start, end));
    }

    /// Returns the index after this many consecutive `reads`. Later sequels wait until the turn is dropped.
    async fn skip(&self, (shard, mut from): ReadStart, reads: u8) -> Option<(LogIndex, Turn<'_>)> {
        let turn = self.sequels[lane_of((shard, LogIndex(0)))].enter().await;
        for _ in 0..reads {
            from = self.end_of((shard, from)).await?;
        }
        Some((from, turn))
    }

    /// Waits for the read from `start` if it is in progress, and returns the index after it.
    async fn end_of(&self, start: ReadStart) -> Option<LogIndex> {
        let _lane = self.lane(start).enter().await;
        self.ends.borrow().iter().find(|(found, _)| *found == start).map(|(_, end)| *end)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream::FuturesUnordered;
    use futures_util::{FutureExt, StreamExt};

    use super::*;

    /// The shards differ in which of their reads share a lane.
    #[test]
    fn sequels_do_not_overtake_each_other() {
        for shard in (0..64).map(ShardId) {
            let lanes = Lanes::default();
            let starts = [1, 2, 3, 4, 5].map(|read| LogIndex(read * (7919 + u64::from(shard.0))));
            let finish = |read: usize| lanes.note_end((shard, starts[read]), starts[read + 1]);
            let sequel = async |first: usize| {
                let (from, _turn) = lanes.skip((shard, starts[first]), 2).await?;
                let _lane = lanes.lane((shard, from)).enter().await;
                finish(first + 2);
                Some(from)
            };
            finish(0);
            let reading = lanes.lane((shard, starts[1])).enter().now_or_never();
            let mut sequels = FuturesUnordered::from_iter([sequel(0), sequel(1)]);
            assert_eq!(sequels.next().now_or_never(), None);
            finish(1);
            drop(reading);
            let found = Vec::from_iter((0..9).filter_map(|_| sequels.next().now_or_never()?));
            assert_eq!(found, [Some(starts[2]), Some(starts[3])], "shard {shard}");
        }
    }
}
