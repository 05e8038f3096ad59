//! Sends requests to the log that a shard keeps for readers.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use coracle_engine::core::Consistency;
use coracle_engine::durable::history::Read;
use coracle_engine::layers::Layer;
use futures_util::future::{Either, select};

use super::env::ClientEnv;
use super::router::Route;
use super::{ClientError, Reply};

/// A request to a shard's log.
#[derive(Clone, Debug)]
pub(crate) enum LogRequest {
    /// Proposes an encoded change, which may be applied more than once.
    Change(Bytes),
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
            LogRequest::Change(change) => route.propose_repeatedly(change, deadline).await,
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
