//! [`Link`], the state that the handles of a shared log have in common with its thread.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use coracle_base::task::origin::Origin;
use coracle_wal::limits::RECORD_HEADER_BYTES;
use coracle_wal::{Lsn, WalFailure};
use futures_channel::oneshot;

use super::limits::{QUEUE_BYTES_MAX, REQUESTS_MAX};
use super::round::{Queue, Results, Round};
use super::waiters::{Waiters, lock};
use super::{Durable, SharedLogError, StoredRecord};

type Reply<T> = oneshot::Sender<Result<T, SharedLogError>>;

/// An operation that reads the disk.
pub(super) enum Request {
    Read { from: Lsn, reply: Reply<Vec<StoredRecord>> },
    Trim { before: Lsn, reply: Reply<()> },
}

/// The result of [`Link::take_round`].
pub(super) struct Taken {
    pub(super) has_round: bool,
    /// Whether the log is closing, so that no further round follows.
    pub(super) is_last: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    Closing,
    Closed,
}

pub(super) struct Link {
    pub(super) dir: Arc<Path>,
    append_bytes_max: usize,
    origin: Origin,
    first: AtomicU64,
    end: AtomicU64,
    /// The number of appends in the queue, which the writer polls without the lock.
    queued: AtomicUsize,
    state: Mutex<State>,
    /// Tasks that wait for room for an append or a request.
    pub(super) room: Waiters,
    /// Tasks that wait for the log to grow, fail or close.
    pub(super) progress: Waiters,
    /// The tasks of the log's thread that wait for a request.
    readers: Waiters,
}

struct State {
    phase: Phase,
    failure: Option<WalFailure>,
    /// The records of `next_round`.
    queue: Queue,
    next_round: Arc<Round>,
    /// The rounds that the writer has taken but not finished, oldest first.
    rounds: VecDeque<Arc<Round>>,
    writer: Option<Waker>,
    /// Size of the queue at which the writer wants to be woken.
    writer_bytes_min: usize,
    requests: VecDeque<Request>,
}

impl Link {
    pub(super) fn new(dir: Arc<Path>, append_bytes_max: usize) -> Self {
        let state = State {
            phase: Phase::Open,
            failure: None,
            queue: Queue::default(),
            next_round: Round::new(dir.clone()),
            rounds: VecDeque::new(),
            writer: None,
            writer_bytes_min: 0,
            requests: VecDeque::new(),
        };
        Self {
            dir,
            append_bytes_max,
            origin: Origin::current(),
            first: AtomicU64::new(0),
            end: AtomicU64::new(0),
            queued: AtomicUsize::new(0),
            state: Mutex::new(state),
            room: Waiters::default(),
            progress: Waiters::default(),
            readers: Waiters::default(),
        }
    }

    pub(super) fn first(&self) -> Lsn {
        Lsn(self.first.load(Ordering::Acquire))
    }

    pub(super) fn end(&self) -> Lsn {
        Lsn(self.end.load(Ordering::Acquire))
    }

    pub(super) fn failed(&self, source: WalFailure) -> SharedLogError {
        SharedLogError::Failed { dir: self.dir.to_path_buf(), source }
    }

    fn closed(&self) -> SharedLogError {
        SharedLogError::Closed { dir: self.dir.to_path_buf() }
    }

    /// Returns the log's failure, if it has one.
    fn check(&self, state: &State) -> Result<(), SharedLogError> {
        state.failure.clone().map_or(Ok(()), |failure| Err(self.failed(failure)))
    }
}

/// The operations of the handles.
impl Link {
    /// Locks the state, except in a forked child, where the lock may never be released.
    fn enter(&self) -> Result<MutexGuard<'_, State>, SharedLogError> {
        if self.origin.is_inherited() {
            return Err(SharedLogError::Forked { dir: self.dir.to_path_buf() });
        }
        Ok(lock(&self.state))
    }

    /// Like [`Link::enter`], but fails if the log is closing or closed.
    fn enter_open(&self) -> Result<MutexGuard<'_, State>, SharedLogError> {
        let state = self.enter()?;
        if state.phase == Phase::Open { Ok(state) } else { Err(self.closed()) }
    }

    /// Queues an append, or returns `Pending` if the queue is full.
    pub(super) fn try_append<T: AsRef<[u8]>>(
        &self,
        records: &[T],
    ) -> Poll<Result<Durable, SharedLogError>> {
        let sizes = records.iter().map(|record| RECORD_HEADER_BYTES + record.as_ref().len());
        let (bytes, max) = (sizes.fold(0, usize::saturating_add), self.append_bytes_max);
        if bytes > max {
            let dir = self.dir.to_path_buf();
            return Poll::Ready(Err(SharedLogError::TooLarge { dir, bytes, max }));
        }
        let mut state = self.enter_open()?;
        self.check(&state)?;
        if state.queue.bytes() >= QUEUE_BYTES_MAX {
            return Poll::Pending;
        }
        let index = state.queue.push(records);
        self.queued.store(index + 1, Ordering::Relaxed);
        let durable = Durable::new(state.next_round.clone(), index);
        if state.queue.bytes() >= state.writer_bytes_min
            && let Some(writer) = state.writer.take()
        {
            drop(state);
            writer.wake();
        }
        Poll::Ready(Ok(durable))
    }

    pub(super) async fn read(&self, from: Lsn) -> Result<Vec<StoredRecord>, SharedLogError> {
        self.request(|reply| Request::Read { from, reply }).await
    }

    /// Like [`Link::read`], but waits for records. Returns none only if the log is closed.
    pub(super) async fn wait_and_read(
        &self,
        from: Lsn,
    ) -> Result<Vec<StoredRecord>, SharedLogError> {
        while self.progress.until(|| self.has_more(from)).await? {
            let records = self.read(from).await?;
            if !records.is_empty() {
                return Ok(records);
            }
        }
        Ok(Vec::new())
    }

    /// Returns whether the log ends elsewhere than at `position`, or `Pending` if it still may.
    fn has_more(&self, position: Lsn) -> Poll<Result<bool, SharedLogError>> {
        let state = self.enter()?;
        if self.end() != position {
            return Poll::Ready(Ok(true));
        }
        self.check(&state)?;
        if state.phase == Phase::Closed { Poll::Ready(Ok(false)) } else { Poll::Pending }
    }

    pub(super) async fn trim(&self, before: Lsn) -> Result<(), SharedLogError> {
        self.request(|reply| Request::Trim { before, reply }).await
    }

    /// Queues a request as soon as there is room for it, and waits for the reply.
    async fn request<T>(&self, request: impl Fn(Reply<T>) -> Request) -> Result<T, SharedLogError> {
        let queued = self.room.until(|| {
            let mut state = self.enter_open()?;
            if state.requests.len() >= REQUESTS_MAX {
                return Poll::Pending;
            }
            let (reply, answer) = oneshot::channel();
            state.requests.push_back(request(reply));
            Poll::Ready(Ok::<_, SharedLogError>(answer))
        });
        let answer = queued.await?;
        self.readers.wake_all();
        answer.await.map_err(|_| self.closed())?
    }

    /// Refuses further operations and tells the writer to close the log.
    pub(super) fn begin_close(&self) {
        let Ok(mut state) = self.enter_open() else { return };
        state.phase = Phase::Closing;
        let writer = state.writer.take();
        drop(state);
        writer.into_iter().for_each(Waker::wake);
        self.room.wake_all();
    }

    pub(super) async fn close(&self) -> Result<(), SharedLogError> {
        self.begin_close();
        let closed = self.progress.until(|| {
            let state = self.enter()?;
            match state.phase {
                Phase::Closed => Poll::Ready(self.check(&state)),
                Phase::Open | Phase::Closing => Poll::Pending,
            }
        });
        closed.await
    }
}

/// The operations of the log's thread.
impl Link {
    pub(super) fn set_first(&self, first: Lsn) {
        self.first.store(first.0, Ordering::Release);
    }

    pub(super) fn set_end(&self, end: Lsn) {
        self.end.store(end.0, Ordering::Release);
    }

    /// Returns the number of appends in the queue.
    pub(super) fn queued(&self) -> usize {
        self.queued.load(Ordering::Relaxed)
    }

    /// Swaps the queue with the empty `into` if it holds at least `bytes_min`, or if the log is
    /// closing. Otherwise the task is woken when either becomes true.
    pub(super) fn take_round(&self, cx: &Context<'_>, bytes_min: usize, into: &mut Queue) -> Taken {
        let mut state = lock(&self.state);
        let is_last = state.phase != Phase::Open;
        let bytes = state.queue.bytes();
        let has_round = bytes > 0 && (is_last || bytes >= bytes_min);
        if has_round {
            std::mem::swap(&mut state.queue, into);
            self.queued.store(0, Ordering::Relaxed);
            let round = std::mem::replace(&mut state.next_round, Round::new(self.dir.clone()));
            state.rounds.push_back(round);
        } else {
            state.writer_bytes_min = bytes_min;
            state.writer.get_or_insert_with(|| cx.waker().clone());
        }
        drop(state);
        if bytes >= QUEUE_BYTES_MAX && has_round {
            self.room.wake_all();
        }
        Taken { has_round, is_last }
    }

    /// Completes the oldest round, whose records are durable up to `end`.
    pub(super) fn finish_round(&self, end: Lsn, results: Results) {
        // The end moves first, so that a task can read its records as soon as it is woken.
        self.set_end(end);
        let round = lock(&self.state).rounds.pop_front();
        if let Some(round) = round {
            round.finish(Ok(results));
        }
        self.progress.wake_all();
    }

    /// Fails all unfinished and future appends.
    pub(super) fn fail(&self, failure: &WalFailure) {
        let mut state = lock(&self.state);
        state.failure.get_or_insert_with(|| failure.clone());
        state.queue = Queue::default();
        let mut rounds = std::mem::take(&mut state.rounds);
        rounds.push_back(state.next_round.clone());
        drop(state);
        for round in rounds {
            round.finish(Err(failure.clone()));
        }
        self.room.wake_all();
        self.progress.wake_all();
    }

    /// Frees the buffers of the queue if it is empty.
    pub(super) fn shrink_queue(&self) {
        let mut state = lock(&self.state);
        if state.queue.bytes() == 0 {
            state.queue = Queue::default();
        }
    }

    pub(super) async fn next_request(&self) -> Request {
        let next = self.readers.until(|| {
            let requests = &mut lock(&self.state).requests;
            let was_full = requests.len() >= REQUESTS_MAX;
            requests.pop_front().map_or(Poll::Pending, |next| Poll::Ready((next, was_full)))
        });
        let (request, was_full) = next.await;
        if was_full {
            self.room.wake_all();
        }
        request
    }

    /// Records that the log's thread has released the directory.
    pub(super) fn set_closed(&self) {
        let mut state = lock(&self.state);
        state.phase = Phase::Closed;
        let unanswered = (std::mem::take(&mut state.requests), state.writer.take());
        drop(state);
        drop(unanswered); // outside the lock, because it wakes tasks
        self.room.wake_all();
        self.progress.wake_all();
    }
}
