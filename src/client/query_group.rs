//! [`QueryGroups`]: sends the queries that wait for one shard as one request.
//!
//! A durable state machine then answers many in one job, and a connection's small window of queries
//! is enough to keep it busy. The machine must understand the joined request, as the store does.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use coracle_engine::core::Consistency;

use super::env::ClientEnv;
use super::router::Route;
use super::{ClientError, Permit, Reply};
use crate::limits::{
    CLIENT_GROUP_BYTES_MAX, CLIENT_GROUP_CALLS_MAX, CLIENT_GROUP_DEADLINE_SPREAD,
    CLIENT_QUERY_GROUPS_MAX,
};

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

/// The queries of one shard with one kind of consistency.
#[derive(Default)]
pub(super) struct QueryGroups {
    queue: RefCell<VecDeque<Query>>,
    workers: Cell<usize>,
}

impl QueryGroups {
    /// Queues a query. Returns true if the caller must start another task that calls
    /// [`work`](Self::work).
    pub(super) fn push(&self, query: Query) -> bool {
        self.queue.borrow_mut().push_back(query);
        let workers = self.workers.get();
        self.workers.set((workers + 1).min(CLIENT_QUERY_GROUPS_MAX));
        workers < CLIENT_QUERY_GROUPS_MAX
    }

    /// Sends one group after another, until no query waits.
    pub(super) async fn work(&self, route: &Route<impl ClientEnv>) {
        loop {
            let group = self.take();
            let Some(&Query { grouping, consistency, deadline, .. }) = group.first() else { break };
            let request = match &group[..] {
                [only] => only.request.clone(),
                all => (grouping.join)(&Vec::from_iter(all.iter().map(|it| it.request.clone()))),
            };
            let result = route.query(request, consistency, deadline).await;
            self.answer(group, &result);
        }
        self.workers.set(self.workers.get() - 1);
    }

    /// Removes the oldest query, and the following ones that can be sent with it.
    fn take(&self) -> Vec<Query> {
        let mut queue = self.queue.borrow_mut();
        let Some(first) = queue.front() else { return Vec::new() };
        let mut bytes = first.request.len();
        let fits = |next: &&Query| {
            let spread = next.deadline.checked_duration_since(first.deadline);
            bytes += next.request.len();
            bytes <= CLIENT_GROUP_BYTES_MAX
                && next.consistency == first.consistency
                && spread.is_some_and(|spread| spread <= CLIENT_GROUP_DEADLINE_SPREAD)
        };
        let others = queue.iter().take(CLIENT_GROUP_CALLS_MAX).skip(1).take_while(fits).count();
        queue.drain(..=others).collect()
    }

    /// Answers the queries that `result` covers, and puts the others back.
    fn answer(&self, group: Vec<Query>, result: &Result<Bytes, ClientError>) {
        let replies = match (result, &group[..]) {
            (Ok(reply), [first, _, ..]) => (first.grouping.split)(reply),
            _ => Vec::new(),
        };
        // Ignore send errors: the caller may have dropped the receiver.
        let mut group = group.into_iter();
        if replies.is_empty() {
            return group.for_each(|query| drop(query.answer.send(result.clone())));
        }
        for (reply, query) in replies.into_iter().zip(&mut group) {
            drop(query.answer.send(Ok(reply)));
        }
        group.rev().for_each(|query| self.queue.borrow_mut().push_front(query));
    }
}
