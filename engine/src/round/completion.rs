//! [`Completion`]: passes the results of a round to the futures of its calls.

use std::ops::Range;
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};

use crossbeam_queue::SegQueue;

use super::{Part, Responder};
use crate::client::command::Committed;
use crate::origin::Origin;
use crate::{LogIndex, ShardId};

/// Returns the result at a position. As a closure, it is `Sync` whatever `T` and `E` are.
type Lookup<T, E> = Box<dyn Fn(usize) -> Option<Result<T, E>> + Send + Sync>;

/// The state that the futures of a round share.
pub struct Completion<T, E> {
    results: OnceLock<Lookup<T, E>>,
    wakers: SegQueue<Waker>,
    shard: ShardId,
    gone: fn(ShardId) -> E,
    origin: Origin,
}

impl<T: 'static, E: Clone + Send + Sync + 'static> Completion<T, E> {
    /// Creates a completion and its responder. `convert` runs on the caller's thread. A call that
    /// gets no result fails with `gone`.
    pub fn new(
        shard: ShardId,
        convert: impl Fn(Committed) -> T + Send + Sync + 'static,
        gone: fn(ShardId) -> E,
    ) -> (Arc<Self>, Responder<E>) {
        let (results, wakers) = Default::default();
        let completion = Arc::new(Self { results, wakers, shard, gone, origin: Origin::current() });
        let shared = completion.clone();
        let responder = Responder::new(move |parts| {
            let results = Results::new(parts);
            let _ = shared.results.set(Box::new(move |at| Some(results.get(at)?.map(&convert))));
            // Either this thread sees a new waker, or that waker's task sees the results.
            fence(Ordering::SeqCst);
            while let Some(waker) = shared.wakers.pop() {
                waker.wake();
            }
        });
        (completion, responder)
    }
}

/// The parts of a round, indexed by position.
struct Results<E> {
    parts: Vec<Part<E>>,
    /// Where each call's reply is in the buffer of its part.
    spans: Vec<Range<usize>>,
}

impl<E: Clone> Results<E> {
    fn new(parts: Vec<Part<E>>) -> Self {
        let mut spans = Vec::with_capacity(parts.last().map_or(0, |last| last.at + last.count));
        for Part { at, result, .. } in &parts {
            let Ok(applied) = result else { continue };
            spans.resize(*at, 0..0);
            let base = applied.replies.buffer().as_ptr().addr();
            let ranges = applied.replies.iter().map(<[u8]>::as_ptr_range);
            spans.extend(ranges.map(|it| it.start.addr() - base..it.end.addr() - base));
        }
        Self { parts, spans }
    }

    #[inline]
    fn get(&self, at: usize) -> Option<Result<Committed, E>> {
        let part = self.parts.get(self.parts.partition_point(|it| it.at + it.count <= at))?;
        let offset = at.checked_sub(part.at)?;
        Some(match &part.result {
            Ok(applied) => Ok(Committed {
                term: applied.term,
                index: LogIndex(applied.first_index.0.wrapping_add(offset as u64)),
                reply: applied.replies.buffer().slice(self.spans.get(at)?.clone()),
            }),
            Err(error) => Err(error.clone()),
        })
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

    #[inline]
    pub(crate) fn result(&self) -> Option<Result<T, E>> {
        let Completion { results, shard, gone, origin, .. } = &*self.completion;
        match results.get() {
            Some(lookup) => lookup(self.at).or_else(|| Some(Err(gone(*shard)))),
            None => origin.is_inherited().then(|| Err(gone(*shard))),
        }
    }

    #[inline]
    pub(crate) fn poll(&mut self, cx: &Context<'_>) -> Poll<Result<T, E>> {
        match self.result() {
            Some(result) => Poll::Ready(result),
            None => self.register(cx.waker()),
        }
    }

    fn register(&mut self, waker: &Waker) -> Poll<Result<T, E>> {
        if !self.waker.as_ref().is_some_and(|known| known.will_wake(waker)) {
            self.completion.wakers.push(self.waker.insert(waker.clone()).clone());
            fence(Ordering::SeqCst);
        }
        self.result().map_or(Poll::Pending, Poll::Ready)
    }
}
