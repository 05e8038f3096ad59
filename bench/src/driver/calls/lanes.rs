//! Holds the requests in flight, and finds those that have an answer.
//!
//! A replica answers in order. The requests to one replica therefore wait in a queue, a *lane*, and
//! only the oldest is polled. Each lane has one waker, so answers that arrive together cost one
//! wake-up.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use crossbeam_queue::ArrayQueue;

use crate::driver::plan::Nanos;

/// The lanes whose oldest request may have an answer.
struct Woken {
    lanes: ArrayQueue<usize>,
    driver: Waker,
}

struct LaneWaker {
    lane: usize,
    /// Whether this lane is already in the queue of woken lanes. Prevents queuing it twice.
    queued: AtomicBool,
    woken: Arc<Woken>,
}

impl Wake for LaneWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::AcqRel) {
            let full = self.woken.lanes.push(self.lane).is_err();
            debug_assert!(!full, "the queue has room for every lane once");
            self.woken.driver.wake_by_ref();
        }
    }
}

/// The requests to one replica, oldest first, each with the time of its first attempt.
struct Lane<A> {
    requests: VecDeque<(Nanos, A)>,
    /// Whether the lane is in [`Lanes::unpolled`].
    is_unpolled: bool,
    handle: Arc<LaneWaker>,
    waker: Waker,
}

/// Numbered lanes of futures `A`.
pub struct Lanes<A> {
    lanes: Vec<Lane<A>>,
    woken: Arc<Woken>,
    /// Lanes to poll, although they were not woken.
    unpolled: VecDeque<usize>,
    /// Number of requests in all lanes.
    in_flight: usize,
}

impl<A: Future + Unpin> Lanes<A> {
    /// Creates `count` empty lanes. An answer wakes `driver`.
    pub fn new(count: usize, driver: Waker) -> Self {
        let woken = Arc::new(Woken { lanes: ArrayQueue::new(count), driver });
        let new_lane = |lane: usize| {
            let woken = Arc::clone(&woken);
            let handle = Arc::new(LaneWaker { lane, queued: AtomicBool::new(false), woken });
            let waker = Waker::from(Arc::clone(&handle));
            Lane { requests: VecDeque::new(), is_unpolled: false, handle, waker }
        };
        let lanes = (0..count).map(new_lane).collect();
        Self { lanes, woken, unpolled: VecDeque::new(), in_flight: 0 }
    }

    /// Returns the number of lanes.
    pub fn count(&self) -> usize {
        self.lanes.len()
    }

    /// Returns true if no request is in flight.
    pub fn is_empty(&self) -> bool {
        self.in_flight == 0
    }

    /// Returns the number of requests in `lane`.
    pub fn requests(&self, lane: usize) -> usize {
        self.lanes[lane].requests.len()
    }

    /// Returns the earliest start among the first requests of the lanes.
    pub fn oldest(&self) -> Option<Nanos> {
        self.lanes.iter().filter_map(|lane| Some(lane.requests.front()?.0)).min()
    }

    /// Appends a request to `lane`.
    pub fn push(&mut self, lane: usize, started: Nanos, answer: A) {
        self.lanes[lane].requests.push_back((started, answer));
        self.in_flight += 1;
        if self.requests(lane) == 1 {
            self.poll_later(lane);
        }
    }

    /// Removes the oldest request of `lane` if it has an answer. Returns its start and the answer.
    pub fn pop_answered(&mut self, lane: usize) -> Option<(Nanos, A::Output)> {
        let Lane { requests, waker, .. } = &mut self.lanes[lane];
        let (started, answer) = requests.front_mut()?;
        let Poll::Ready(result) = Pin::new(answer).poll(&mut Context::from_waker(waker)) else {
            return None;
        };
        let started = *started;
        requests.pop_front();
        self.in_flight -= 1;
        Some((started, result))
    }

    /// Removes the oldest request of `lane` if it has reached `age`. Returns its start.
    pub fn pop_expired(&mut self, lane: usize, age: Nanos, now: Nanos) -> Option<Nanos> {
        let requests = &mut self.lanes[lane].requests;
        let &(started, _) = requests.front().filter(|(started, _)| now - *started >= age)?;
        requests.pop_front();
        self.in_flight -= 1;
        self.poll_later(lane);
        Some(started)
    }

    /// Marks `lane` as ready if it has requests. Its oldest request may not have the waker yet.
    pub fn poll_later(&mut self, lane: usize) {
        let Lane { requests, is_unpolled, .. } = &mut self.lanes[lane];
        if !requests.is_empty() && !std::mem::replace(is_unpolled, true) {
            self.unpolled.push_back(lane);
        }
    }

    /// Returns the numbers of lanes that are marked as ready, and that are woken.
    pub fn ready(&self) -> (usize, usize) {
        (self.unpolled.len(), self.woken.lanes.len())
    }

    /// Takes the next lane that is marked as ready.
    pub fn next_unpolled(&mut self) -> Option<usize> {
        let lane = self.unpolled.pop_front()?;
        self.lanes[lane].is_unpolled = false;
        Some(lane)
    }

    /// Takes the next lane that is woken.
    pub fn next_woken(&mut self) -> Option<usize> {
        let lane = self.woken.lanes.pop()?;
        self.lanes[lane].handle.queued.swap(false, Ordering::AcqRel);
        Some(lane)
    }
}
