//! Runs the [rounds](crate::round) of a remote client.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, LocalBoxStream};

use super::responses::{of_proposal, of_query};
use crate::client::command::Consistency;
use crate::client::handle::CoreHandle;
use crate::limits::REMOTE_QUERIES_MAX;
use crate::round::Part;
use crate::state_machine::replies::RunReplies;
use crate::transport::wire::client::{AnyResponse, Response};
use crate::{CommittedBatch, LogIndex, Payloads, ShardId, Term};

/// Responses with their ids.
pub(super) type Responses = LocalBoxStream<'static, (u64, AnyResponse)>;

/// Maximum [`Pace::queries`].
const QUERIES_MAX: usize = 16 * REMOTE_QUERIES_MAX;
const QUICK_STEP: Duration = Duration::from_millis(5);

pub(super) fn propose(core: &CoreHandle, id: u64, shard: ShardId, commands: Payloads) -> Responses {
    let node = core.view().node;
    let responses =
        core.propose_round(shard, commands).flat_map(move |Part { at, count, result }| {
            let (response, copies) = match result {
                // Only a single reply can be too large to send.
                Ok(CommittedBatch { term, first_index, count: 1, replies }) => (
                    AnyResponse::Basic(Response::Committed(
                        term,
                        first_index,
                        replies.into_parts().1,
                    )),
                    1,
                ),
                Ok(applied) => (AnyResponse::Committed(applied), 1),
                Err(error) => (AnyResponse::Basic(of_proposal(Err(error), node)), count),
            };
            let ids = (at as u64..).map(move |at| id.wrapping_add(at));
            stream::iter(ids.zip(std::iter::repeat_n(response, copies)))
        });
    responses.boxed_local()
}

/// Limits the queries that the rounds of a connection run at once, because any of them may be slow
/// or have a large reply. Each round runs its share in one *step*.
pub(super) struct Pace {
    /// Doubles after a quick step with small replies, and starts again after any other.
    queries: Cell<usize>,
    clock: Box<dyn Fn() -> Duration>,
}

impl Pace {
    pub(super) fn new(clock: impl Fn() -> Duration + 'static) -> Rc<Self> {
        Rc::new(Self { queries: Cell::new(REMOTE_QUERIES_MAX), clock: Box::new(clock) })
    }
}

/// The rest of a round of queries.
pub(super) struct Queries {
    pub(super) core: CoreHandle,
    /// The connection and each of its rounds have one reference.
    pub(super) pace: Rc<Pace>,
    /// The id of the first query that has no response.
    pub(super) id: u64,
    pub(super) shard: ShardId,
    pub(super) rest: Payloads,
    pub(super) consistency: Consistency,
}

impl Queries {
    pub(super) fn run(self) -> Responses {
        let steps = stream::unfold(self, async |mut queries| match queries.rest.is_empty() {
            true => None,
            false => Some((stream::iter(queries.step().await), queries)),
        });
        steps.flatten().boxed_local()
    }

    async fn step(&mut self) -> Vec<(u64, AnyResponse)> {
        let (allowed, rounds) = (self.pace.queries.get(), Rc::strong_count(&self.pace) - 1);
        let share = allowed.div_ceil(rounds.max(1));
        let (began, queries) = ((self.pace.clock)(), self.rest.split_to(share));
        let ask = |query| self.core.query_here(self.shard, query, self.consistency);
        let calls = Vec::from_iter(queries.iter_shared().map(ask));
        let (mut responses, mut small, mut is_cheap) = (Vec::new(), RunReplies::default(), true);
        small.reserve(calls.len());
        for call in calls {
            let outcome = call.await;
            if !outcome.as_ref().is_ok_and(|reply| small.has_room_for(reply)) {
                responses.extend(self.answer_all(&mut small));
            }
            match outcome {
                Ok(reply) if small.has_room_for(&reply) => small.push(None, &reply),
                outcome => {
                    let response = of_query(outcome, self.core.view().node);
                    responses.push((self.take_ids(1), AnyResponse::Basic(response)));
                    is_cheap = false;
                }
            }
        }
        responses.extend(self.answer_all(&mut small));
        if !is_cheap || (self.pace.clock)() > began + QUICK_STEP {
            self.pace.queries.set(REMOTE_QUERIES_MAX);
        } else if queries.len() == share && self.pace.queries.get() == allowed {
            self.pace.queries.set(QUERIES_MAX.min(2 * allowed));
        }
        responses
    }

    fn answer_all(&mut self, replies: &mut RunReplies) -> Option<(u64, AnyResponse)> {
        let all = CommittedBatch::new(Term(0), LogIndex(0), replies.len(), replies.take()?);
        Some((self.take_ids(all.count), AnyResponse::Committed(all)))
    }

    fn take_ids(&mut self, count: usize) -> u64 {
        let first = self.id;
        self.id = first.wrapping_add(count as u64);
        first
    }
}
