//! Turns the command generator of a library user into requests for the driver.

use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use coracle::sessions::Entry;
use coracle::{Batch, Protocol, Shard, ShardId};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::cluster::CREATIONS_MAX;
use super::measure::{Outcome, measure};
use super::options::RunArgs;
use super::site::Site;
use crate::driver::Kind;
use crate::driver::calls::{self, Answer, LEADERS_WITHIN, Request, Shape};
use crate::frame::Fallible;
use crate::nodes::fixed_shards;
use crate::wait::answer;

/// Size of the buffers from which single commands are sliced, to avoid an allocation for each.
const BUFFER_BYTES: usize = 64 << 10;

/// The request that a generator is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Next {
    /// The number of requests that were generated before this one, over all shards.
    pub number: u64,
    /// The shard to which the request is sent.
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

/// Returns the size of a typed command, which is a version byte and CBOR.
pub fn encoded_bytes(command: &impl serde::Serialize) -> usize {
    let mut bytes = Vec::new();
    ciborium::into_writer(command, &mut bytes).expect("the tool's own commands can be encoded");
    1 + bytes.len()
}

/// Measures a state machine whose commands are the bytes that `generate` writes.
pub fn measure_raw(
    args: &RunArgs,
    site: &Site,
    generate: impl FnMut(Next, &mut Vec<u8>),
) -> Fallible<Outcome> {
    let has_sessions = site.has_sessions()?;
    let is_once = has_sessions && args.batch.is_none() && !matches!(site, Site::InProcess(_));
    let mut commands = Commands {
        generate,
        generated: 0,
        prefix: plain_prefix(has_sessions && !is_once),
        command: Vec::new(),
        buffer: BytesMut::new(),
    };
    if args.batch.is_some() {
        return measure_batches(args, site, |it| commands.batch(it.shard, it.commands));
    }
    let shape = &site.shape();
    measure(args, site, &shape.shards, &mut |plan, mark| match site {
        Site::InProcess(cluster) => calls::run(shape, plan, mark, |it| {
            cluster.handles()[it.node].propose(it.shard, commands.single(it.shard))
        }),
        Site::Children(_, client) | Site::Remote(client) if is_once => {
            let shards = fixed_shards::<Bytes>(client)?;
            calls::run(shape, plan, mark, |it| {
                commands.generate(it.shard);
                shards[it.index].write(&commands.command)
            })
        }
        Site::Children(_, client) | Site::Remote(client) => {
            calls::run(shape, plan, mark, |it| client.propose(it.shard, commands.single(it.shard)))
        }
    })
}

/// Measures the batches that `fill` returns.
pub fn measure_batches(
    args: &RunArgs,
    site: &Site,
    mut fill: impl FnMut(Request) -> Batch,
) -> Fallible<Outcome> {
    let shape = &Shape { commands: args.batch.unwrap_or(1).into(), ..site.shape() };
    measure(args, site, &shape.shards, &mut |plan, mark| match site {
        Site::InProcess(cluster) => calls::run(shape, plan, mark, |it| {
            cluster.handles()[it.node].propose_batch(it.shard, fill(it))
        }),
        Site::Children(_, client) | Site::Remote(client) => {
            calls::run(shape, plan, mark, |it| client.propose_batch(it.shard, fill(it)))
        }
    })
}

/// Returns the name of a shard that is created for a load.
pub fn shard_name(kind: &str, number: u32) -> String {
    format!("load-{kind}-{number}")
}

/// Returns handles to the `fixed` shards, and to `created` shards of `kind`.
///
/// # Errors
/// Fails if a shard does not exist and cannot be created.
pub fn open<K: Protocol<Refusal: Debug>>(
    args: &RunArgs,
    site: &Site,
    fixed: Vec<ShardId>,
    (kind, created): (&str, u32),
) -> Fallible<Vec<Shard<K>>> {
    let client = site.client()?.with_timeout(LEADERS_WITHIN);
    let creations = (0..created).map(|it| client.create::<K>(shard_name(kind, it), kind));
    let calls = fixed.into_iter().map(|id| client.shard(id)).chain(creations);
    let opened =
        stream::iter(calls).buffered(CREATIONS_MAX).map_ok(|it| it.with_timeout(args.timeout()));
    answer("open the shards", opened.try_collect())
}

/// Measures the writes and reads that `call` makes through `handles`.
pub fn measure_handles<K: Protocol, A: Answer>(
    args: &RunArgs,
    site: &Site,
    handles: &[Shard<K>],
    mut call: impl FnMut(&Shard<K>, Kind, Next) -> A,
) -> Fallible<Outcome> {
    let (read_percent, mut generated) = (args.read_percent, 0);
    let shape = Shape { read_percent, ..Shape::new(handles.iter().map(Shard::id)) };
    let mut send =
        |it: Request| call(&handles[it.index], it.kind, Next::take(&mut generated, it.shard));
    measure(args, site, &shape.shards, &mut |plan, mark| calls::run(&shape, plan, mark, &mut send))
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
