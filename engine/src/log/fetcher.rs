//! [`LogFetcher`]: reads entries that are no longer in memory back from the log's segments.
//!
//! Three kinds of readers need old entries: followers that are far behind, state machines that catch up after a restart
//! or a burst, and log maintenance, which rewrites the last live entries of an old segment. A reader has one request per
//! shard under way, for one run of the index, and a bounded number of requests run at once. The result comes back as an
//! event; no caller blocks.
//!
//! ```text
//! ReadRequest { shard, reader, first..=last of one run, term, position }
//!   -> queue -> task: recently read batches, or the disk -> ColdRead
//! ```
//!
//! # One pass for all shards
//! All shards share the log. After a restart every shard needs what follows its snapshot, each from another position; if
//! each read by itself, the log would be read once per shard. So requests of the same kind are served in a **sweep** over
//! the log: the one furthest behind first, together with those close to it. A request ahead of the sweep waits until the
//! sweep arrives. If the shard served last does not ask again within [`COLD_SWEEP_PATIENCE`], the sweep moves on.
//!
//! Recently read batches stay in memory for a moment, up to [`COLD_RECENT_BYTES`], so the log is read about once. The
//! three kinds of readers take turns. Disk readers are shared: a request continues with the one that already stands at
//! its position, and uses what that has read ahead.
//!
//! Fetched entries go to the caller only. Catching up never evicts the newest entries from memory.
//!
//! # Failures
//! | error | reason |
//! |---|---|
//! | [`ColdError::NotYet`] | the entries were rewritten at the head of the log, and that is not durable yet |
//! | [`ColdError::Gone`] | the segment was deleted, or the entries moved: look them up again |
//! | [`ColdError::Damaged`] | the segment is missing or damaged |
//! | [`ColdError::Failed`] | an error that says nothing about the data, such as too many open files, lasted too long |

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use coracle_wal::{ColdBatch, Disk, LogReader, Lsn, ReadError, Wal, is_unreadable};
use thiserror::Error;

use crate::env::Env;
use crate::limits::{
    COLD_CURSORS_MAX, COLD_READS_MAX, COLD_RECENT_BYTES, COLD_RECENT_KEPT, COLD_RECENT_PARTS,
    COLD_RETRY_PAUSE, COLD_SKIP_BYTES_MAX, COLD_SWEEP_PATIENCE,
};
use crate::log::run_of;
use crate::raft::{EntryRun, Runs};
use crate::report::Report;
use crate::signal::Signal;
use crate::{LogIndex, NodeId, ShardId, Term};

/// Who reads old entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reader {
    /// The state machine.
    Apply,
    /// A follower.
    Follower(NodeId),
    /// The maintenance of the log.
    Rewrite,
}

/// Asks for entries of one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadRequest {
    pub(crate) shard: ShardId,
    pub(crate) reader: Reader,
    pub(crate) first: LogIndex,
    /// Last entry of the run; no more than that is read.
    pub(crate) last: LogIndex,
    /// Term of all of them.
    pub(crate) term: Term,
    /// First byte of a batch at or before the one that holds `first`.
    pub(crate) at: Lsn,
    /// The byte behind the run.
    pub(crate) end: Lsn,
    /// Cost of entries after which the read ends.
    pub(crate) bytes_max: usize,
}

impl ReadRequest {
    /// Whether `run` has the wanted entry at `next`. Other runs have been overwritten, or were read before.
    fn is_for(&self, next: LogIndex, run: &EntryRun) -> bool {
        (run.first()..=run.last()).contains(&next) && run.term() == self.term
    }
}

/// Why entries could not be read.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub(crate) enum ColdError {
    /// They were written again, and the log was durable only up to here.
    #[error("where they were written again the log was durable only up to {0}")]
    NotYet(Lsn),
    /// The segment is no longer there.
    #[error("the log does not have them where they were: {0}")]
    Gone(String),
    /// The segment is damaged, or gone.
    #[error("{0}")]
    Damaged(String),
    /// They could not be read for the time being.
    #[error("{0}")]
    Failed(String),
}

/// What became of a [`ReadRequest`]: at least one entry, from `first` on, without gaps.
#[derive(Debug)]
pub(crate) struct ColdRead {
    pub(crate) want: ReadRequest,
    pub(crate) result: Result<Runs, ColdError>,
}

/// Where a reader stopped within a run.
#[derive(Clone, Copy)]
struct Cursor {
    /// The entry that it has not had yet.
    next: LogIndex,
    /// That entry is in the batch that follows here, or behind.
    position: Lsn,
    /// When it was used last, by count of reads.
    used: u64,
}

/// The batches that were read last.
#[derive(Default)]
struct Recent {
    /// By where the search for them began: they are the first with records from there on.
    batches: BTreeMap<Lsn, ColdBatch>,
    /// In the order in which they were read.
    order: VecDeque<Lsn>,
    bytes: usize,
    bytes_max: usize,
}

impl Recent {
    fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    /// The first batch with records from `at` on, if it is here.
    fn get(&self, at: Lsn) -> Option<ColdBatch> {
        let (_, batch) = self.batches.range(..=at).next_back()?;
        (at <= batch.position).then(|| batch.clone())
    }

    fn put(&mut self, at: Lsn, batch: ColdBatch) {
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

/// The last read of one kind of reader.
#[derive(Clone, Copy)]
struct Sweep {
    /// Its position, its time, and the shard it was for.
    at: Lsn,
    since: Duration,
    served: ShardId,
}

/// The reads that wait.
#[derive(Default)]
struct Queue {
    wants: Vec<ReadRequest>,
    sweeps: BTreeMap<Reader, Sweep>,
}

impl Queue {
    /// Takes the next read that may begin: of each purpose the one furthest behind, not further ahead of the
    /// sweep than `span`; of these, the one whose purpose was served longest ago. None beside one of those
    /// `running` that reads the same part of the log.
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
                    && now < sweep.since + COLD_SWEEP_PATIENCE
                    && !is_back(reader, sweep)
            });
            sometimes!(cold_read_waits_for_sweep, ahead);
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

/// The cold reads of a core.
pub(crate) struct LogFetcher<D: Disk> {
    wal: Wal<D>,
    /// Where the results go.
    done: Report<ColdRead>,
    /// Has the loop call [`LogFetcher::start`] again.
    wake: Rc<Signal>,
    queue: RefCell<Queue>,
    /// Where the reads begin that are under way.
    running: RefCell<Vec<Lsn>>,
    reads: Cell<u64>,
    cursors: RefCell<BTreeMap<(ShardId, Reader), Cursor>>,
    /// Readers of the log that nobody uses, the last used one last.
    readers: RefCell<Vec<LogReader<D>>>,
    recent: RefCell<Recent>,
    /// A task will wake the loop when the requests ahead of the sweep have waited long enough.
    looks_again: Cell<bool>,
    /// When there was something to do last.
    busy_at: Cell<Duration>,
}

impl<D: Disk> LogFetcher<D> {
    /// `log_memory_bytes` is what entries may take: buffers come on top, in proportion.
    pub(crate) fn new(
        wal: Wal<D>,
        log_memory_bytes: u64,
        done: Report<ColdRead>,
        wake: Rc<Signal>,
    ) -> Rc<Self> {
        let recent_bytes = log_memory_bytes / COLD_RECENT_PARTS;
        let recent_bytes =
            usize::try_from(recent_bytes).unwrap_or(usize::MAX).min(COLD_RECENT_BYTES);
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

    /// Asks for entries. The caller has no other read of the same reader and shard under way.
    pub(crate) fn want(&self, want: ReadRequest) {
        assert!(want.first <= want.last, "a read of nothing: {want:?}");
        self.queue.borrow_mut().wants.push(want);
    }

    /// Starts as many reads as may run.
    pub(crate) fn start<E: Env<Disk = D>>(self: &Rc<Self>, env: &E) {
        let now = env.now();
        while let Some(want) = self.next(now) {
            self.running.borrow_mut().push(want.at);
            let (cold, env_of_task) = (self.clone(), env.clone());
            env.spawn(async move {
                let result = cold.read(&want).await;
                cold.ended(&want);
                if let Err(ColdError::Failed(_)) = result {
                    // The log does not wait for every error, and whoever wants the entries asks again at once.
                    env_of_task.sleep(COLD_RETRY_PAUSE).await;
                }
                cold.done.send(ColdRead { want, result });
            });
        }
        // The end of a read wakes the loop. If none runs, the next tick may be too late.
        let waits = self.running.borrow().is_empty() && !self.queue.borrow().wants.is_empty();
        if waits && !self.looks_again.replace(true) {
            let (cold, env_of_task) = (self.clone(), env.clone());
            env.spawn(async move {
                env_of_task.sleep(COLD_SWEEP_PATIENCE).await;
                cold.looks_again.set(false);
                cold.wake.set();
            });
        }
        self.rest(now);
    }

    /// Lets another read begin in place of `want`.
    fn ended(&self, want: &ReadRequest) {
        let mut running = self.running.borrow_mut();
        let place = running.iter().position(|at| *at == want.at);
        place.map(|place| running.swap_remove(place));
    }

    /// Takes the next read that may begin, if not as many are under way as may be.
    fn next(&self, now: Duration) -> Option<ReadRequest> {
        let span = self.recent.borrow().bytes_max as u64;
        let (running, mut queue) = (self.running.borrow(), self.queue.borrow_mut());
        let next =
            if running.len() < COLD_READS_MAX { queue.next(&running, span, now) } else { None };
        sometimes!(cold_reads_queued, !queue.wants.is_empty());
        next
    }

    /// Frees its memory after a while without requests.
    fn rest(&self, now: Duration) {
        if !self.running.borrow().is_empty() {
            self.busy_at.set(now);
        } else if now >= self.busy_at.get() + COLD_RECENT_KEPT {
            let mut recent = self.recent.borrow_mut();
            self.queue.borrow_mut().sweeps.clear();
            if !recent.batches.is_empty() || !self.readers.borrow().is_empty() {
                *recent = Recent::new(recent.bytes_max);
                self.readers.take();
            }
        }
    }

    /// Forgets where the readers of a shard stand whose log has changed under them.
    pub(crate) fn forget(&self, shard: ShardId) {
        self.cursors.borrow_mut().retain(|(of, _), _| *of != shard);
    }

    async fn read(&self, want: &ReadRequest) -> Result<Runs, ColdError> {
        let key = (want.shard, want.reader);
        let known = self.cursors.borrow_mut().remove(&key);
        let within = want.at..=want.end;
        let known =
            known.filter(|known| known.next == want.first && within.contains(&known.position));
        let (entries, position) = match known {
            Some(known) => match self.collect(want, known.position).await {
                Err(ColdError::Gone(_)) => {
                    sometimes!(cold_cursor_trimmed);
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

    /// Keeps a cursor for its next use, in place of the one that was not used for longest.
    fn keep(&self, key: (ShardId, Reader), cursor: Cursor) {
        let mut cursors = self.cursors.borrow_mut();
        cursors.insert(key, cursor);
        if cursors.len() > COLD_CURSORS_MAX {
            let oldest = cursors.iter().min_by_key(|(_, cursor)| cursor.used).map(|(key, _)| *key);
            oldest.and_then(|oldest| cursors.remove(&oldest));
            sometimes!(cold_cursor_dropped);
        }
    }

    /// The entries that are wanted, from the batch at `position` on, and where to look for the next one.
    async fn collect(
        &self,
        want: &ReadRequest,
        mut position: Lsn,
    ) -> Result<(Runs, Lsn), ColdError> {
        let mut entries = Runs::new();
        let (mut next, mut cost) = (want.first, 0);
        while position < want.end {
            let durable = self.wal.durable();
            let batch = match self.batch(position).await {
                Ok(Some(batch)) => batch,
                // What is left of the run is newer, and not durable yet.
                Ok(None) if !entries.is_empty() => {
                    sometimes!(cold_read_met_end);
                    return Ok((entries, position));
                }
                // The index says that it is there, and it was durable when it left the memory; but it was
                // written again meanwhile, and that is not durable yet.
                Ok(None) => {
                    sometimes!(cold_read_too_early);
                    return Err(ColdError::NotYet(durable));
                }
                Err(error @ ReadError::Trimmed { .. }) => {
                    return Err(ColdError::Gone(error.to_string()));
                }
                Err(error @ ReadError::Damaged { .. }) => {
                    return Err(ColdError::Damaged(error.to_string()));
                }
                Err(error @ ReadError::Io { .. }) => {
                    let is_damage = matches!(&error, ReadError::Io { source, .. }
                        if is_unreadable(source) || source.kind() == io::ErrorKind::NotFound);
                    let text = error.to_string();
                    return Err(match is_damage {
                        true => ColdError::Damaged(text),
                        false => ColdError::Failed(text),
                    });
                }
            };
            let own = batch.records().filter(|record| record.stream == want.shard.0);
            for run in own.filter_map(|record| run_of(&record)) {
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
            position = batch.next;
        }
        if entries.is_empty() {
            let ReadRequest { first, at, end, .. } = want;
            return Err(ColdError::Gone(format!("entry {first} is not between {at} and {end}")));
        }
        Ok((entries, position))
    }

    /// The first batch with records from `position` on.
    async fn batch(&self, position: Lsn) -> Result<Option<ColdBatch>, ReadError> {
        let recent = self.recent.borrow().get(position);
        if recent.is_some() {
            return Ok(recent);
        }
        let mut reader = self.reader(position);
        let batch = reader.next().await?;
        if let Some(batch) = &batch {
            self.recent.borrow_mut().put(position, batch.clone());
        }
        let mut readers = self.readers.borrow_mut();
        readers.push(reader);
        if readers.len() > COLD_READS_MAX {
            readers.remove(0);
        }
        Ok(batch)
    }

    /// A reader that goes on at `position`: one that stands there or a little before, if there is one.
    fn reader(&self, position: Lsn) -> LogReader<D> {
        let mut readers = self.readers.borrow_mut();
        let skipped = |reader: &LogReader<D>| position.0.checked_sub(reader.position().0);
        let near = readers.iter().enumerate().filter_map(|(at, own)| Some((skipped(own)?, at)));
        let near = near.min().filter(|(skipped, _)| *skipped <= COLD_SKIP_BYTES_MAX);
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
        assert_eq!(queue.next(&[], 100, COLD_SWEEP_PATIENCE / 2), None);
        assert_eq!(queue.next(&[], 100, COLD_SWEEP_PATIENCE).unwrap().at, Lsn(1000));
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
            let (kind, payload) = (crate::raft::EntryKind::Normal, bytes::Bytes::new());
            crate::raft::Entry { term: Term(term), index: LogIndex(index), kind, payload }.into()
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
        let cold = LogFetcher::new(wal, 1 << 20, Report::new(|_| ()), Rc::default());
        let want = ReadRequest { end: appended.end, ..want(Reader::Apply, 1, appended.batch.0) };
        let error = run_to_end(cold.read(&want)).unwrap_err();
        assert!(matches!(error, ColdError::Failed(_)), "{error}");
    }
}
