//! [`Round`]: calls that cross to the client's thread together.
//!
//! A round is handed over with its first call. Later calls join it through its [`Buffer`], until it is
//! full or the client's thread closes it in order to send it.

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_base::Payloads;
use coracle_engine::call::batch;
use coracle_engine::call::round::Responder;
use coracle_engine::core::Consistency;
use coracle_engine::{Batch, Replies};

use super::ClientError;
use super::room::Permit;
use crate::limits::{
    CLIENT_BUSY_HOLD, CLIENT_CALL_BYTES, CLIENT_DEADLINE_SPREAD, CLIENT_REQUEST_BYTES,
};

/// The operation of all calls in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    ProposeOnce,
    Propose,
    /// The commands of an explicit batch, which have one result.
    Batch(Replies),
    Query(Consistency),
}

impl Method {
    pub(super) const LANES: usize = 6;

    /// Returns the queue that such rounds use. A stale query must not wait behind one for a leader,
    /// nor a proposal behind batches that fill the window.
    pub(super) fn lane(self) -> usize {
        match self {
            Self::Query(Consistency::Linearizable) => 0,
            Self::Query(Consistency::Bounded { .. }) => 1,
            Self::Query(Consistency::Stale) => 2,
            Self::Propose => 3,
            Self::ProposeOnce => 4,
            Self::Batch(_) => 5,
        }
    }
}

/// Lets a round travel as one request, for a state machine that understands it, as the store does.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grouping {
    /// Makes one payload of several.
    pub join: fn(&[Bytes]) -> Bytes,
    /// Returns the replies to the first of these payloads. If there are none, all writes get the
    /// whole, and queries are repeated one by one.
    /// The reply to a group of queries must end with them, packed like [`Payloads`].
    pub split: fn(&Bytes) -> Vec<Bytes>,
    /// Whether a full disk accepts the payload. A group is accepted or refused as a whole.
    pub frees_space: bool,
}

#[derive(Debug)]
pub(super) struct Round {
    pub(super) buffer: Arc<Buffer>,
    pub(super) method: Method,
    pub(super) grouping: Option<Grouping>,
    /// `None` for a producer, whose timeout restarts with each acknowledgement.
    pub(super) times: Option<Times>,
    pub(super) responder: Responder<ClientError>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Times {
    /// When the round stops waiting for more calls.
    pub(super) due: Instant,
    /// The same on a [busy](crate::limits::CLIENT_BUSY_ROUNDS) connection.
    pub(super) due_if_busy: Instant,
    /// No call has a later deadline.
    pub(super) deadline: Instant,
}

impl Times {
    /// Returns the times of a round that opens `now`, and the deadlines of the calls that may join.
    pub(super) fn open(
        now: Instant,
        timeout: Duration,
        may_be_busy: bool,
    ) -> (Self, RangeInclusive<Instant>) {
        let spread = CLIENT_DEADLINE_SPREAD.min(timeout / 64);
        let hold = if may_be_busy { CLIENT_BUSY_HOLD.min(timeout / 64) } else { spread };
        let deadline = now + timeout + hold;
        // Another thread may have read the clock earlier and still come later.
        let deadlines = now + timeout - spread..=deadline;
        (Self { due: now + spread, due_if_busy: now + hold, deadline }, deadlines)
    }
}

/// The size at which a round is full.
#[derive(Clone, Copy, Debug)]
pub(super) struct Capacity {
    pub(super) calls: usize,
    pub(super) bytes: usize,
}

/// The payloads of a round.
#[derive(Debug)]
pub(super) struct Buffer {
    /// The byte before each payload, if they are to share a session header.
    pub(super) tag: Option<u8>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    calls: Batch,
    /// Replaces `calls` in a round that is full from the start.
    sealed: Option<Payloads>,
    /// `None` once no call can join.
    capacity: Option<Capacity>,
    permit: Option<Permit>,
    /// The client's task, and the number of calls that it waits for.
    taker: Option<(Waker, usize)>,
}

/// Returns the memory that a round counts towards the client's limit.
#[inline]
pub(super) fn cost(calls: usize, bytes: usize) -> usize {
    CLIENT_REQUEST_BYTES + calls * CLIENT_CALL_BYTES + bytes
}

impl Buffer {
    /// Creates a buffer with the `first` call, which must be within the limit for a payload.
    pub(super) fn new(
        mut calls: Batch,
        tag: Option<u8>,
        first: &[u8],
        capacity: Capacity,
        permit: Option<Permit>,
    ) -> Arc<Self> {
        batch::push_tagged(&mut calls, tag, first);
        let capacity = Some(capacity).filter(|max| max.calls > 1 && calls.bytes() < max.bytes);
        let state = State { calls, sealed: None, capacity, permit, taker: None };
        Arc::new(Self { tag, state: Mutex::new(state) })
    }

    /// Creates a buffer that no call can join.
    pub(super) fn full(payloads: Payloads, permit: Permit) -> Arc<Self> {
        let state = State { sealed: Some(payloads), permit: Some(permit), ..State::default() };
        Arc::new(Self { tag: None, state: Mutex::new(state) })
    }

    #[inline]
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a call and returns its position, unless the round is closed or has no room.
    #[inline]
    pub(super) fn join(&self, payload: &[u8]) -> Option<usize> {
        let mut state = self.lock();
        let (max, at) = (state.capacity?, state.calls.len());
        let bytes = state.calls.bytes() + size_of::<u32>() + self.tag.iter().len() + payload.len();
        if bytes > max.bytes
            || state.permit.as_mut().is_some_and(|it| !it.cover(cost(at + 1, bytes)))
        {
            return None;
        }
        batch::push_tagged(&mut state.calls, self.tag, payload);
        if at + 1 == max.calls {
            state.capacity = None;
            wake_taker(state);
        } else if state.taker.as_ref().is_some_and(|(_, enough)| at + 1 >= *enough) {
            wake_taker(state);
        }
        Some(at)
    }

    /// States that no further call will join.
    pub(super) fn seal(&self) {
        let mut state = self.lock();
        state.capacity = None;
        wake_taker(state);
    }

    /// Returns true if the round is full or has `enough` calls. Otherwise that will wake `cx`.
    pub(super) fn is_ready(&self, cx: &Context<'_>, enough: usize) -> bool {
        let mut state = self.lock();
        let is_ready = state.capacity.is_none() || state.calls.len() >= enough;
        state.taker = (!is_ready).then(|| (cx.waker().clone(), enough));
        is_ready
    }

    /// Closes the round, which must happen only once, and returns its payloads.
    pub(super) fn close(&self) -> (Payloads, Option<Permit>) {
        let State { calls, sealed, permit, .. } = std::mem::take(&mut *self.lock());
        let seal = || batch::seal(calls).expect("a round is within the limits of a batch");
        (sealed.unwrap_or_else(|| seal().commands().clone()), permit)
    }
}

fn wake_taker(mut state: MutexGuard<'_, State>) {
    if let Some((taker, _)) = state.taker.take() {
        drop(state);
        taker.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_takes_calls_for_as_long_as_it_may_wait_and_none_times_out_early() {
        let (now, ms) = (Instant::now(), Duration::from_millis);
        for (timeout, may_be_busy, hold) in
            [(6400, false, 10), (6400, true, 100), (640_000, true, 500)]
        {
            let (times, deadlines) = Times::open(now, ms(timeout), may_be_busy);
            assert_eq!((times.due, times.due_if_busy), (now + ms(10), now + ms(hold)));
            assert_eq!(deadlines, now + ms(timeout - 10)..=now + ms(timeout + hold));
            assert_eq!(times.deadline, *deadlines.end());
        }
    }
}
