//! Sends queries, batches and proposals without a session. Proposals are sent in order, but
//! each round fails or is retried by itself.

use std::future::poll_fn;
use std::task::Poll;

use coracle_engine::SealedBatch;
use coracle_engine::call::gate::Gate;
use coracle_engine::core::Consistency;
use coracle_engine::transport::wire::client::{Operation, Request};
use coracle_shard::limits::SESSION_CALLS_MAX;
use futures_channel::{mpsc, oneshot};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::backlog::Backlog;
use super::env::{ClientEnv, before};
use super::piece::{Load, Piece, replies_to};
use super::round::{Method, Round};
use super::route::{MISMATCH, Route};
use super::{ClientError, batch};
use crate::limits::{CLIENT_HOLD_FACTOR, CLIENT_ORDERED_BYTES_MAX, CLIENT_REQUESTS_PER_SHARD_MAX};

/// Runs until the sender of `rounds` is dropped and all calls are finished.
pub(super) async fn run(route: &Route<impl ClientEnv>, rounds: mpsc::UnboundedReceiver<Round>) {
    let mut backlog = Backlog::new(route, rounds);
    let (mut running, mut load) = (FuturesUnordered::new(), Load::default());
    let mut last_turn = None;
    while backlog.wait().await {
        poll_fn(|cx| {
            loop {
                backlog.poll(cx, None);
                while running.len() < CLIENT_REQUESTS_PER_SHARD_MAX
                    && load.calls < SESSION_CALLS_MAX as usize
                    && load.bytes < CLIENT_ORDERED_BYTES_MAX
                    && backlog.poll_front(cx, load.calls / CLIENT_HOLD_FACTOR, false).is_some()
                    && let Some(piece) = backlog.pieces.pop_front()
                {
                    load.add(Load::of(&piece));
                    let is_query = matches!(piece.method, Method::Query(_));
                    let turn = (!is_query).then(|| Turn::after(&mut last_turn));
                    running.push(deliver(route, piece, turn));
                }
                match std::task::ready!(running.poll_next_unpin(cx)) {
                    Some(finished) => load.subtract(finished),
                    None => return Poll::Ready(()),
                }
            }
        })
        .await;
    }
}

/// A place in the line of proposals. The next one is not sent until this is dropped, so that it cannot overtake
/// one that waits for the gate, or for room on the connection.
struct Turn {
    earlier: Option<oneshot::Receiver<()>>,
    _ends: oneshot::Sender<()>,
}

impl Turn {
    /// Returns the turn after the `last` one, which it replaces.
    fn after(last: &mut Option<oneshot::Receiver<()>>) -> Self {
        let (ends, ended) = oneshot::channel();
        Self { earlier: last.replace(ended), _ends: ends }
    }
}

/// Sends a round, and retries the calls that are known to have had no effect.
async fn deliver(route: &Route<impl ClientEnv>, round: Piece, mut turn: Option<Turn>) -> Load {
    let (load, deadline) = (Load::of(&round), round.deadline.expect("only producers have none"));
    let (target, operation) = match round.method {
        Method::Query(consistency) => route.query_operation(consistency),
        _ => (&route.leader, Operation::Propose),
    };
    let is_proposal = !matches!(round.method, Method::Query(_));
    let is_batch = matches!(round.method, Method::Batch(_));
    if let Some(earlier) = turn.as_mut().and_then(|turn| turn.earlier.take()) {
        before(route.env(), deadline, earlier).await;
    }
    // The round is closed, so none of its queries has begun after a write that fails later.
    if round.method == Method::Query(Consistency::Linearizable)
        && let Err(error) = route.settle_writes(deadline).await
    {
        round.fail(error);
        return load;
    }
    let (mut pieces, mut backoff) = (vec![round], route.backoff());
    while !pieces.is_empty() {
        let node = target.node.get();
        let mut outcomes = Vec::new();
        match route.entrance(target, node, is_proposal, deadline).await {
            None => pieces.drain(..).for_each(|piece| piece.fail(route.unavailable())),
            Some(Err(refusal)) => outcomes.extend(pieces.drain(..).map(|it| (it, refusal.clone()))),
            Some(Ok((connection, pass))) => {
                let start = |it: Piece| match it.method {
                    Method::Batch(replies) => {
                        let batch = SealedBatch::from_sealed(it.payloads.clone(), replies);
                        let request = Request::Batch(route.shard(), batch);
                        (connection.requests.start_through(pass, &request), it)
                    }
                    _ => (
                        connection.requests.start_round(
                            pass,
                            route.shard(),
                            operation,
                            &it.payloads,
                        ),
                        it,
                    ),
                };
                let calls = Vec::from_iter(pieces.drain(..).map(start));
                // A node that does not lead sends these back, and later ones must not get to the leader first.
                let reaches_leader = pass.is_none_or(|pass| pass.gate != Gate::CLOSED);
                if reaches_leader && !calls.iter().any(|(call, _)| call.is_refused()) {
                    drop(turn.take());
                }
                for (mut call, mut piece) in calls {
                    connection.wait(&mut call, deadline).await;
                    for (count, response) in call.finish() {
                        route.passes.note_response(pass, &response);
                        let count = if is_batch { usize::MAX } else { count };
                        outcomes.push((piece.split_to(count), response));
                    }
                }
            }
        }
        let mut was_refused = false;
        for (piece, response) in outcomes {
            match route.review(target, node, response, is_proposal) {
                Ok(Some(response)) if is_batch => batch::settle(piece, response),
                Ok(Some(response)) => match replies_to(&piece, response) {
                    Some(replies) => pieces.extend(piece.succeed(replies)),
                    None if is_proposal => piece.fail(ClientError::OutcomeUnknown(MISMATCH.into())),
                    None => piece.fail(ClientError::Unavailable(MISMATCH.into())),
                },
                Ok(None) => {
                    was_refused = true;
                    pieces.push(piece);
                }
                Err(error) => piece.fail(error),
            }
        }
        if was_refused {
            backoff.pause(route.env(), deadline).await;
        }
    }
    load
}
