//! Sends requests to the log that a shard keeps for readers.
//!
//! Changes and questions travel in the rounds of plain proposals and queries. A change is for the log
//! and not for the state machine, so it has no session, and the shard applies every copy.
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
use super::{Call, Client, ClientError, Pending, Reply};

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
    (request, client): (LogRequest, Client),
    mut answer: Reply<Bytes>,
) {
    let deadline = route.env().instant() + client.timeout;
    let caller = Caller { route, client, deadline };
    let is_read = matches!(request, LogRequest::Read(_));
    let call = pin!(async {
        // Without a log, the state machine would get the request as one of its own.
        if !has_log.get() {
            let layers = route.layers(deadline).await?.unwrap_or_default();
            has_log.set(layers.contains(&Layer::Log) || has_events(route, deadline).await?);
        }
        match request {
            _ if !has_log.get() => Err(ClientError::NoLog(route.shard())),
            LogRequest::Change(change) => caller.change(change).await,
            LogRequest::Ask(question, consistency) => caller.query(&question, consistency).await,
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

/// Returns whether the shard offers a feed of events. Unlike other requests, a read never reaches the
/// state machine.
async fn has_events(route: &Route<impl ClientEnv>, deadline: Instant) -> Result<bool, ClientError> {
    let probe = async {
        route.wait_for_batches(deadline).await?;
        route.read_log(Read::new(LogIndex(u64::MAX), 0, Duration::ZERO), deadline).await
    };
    match probe.await {
        Err(ClientError::Rejected(_) | ClientError::UpgradeUnfinished) if !route.is_replaced() => {
            Ok(false)
        }
        other => other.map(|_| true),
    }
}

/// Makes the calls of one request, which share its deadline.
struct Caller<'a, E: ClientEnv> {
    route: &'a Route<E>,
    client: Client,
    deadline: Instant,
}

impl<E: ClientEnv> Caller<'_, E> {
    /// Proposes a change, and returns its reply.
    async fn change(&self, mut change: Change) -> Result<Bytes, ClientError> {
        let mut earlier = None;
        match &mut change {
            Change::Trim(before) => *before = self.locate(Start::End).await?.min(*before),
            Change::SetPosition(name, Some(_)) => earlier = Some(self.position(name).await?),
            _ => {}
        }
        let (payload, mut doubt, mut backoff) = (change.encode(), None, Backoff::default());
        loop {
            let error = match self.call(&payload, Client::call_plain).await {
                Ok(committed) => return Ok(committed.reply),
                Err(error) if error.outcome_is_unknown() => error,
                Err(error) => return Err(doubt.unwrap_or(error)),
            };
            backoff.pause(self.route.env(), self.deadline).await;
            match &change {
                _ if self.route.env().instant() >= self.deadline => return Err(error),
                Change::Trim(_) => {}
                Change::SetPosition(name, Some(next)) => {
                    let found = self.position(name).await.map_err(in_doubt)?;
                    if found == LogIndex(1).max(*next) {
                        return Ok(Bytes::from_static(Change::DONE));
                    } else if Some(found) != earlier {
                        return Err(error);
                    }
                }
                _ => return Err(error),
            }
            doubt = Some(error);
        }
    }

    async fn position(&self, name: &str) -> Result<LogIndex, ClientError> {
        self.locate(Start::Stored(name.to_owned())).await
    }

    /// Asks the leader for the index that `start` stands for.
    async fn locate(&self, start: Start) -> Result<LogIndex, ClientError> {
        let reply =
            self.query(&Question::Locate(start).encode(), Consistency::Linearizable).await?;
        let mismatch = || ClientError::Unavailable(MISMATCH.into());
        Ok(Located::decode(&reply).ok_or_else(mismatch)?.from)
    }

    async fn query(&self, question: &[u8], consistency: Consistency) -> Result<Bytes, ClientError> {
        self.call(question, |client, call| client.call_query(call, consistency)).await
    }

    /// Makes a call within the time that is left. The request was admitted, so it waits for room.
    async fn call<T>(
        &self,
        payload: &[u8],
        make: impl Fn(&Client, Call<'_>) -> Pending<T, ClientError>,
    ) -> Result<T, ClientError> {
        let (env, shard, mut backoff) = (self.route.env(), self.route.shard(), Backoff::default());
        loop {
            let now = env.instant();
            let client = self.client.with_timeout(self.deadline.saturating_duration_since(now));
            match make(&client, Call { shard, payload, grouping: None, now }).await {
                Err(ClientError::Overloaded) if env.instant() < self.deadline => {
                    backoff.pause(env, self.deadline).await;
                }
                result => return result,
            }
        }
    }
}
