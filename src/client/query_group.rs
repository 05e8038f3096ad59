//! [`QueryGroups`]: sends the queries that wait for one shard as one request.
//!
//! A durable state machine then answers many in one job, and a connection's small window of queries
//! is enough to keep it busy. The machine must understand the joined request, as the store does.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_engine::core::Consistency;

use super::env::ClientEnv;
use super::group::are_close;
use super::router::Route;
use super::{ClientError, Permit, Reply};
use crate::limits::{CLIENT_GROUP_BYTES_MAX, CLIENT_GROUP_CALLS_MAX, CLIENT_QUERY_GROUPS_MAX};

/// Allows a query to share its request with others.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueryGrouping {
    /// Makes one request of several.
    pub join: fn(&[Bytes]) -> Bytes,
    /// Returns the replies to the first of these requests. If there are none, all get the whole.
    pub split: fn(&Bytes) -> Vec<Bytes>,
}

/// A call that waits for its request to be sent.
pub(super) struct Query {
    pub(super) grouping: QueryGrouping,
    pub(super) request: Bytes,
    pub(super) consistency: Consistency,
    pub(super) deadline: Instant,
    pub(super) answer: Reply<Bytes>,
    pub(super) _permit: Permit,
}

/// Identifies queries that may wait for each other: the staleness that they allow, and their timeout.
/// A stale read must not wait for a leader, nor a query for one with a later deadline.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Class(Option<Option<Duration>>, Duration);

impl Class {
    pub(super) fn new(consistency: Consistency, timeout: Duration) -> Self {
        let staleness = match consistency {
            Consistency::Linearizable => None,
            Consistency::Bounded { staleness } => Some(Some(staleness)),
            Consistency::Stale => Some(None),
        };
        Self(staleness, timeout)
    }
}

/// The queries of one shard. A class is present while it has workers.
#[derive(Default)]
pub(super) struct QueryGroups(RefCell<BTreeMap<Class, Queue>>);

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Query>,
    workers: usize,
}

impl QueryGroups {
    /// Queues a query. Returns true if the caller must start another task that calls
    /// [`work`](Self::work).
    pub(super) fn push(&self, class: Class, query: Query) -> bool {
        let mut queues = self.0.borrow_mut();
        let queue = queues.entry(class).or_default();
        queue.waiting.push_back(query);
        let needs_worker = queue.workers < CLIENT_QUERY_GROUPS_MAX;
        queue.workers += usize::from(needs_worker);
        needs_worker
    }

    /// Sends one group after another, until no query of `class` waits.
    pub(super) async fn work(&self, class: Class, route: &Route<impl ClientEnv>) {
        let mut group = Vec::new();
        while let Some(next) = self.next_group(class, group) {
            let Query { grouping, consistency, deadline, .. } = next[0];
            let request = match &next[..] {
                [only] => only.request.clone(),
                all => (grouping.join)(&Vec::from_iter(all.iter().map(|it| it.request.clone()))),
            };
            group = answer(next, &route.query(request, consistency, deadline).await);
        }
    }

    /// Puts a worker's `unanswered` queries back, and gives it the oldest ones that can be sent
    /// together. If there are none, the worker must end.
    fn next_group(&self, class: Class, unanswered: Vec<Query>) -> Option<Vec<Query>> {
        let mut queues = self.0.borrow_mut();
        let Queue { waiting, workers } = queues.get_mut(&class)?;
        unanswered.into_iter().rev().for_each(|query| waiting.push_front(query));
        let Some(first) = waiting.front() else {
            *workers -= 1;
            if *workers == 0 {
                queues.remove(&class);
            }
            return None;
        };
        let mut bytes = first.request.len();
        let fits = |next: &&Query| {
            bytes += next.request.len();
            bytes <= CLIENT_GROUP_BYTES_MAX && are_close(first.deadline, next.deadline)
        };
        let others = waiting.iter().take(CLIENT_GROUP_CALLS_MAX).skip(1).take_while(fits).count();
        Some(waiting.drain(..=others).collect())
    }
}

/// Answers the queries that `result` covers, and returns the others.
fn answer(group: Vec<Query>, result: &Result<Bytes, ClientError>) -> Vec<Query> {
    let replies = match (result, &group[..]) {
        (Ok(reply), [first, _, ..]) => (first.grouping.split)(reply),
        _ => Vec::new(),
    };
    // Ignore send errors: the caller may have dropped the receiver.
    let mut group = group.into_iter();
    if replies.is_empty() {
        group.by_ref().for_each(|query| drop(query.answer.send(result.clone())));
    }
    for (reply, query) in replies.into_iter().zip(&mut group) {
        drop(query.answer.send(Ok(reply)));
    }
    group.collect()
}
