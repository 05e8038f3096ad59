//! Runs the [rounds](crate::round) of a remote client.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{FutureExt, StreamExt};

use super::responses::{of_proposal, of_query};
use crate::client::command::Consistency;
use crate::client::handle::CoreHandle;
use crate::round::{PART_BYTES_MAX, Part};
use crate::transport::wire::client::{AnyResponse, Response};
use crate::{CommittedBatch, LogIndex, Payloads, ShardId, Term};

/// Responses with their ids.
pub(super) type Responses = LocalBoxStream<'static, (u64, AnyResponse)>;

/// The queries of a round run in steps, because any of them may be slow or have a large reply. A
/// step that is quick and has small replies is followed by a large one.
const SMALL_STEP: usize = 16;
const LARGE_STEP: usize = 256;
const QUICK_STEP: Duration = Duration::from_millis(5);
const SMALL_REPLY_BYTES: usize = 4 << 10;

pub(super) fn propose(core: &CoreHandle, id: u64, shard: ShardId, commands: Payloads) -> Responses {
    let (node, count) = (core.view().node, commands.len());
    let responses = core.propose_round(shard, commands).map(move |outcome| {
        let parts = outcome.unwrap_or_else(|error| vec![Part { at: 0, count, result: Err(error) }]);
        let mut responses = Vec::new();
        for Part { at, count, result } in parts {
            let ids = (at..at + count).map(|at| id.wrapping_add(at as u64));
            match result {
                // Only a single reply can be too large to send.
                Ok(CommittedBatch { term, first_index, count: 1, replies }) => {
                    let response = Response::Committed(term, first_index, replies.into_parts().1);
                    responses.extend(ids.zip([AnyResponse::Basic(response)]));
                }
                Ok(applied) => responses.extend(ids.zip([AnyResponse::Committed(applied)])),
                Err(error) => {
                    let response = AnyResponse::Basic(of_proposal(Err(error), node));
                    responses.extend(ids.zip(std::iter::repeat(response)));
                }
            }
        }
        stream::iter(responses)
    });
    responses.flatten_stream().boxed_local()
}

pub(super) fn query(
    core: CoreHandle,
    clock: Box<dyn Fn() -> Duration>,
    id: u64,
    shard: ShardId,
    rest: Payloads,
    consistency: Consistency,
) -> Responses {
    let queries = Queries { core, clock, id, shard, rest, consistency, step: SMALL_STEP };
    let steps = stream::unfold(queries, async |mut queries| match queries.rest.is_empty() {
        true => None,
        false => Some((stream::iter(queries.step().await), queries)),
    });
    steps.flatten().boxed_local()
}

struct Queries {
    core: CoreHandle,
    clock: Box<dyn Fn() -> Duration>,
    /// The id of the first query that has no response.
    id: u64,
    shard: ShardId,
    rest: Payloads,
    consistency: Consistency,
    step: usize,
}

impl Queries {
    async fn step(&mut self) -> Vec<(u64, AnyResponse)> {
        let (began, queries) = ((self.clock)(), self.rest.split_to(self.step));
        let ask = |query| self.core.query_here(self.shard, query, self.consistency);
        let calls = Vec::from_iter(queries.iter_shared().map(ask));
        let (mut responses, mut packed, mut count) = (Vec::new(), Vec::new(), 0);
        self.step = LARGE_STEP;
        for call in calls {
            match call.await {
                Ok(reply) if reply.len() <= SMALL_REPLY_BYTES => {
                    packed.extend_from_slice(&(reply.len() as u32).to_le_bytes());
                    packed.extend_from_slice(&reply);
                    count += 1;
                    if packed.len() >= PART_BYTES_MAX {
                        responses.extend(self.answer_all(&mut count, &mut packed));
                    }
                }
                outcome => {
                    responses.extend(self.answer_all(&mut count, &mut packed));
                    let response = of_query(outcome, self.core.view().node);
                    responses.push((self.take_ids(1), AnyResponse::Basic(response)));
                    self.step = SMALL_STEP;
                }
            }
        }
        responses.extend(self.answer_all(&mut count, &mut packed));
        if (self.clock)() > began + QUICK_STEP {
            self.step = SMALL_STEP;
        }
        responses
    }

    /// Takes the `packed` replies to the next `count` queries, and returns their response.
    fn answer_all(&mut self, count: &mut u32, packed: &mut Vec<u8>) -> Option<(u64, AnyResponse)> {
        let count = Some(std::mem::take(count)).filter(|count| *count > 0)?;
        let replies = Payloads::from_valid(count, Bytes::from(std::mem::take(packed)));
        let all = CommittedBatch::new(Term(0), LogIndex(0), replies.len(), replies);
        Some((self.take_ids(count), AnyResponse::Committed(all)))
    }

    fn take_ids(&mut self, count: u32) -> u64 {
        let first = self.id;
        self.id = first.wrapping_add(count.into());
        first
    }
}
