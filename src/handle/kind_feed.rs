//! [`KindEvents`]: one stream of the events of all shards of a kind.
//!
//! Each shard has a stream of its own, and the catalog is asked for new shards twice per election timeout.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use coracle_base::{HistoryId, ShardId};
use coracle_shard::feed::{FeedPosition, Lineage, Start};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, Stream, StreamExt};

use super::{Error, Event, EventBatch, Events, HasEvents, KindPosition, Protocol, unchecked_shard};
use crate::call::Call;
use crate::client::{Client, ClientError, NewShards};
use crate::limits::KIND_OPENINGS_MAX;
use crate::logs;
use crate::logs::Feed;

/// An event of one of the shards of a kind.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KindEvent<T> {
    /// The number of the shard.
    pub shard: ShardId,
    /// Its [name](crate::Context::name).
    pub name: Arc<str>,
    /// The event.
    pub event: Event<T>,
}

/// An error of [`KindEvents`]. The stream goes on with the other shards.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[error("{}: {error}", shard.as_ref().map_or("the list of shards".into(), |it| format!("shard {:?}", it.1)))]
#[non_exhaustive]
pub struct KindError<E> {
    /// The number and the name of the shard, or `None` if the catalog could not be asked for new ones.
    pub shard: Option<(ShardId, Arc<str>)>,
    /// The cause. After a [retryable](Error::is_retryable) one, the stream keeps trying. After any other, it
    /// leaves the shard out until you [resume](KindEvents::resume) it. [`ClientError::Deleted`] is the last
    /// item of a shard, and means that any events after the last one are lost.
    pub error: Error<E>,
}

const BEGINNING: FeedPosition = FeedPosition::new(HistoryId(0), 1);

type Names = BTreeMap<ShardId, Arc<str>>;
type ErrorOf<K> = Error<<K as Protocol>::Refusal>;
type Item<K> = Result<KindEvent<<K as HasEvents>::Value>, KindError<<K as Protocol>::Refusal>>;
type Opened<K> = (ShardId, Start, Result<Events<K>, Failure>);
type Read<K> = (ShardId, Events<K>, Option<Result<EventBatch<K>, Failure>>);
/// Finds the new shards of all kinds, and those of the stream's kind that are deleted already.
type Search = BoxFuture<'static, Result<Option<(NewShards, Vec<ShardId>)>, ClientError>>;

/// An error of one shard.
struct Failure {
    error: logs::Error,
    resumption: Option<Resumption>,
}

/// The bounds of a feed after an error. They let [`KindEvents::resume`] move the position at once, because
/// no event may follow that would move it.
#[derive(Clone, Copy)]
struct Resumption {
    /// The lowest number that can be read, if the error has named it.
    first: Option<u64>,
    end: FeedPosition,
}

impl Failure {
    /// Asks the shard for its bounds, if the reader can resume after `error`.
    async fn examine(feed: Feed, error: logs::Error) -> Self {
        let first = match error {
            logs::Error::Gone { first, .. } => Some(first.0),
            logs::Error::RolledBack { .. } => None,
            _ => return Self { error, resumption: None },
        };
        // Without an answer, the next event still moves the position.
        let end = feed.end().await.ok();
        Self { error, resumption: end.map(|(end, _)| Resumption { first, end }) }
    }
}

impl Resumption {
    /// Returns a position that is not after `start`, if one is known without asking the shard.
    fn position_of(self, start: &Start) -> Option<FeedPosition> {
        let next = match start {
            Start::Position(position) => return Some(*position),
            Start::Index(index) => index.0,
            Start::First => self.first?,
            Start::End => self.end.next,
            _ => return None,
        };
        Some(FeedPosition::new(self.end.history, next))
    }
}

/// A [`Stream`] of the events of all shards of a kind, from [`Client::follow_kind`]. It never ends.
///
/// The events of one shard come in order, without gaps or duplicates. Shards take turns, and there is no order
/// between them. A deleted shard takes its unread events with it, so the stream reports it with
/// [`ClientError::Deleted`]. The name in that error is empty if the shard was gone before the stream saw it.
#[must_use = "a stream does nothing unless it is polled"]
pub struct KindEvents<K: HasEvents> {
    client: Client,
    kind: String,
    position: KindPosition,
    names: Names,
    /// The id from which to look for new shards, and that search. A later release may create some of a fixed kind.
    search: (u32, Search),
    /// Whether the kind is known to have created shards, or to allow them.
    is_created: bool,
    unopened: VecDeque<(ShardId, Start)>,
    opening: FuturesUnordered<BoxFuture<'static, Opened<K>>>,
    reading: FuturesUnordered<BoxFuture<'static, Read<K>>>,
    current: Option<(ShardId, Events<K>, EventBatch<K>)>,
    /// The shards that wait for [`KindEvents::resume`].
    failed: BTreeMap<ShardId, Option<Resumption>>,
    /// The deleted shards that the stream has never opened. Each stays in the position until it is reported.
    vanished: Vec<ShardId>,
}

impl Client {
    /// Returns a stream of the events of all shards of a fixed or created `kind`, including the shards that are
    /// created later.
    ///
    /// ```
    /// use coracle::{App, KindPosition, Log, testing::MemoryCluster};
    ///
    /// let cluster = MemoryCluster::for_app(&App::new().kind("topic", Log::new()))?;
    /// let client = cluster.client();
    /// client.create::<Log>("orders", "topic").wait()?.write("hello").wait()?;
    ///
    /// let end = client.kind_end::<Log>("topic").wait()?;
    /// let mut events = client.follow_kind::<Log>("topic", KindPosition::default()).wait()?;
    /// while !events.position().has_reached(&end) {
    ///     let item = events.blocking_next().expect("the stream never ends")?;
    ///     println!("{}: {:?}", item.name, item.event.value);
    /// }
    /// let saved = events.position().to_string(); // `parse` it to go on from here
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`ClientError::Rejected`] if no node has such a kind, if `K` does not fit it, or if `from` has a shard of
    /// another kind.
    pub fn follow_kind<K: HasEvents>(
        &self,
        kind: impl Into<String>,
        from: KindPosition,
    ) -> Call<KindEvents<K>, ErrorOf<K>> {
        let (client, kind) = (self.clone(), kind.into());
        Call::new(async move {
            let (mut names, is_created) = fixed_shards::<K>(&client, &kind).await?;
            if let Some(shard) =
                from.shards.keys().find(|it| it.is_fixed() && !names.contains_key(it))
            {
                return Err(foreign(*shard, &kind).into());
            }
            // Fixed shards alone do not wait for the catalog.
            let has_created = from.shards.keys().any(|it| !it.is_fixed());
            let next = match names.is_empty() || has_created {
                true => add_created(&client, &kind, &from, &mut names).await?,
                false => None,
            };
            let first_id = next.unwrap_or(0);
            let unseen = from.listed_below..first_id;
            let missed = missed_shards(&client, (&kind, is_created), unseen).await?;
            let listed_below = first_id.max(from.listed_below);
            let search = search(client.clone(), kind.clone(), (first_id, listed_below), is_created);
            let mut events = KindEvents {
                search: (first_id, search),
                is_created,
                unopened: VecDeque::new(),
                client,
                kind,
                position: KindPosition { lineages: BTreeMap::new(), ..from },
                names: Names::new(),
                opening: FuturesUnordered::new(),
                reading: FuturesUnordered::new(),
                current: None,
                failed: BTreeMap::new(),
                vanished: Vec::new(),
            };
            for (shard, name) in names {
                events.add(shard, name);
            }
            // Without a catalog, a created shard may only be hidden by a program that was rolled back.
            if let Some(next) = next {
                events.find_vanished();
                events.add_missed(missed);
                events.position.note_listing(next);
            }
            Ok(events)
        })
    }

    /// Returns the position after the newest event of each shard of `kind`.
    ///
    /// # Errors
    /// Those of [`follow_kind`](Self::follow_kind), and of any shard that is not available.
    pub fn kind_end<K: HasEvents<Refusal: Send>>(
        &self,
        kind: impl Into<String>,
    ) -> Call<KindPosition, ErrorOf<K>> {
        let (client, kind) = (self.clone(), kind.into());
        Call::new(async move {
            let (mut names, _) = fixed_shards::<K>(&client, &kind).await?;
            let next = add_created(&client, &kind, &KindPosition::default(), &mut names).await?;
            if next.is_none() && names.is_empty() {
                let text =
                    format!("the shards of {kind:?} are unknown while some nodes have no kinds");
                return Err(ClientError::Unavailable(text).into());
            }
            let ends = stream::iter(names.into_keys()).map(move |shard| {
                let end = unchecked_shard::<K>(client.clone(), shard).feed().end();
                end.map(move |end| (shard, end))
            });
            let (mut ends, mut all) =
                (ends.buffer_unordered(KIND_OPENINGS_MAX), KindPosition::default());
            all.note_listing(next.unwrap_or(0));
            while let Some((shard, end)) = ends.next().await {
                let (end, lineage) = match end.map_err(Error::of_feed) {
                    Err(Error::NotApplied(ClientError::Deleted(_))) => continue,
                    end => end?,
                };
                all.shards.insert(shard, end);
                // A history without a name may still get one, which this lineage would not know.
                all.lineages.extend((lineage != Lineage::default()).then_some((shard, lineage)));
            }
            Ok(all)
        })
    }
}

/// Checks that `K` fits `kind`, and returns the names of its fixed shards and whether others can be created.
async fn fixed_shards<K: Protocol>(
    client: &Client,
    kind: &str,
) -> Result<(Names, bool), ClientError> {
    let found = client.application(kind, |app, kind| app.kind_named(kind).is_some()).await?;
    let app = &found.app;
    let Some(report) = app.kind_named(kind) else {
        return Err(found.missing(|app| {
            let known =
                Vec::from_iter(app.fixed.iter().map(|it| &it.1.name).chain(app.kinds.keys()));
            format!("there is no kind {kind:?}, only {known:?}")
        }));
    };
    if let Some(wanted) = K::signature()
        && report.admits(&wanted) == Some(false)
    {
        let machine = &report.machine;
        return Err(ClientError::Rejected(format!("the kind {kind:?} is {machine}, not {wanted}")));
    }
    let named = |shard| Some((ShardId(shard), app.fixed_name(ShardId(shard))?.into()));
    Ok((app.fixed_ids(kind).filter_map(named).collect(), app.kinds.contains_key(kind)))
}

/// Adds the created shards of `kind`. Returns the id from which more may be created, if there is a catalog.
async fn add_created(
    client: &Client,
    kind: &str,
    from: &KindPosition,
    names: &mut Names,
) -> Result<Option<u32>, ClientError> {
    let Some(NewShards { shards, next }) = client.list_shards_since(0).await? else {
        return Ok(None);
    };
    if let Some(shard) =
        shards.iter().find(|it| it.spec.kind != kind && from.shards.contains_key(&it.id))
    {
        return Err(foreign(shard.id, kind));
    }
    names.extend(
        shards.into_iter().filter(|it| it.spec.kind == kind).map(|it| (it.id, it.name.into())),
    );
    Ok(Some(next))
}

fn foreign(shard: ShardId, kind: &str) -> ClientError {
    ClientError::Rejected(format!(
        "the position has shard {shard}, which is not of the kind {kind:?}: keep one position for each kind"
    ))
}

/// Returns the shards of `kind` with these `ids` that are deleted. A reader that has never listed the shards
/// expects none of them.
async fn missed_shards(
    client: &Client,
    (kind, is_created): (&str, bool),
    ids: Range<u32>,
) -> Result<Vec<ShardId>, ClientError> {
    if !is_created || ids.start == 0 || ids.is_empty() {
        return Ok(Vec::new());
    }
    client.deleted_of_kind(ids, kind.to_owned()).await
}

/// Looks for the shards from the id `from` on, after a pause. The reader has seen those with ids that it has
/// `listed_below`. The catalog's errors concern only a kind that `is_created`.
fn search(
    client: Client,
    kind: String,
    (from, listed_below): (u32, u32),
    is_created: bool,
) -> Search {
    Box::pin(async move {
        client.pause().await?;
        let find = async {
            let Some(new) = client.list_shards_since(from).await? else { return Ok(None) };
            let missed =
                missed_shards(&client, (&kind, is_created), listed_below..new.next).await?;
            Ok(Some((new, missed)))
        };
        find.await.or_else(|error| if is_created { Err(error) } else { Ok(None) })
    })
}

impl<K: HasEvents> KindEvents<K> {
    /// Waits for the next event. It is cancel safe.
    pub async fn next(&mut self) -> Option<Item<K>> {
        StreamExt::next(self).await
    }

    /// Turns the stream into an iterator that blocks the calling thread. Do not use it in async code.
    pub fn blocking(self) -> impl Iterator<Item = Item<K>> {
        futures_executor::block_on_stream(self)
    }

    /// Like [`next`](Self::next), but blocks the calling thread.
    pub fn blocking_next(&mut self) -> Option<Item<K>> {
        futures_executor::block_on(self.next())
    }

    /// Returns the position after the events that the stream has returned, or that
    /// [`resume`](Self::resume) has skipped.
    #[must_use]
    pub fn position(&self) -> &KindPosition {
        &self.position
    }

    /// Goes on with a shard that an error has left out, such as [`Error::Gone`] or [`Error::RolledBack`].
    /// Returns false for any other shard.
    ///
    /// The [position](Self::position) moves at once to a number, a position, [`Start::End`], or
    /// [`Start::First`] after `Gone`. With any other start, it moves with the shard's next event.
    pub fn resume(&mut self, shard: ShardId, start: impl Into<Start>) -> bool {
        let Some(resumption) = self.failed.remove(&shard) else { return false };
        let start = start.into();
        if let Some(position) = resumption.and_then(|bounds| bounds.position_of(&start)) {
            self.position.shards.insert(shard, position);
        }
        self.unopened.push_back((shard, start));
        true
    }

    /// Begins to follow a shard, unless the stream knows it already.
    fn add(&mut self, shard: ShardId, name: Arc<str>) {
        if self.names.insert(shard, name).is_some() {
            return;
        }
        // A saved position lists even a shard without events, so that a later stream notices its deletion.
        let position = *self.position.shards.entry(shard).or_insert(BEGINNING);
        // Unlike a position, a number needs no leader.
        let start = if position.next <= 1 { Start::from(1) } else { Start::from(position) };
        self.unopened.push_back((shard, start));
    }

    fn read(&mut self, shard: ShardId, mut events: Events<K>) {
        let client = self.client.clone();
        self.reading.push(Box::pin(async move {
            let batch = match events.next_batch_of_feed().await {
                Some(Ok(batch)) => Some(Ok(batch)),
                Some(Err(error)) => {
                    let feed = unchecked_shard::<K>(client, shard).feed();
                    Some(Err(Failure::examine(feed, error).await))
                }
                None => None,
            };
            (shard, events, batch)
        }));
    }

    /// Handles an error of `shard`, and returns the item for it.
    fn fail(&mut self, shard: ShardId, Failure { error, resumption }: Failure) -> Item<K> {
        let name = self.names.get(&shard).cloned().unwrap_or_default();
        let error = Error::of_feed(error);
        if matches!(error, Error::NotApplied(ClientError::Deleted(_))) {
            self.names.remove(&shard);
            self.position.note_deletion(shard);
        } else if !error.is_retryable() {
            self.failed.insert(shard, resumption);
        }
        Err(KindError { shard: Some((shard, name)), error })
    }

    /// Returns the next event of the current batch.
    fn take_event(&mut self) -> Option<Item<K>> {
        let (shard, _, batch) = self.current.as_mut()?;
        let (shard, next) = (*shard, batch.next());
        if let Some(Ok(event)) = next {
            self.position.shards.insert(shard, event.position());
            return Some(Ok(KindEvent { shard, name: self.names.get(&shard)?.clone(), event }));
        }
        let (_, events, batch) = self.current.take()?;
        let Some(Err(error)) = next else {
            self.read(shard, events);
            return None;
        };
        self.failed.insert(shard, Some(Resumption { first: None, end: batch.end() }));
        Some(Err(KindError { shard: Some((shard, self.names.get(&shard)?.clone())), error }))
    }

    fn poll_search(&mut self, cx: &mut Context<'_>) -> Poll<Option<Item<K>>> {
        let (from, found) = (self.search.0, ready!(self.search.1.poll_unpin(cx)));
        let (mut next, mut item) = (from, None);
        match found {
            Ok(Some((found, missed))) => {
                for shard in found.shards {
                    if shard.spec.kind == self.kind {
                        self.is_created = true;
                        self.add(shard.id, shard.name.into());
                    }
                }
                if from == 0 {
                    self.find_vanished();
                }
                self.add_missed(missed);
                next = found.next;
                self.position.note_listing(next);
            }
            Ok(None) => {}
            Err(error) => item = Some(Err(KindError { shard: None, error: error.into() })),
        }
        let ids = (next, self.position.listed_below);
        self.search = (next, search(self.client.clone(), self.kind.clone(), ids, self.is_created));
        Poll::Ready(item)
    }

    /// Adds the shards that were created and deleted between two lists.
    fn add_missed(&mut self, deleted: Vec<ShardId>) {
        for shard in deleted {
            if !self.position.knows(shard) {
                self.position.shards.insert(shard, BEGINNING);
                self.vanished.push(shard);
            }
        }
    }

    /// Finds the shards of the position that a full list has lacked.
    fn find_vanished(&mut self) {
        let known = self.position.shards.keys().copied();
        self.vanished = known.filter(|shard| !self.names.contains_key(shard)).collect();
    }

    fn poll_opening(&mut self, cx: &mut Context<'_>) -> Poll<Option<Item<K>>> {
        while self.opening.len() < KIND_OPENINGS_MAX
            && let Some((shard, start)) = self.unopened.pop_front()
        {
            let feed = unchecked_shard::<K>(self.client.clone(), shard).feed();
            let follower = feed.follow(start.clone());
            self.opening.push(Box::pin(async move {
                let events = match follower.await {
                    Ok(follower) => Ok(Events::new(follower)),
                    Err(error) => Err(Failure::examine(feed, error).await),
                };
                (shard, start, events)
            }));
        }
        let Poll::Ready(Some((shard, start, events))) = self.opening.poll_next_unpin(cx) else {
            return Poll::Pending;
        };
        match events {
            Ok(events) => {
                self.read(shard, events);
                Poll::Ready(None)
            }
            Err(failure) => {
                if failure.error.is_retryable() {
                    self.unopened.push_back((shard, start));
                }
                Poll::Ready(Some(self.fail(shard, failure)))
            }
        }
    }

    fn poll_reading(&mut self, cx: &mut Context<'_>) -> Poll<Option<Item<K>>> {
        let Poll::Ready(Some((shard, events, batch))) = self.reading.poll_next_unpin(cx) else {
            return Poll::Pending;
        };
        match batch {
            Some(Ok(batch)) => self.current = Some((shard, events, batch)),
            Some(Err(failure)) => {
                if failure.error.is_retryable() {
                    self.read(shard, events);
                }
                return Poll::Ready(Some(self.fail(shard, failure)));
            }
            None => {}
        }
        Poll::Ready(None)
    }
}

impl<K: HasEvents> Stream for KindEvents<K> {
    type Item = Item<K>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Item<K>>> {
        loop {
            if let Some(shard) = self.vanished.pop() {
                let failure =
                    Failure { error: ClientError::Deleted(shard).into(), resumption: None };
                return Poll::Ready(Some(self.fail(shard, failure)));
            }
            if let Some(item) = self.take_event() {
                return Poll::Ready(Some(item));
            }
            // Each of these returns `Ready` after any progress, with or without an item.
            let mut steps = [Self::poll_search, Self::poll_opening, Self::poll_reading].into_iter();
            let progress = steps.find_map(|step| match step(&mut self, cx) {
                Poll::Ready(item) => Some(item),
                Poll::Pending => None,
            });
            match progress {
                Some(Some(item)) => return Poll::Ready(Some(item)),
                Some(None) => {}
                None => return Poll::Pending,
            }
        }
    }
}

impl<K: HasEvents> Debug for KindEvents<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KindEvents").field("kind", &self.kind).finish_non_exhaustive()
    }
}
