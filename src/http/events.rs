//! Follows the feed of a shard as server-sent events.
//!
//! | situation | the reader gets |
//! |---|---|
//! | it starts at the end, or resumes | first an id without data, so that it keeps its place if no event follows |
//! | the cluster is unavailable | the event `failure`, and the end of the stream; `EventSource` then reconnects |
//! | its position is gone or undone, or belongs to an earlier shard with that name | the status 410 |
//! | the stream fails later | the event `failure`, and the end of the stream |

use std::future::ready;
use std::str::FromStr;

use axum::response::sse;
use coracle_shard::feed::{FeedPosition, Start};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};

use super::failure::{Failure, to_json};
use super::limits::STREAM_READ_BYTES;
use super::shards::{Shards, Target};
use crate::handle::{Error, Event};
use crate::typed::machine::Emits;

/// Starts an event. Its id is the position after it.
fn event_with_id(next: FeedPosition) -> sse::Event {
    sse::Event::default().id(next.to_string())
}

/// Where a stream begins.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    First,
    End,
    Number(u64),
    After(FeedPosition),
}

impl FromStr for Origin {
    type Err = Failure;

    fn from_str(start: &str) -> Result<Self, Failure> {
        let invalid =
            |_| Failure::bad_request("`start` must be first, end, or the number of an event");
        match start {
            "first" => Ok(Self::First),
            "end" => Ok(Self::End),
            number => number.parse().map(Self::Number).map_err(invalid),
        }
    }
}

/// It must not be polled after a failure.
pub(super) type Items = BoxStream<'static, Result<sse::Event, Failure>>;

/// The feeds of a kind, without the type of its machine.
pub(super) trait Feeds: Send + Sync {
    fn open<'a>(
        &'a self,
        target: &'a Target,
        origin: Origin,
    ) -> BoxFuture<'a, Result<Items, Failure>>;
}

/// Like [`Feeds::open`], but follows a name that has passed from a deleted shard to a new one.
pub(super) async fn open(
    feeds: &dyn Feeds,
    target: &Target,
    origin: Origin,
) -> Result<Items, Failure> {
    match feeds.open(target, origin).await {
        Err(failure) if failure.is_deleted => feeds.open(target, origin).await,
        opened => opened,
    }
}

/// Returns the stream for a reader, unless its failure needs a status.
pub(super) fn to_stream(
    opened: Result<Items, Failure>,
    origin: Origin,
) -> Result<BoxStream<'static, sse::Event>, Failure> {
    let items = match opened {
        // `EventSource` does not reconnect after any status but 200.
        Err(failure) if failure.is_retryable() => stream::once(ready(Err(failure))).boxed(),
        opened => opened?,
    };
    let until_failure = stream::unfold(Some(items), async |items| {
        let mut items = items?;
        Some(match items.next().await? {
            Ok(event) => (event, Some(items)),
            Err(failure) => (sse::Event::default().event("failure").data(failure.json()), None),
        })
    });
    let place = if let Origin::After(last) = origin { Some(event_with_id(last)) } else { None };
    Ok(stream::iter(place).chain(until_failure).boxed())
}

pub(super) struct TypedFeeds<M>(pub(super) Shards<M>);

impl<M: Emits> TypedFeeds<M> {
    async fn items(&self, target: &Target, origin: Origin) -> Result<Items, Failure> {
        let shard = self.0.find(target).await?;
        let mut first = None;
        let start = match origin {
            Origin::First => Start::First,
            Origin::Number(number) => number.into(),
            Origin::After(last) => last.into(),
            Origin::End => {
                let end = shard.feed_end().await.map_err(Failure::of)?;
                first = Some(Ok(event_with_id(end)));
                end.into()
            }
        };
        // A follower would report a deleted shard, or a position that is gone, only after the status was sent.
        drop(shard.read_batch(start.clone(), 1).await.map_err(Failure::of)?);
        let events = shard.follow(start).await.map_err(Failure::of)?;
        let events = events.max_bytes(STREAM_READ_BYTES).map(to_item::<M>);
        Ok(stream::iter(first).chain(events).boxed())
    }
}

fn to_item<M: Emits>(
    event: Result<Event<M::Event>, Error<M::Error>>,
) -> Result<sse::Event, Failure> {
    let event = event.map_err(Failure::of)?;
    let json = to_json(&event.value).map_err(|it| Failure::unreadable_event(event.number, &it))?;
    Ok(event_with_id(event.position()).data(json.get()))
}

impl<M: Emits> Feeds for TypedFeeds<M> {
    fn open<'a>(
        &'a self,
        target: &'a Target,
        origin: Origin,
    ) -> BoxFuture<'a, Result<Items, Failure>> {
        Box::pin(async move {
            let opened = self.items(target, origin).await;
            if opened.as_ref().is_err_and(|failure| failure.is_deleted) {
                self.0.forget(target);
            }
            opened
        })
    }
}
