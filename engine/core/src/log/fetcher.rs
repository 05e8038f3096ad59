//! [`LogFetcher`] reads evicted entries back from the log's segments.
//!
//! Four kinds of readers need old entries: followers that lag far behind, state machines that
//! catch up after a restart or a burst, log maintenance, which rewrites the last live entries
//! of an old segment, and fold snapshots.
//!
//! Each reader has at most one outstanding request per shard, covering one run
//! of the index, and a bounded number of requests run concurrently. Results are delivered as
//! events, so no caller blocks.
//!
//! ```text
//! ReadRequest { shard, reader, first..=last of one run, term, position }
//!   -> queue -> task: recently read batches, or the disk -> LogRead
//! ```
//!
//! # One pass for all shards
//! All shards share the log. After a restart, each shard needs the entries after its snapshot,
//! starting at a different position. Independent reads would scan the log once per shard, so
//! requests of the same kind are served in one **sweep** over the log: the request with the lowest
//! position goes first, together with the requests close to it. A request ahead of the sweep waits
//! until the sweep reaches it. If the shard that was served last makes no new request within
//! [`LOG_SWEEP_IDLE_TIMEOUT`], the sweep moves on.
//!
//! Recently read batches are cached briefly, up to [`LOG_READ_CACHE_BYTES`], so the log is read
//! about once. They are indexed by shard, so that a request does not parse the records of the
//! others. The kinds of readers take turns. Disk readers are shared: a request reuses the
//! one that is already at its position, including its read-ahead data.
//!
//! Fetched entries go only to the caller, so catching up never evicts the newest entries from
//! memory.
//!
//! # Failures
//! | error | reason |
//! |---|---|
//! | [`LogReadError::NotYet`] | the entries were rewritten at the head of the log, and the copy is not durable yet |
//! | [`LogReadError::Gone`] | the segment was deleted, or the entries moved: look them up again |
//! | [`LogReadError::Damaged`] | the segment is missing or damaged |
//! | [`LogReadError::Failed`] | an error unrelated to the data, such as too many open files, persisted too long |

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::task::report::Report;
use coracle_base::task::signal::Signal;
use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_raft::{EntryRun, Runs};
use coracle_wal::{Disk, IndexedBatch, LogReader, Lsn, ReadError, Wal, is_unreadable, sometimes};
use thiserror::Error;

use crate::limits::{
    LOG_READ_CACHE_BYTES, LOG_READ_CACHE_DIVISOR, LOG_READ_CACHE_TTL, LOG_READ_CURSORS_MAX,
    LOG_READ_RETRY_PAUSE, LOG_READ_SKIP_BYTES_MAX, LOG_READS_MAX, LOG_SWEEP_IDLE_TIMEOUT,
};
use crate::log::run_of;

/// The consumer of a log read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reader {
    /// The state machine.
    Apply,
    /// A follower.
    Follower(NodeId),
    /// Log maintenance, which rewrites entries.
    Rewrite,
    /// A fold snapshot.
    Fold,
}

/// A request to read entries from one run, a range of consecutive entries of one shard and term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadRequest {
    pub(crate) shard: ShardId,
    pub(crate) reader: Reader,
    pub(crate) first: LogIndex,
    /// Last entry of the run. The read never goes beyond it.
    pub(crate) last: LogIndex,
    /// Term of all the requested entries.
    pub(crate) term: Term,
    /// First byte of a batch at or before the one that holds `first`.
    pub(crate) at: Lsn,
    /// Position just past the end of the run.
    pub(crate) end: Lsn,
    /// The read stops once the entries read take this many bytes of memory.
    pub(crate) bytes_max: usize,
}

impl ReadRequest {
    /// Returns whether `run` holds the entry at index `next` with the requested term. A run that
    /// does not was either overwritten or already read.
    fn is_for(&self, next: LogIndex, run: &EntryRun) -> bool {
        (run.first()..=run.last()).contains(&next) && run.term() == self.term
    }
}

/// An error from reading evicted entries.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub(crate) enum LogReadError {
    /// The entries were rewritten at the head of the log, and the copy is not durable yet. Holds
    /// the log's durable position at the time of the read.
    #[error("the entries were rewritten, and the log was durable only up to {0}")]
    NotYet(Lsn),
    /// The segment was deleted, or the entries moved.
    #[error("the entries are no longer at their position in the log: {0}")]
    Gone(String),
    /// The segment is damaged or missing.
    #[error("{0}")]
    Damaged(String),
    /// The read failed temporarily.
    #[error("{0}")]
    Failed(String),
}

/// The outcome of a [`ReadRequest`]. On success it holds at least one entry, starting at `first`,
/// without gaps.
#[derive(Debug)]
pub(crate) struct LogRead {
    pub(crate) want: ReadRequest,
    pub(crate) result: Result<Runs, LogReadError>,
}

/// The point within a run of entries at which a reader stopped.
#[derive(Clone, Copy)]
struct Cursor {
    /// The next entry to read.
    next: LogIndex,
    /// Position at or before the batch that holds `next`.
    position: Lsn,
    /// Number of reads at the time this cursor was last used, for LRU eviction.
    used: u64,
}

/// A cache of recently read batches.
#[derive(Default)]
struct Recent {
    /// Cached batches, keyed by the position that was requested. Each value is the first batch with
    /// records at or after its key.
    batches: BTreeMap<Lsn, Rc<IndexedBatch>>,
    /// The keys of `batches`, in the order in which they were read.
    order: VecDeque<Lsn>,
    bytes: usize,
    bytes_max: usize,
}

impl Recent {
    fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    /// Returns the first batch with records at or after `at`, if it is cached.
    fn get(&self, at: Lsn) -> Option<Rc<IndexedBatch>> {
        let (_, batch) = self.batches.range(..=at).next_back()?;
        (at <= batch.batch().position).then(|| batch.clone())
    }

    /// Returns the position of the batch in which the run of `want` ends, if that batch is cached and
    /// has the last requested entry.
    fn find_last(&self, want: &ReadRequest) -> Option<Lsn> {
        let (at, batch) = self.batches.range(..want.end).next_back()?;
        let mut runs = batch.records_of(want.shard.0).filter_map(|record| run_of(&record));
        runs.any(|run| want.is_for(want.last, &run)).then_some(*at)
    }

    fn put(&mut self, at: Lsn, batch: Rc<IndexedBatch>) {
        self.bytes += batch.memory_bytes();
        self.order.push_back(at);
        if let Some(old) = self.batches.insert(at, batch) {
            self.bytes -= old.memory_bytes();
        }
        while self.bytes > self.bytes_max
            && let Some(oldest) = self.order.pop_front()
        {
            self.bytes -= self.batches.remove(&oldest).map_or(0, |batch| batch.memory_bytes());
        }
    }
}

/// The progress of one kind of reader through the log, given by its most recent read.
#[derive(Clone, Copy)]
struct Sweep {
    /// The log position of the most recent read. `since` is its start time and `served` its shard.
    at: Lsn,
    since: Duration,
    served: ShardId,
}

/// The pending reads.
#[derive(Default)]
struct Queue {
    wants: Vec<ReadRequest>,
    sweeps: BTreeMap<Reader, Sweep>,
}

impl Queue {
    /// Removes and returns the next read that may start.
    ///
    /// Each reader's candidate is its request with the lowest position. A candidate that is `span`
    /// or more ahead of the reader's previous read waits briefly, in case the shard served last
    /// requests more. A candidate is also skipped if it is within `span` of a `running` read. Of
    /// the remaining candidates, the one whose reader was served longest ago wins.
    fn next(&mut self, running: &[Lsn], span: u64, now: Duration) -> Option<ReadRequest> {
        let near = |a: Lsn, b: Lsn| a.0.abs_diff(b.0) < span;
        let mut first: BTreeMap<Reader, (Lsn, usize)> = BTreeMap::new();
        for (place, want) in self.wants.iter().enumerate() {
            let known = first.entry(want.reader).or_insert((want.at, place));
            *known = (want.at, place).min(*known);
        }
        let (sweeps, wants) = (&self.sweeps, &self.wants);
        let is_back = |reader: &Reader, sweep: &Sweep| {
            wants.iter().any(|want| want.reader == *reader && want.shard == sweep.served)
        };
        let may_begin = |reader: &Reader, at: Lsn| {
            let ahead = sweeps.get(reader).is_some_and(|sweep| {
                at > sweep.at
                    && !near(at, sweep.at)
                    && now < sweep.since + LOG_SWEEP_IDLE_TIMEOUT
                    && !is_back(reader, sweep)
            });
            sometimes!(log_read_waits_for_sweep, ahead);
            !ahead && !running.iter().any(|other| near(*other, at))
        };
        let begin = first.into_iter().filter(|(reader, (at, _))| may_begin(reader, *at));
        let served = |reader: &Reader| sweeps.get(reader).map(|sweep| sweep.since);
        let (reader, (at, place)) = begin.min_by_key(|(reader, _)| served(reader))?;
        let want = self.wants.swap_remove(place);
        self.sweeps.insert(reader, Sweep { at, since: now, served: want.shard });
        Some(want)
    }
}

/// Schedules and performs a core's reads of evicted entries.
pub(crate) struct LogFetcher<D: Disk> {
    wal: Wal<D>,
    /// Receives the results.
    done: Report<LogRead>,
    /// Wakes the event loop so that it calls [`LogFetcher::start`] again.
    wake: Rc<Signal>,
    queue: RefCell<Queue>,
    /// Start positions of the running reads.
    running: RefCell<Vec<Lsn>>,
    reads: Cell<u64>,
    cursors: RefCell<BTreeMap<(ShardId, Reader), Cursor>>,
    /// Idle log readers, most recently used last.
    readers: RefCell<Vec<LogReader<D>>>,
    recent: RefCell<Recent>,
    /// Whether a timer is set to wake the event loop, so that it starts requests that were held
    /// back to keep reads in log order.
    looks_again: Cell<bool>,
    /// The last time that a read was running.
    busy_at: Cell<Duration>,
}

impl<D: Disk> LogFetcher<D> {
    /// Creates a fetcher. `log_memory_bytes` is the memory budget for entries; the fetcher's
    /// buffers are additional and proportional to it.
    pub(crate) fn new(
        wal: Wal<D>,
        log_memory_bytes: u64,
        done: Report<LogRead>,
        wake: Rc<Signal>,
    ) -> Rc<Self> {
        let recent_bytes = log_memory_bytes / LOG_READ_CACHE_DIVISOR;
        let recent_bytes =
            usize::try_from(recent_bytes).unwrap_or(usize::MAX).min(LOG_READ_CACHE_BYTES);
        Rc::new(Self {
            wal,
            done,
            wake,
            queue: RefCell::default(),
            running: RefCell::default(),
            reads: Cell::new(0),
            cursors: RefCell::default(),
            readers: RefCell::default(),
            recent: RefCell::new(Recent::new(recent_bytes)),
            looks_again: Cell::new(false),
            busy_at: Cell::new(Duration::ZERO),
        })
    }

    /// Queues a read. The caller must have no other outstanding read for the same reader and shard.
    pub(crate) fn want(&self, want: ReadRequest) {
        assert!(want.first <= want.last, "empty read: {want:?}");
        self.queue.borrow_mut().wants.push(want);
    }

    /// Starts as many reads as the concurrency limit allows.
    pub(crate) fn start<E: Env<Disk = D>>(self: &Rc<Self>, env: &E) {
        let now = env.now();
        while let Some(want) = self.next(now) {
            self.running.borrow_mut().push(want.at);
            let (fetcher, env_of_task) = (self.clone(), env.clone());
            env.spawn(async move {
                let result = fetcher.read(&want).await;
                fetcher.ended(&want);
                if let Err(LogReadError::Failed(_)) = result {
                    // Back off before reporting the error. Otherwise this could spin, because some
                    // reads fail without delay and the requester retries immediately.
                    env_of_task.sleep(LOG_READ_RETRY_PAUSE).await;
                }
                fetcher.done.send(LogRead { want, result });
            });
        }
        // A finished read wakes the event loop. If requests are queued but no read is running, set
        // a timer to wake it instead, because the next tick may be too late.
        let waits = self.running.borrow().is_empty() && !self.queue.borrow().wants.is_empty();
        if waits && !self.looks_again.replace(true) {
            let (fetcher, env_of_task) = (self.clone(), env.clone());
            env.spawn(async move {
                env_of_task.sleep(LOG_SWEEP_IDLE_TIMEOUT).await;
                fetcher.looks_again.set(false);
                fetcher.wake.set();
            });
        }
        self.rest(now);
    }

    /// Removes `want` from the running reads, so that another can start.
    fn ended(&self, want: &ReadRequest) {
        let mut running = self.running.borrow_mut();
        let place = running.iter().position(|at| *at == want.at);
        place.map(|place| running.swap_remove(place));
    }

    /// Takes the next read that may start, unless the concurrency limit is reached.
    fn next(&self, now: Duration) -> Option<ReadRequest> {
        let span = self.recent.borrow().bytes_max as u64;
        let (running, mut queue) = (self.running.borrow(), self.queue.borrow_mut());
        let next =
            if running.len() < LOG_READS_MAX { queue.next(&running, span, now) } else { None };
        sometimes!(log_reads_queued, !queue.wants.is_empty());
        next
    }

    /// Frees the cache and the readers after a period without requests.
    fn rest(&self, now: Duration) {
        if !self.running.borrow().is_empty() {
            self.busy_at.set(now);
        } else if now >= self.busy_at.get() + LOG_READ_CACHE_TTL {
            let mut recent = self.recent.borrow_mut();
            self.queue.borrow_mut().sweeps.clear();
            if !recent.batches.is_empty() || !self.readers.borrow().is_empty() {
                *recent = Recent::new(recent.bytes_max);
                self.readers.take();
            }
        }
    }

    /// Drops the saved read positions of a shard whose log has changed.
    pub(crate) fn forget(&self, shard: ShardId) {
        self.cursors.borrow_mut().retain(|(of, _), _| *of != shard);
    }

    async fn read(&self, want: &ReadRequest) -> Result<Runs, LogReadError> {
        let key = (want.shard, want.reader);
        let known = self.cursors.borrow_mut().remove(&key);
        let within = want.at..=want.end;
        let known =
            known.filter(|known| known.next == want.first && within.contains(&known.position));
        let (entries, position) = match known {
            Some(known) => match self.collect(want, known.position).await {
                Err(LogReadError::Gone(_)) => {
                    sometimes!(log_cursor_trimmed);
                    self.collect(want, want.at).await?
                }
                other => other?,
            },
            None => self.collect(want, want.at).await?,
        };
        let next = entries.last().map_or(want.first, |run| run.last().next());
        self.reads.set(self.reads.get() + 1);
        self.keep(key, Cursor { next, position, used: self.reads.get() });
        Ok(entries)
    }

    /// Saves a cursor for reuse, evicting the less recently used half if there are too many.
    fn keep(&self, key: (ShardId, Reader), cursor: Cursor) {
        let mut cursors = self.cursors.borrow_mut();
        cursors.insert(key, cursor);
        if cursors.len() > LOG_READ_CURSORS_MAX {
            cursors.retain(|_, other| cursor.used - other.used < LOG_READ_CURSORS_MAX as u64 / 2);
            sometimes!(log_cursor_dropped);
        }
    }

    /// Reads the requested entries, starting at the batch at `position`. Also returns the position
    /// at which to continue.
    async fn collect(
        &self,
        want: &ReadRequest,
        mut position: Lsn,
    ) -> Result<(Runs, Lsn), LogReadError> {
        let mut entries = Runs::new();
        let (mut next, mut cost) = (want.first, 0);
        while position < want.end {
            let durable = self.wal.durable();
            let batch = match self.batch(position).await {
                Ok(Some(batch)) => batch,
                // The remaining entries are not durable yet, so return the ones read so far.
                Ok(None) if !entries.is_empty() => {
                    sometimes!(log_read_met_end);
                    return Ok((entries, position));
                }
                // The entry was durable when it was evicted, but it has been rewritten since, and
                // the index points to the copy, which is not durable yet.
                Ok(None) => {
                    sometimes!(log_read_too_early);
                    return Err(LogReadError::NotYet(durable));
                }
                Err(error @ ReadError::Trimmed { .. }) => {
                    return Err(LogReadError::Gone(error.to_string()));
                }
                Err(error @ ReadError::Damaged { .. }) => {
                    return Err(LogReadError::Damaged(error.to_string()));
                }
                Err(error) => {
                    let is_damage = matches!(&error, ReadError::Io { source, .. }
                        if is_unreadable(source) || source.kind() == io::ErrorKind::NotFound);
                    let text = error.to_string();
                    return Err(match is_damage {
                        true => LogReadError::Damaged(text),
                        false => LogReadError::Failed(text),
                    });
                }
            };
            for run in batch.records_of(want.shard.0).filter_map(|record| run_of(&record)) {
                if !want.is_for(next, &run) {
                    continue;
                }
                sometimes!(run_read_in_part, next > run.first());
                let Some(run) = run.slice(next, want.last) else { continue };
                let (run, rest) = run.split_within(want.bytes_max.saturating_sub(cost));
                cost += run.cost();
                next = run.last().next();
                entries.push(run);
                if cost >= want.bytes_max || rest.is_some() || next > want.last {
                    return Ok((entries, position));
                }
            }
            position = batch.batch().next;
            // A shard that is rarely written has thousands of batches between two of its entries.
            if next == want.last
                && let Some(at) = self.recent.borrow().find_last(want)
            {
                position = position.max(at);
            }
        }
        if entries.is_empty() {
            let ReadRequest { first, at, end, .. } = want;
            return Err(LogReadError::Gone(format!("entry {first} is not between {at} and {end}")));
        }
        Ok((entries, position))
    }

    /// Returns the first batch with records at or after `position`.
    async fn batch(&self, position: Lsn) -> Result<Option<Rc<IndexedBatch>>, ReadError> {
        let recent = self.recent.borrow().get(position);
        if recent.is_some() {
            return Ok(recent);
        }
        let mut reader = self.reader(position);
        let batch = reader.next().await?.map(|batch| Rc::new(IndexedBatch::new(batch)));
        if let Some(batch) = &batch {
            self.recent.borrow_mut().put(position, batch.clone());
        }
        let mut readers = self.readers.borrow_mut();
        readers.push(reader);
        if readers.len() > LOG_READS_MAX {
            readers.remove(0);
        }
        Ok(batch)
    }

    /// Returns a reader at `position`, reusing one that is at or shortly before it if possible.
    fn reader(&self, position: Lsn) -> LogReader<D> {
        let mut readers = self.readers.borrow_mut();
        let skipped = |reader: &LogReader<D>| position.0.checked_sub(reader.position().0);
        let near = readers.iter().enumerate().filter_map(|(at, own)| Some((skipped(own)?, at)));
        let near = near.min().filter(|(skipped, _)| *skipped <= LOG_READ_SKIP_BYTES_MAX);
        let Some((_, at)) = near else {
            return self.wal.reader(position);
        };
        let mut reader = readers.remove(at);
        reader.seek(position);
        reader
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::future::Future;
    use std::task::{Context, Waker};

    use coracle_wal::mem::{Fate, MemDisk, Operation, run_to_end};
    use coracle_wal::{Options, Record, RecordView};

    use super::*;

    fn want(reader: Reader, shard: u32, at: u64) -> ReadRequest {
        let (first, term) = (LogIndex(1), Term(1));
        let shard = ShardId(shard);
        ReadRequest {
            shard,
            reader,
            first,
            last: first,
            term,
            at: Lsn(at),
            end: Lsn(at),
            bytes_max: 1,
        }
    }

    fn queue(wants: impl IntoIterator<Item = ReadRequest>) -> Queue {
        Queue { wants: wants.into_iter().collect(), ..Queue::default() }
    }

    #[test]
    fn those_behind_are_served_until_they_are_near_the_others() {
        let follower = Reader::Follower(NodeId(2));
        let mut queue = queue([want(follower, 1, 1001), want(follower, 2, 300)]);
        for behind in (300..=1000).step_by(50) {
            let next = queue.next(&[], 100, Duration::ZERO).unwrap();
            assert_eq!((next.shard, next.at), (ShardId(2), Lsn(behind)));
            queue.wants.push(want(follower, 2, behind + 50));
        }
        assert_eq!(queue.next(&[], 100, Duration::ZERO).unwrap().shard, ShardId(1));
    }

    #[test]
    fn who_is_ahead_is_served_when_the_sweep_rests() {
        let mut queue = queue([want(Reader::Apply, 1, 1000), want(Reader::Apply, 2, 300)]);
        assert_eq!(queue.next(&[], 100, Duration::ZERO).unwrap().at, Lsn(300));
        assert_eq!(queue.next(&[], 100, LOG_SWEEP_IDLE_TIMEOUT / 2), None);
        assert_eq!(queue.next(&[], 100, LOG_SWEEP_IDLE_TIMEOUT).unwrap().at, Lsn(1000));
    }

    #[test]
    fn who_comes_back_has_nobody_to_wait_for() {
        let mut queue = queue([want(Reader::Apply, 1, 300), want(Reader::Apply, 2, 2000)]);
        for at in [300, 1000, 1900] {
            assert_eq!(queue.next(&[], 100, Duration::ZERO).unwrap().at, Lsn(at));
            queue.wants.push(want(Reader::Apply, 1, if at == 300 { 1000 } else { at + 900 }));
        }
        assert_eq!(queue.next(&[], 100, Duration::ZERO).unwrap().shard, ShardId(2));
    }

    #[test]
    fn purposes_take_turns_and_nobody_reads_what_is_being_read() {
        let follower = Reader::Follower(NodeId(2));
        let far = (0..3).map(|n| want(follower, n, u64::from(n) * 10));
        let mut queue = queue(far.chain([want(Reader::Apply, 9, 5000)]));
        let ms = Duration::from_millis;
        assert_eq!(queue.next(&[Lsn(5050)], 100, ms(1)).unwrap().reader, follower);
        assert_eq!(queue.next(&[Lsn(0)], 100, ms(2)).unwrap().reader, Reader::Apply);
        assert_eq!(queue.next(&[Lsn(0), Lsn(5000)], 100, ms(3)), None);
        assert_eq!(queue.next(&[Lsn(5000)], 100, ms(4)).unwrap().at, Lsn(10));
    }

    #[test]
    fn entries_that_were_overwritten_since_are_not_what_is_wanted() {
        let want = ReadRequest { term: Term(3), ..want(Reader::Apply, 1, 1000) };
        let entry = |term, index| {
            let (kind, payload) = (coracle_raft::EntryKind::Normal, bytes::Bytes::new());
            coracle_raft::Entry { term: Term(term), index: LogIndex(index), kind, payload }.into()
        };
        assert!(want.is_for(LogIndex(7), &entry(3, 7)));
        assert!(!want.is_for(LogIndex(7), &entry(2, 7)), "of a leader that was deposed");
        assert!(!want.is_for(LogIndex(7), &entry(3, 6)), "read before");
    }

    #[test]
    fn an_error_that_may_pass_is_no_damage() {
        let disk = MemDisk::new();
        let mut nobody = |_: RecordView<'_>| {};
        let options = Options::default();
        let (wal, driver, _) = run_to_end(Wal::open(disk.clone(), options, &mut nobody)).unwrap();
        let mut driver = Box::pin(driver.run());
        let record = Record { stream: 1, kind: 1, head: &[], body: b"x" };
        let appended = wal.append(&[record]).unwrap();
        while wal.durable() < appended.end {
            let _ = driver.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        }
        disk.on_operation(|operation| match operation {
            Operation::Open | Operation::Read => Fate::System(24), // too many open files
            _ => Fate::Succeed,
        });
        let fetcher = LogFetcher::new(wal, 1 << 20, Report::new(|_| ()), Rc::default());
        let want = ReadRequest { end: appended.end, ..want(Reader::Apply, 1, appended.batch.0) };
        let error = run_to_end(fetcher.read(&want)).unwrap_err();
        assert!(matches!(error, LogReadError::Failed(_)), "{error}");
    }
}
