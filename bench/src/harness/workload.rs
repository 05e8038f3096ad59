//! Turns the command generator of a library user into requests for the driver.

use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use coracle::sessions::Entry;
use coracle::{Batch, Call, Error, Protocol, Shard, ShardId, typed};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use super::cluster::CREATIONS_MAX;
use super::drive::LEADERS_WITHIN;
use super::error::HarnessError;
use super::measure::{measure, measure_shards};
use super::options::RunArgs;
use super::results::Results;
use super::sender::Load;
use super::site::{Site, answer};

/// Size of the buffers from which single commands are sliced, to avoid an allocation for each.
const BUFFER_BYTES: usize = 64 << 10;

/// The command that a generator is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Next {
    /// The number of commands that were generated before this one, over all shards.
    pub number: u64,
    /// The shard to which the command is sent.
    pub shard: ShardId,
}

impl Next {
    fn take(generated: &mut u64, shard: ShardId) -> Self {
        *generated += 1;
        Self { number: *generated - 1, shard }
    }
}

/// Returns the bytes that precede a command which is proposed outside a session.
pub fn plain_prefix(has_sessions: bool) -> Bytes {
    if has_sessions { Entry::Plain(Bytes::new()).encode() } else { Bytes::new() }
}

/// Measures a state machine whose commands are the bytes that `generate` writes.
///
/// # Errors
/// As [`measure`].
pub fn measure_raw(
    args: &RunArgs,
    site: &Site,
    generate: impl FnMut(Next, &mut Vec<u8>),
) -> Result<Results, HarnessError> {
    let has_sessions = site.has_sessions()?;
    let is_once = has_sessions && args.batch.is_none() && !matches!(site, Site::InProcess(_));
    let mut commands = Commands {
        generate,
        generated: 0,
        prefix: plain_prefix(has_sessions && !is_once),
        command: Vec::new(),
        buffer: BytesMut::new(),
    };
    measure(args, site, |plan, mark| {
        let load = Load { site, plan, mark, commands: args.batch.unwrap_or(1).into() };
        match (site, args.batch) {
            (Site::InProcess(cluster), None) => load.drive(|node, shard, _| {
                cluster.handles()[node].propose(shard, commands.single(shard))
            }),
            (Site::InProcess(cluster), Some(_)) => load.drive(|node, shard, count| {
                cluster.handles()[node].propose_batch(shard, commands.batch(shard, count))
            }),
            (Site::Children(_, client) | Site::Remote(client), None) if is_once => {
                load.drive(|_, shard, _| client.propose_once(shard, commands.single(shard)))
            }
            (Site::Children(_, client) | Site::Remote(client), None) => {
                load.drive(|_, shard, _| client.propose(shard, commands.single(shard)))
            }
            (Site::Children(_, client) | Site::Remote(client), Some(_)) => load
                .drive(|_, shard, count| client.propose_batch(shard, commands.batch(shard, count))),
        }
    })
}

/// Returns handles to the `fixed` shards, and to `created` shards of `kind`, ordered by their ids.
///
/// # Errors
/// Fails if a shard does not exist and cannot be created.
pub fn open<K: Protocol<Refusal: Debug>>(
    args: &RunArgs,
    site: &Site,
    fixed: Vec<ShardId>,
    (kind, created): (&str, u32),
) -> Result<Vec<Shard<K>>, HarnessError> {
    let client = site.client()?.with_timeout(LEADERS_WITHIN);
    let creations = (0..created).map(|it| client.create::<K>(format!("load-{kind}-{it}"), kind));
    let calls = fixed.into_iter().map(|id| client.shard(id)).chain(creations);
    let opened =
        stream::iter(calls).buffered(CREATIONS_MAX).map_ok(|it| it.with_timeout(args.timeout()));
    let mut handles: Vec<_> = answer(opened.try_collect().map(Ok))?
        .map_err(|error| HarnessError::Shards(error.to_string()))?;
    handles.sort_by_key(Shard::id);
    Ok(handles)
}

/// Measures the calls that `call` makes through `handles`.
///
/// # Errors
/// As [`measure`].
pub fn measure_handles<K: Protocol<Refusal: Debug>, T>(
    args: &RunArgs,
    site: &Site,
    handles: &[Shard<K>],
    mut call: impl FnMut(&Shard<K>, Next) -> Call<T, Error<K::Refusal>>,
) -> Result<Results, HarnessError> {
    let first = handles.first().ok_or_else(|| HarnessError::Shards("there are none".to_owned()))?;
    let mut generated = 0;
    measure_shards(args, site, (first.id(), handles.len() as u32), |plan, mark| {
        Load { site, plan, mark, commands: 1 }
            .drive_handles(handles, |shard| call(shard, Next::take(&mut generated, shard.id())))
    })
}

/// The typed machine `M`, with an `apply` that is never inlined, so that flame graphs name it.
#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NotInlined<M>(M);

impl<M: typed::Machine> typed::Machine for NotInlined<M> {
    type Command = M::Command;
    type Query = M::Query;
    type Reply = M::Reply;
    type Error = M::Error;

    fn apply(&mut self, command: M::Command) -> Result<M::Reply, M::Error> {
        let apply: fn(&mut M, M::Command) -> _ = M::apply;
        std::hint::black_box(apply)(&mut self.0, command)
    }

    fn query(&self, query: M::Query) -> Result<M::Reply, M::Error> {
        self.0.query(query)
    }
}

/// Produces the payloads and batches for a generator of bytes.
struct Commands<G> {
    generate: G,
    generated: u64,
    prefix: Bytes,
    /// The latest command.
    command: Vec<u8>,
    buffer: BytesMut,
}

impl<G: FnMut(Next, &mut Vec<u8>)> Commands<G> {
    fn generate(&mut self, shard: ShardId) {
        self.command.clear();
        (self.generate)(Next::take(&mut self.generated, shard), &mut self.command);
        if !self.prefix.is_empty() {
            self.command.splice(..0, self.prefix.iter().copied());
        }
    }

    fn single(&mut self, shard: ShardId) -> Bytes {
        self.generate(shard);
        if self.buffer.capacity() < self.command.len() {
            self.buffer = BytesMut::with_capacity(self.command.len().max(BUFFER_BYTES));
        }
        self.buffer.extend_from_slice(&self.command);
        self.buffer.split().freeze()
    }

    fn batch(&mut self, shard: ShardId, count: usize) -> Batch {
        let mut batch = Batch::with_capacity(count, count * self.command.len());
        for _ in 0..count {
            self.generate(shard);
            batch.push(&self.command);
        }
        batch
    }
}
