//! [`WakeGate`]: limits how many created shards the requests of clients wake at once.
//!
//! A shard that wakes exchanges heartbeats for several intervals, which costs far more than its
//! request. A burst of requests to many idle shards would delay those heartbeats, and cause
//! elections.
//!
//! A shard is *waking* from the request that wakes its leader until it has made progress. While
//! [`WAKING_SHARDS_MAX`] are waking, requests to other idle shards wait here. The rate of wakeups
//! therefore falls when this core or its followers slow down. Requests to active shards pass, and
//! the proposals and queries that may wake a shard keep their order.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coracle_base::{LogIndex, ShardId};
use coracle_wal::sometimes;

use crate::intake::command::Refused;
use crate::intake::command_queue::Request;
use crate::limits::{EVENTS_PER_TURN_MAX, Limits, WAKING_SHARDS_MAX};

/// A shard that a request wakes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Waking {
    /// Its commit index before the request.
    pub(crate) commit: LogIndex,
    /// When it stops counting, so that shards without a quorum do not keep their places.
    pub(crate) until: Duration,
}

/// The waking shards, and the requests that wait for them.
#[derive(Debug)]
pub(crate) struct WakeGate {
    limits: Limits,
    waking: BTreeMap<ShardId, Waking>,
    held: BTreeMap<ShardId, Vec<Request>>,
    /// The keys of `held`, oldest first.
    order: VecDeque<ShardId>,
    /// The number of held requests, and the size of their payloads.
    requests: usize,
    bytes: usize,
}

impl WakeGate {
    pub(crate) fn new(limits: Limits) -> Self {
        let (waking, held, order, requests, bytes) = Default::default();
        Self { limits, waking, held, order, requests, bytes }
    }

    fn has_room(&self) -> bool {
        // Scale with a limit that the simulator lowers.
        let max = WAKING_SHARDS_MAX * self.limits.events_per_turn_max / EVENTS_PER_TURN_MAX;
        self.waking.len() < max.max(1)
    }

    /// Returns `request` if it may go to its replica now, and otherwise holds or refuses it.
    /// `wakes` is `None` unless the replica is a quiescent leader.
    pub(crate) fn pass(
        &mut self,
        shard: ShardId,
        wakes: Option<Waking>,
        request: Request,
    ) -> Option<Request> {
        let is_free = wakes.is_none() || self.waking.contains_key(&shard);
        let may_pass = is_free || (self.has_room() && self.order.is_empty());
        if may_pass && !self.held.contains_key(&shard) {
            self.waking.extend(wakes.map(|waking| (shard, waking)));
            return Some(request);
        }
        self.hold(shard, request);
        None
    }

    fn hold(&mut self, shard: ShardId, request: Request) {
        let bytes = self.bytes + request.payload_bytes();
        if self.requests >= self.limits.requests_per_core_max
            || (bytes > self.limits.request_bytes_per_core_max && self.requests > 0)
        {
            let what = "too many requests are waiting for idle shards to wake";
            return request.refuse(Refused::Overloaded(what));
        }
        sometimes!(wakeup_request_held);
        (self.requests, self.bytes) = (self.requests + 1, bytes);
        let held = self.held.entry(shard).or_insert_with(|| {
            self.order.push_back(shard);
            Vec::with_capacity(1)
        });
        held.push(request);
    }

    /// Makes room for held requests. `awaited` returns the commit index of a shard that has
    /// unanswered requests.
    pub(crate) fn settle(&mut self, now: Duration, awaited: impl Fn(ShardId) -> Option<LogIndex>) {
        if !self.order.is_empty() {
            self.waking.retain(|shard, it| now < it.until && awaited(*shard) == Some(it.commit));
        }
    }

    /// Returns the shard whose requests may be [released](Self::release) now.
    pub(crate) fn next(&self) -> Option<ShardId> {
        self.order.front().copied().filter(|_| self.has_room())
    }

    /// Returns the requests of the [next](Self::next) shard, in order.
    pub(crate) fn release(&mut self, wakes: Option<Waking>) -> Vec<Request> {
        let Some(shard) = self.order.pop_front() else { return Vec::new() };
        if self.order.is_empty() {
            self.order.shrink_to_fit();
        }
        self.waking.extend(wakes.map(|waking| (shard, waking)));
        let requests = self.held.remove(&shard).unwrap_or_default();
        self.requests -= requests.len();
        self.bytes -= requests.iter().map(Request::payload_bytes).sum::<usize>();
        requests
    }

    /// Refuses the held requests of a core that has stopped.
    pub(crate) fn refuse_all(self) {
        self.held.into_values().flatten().for_each(|request| request.refuse(Refused::Stopping));
    }
}

#[cfg(test)]
mod tests {
    use futures_channel::oneshot::{self, Receiver};

    use super::*;
    use crate::error::ProposeError;
    use crate::intake::command::{Command, Committed};

    const SECOND: Duration = Duration::from_secs(1);
    const IDLE: Option<Waking> = Some(Waking { commit: LogIndex(7), until: SECOND });

    /// Returns a gate that holds at most three requests, and whose only place shard 1 has taken.
    fn full_gate() -> WakeGate {
        let mut gate = WakeGate::new(Limits {
            events_per_turn_max: 1,
            requests_per_core_max: 3,
            ..Limits::default()
        });
        assert!(propose(&mut gate, 1, IDLE, 0).is_none());
        gate
    }

    /// Returns the receiver of the answer, unless the proposal has passed.
    fn propose(
        gate: &mut WakeGate,
        shard: u32,
        wakes: Option<Waking>,
        bytes: usize,
    ) -> Option<Receiver<Result<Committed, ProposeError>>> {
        let ((answer, result), shard) = (oneshot::channel(), ShardId(shard));
        let payload = vec![0; bytes].into();
        let request = Request::Command(Command::Propose { shard, payload, answer });
        gate.pass(shard, wakes, request).is_none().then_some(result)
    }

    #[test]
    fn requests_to_active_shards_pass_but_never_overtake_those_to_the_same_shard() {
        let mut gate = full_gate();
        assert!(propose(&mut gate, 2, IDLE, 10).is_some());
        assert!(propose(&mut gate, 1, IDLE, 0).is_none());
        assert!(propose(&mut gate, 3, None, 0).is_none());
        // A peer has woken shard 2 meanwhile.
        assert!(propose(&mut gate, 2, None, 20).is_some());
        gate.settle(Duration::ZERO, |_| None);
        assert!(propose(&mut gate, 4, IDLE, 0).is_some(), "shard 2 was first");
        assert!(gate.release(None).iter().map(Request::payload_bytes).eq([10, 20]));
        assert_eq!((gate.next(), gate.requests, gate.bytes), (Some(ShardId(4)), 1, 0));
    }

    #[test]
    fn a_shard_makes_room_when_it_answers_commits_or_takes_too_long() {
        for (now, awaited) in [(SECOND / 2, None), (SECOND / 2, Some(8)), (SECOND, Some(7))] {
            let mut gate = full_gate();
            propose(&mut gate, 2, IDLE, 0);
            gate.settle(SECOND / 2, |_| Some(LogIndex(7)));
            assert_eq!(gate.next(), None);
            gate.settle(now, |_| awaited.map(LogIndex));
            assert_eq!(gate.next(), Some(ShardId(2)));
        }
    }

    #[test]
    fn requests_past_the_limit_or_at_a_stop_are_refused() {
        let mut gate = full_gate();
        let results: Vec<_> = (2..6).flat_map(|shard| propose(&mut gate, shard, IDLE, 0)).collect();
        gate.refuse_all();
        let errors = results.into_iter().filter_map(|mut it| it.try_recv().ok()??.err());
        let errors = Vec::from_iter(errors);
        assert!(matches!(
            errors[..],
            [_, _, ProposeError::ShuttingDown, ProposeError::Overloaded(_)]
        ));
    }
}
