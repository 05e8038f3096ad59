//! Sends requests to the log that a shard keeps for readers.
//!
//! Changes are not part of a session, so the shard applies every copy that it gets.
//!
//! | change | after an unknown outcome |
//! |---|---|
//! | trim | repeated. Its index is first lowered to the end of the log, so no copy drops a later command |
//! | store a position | repeated only if the position still has its earlier value |
//! | remove a position, set the retention | not repeated, because a copy could undo a later change |

use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_engine::LogIndex;
use coracle_engine::core::Consistency;
use coracle_engine::durable::history::{Change, Located, Question, Read, Start};
use coracle_engine::layers::Layer;
use futures_util::future::{Either, select};

use super::env::ClientEnv;
use super::route::{Backoff, MISMATCH, Route};
use super::session::in_doubt;
use super::{ClientError, Reply};

/// A request to a shard's log.
#[derive(Clone, Debug)]
pub(crate) enum LogRequest {
    Change(Change),
    /// Asks an encoded question.
    Ask(Bytes, Consistency),
    Read(Read),
}

/// Sends the reply to `request` to `answer`. `has_log` remembers that the shard keeps a log.
pub(super) async fn serve(
    route: &Route<impl ClientEnv>,
    has_log: &Cell<bool>,
    (request, timeout): (LogRequest, Duration),
    mut answer: Reply<Bytes>,
) {
    let deadline = route.env().instant() + timeout;
    let is_read = matches!(request, LogRequest::Read(_));
    let call = pin!(async {
        // Without a log, the state machine would get the request as one of its own.
        if !has_log.get() {
            let layers = route.layers(deadline).await?.unwrap_or_default();
            has_log.set(layers.contains(&Layer::Log));
        }
        match request {
            _ if !has_log.get() => Err(ClientError::NoLog(route.shard())),
            LogRequest::Change(change) => propose(route, change, deadline).await,
            LogRequest::Ask(question, consistency) => {
                route.query(question, consistency, deadline).await
            }
            LogRequest::Read(read) => route.read_log(read, deadline).await,
        }
    });
    let result = match select(call, answer.cancellation()).await {
        Either::Left((result, _)) => result,
        Either::Right(_) if is_read => return,
        Either::Right((_, call)) => call.await,
    };
    drop(answer.send(result));
}

/// Proposes a change, and returns its reply.
async fn propose(
    route: &Route<impl ClientEnv>,
    change: Change,
    deadline: Instant,
) -> Result<Bytes, ClientError> {
    match change {
        Change::Trim(before) => {
            let end = locate(route, Start::End, deadline).await?;
            let trim = Change::Trim(before.min(end)).encode();
            route.propose_repeatedly(trim, deadline).await.map(|(reply, _)| reply)
        }
        Change::SetPosition(name, Some(next)) => store_position(route, name, next, deadline).await,
        _ => Ok(route.propose(None, change.encode(), deadline).await?.reply),
    }
}

async fn store_position(
    route: &Route<impl ClientEnv>,
    name: String,
    next: LogIndex,
    deadline: Instant,
) -> Result<Bytes, ClientError> {
    let change = Change::SetPosition(name.clone(), Some(next)).encode();
    let stored = || locate(route, Start::Stored(name.clone()), deadline);
    let (earlier, mut doubt, mut backoff) = (stored().await?, None, Backoff::default());
    loop {
        let error = match route.propose(None, change.clone(), deadline).await {
            Ok(committed) => return Ok(committed.reply),
            Err(error) if error.outcome_is_unknown() => error,
            Err(error) => return Err(doubt.unwrap_or(error)),
        };
        backoff.pause(route.env(), deadline).await;
        match stored().await.map_err(in_doubt)? {
            found if found == next.max(LogIndex(1)) => return Ok(Bytes::from_static(Change::DONE)),
            found if found == earlier => doubt = Some(error),
            _ => return Err(error),
        }
    }
}

/// Asks the leader for the index that `start` stands for.
async fn locate(
    route: &Route<impl ClientEnv>,
    start: Start,
    deadline: Instant,
) -> Result<LogIndex, ClientError> {
    let question = Question::Locate(start).encode();
    let reply = route.query(question, Consistency::Linearizable, deadline).await?;
    let located = Located::decode(&reply).ok_or_else(|| ClientError::Unavailable(MISMATCH.into()));
    Ok(located?.from)
}
