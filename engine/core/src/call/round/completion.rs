//! [`Completion`]: passes the results of a round to the futures of its calls.
//!
//! The results form a list that only grows, so neither side takes a lock. Most rounds have one part and
//! a few calls, whose results need no allocation.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use coracle_base::collections::payloads;
use coracle_base::task::origin::Origin;
use coracle_base::{LogIndex, ShardId};
use crossbeam_queue::SegQueue;
use smallvec::SmallVec;

use super::{Part, Responder};
use crate::call::batch::CommittedBatch;
use crate::call::committed::Committed;

/// The number of replies whose places fit into a [`Completion`] itself.
const INLINE_SPANS: usize = 6;

/// The state that the futures of a round share.
pub struct Completion<T, E> {
    first: OnceLock<Results<E>>,
    /// Whether the responder is gone, so that no results follow.
    is_over: AtomicBool,
    /// Tasks that have begun to wait, with the positions of their calls. The queue is large, and a caller with
    /// many calls in flight waits for few of them.
    wakers: OnceLock<Box<SegQueue<(usize, Waker)>>>,
    succeed: Box<Succeed<T, E>>,
    shard: ShardId,
    gone: fn(ShardId) -> E,
    origin: Origin,
}

/// Builds the result of the call at an offset, whose reply is in a range. It returns the whole
/// `Poll`, because moving a value that was just written stalls the processor.
type Succeed<T, E> =
    dyn Fn(&CommittedBatch, usize, Range<usize>) -> Poll<Result<T, E>> + Send + Sync;

/// The results of the calls at `positions` that no earlier element of the list covers.
struct Results<E> {
    positions: Range<usize>,
    outcome: Outcome<E>,
    next: OnceLock<Arc<Self>>,
}

enum Outcome<E> {
    /// The replies, and where each is in their buffer.
    Replies(CommittedBatch, SmallVec<Range<usize>, INLINE_SPANS>),
    /// As a closure, the error is `Sync` whatever `E` is.
    Failed(Box<dyn Fn() -> E + Send + Sync>),
}

impl<E: Clone + Send + Sync + 'static> Results<E> {
    fn new(Part { at, count, result }: Part<E>) -> Self {
        let outcome = match result {
            Ok(applied) => {
                let base = payloads::buffer(&applied.replies).as_ptr().addr();
                let ranges = applied.replies.iter().map(<[u8]>::as_ptr_range);
                let spans = ranges.map(|it| it.start.addr() - base..it.end.addr() - base).collect();
                Outcome::Replies(applied, spans)
            }
            Err(error) => Outcome::Failed(Box::new(move || error.clone())),
        };
        Self { positions: at..at + count, outcome, next: OnceLock::new() }
    }
}

impl<E> Drop for Results<E> {
    fn drop(&mut self) {
        // A long list must not be dropped recursively.
        while let Some(mut next) = self.next.take().and_then(Arc::into_inner) {
            std::mem::swap(&mut self.next, &mut next.next);
        }
    }
}

impl<T: 'static, E: Clone + Send + Sync + 'static> Completion<T, E> {
    /// Creates a completion and its responder, which must report nothing while calls can join.
    /// `convert` runs on the caller's thread. A call that gets no result fails with `gone`.
    pub fn new(
        shard: ShardId,
        convert: impl Fn(Committed) -> T + Send + Sync + 'static,
        gone: fn(ShardId) -> E,
    ) -> (Arc<Self>, Responder<E>) {
        let ((first, is_over, wakers), origin) = (Default::default(), Origin::current());
        let succeed = Box::new(move |applied: &CommittedBatch, offset, span: Range<usize>| {
            let index = LogIndex(applied.first_index.0.wrapping_add(offset as u64));
            let ready =
                |reply| Poll::Ready(Ok(convert(Committed { term: applied.term, index, reply })));
            if span.is_empty() {
                ready(Bytes::new())
            } else {
                ready(payloads::buffer(&applied.replies).slice(span))
            }
        });
        let completion = Arc::new(Self { first, is_over, wakers, succeed, shard, gone, origin });
        let mut reporter =
            Reporter { completion: completion.clone(), last: None, waiting: Vec::new() };
        (completion, Responder::new(move |part| reporter.report(part)))
    }
}

/// The responder's side of a [`Completion`].
struct Reporter<T, E> {
    completion: Arc<Completion<T, E>>,
    /// The end of the list of results, if it has more than one element.
    last: Option<Arc<Results<E>>>,
    /// The tasks whose calls have no result yet.
    waiting: Vec<(usize, Waker)>,
}

impl<T, E: Clone + Send + Sync + 'static> Reporter<T, E> {
    fn report(&mut self, part: Option<Part<E>>) {
        let Some(part) = part else {
            self.completion.is_over.store(true, Ordering::Release);
            return self.wake(0..usize::MAX);
        };
        let has_futures = Arc::strong_count(&self.completion) > 1;
        if has_futures {
            let results = Results::new(part);
            let positions = results.positions.clone();
            self.append(results);
            self.wake(positions);
        }
    }

    /// Only this side sets the cells of the list, so each of them is still empty.
    fn append(&mut self, results: Results<E>) {
        let Some(first) = self.completion.first.get() else {
            return drop(self.completion.first.set(results));
        };
        let results = Arc::new(results);
        drop(self.last.as_deref().unwrap_or(first).next.set(results.clone()));
        self.last = Some(results);
    }

    fn wake(&mut self, positions: Range<usize>) {
        // Either this thread sees a new waker, or that waker's task sees what has just been reported.
        fence(Ordering::SeqCst);
        if let Some(wakers) = self.completion.wakers.get() {
            self.waiting.extend(std::iter::from_fn(|| wakers.pop()));
        }
        let answered = self.waiting.extract_if(.., |(at, _)| positions.contains(at));
        answered.for_each(|(_, waker)| waker.wake());
    }
}

/// One call of a round.
pub(crate) struct Ticket<T, E> {
    completion: Arc<Completion<T, E>>,
    at: usize,
    /// The waker that was registered last, so that polling again adds none.
    waker: Option<Waker>,
}

impl<T, E> Ticket<T, E> {
    #[inline]
    pub(crate) fn new(completion: Arc<Completion<T, E>>, at: usize) -> Self {
        Self { completion, at, waker: None }
    }

    /// Returns the outcome that covers this call, and the call's offset in it.
    #[inline]
    fn find(&self) -> Option<(&Outcome<E>, usize)> {
        let mut results = self.completion.first.get()?;
        while !results.positions.contains(&self.at) {
            results = results.next.get()?;
        }
        Some((&results.outcome, self.at - results.positions.start))
    }

    /// Returns the reply, if the call has succeeded.
    #[inline]
    pub(crate) fn reply(&self) -> Option<&[u8]> {
        let (Outcome::Replies(applied, spans), offset) = self.find()? else { return None };
        Some(&payloads::buffer(&applied.replies)[spans[offset].clone()])
    }

    /// Returns the index of the call's entry, if the call has succeeded and the index is known.
    pub(crate) fn index(&self) -> Option<LogIndex> {
        let (Outcome::Replies(applied, _), offset) = self.find()? else { return None };
        let first = Some(applied.first_index.0).filter(|first| *first > 0)?;
        Some(LogIndex(first.wrapping_add(offset as u64)))
    }

    #[inline]
    pub(crate) fn poll(&mut self, cx: &Context<'_>) -> Poll<Result<T, E>> {
        let (mut found, mut is_over) = (self.find(), false);
        if found.is_none() {
            self.register(cx.waker());
            // The last results come before this flag, so it must be read first.
            is_over = self.completion.is_over.load(Ordering::Acquire);
            found = self.find();
        }
        let Completion { succeed, shard, gone, origin, .. } = &*self.completion;
        match found {
            Some((Outcome::Replies(applied, spans), offset)) => {
                succeed(applied, offset, spans[offset].clone())
            }
            Some((Outcome::Failed(error), _)) => Poll::Ready(Err(error())),
            None if is_over || origin.is_inherited() => Poll::Ready(Err(gone(*shard))),
            None => Poll::Pending,
        }
    }

    #[inline(never)]
    fn register(&mut self, waker: &Waker) {
        let is_known = self.waker.as_ref().is_some_and(|known| known.will_wake(waker));
        if !is_known && !self.completion.origin.is_inherited() {
            let wakers = self.completion.wakers.get_or_init(Box::default);
            wakers.push((self.at, self.waker.insert(waker.clone()).clone()));
            fence(Ordering::SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::task::Wake;

    use coracle_base::Term;

    use super::*;

    #[derive(Default)]
    struct Wakeups(AtomicUsize);

    impl Wake for Wakeups {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn each_call_is_woken_by_its_own_part_or_by_the_end_of_the_responder() {
        let (completion, mut responder) = Completion::new(ShardId(0), |it| it.reply, |_| "gone");
        let wakeups = Arc::new(Wakeups::default());
        let (waker, woken) = (Waker::from(wakeups.clone()), || wakeups.0.load(Ordering::Relaxed));
        let mut calls = [0, 1, 2, 3, 4].map(|at| Ticket::new(completion.clone(), at));
        let mut poll = || calls.each_mut().map(|call| call.poll(&Context::from_waker(&waker)));
        assert!(poll().iter().all(Poll::is_pending));

        responder.fail(3, 1, "refused");
        let replies = ["a", "b"].into_iter().collect();
        responder.succeed(0, CommittedBatch::new(Term(1), LogIndex(1), 2, replies));
        responder.fail(2, 1, "lost");
        assert!(woken() == 4 && poll()[4].is_pending());

        drop(responder);
        let results = [Ok("a".into()), Ok("b".into()), Err("lost"), Err("refused"), Err("gone")];
        assert_eq!((woken(), poll()), (5, results.map(Poll::Ready)));
    }
}
