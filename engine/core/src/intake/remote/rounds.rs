//! Runs a remote client's [rounds](crate::call::round) of queries.

use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, NodeId, Payloads, ShardId, Term};
use coracle_shard::host::{HostedMachine, take_reply};
use coracle_shard::machine::replies::RunReplies;
use coracle_shard::machine::run::Pace;
use futures_channel::oneshot;
use futures_util::StreamExt;
use futures_util::stream::{self, LocalBoxStream};

use super::responses::of_query;
use crate::call::batch::CommittedBatch;
use crate::error::QueryError;
use crate::intake::command::Consistency;
use crate::intake::command_queue::{Request, Sequel};
use crate::intake::handle::CoreHandle;
use crate::limits::{QUERY_STEP_BYTES, QUERY_STEP_TIME, REMOTE_QUERIES_MAX};
use crate::transport::wire::client::Response;

/// Responses with their ids.
pub(super) type Responses = LocalBoxStream<'static, (u64, Response)>;

/// The core's clock. A connection and each of its rounds of queries have one reference.
pub(super) type Clock = Rc<dyn Fn() -> Duration>;

/// The rest of a round of queries.
///
/// Any query may be slow or have a large reply, so a round runs in *steps*. Each submits the round's
/// share of [`REMOTE_QUERIES_MAX`]. When the last of those succeeds, the state is also fresh enough
/// for the rest, which arrived together with it. They follow at once, within a budget.
pub(super) struct Queries {
    pub(super) core: CoreHandle,
    pub(super) clock: Clock,
    /// The id of the first query that has no response.
    pub(super) id: u64,
    pub(super) shard: ShardId,
    pub(super) rest: Payloads,
    pub(super) consistency: Consistency,
}

impl Queries {
    /// Runs steps as long as the sender of `wanted` exists.
    pub(super) fn run(self, wanted: oneshot::Receiver<()>) -> Responses {
        let steps = stream::unfold((self, wanted), async |(mut queries, mut wanted)| {
            wanted.try_recv().ok()?;
            Some((stream::iter(queries.step().await?), (queries, wanted)))
        });
        steps.flatten().boxed_local()
    }

    /// Returns `None` if no query is left.
    async fn step(&mut self) -> Option<Vec<(u64, Response)>> {
        let Self { id, shard, consistency, .. } = *self;
        let rounds = Rc::strong_count(&self.clock).max(2) - 1;
        let (share, time) = (REMOTE_QUERIES_MAX.div_ceil(rounds), QUERY_STEP_TIME / rounds as u32);
        let mut queries = Vec::from_iter(self.rest.split_to(share).iter_shared());
        let payload = queries.pop()?;
        let ask = |query| self.core.query_here(shard, query, consistency);
        let calls = Vec::from_iter(queries.into_iter().map(ask));

        let (node, (sender, receiver)) = (self.core.view().node, oneshot::channel());
        let mut later = Answers::new(node, id.wrapping_add(calls.len() as u64 + 1));
        let (rest, clock) = (self.rest.clone(), Rc::downgrade(&self.clock));
        let (meter, began) = (self.core.commands().calls.clone(), (self.clock)());
        let then = Sequel(Box::new(move |outcome, machine| {
            let count = match (&outcome, machine, clock.upgrade()) {
                (Ok(_), Some(machine), Some(clock)) if !sender.is_canceled() => {
                    let count = later.evaluate(&machine, &rest, Pace::new(&*clock, time));
                    let now = clock();
                    machine.load().add(count as u64, Duration::ZERO, now);
                    meter.count_queries(shard, count as u64, began, now);
                    count
                }
                _ => 0,
            };
            drop(sender.send((outcome, count, later.finish())));
        }));
        let submitted = self.core.commands().submit(Request::LeadingQuery {
            shard,
            payload,
            consistency,
            then,
        });

        let mut answers = Answers::new(node, id);
        for call in calls {
            answers.push(call.await);
        }
        let gone = submitted.map_or_else(QueryError::from, |()| QueryError::ShuttingDown);
        let (outcome, count, later) = receiver.await.unwrap_or((Err(gone), 0, Vec::new()));
        answers.push(outcome);
        self.id = answers.id.wrapping_add(count as u64);
        drop(self.rest.split_to(count));
        Some(answers.finish().into_iter().chain(later).collect())
    }
}

/// The responses to consecutive queries. Small replies share one.
struct Answers {
    node: NodeId,
    /// The id of the next query.
    id: u64,
    small: RunReplies,
    responses: Vec<(u64, Response)>,
}

impl Answers {
    fn new(node: NodeId, id: u64) -> Self {
        Self { node, id, small: RunReplies::default(), responses: Vec::new() }
    }

    /// Answers `queries` until the budget is spent or one fails, and returns how many succeeded.
    fn evaluate(
        &mut self,
        machine: &HostedMachine,
        queries: &Payloads,
        mut pace: Pace<'_>,
    ) -> usize {
        let (mut reply, mut bytes) = (BytesMut::new(), 0);
        self.small.reserve(queries.len());
        for (count, query) in queries.iter_shared().enumerate() {
            if bytes >= QUERY_STEP_BYTES
                || !pace.admit()
                || machine.query(&query, &mut reply).is_err()
            {
                return count;
            }
            bytes += reply.len();
            if !self.push_small(&reply) {
                self.push(Ok(take_reply(&mut reply)));
            }
            reply.clear();
        }
        queries.len()
    }

    fn push(&mut self, outcome: Result<Bytes, QueryError>) {
        if !outcome.as_ref().is_ok_and(|reply| self.push_small(reply)) {
            self.flush();
            self.responses.push((self.id, of_query(outcome, self.node)));
            self.id = self.id.wrapping_add(1);
        }
    }

    #[inline]
    fn push_small(&mut self, reply: &[u8]) -> bool {
        let fits = self.small.has_room_for(reply);
        if fits {
            self.small.push(None, reply);
            self.id = self.id.wrapping_add(1);
        }
        fits
    }

    fn flush(&mut self) {
        if let Some(replies) = self.small.take() {
            let all = CommittedBatch::new(Term(0), LogIndex(0), replies.len(), replies);
            self.responses
                .push((self.id.wrapping_sub(all.count as u64), Response::BatchCommitted(all)));
        }
    }

    fn finish(mut self) -> Vec<(u64, Response)> {
        self.flush();
        self.responses
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use coracle_shard::{Apply, StateMachine};

    use super::*;

    /// Replies with a kibibyte for each byte of a query.
    struct Inflater;

    impl StateMachine for Inflater {
        fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}

        fn query(&self, request: &Bytes, reply: &mut BytesMut) {
            reply.resize(request.len() << 10, 0);
        }
    }

    #[test]
    fn a_step_ends_when_its_replies_are_large_or_its_queries_slow() {
        let (machine, now) = (HostedMachine::new(Box::new(Inflater)), Cell::new(Duration::ZERO));
        let evaluated = |kib: usize, tick: Duration| {
            let queries = std::iter::repeat_n(vec![0; kib], 1000).collect();
            Answers::new(NodeId(1), 1).evaluate(
                &machine,
                &queries,
                Pace::new(&|| now.replace(now.get() + tick), QUERY_STEP_TIME),
            )
        };
        assert_eq!(evaluated(0, Duration::ZERO), 1000);
        assert_eq!(evaluated(QUERY_STEP_BYTES >> 12, Duration::ZERO), 4);
        assert_eq!(evaluated(0, 2 * QUERY_STEP_TIME), 1);
    }
}
