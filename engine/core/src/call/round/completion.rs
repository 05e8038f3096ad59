//! [`Completion`]: passes the results of a round to the futures of its calls.
//!
//! The results form a list that only grows, so neither side takes a lock. Most rounds have one part.

use std::ops::Range;
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use coracle_base::collections::payloads;
use coracle_base::task::origin::Origin;
use coracle_base::{LogIndex, ShardId};
use crossbeam_queue::SegQueue;

use super::{Part, Responder};
use crate::call::batch::CommittedBatch;
use crate::call::committed::Committed;

/// The state that the futures of a round share.
pub struct Completion<T, E> {
    first: OnceLock<Arc<Results<E>>>,
    /// Tasks that have begun to wait, with the positions of their calls.
    wakers: SegQueue<(usize, Waker)>,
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
    Replies(CommittedBatch, Box<[Range<usize>]>),
    /// As a closure, the error is `Sync` whatever `E` is.
    Failed(Box<dyn Fn() -> E + Send + Sync>),
    Gone,
}

impl<E: Clone + Send + Sync + 'static> Results<E> {
    fn new(part: Option<Part<E>>) -> Self {
        let positions = part.as_ref().map_or(0..usize::MAX, |it| it.at..it.at + it.count);
        let outcome = match part.map(|part| part.result) {
            Some(Ok(applied)) => {
                let base = payloads::buffer(&applied.replies).as_ptr().addr();
                let ranges = applied.replies.iter().map(<[u8]>::as_ptr_range);
                let spans = ranges.map(|it| it.start.addr() - base..it.end.addr() - base).collect();
                Outcome::Replies(applied, spans)
            }
            Some(Err(error)) => Outcome::Failed(Box::new(move || error.clone())),
            None => Outcome::Gone,
        };
        Self { positions, outcome, next: OnceLock::new() }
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
        let ((first, wakers), origin) = (Default::default(), Origin::current());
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
        let completion = Arc::new(Self { first, wakers, succeed, shard, gone, origin });
        let (shared, mut waiting) = (completion.clone(), Vec::new());
        let mut last: Option<Arc<Results<E>>> = None;
        let responder = Responder::new(move |part| {
            if part.is_some() && Arc::strong_count(&shared) == 1 {
                return; // all futures were dropped
            }
            let results = Arc::new(Results::new(part));
            let _ = last.as_ref().map_or(&shared.first, |last| &last.next).set(results.clone());
            // Either this thread sees a new waker, or that waker's task sees the results.
            fence(Ordering::SeqCst);
            waiting.extend(std::iter::from_fn(|| shared.wakers.pop()));
            let answered = waiting.extract_if(.., |(at, _)| results.positions.contains(at));
            answered.for_each(|(_, waker)| waker.wake());
            last = Some(results);
        });
        (completion, responder)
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
        let mut found = self.find();
        if found.is_none() {
            self.register(cx.waker());
            found = self.find();
        }
        let Completion { succeed, shard, gone, origin, .. } = &*self.completion;
        match found {
            Some((Outcome::Replies(applied, spans), offset)) => {
                succeed(applied, offset, spans[offset].clone())
            }
            Some((Outcome::Failed(error), _)) => Poll::Ready(Err(error())),
            None if !origin.is_inherited() => Poll::Pending,
            None | Some((Outcome::Gone, _)) => Poll::Ready(Err(gone(*shard))),
        }
    }

    #[inline(never)]
    fn register(&mut self, waker: &Waker) {
        let is_known = self.waker.as_ref().is_some_and(|known| known.will_wake(waker));
        if !is_known && !self.completion.origin.is_inherited() {
            self.completion.wakers.push((self.at, self.waker.insert(waker.clone()).clone()));
            fence(Ordering::SeqCst);
        }
    }
}
