//! Sends requests to the log that a shard keeps for readers.
//!
//! Changes and questions travel in the rounds of plain proposals and queries. A change is for the log
//! and not for the state machine, so it has no session.
//!
//! | change | after an unknown outcome |
//! |---|---|
//! | trim | repeated. Its index is first lowered to the end of the log, so no copy drops a later command |
//! | any other, with a [`Stamp`] | repeated. The shard applies at most one copy, and none after another client's change |
//! | any other, without one | not repeated |
//!
//! A change has no stamp until the shard has named its history. If its only copy meets a conflict, it is
//! sent again with the current count.

use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_base::LogIndex;
use coracle_engine::core::{Consistency, Pending};
use coracle_shard::feed::{Change, Located, Question, Read, Stamp, Start};
use coracle_shard::machine::layers::Layer;
use futures_util::future::{Either, select};

use super::env::ClientEnv;
use super::route::{Backoff, MISMATCH, Route};
use super::{Call, Client, ClientError, Reply};

/// A request to a shard's log.
#[derive(Clone, Debug)]
pub(crate) enum LogRequest {
    Change(Change),
    /// Asks an encoded question.
    Ask(Bytes, Consistency),
    /// Has an encoded filter, which is empty for all events.
    Read(Read, Bytes),
}

/// The state that the requests to one shard share.
#[derive(Default)]
pub(super) struct LogState {
    /// Whether the shard is known to keep a log.
    has_log: Cell<bool>,
    last_stamp: Cell<Option<Stamp>>,
}

/// Sends the reply to `request` to `answer`.
pub(super) async fn serve(
    route: &Route<impl ClientEnv>,
    LogState { has_log, last_stamp }: &LogState,
    (request, client): (LogRequest, Client),
    mut answer: Reply<Bytes>,
) {
    let deadline = route.env().instant() + client.timeout;
    // Changes are numbered before they wait for anything, so that the last call wins.
    let stamp = matches!(request, LogRequest::Change(_))
        .then(|| last_stamp.get().unwrap_or_else(|| Stamp::new(route.env().random())).after(0));
    last_stamp.update(|last| stamp.or(last));
    let caller = Caller { route, stamp, client, deadline };
    let is_read = matches!(request, LogRequest::Read(..));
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
            LogRequest::Read(read, filter) => {
                if read.prefers_leader {
                    route.settle_writes(deadline).await?;
                }
                route.read_log(read, &filter, deadline).await
            }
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
    let read = Read::new(LogIndex(u64::MAX), 0, Duration::ZERO);
    match route.read_log(read, &[], deadline).await {
        Err(ClientError::Rejected(_)) if !route.is_replaced() => Ok(false),
        other => other.map(|_| true),
    }
}

/// Makes the calls of one request, which share its deadline.
struct Caller<'a, E: ClientEnv> {
    route: &'a Route<E>,
    stamp: Option<Stamp>,
    client: Client,
    deadline: Instant,
}

impl<E: ClientEnv> Caller<'_, E> {
    /// Proposes a change, and returns its reply.
    async fn change(&self, mut change: Change) -> Result<Bytes, ClientError> {
        let mut stamp = None;
        match &mut change {
            Change::Trim(before) => *before = self.locate(Start::End).await?.min(*before),
            _ => stamp = self.stamp().await?,
        }
        let (mut doubt, mut backoff) = (None, Backoff::default());
        let unknown = loop {
            let payload = stamp.map_or_else(|| change.encode(), |it| it.encode(&change));
            let reply = self.call(&payload, Client::call_plain).await.map(|it| it.reply);
            match (reply, doubt.take()) {
                (Ok(reply), _) if reply == Change::DONE => return Ok(reply),
                (Ok(reply), None) if reply == Stamp::CONFLICT && stamp.is_some() => {
                    backoff.pause(self.route.env(), self.deadline).await;
                    stamp = self.stamp().await?;
                }
                (Err(error), _) if error.outcome_is_unknown() => {
                    backoff.pause(self.route.env(), self.deadline).await;
                    let may_repeat = stamp.is_some() || matches!(change, Change::Trim(_));
                    if !may_repeat || self.route.env().instant() >= self.deadline {
                        break error;
                    }
                    doubt = Some(error);
                }
                (_, Some(error)) => break error,
                (reply, None) => return reply,
            }
        };
        // A position that has the new value needs no further copy.
        let Change::SetPosition(name, next) = change else { return Err(unknown) };
        let wanted = next.map_or(Read::FIRST, |next| next.max(LogIndex(1)));
        match self.locate(Start::Stored(name)).await == Ok(wanted) {
            true => Ok(Bytes::from_static(Change::DONE)),
            false => Err(unknown),
        }
    }

    /// Returns the stamp with the current number of the feed's changes, if the shard takes stamps.
    async fn stamp(&self) -> Result<Option<Stamp>, ClientError> {
        let reply = self.query(&Question::Changes.encode(), Consistency::Linearizable).await?;
        let count = reply[..].try_into().map(u64::from_le_bytes).ok();
        Ok(self.stamp.zip(count).map(|(stamp, count)| stamp.again(count)))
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
            match make(&client, Call { shard, payload, grouping: None, has_id: false, now }).await {
                Err(ClientError::Overloaded) if env.instant() < self.deadline => {
                    backoff.pause(env, self.deadline).await;
                }
                result => return result,
            }
        }
    }
}
