//! Sends queries, batches and proposals without a session. Proposals are sent in order, but
//! each round fails or is retried by itself.

use std::future::poll_fn;
use std::task::Poll;

use bytes::Bytes;
use coracle_engine::SealedBatch;
use coracle_engine::core::Consistency;
use coracle_engine::gate::Gate;
use coracle_engine::limits::SESSION_CALLS_MAX;
use coracle_engine::transport::wire::client::{AnyRequest, Request};
use futures_channel::mpsc;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::backlog::Backlog;
use super::env::ClientEnv;
use super::piece::{Load, Piece, replies_to};
use super::round::{Method, Round};
use super::route::{MISMATCH, Route};
use super::{ClientError, batch};
use crate::limits::{CLIENT_HOLD_FACTOR, CLIENT_ORDERED_BYTES_MAX, CLIENT_REQUESTS_PER_SHARD_MAX};

/// Runs until the sender of `rounds` is dropped and all calls are finished.
pub(super) async fn run(route: &Route<impl ClientEnv>, rounds: mpsc::UnboundedReceiver<Round>) {
    let mut backlog = Backlog::new(route, rounds);
    let (mut running, mut load) = (FuturesUnordered::new(), Load::default());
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
                    running.push(deliver(route, piece));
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

/// Sends a round, and retries the calls that are known to have had no effect.
async fn deliver(route: &Route<impl ClientEnv>, round: Piece) -> Load {
    let (load, deadline) = (Load::of(&round), round.deadline.expect("only producers have none"));
    let (target, each) = match round.method {
        Method::Query(consistency) => route.query_request(Bytes::new(), consistency),
        _ => (&route.leader, Request::Propose(route.shard(), Bytes::new())),
    };
    let is_proposal = !matches!(round.method, Method::Query(_));
    let is_batch = matches!(round.method, Method::Batch(_));
    let mut turn = if is_proposal { Some(route.wait_for_turn(deadline).await) } else { None };
    if is_batch && let Err(error) = Box::pin(route.wait_for_batches(deadline)).await {
        round.fail(error);
        return load;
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
                // A node that does not lead sends these back, and later ones must not get to the leader first.
                if pass.is_none_or(|pass| pass.gate != Gate::CLOSED) {
                    drop(turn.take());
                }
                let start = |it: Piece| match it.method {
                    Method::Batch(replies) => {
                        let batch = SealedBatch::from_sealed(it.payloads.clone(), replies);
                        let request = AnyRequest::Batch(route.shard(), batch);
                        (connection.requests.start_through(pass, &request), it)
                    }
                    _ => (connection.requests.start_round(pass, &each, &it.payloads), it),
                };
                for (mut call, mut piece) in Vec::from_iter(pieces.drain(..).map(start)) {
                    connection.wait(&mut call, deadline).await;
                    for (count, response) in call.finish() {
                        route.note_passage(pass, &response);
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
