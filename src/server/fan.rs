//! Queries that the server itself sends to shards: read retries and fan-out commands over all keys.

use std::cell::Cell;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use coracle_engine::core::{Consistency, Pending};
use coracle_engine::env::Env;
use coracle_engine::{QueryError, ShardId};

use super::cluster::{shard_of_slot, slots_of_shard};
use super::commands::{self, CommandError, Fan, ScanRequest};
use super::kv::op::{Read, Write};
use super::kv::{ExpiryReport, TIME_MUST_ADVANCE, long_reply_bytes};
use super::limits::{
    COPIED_AT_ONCE_MAX, KEYS_AT_ONCE_MAX, LONG_ANSWER_PAUSE, REPLIES_PER_CORE_BYTES_MAX,
    REPLY_BYTES_MAX, SHARDS_ASKED_MAX, TIME_ADVANCES_MAX,
};
use super::machine::COUNTS;
use super::refusal;
use super::resp::{Args, Writer, parse_i64};
use super::state::{Client, Shared, add};
use super::watch;

/// Queries a shard. Returns the answer or the error reply.
pub(super) async fn ask<E: Env>(
    server: &Shared<E>,
    (shard, slot): (ShardId, u16),
    payload: &Bytes,
    consistency: Consistency,
) -> Result<Bytes, Bytes> {
    let first = server.core.query(shard, payload.clone(), consistency).await;
    settle(server, (shard, slot), payload, consistency, first).await
}

/// Like [`ask`], but takes the result of the first attempt. Advances the log time and repeats the
/// query if the answer requires it.
pub(super) async fn settle<E: Env>(
    server: &Shared<E>,
    (shard, slot): (ShardId, u16),
    payload: &Bytes,
    consistency: Consistency,
    first: Result<Bytes, QueryError>,
) -> Result<Bytes, Bytes> {
    let mut result = first;
    for _ in 0..TIME_ADVANCES_MAX {
        match result {
            Ok(answer) if answer == TIME_MUST_ADVANCE => {}
            Ok(answer) => return Ok(answer),
            Err(why) => {
                add(&server.stats.errors, 1);
                return Err(refusal::of_query(&server.core.view(), slot, &why));
            }
        }
        let tick = server.tick(shard);
        if let Err(why) = server.core.propose(shard, tick).await {
            add(&server.stats.errors, 1);
            return Err(refusal::of_proposal(&server.core.view(), slot, &why));
        }
        result = server.core.query(shard, payload.clone(), consistency).await;
    }
    Err(refusal::overloaded("keys expire faster than this shard can tell"))
}

/// A command about the keys of this core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FanRequest {
    Info(Vec<String>),
    DbSize,
    Keys(Bytes),
    Scan(ScanRequest),
    RandomKey,
    Flush,
    CountInSlot(u16),
    KeysInSlot(u16, u64),
    Watch { shard: ShardId, slot: u16, keys: Vec<Bytes> },
    Wait,
}

impl FanRequest {
    pub(super) fn of(fan: Fan, args: Args<'_>) -> Result<Self, CommandError> {
        Ok(match fan {
            Fan::Info => {
                let lower = |name: &[u8]| String::from_utf8_lossy(name).to_ascii_lowercase();
                Self::Info(args.from(1).iter().map(lower).collect())
            }
            Fan::DbSize => Self::DbSize,
            Fan::Keys => Self::Keys(Bytes::copy_from_slice(&args[1])),
            Fan::Scan => Self::Scan(commands::scan(args)?),
            Fan::RandomKey => Self::RandomKey,
            Fan::Wait => {
                let number = |text| parse_i64(text).ok_or(CommandError::NotAnInteger);
                number(&args[1])?;
                if number(&args[2])? < 0 {
                    return Err(CommandError::NegativeTimeout);
                }
                Self::Wait
            }
            // `WATCH` targets a single slot, so its request is built during routing.
            Fan::Watch => return Err(CommandError::WatchInMulti),
            Fan::Flush => match args.get(1) {
                None => Self::Flush,
                Some(mode)
                    if args.len() == 2
                        && (mode.eq_ignore_ascii_case(b"sync")
                            || mode.eq_ignore_ascii_case(b"async")) =>
                {
                    Self::Flush
                }
                Some(_) => return Err(CommandError::Syntax),
            },
        })
    }
}

/// Runs a fan-out command and returns its reply, which may be an error.
pub(super) async fn run<E: Env>(server: &Shared<E>, client: &Client, request: FanRequest) -> Bytes {
    let asking = Asking { server, client, stale: client.readonly.get() };
    let reply = match request {
        FanRequest::Info(sections) => Ok(asking.info(&sections).await),
        FanRequest::DbSize => asking.size().await,
        FanRequest::Keys(pattern) => asking.keys(&pattern).await,
        FanRequest::Scan(request) => asking.scan(&request).await,
        FanRequest::RandomKey => asking.random_key().await,
        FanRequest::Flush => asking.flush().await,
        FanRequest::CountInSlot(slot) => asking.slot(slot, &Read::CountInSlot { slot }).await,
        FanRequest::KeysInSlot(slot, count) => {
            asking.slot(slot, &Read::KeysInSlot { slot, count }).await
        }
        FanRequest::Wait => Ok(asking.replicas_reached()),
        FanRequest::Watch { shard, slot, keys } => {
            let watched = watch::run(server, client, (shard, slot), &keys).await;
            watched.map(|()| asking.reply(|out| out.ok()))
        }
    };
    reply.unwrap_or_else(|refusal| refusal)
}

/// Statistics summed over the shards on this core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) replicas: u64,
    pub(super) led: u64,
    /// Summed over the shards that this core leads.
    pub(super) keys: u64,
    pub(super) expiring: u64,
    pub(super) sessions: u64,
    /// Summed over all replicas.
    pub(super) bytes: u64,
    pub(super) expired: u64,
    pub(super) hits: u64,
    pub(super) misses: u64,
}

/// Memory reserved against the core's reply limit while a reply is assembled.
struct Held<'a> {
    of_core: &'a Cell<usize>,
    bytes: usize,
}

impl<'a> Held<'a> {
    fn new(of_core: &'a Cell<usize>) -> Self {
        Self { of_core, bytes: 0 }
    }

    fn take(&mut self, bytes: usize) -> Result<(), Bytes> {
        if self.bytes + bytes > REPLY_BYTES_MAX {
            return Err(refusal::error("ERR the reply would be larger than 64 MiB, use SCAN"));
        }
        if self.of_core.get() + bytes > REPLIES_PER_CORE_BYTES_MAX {
            return Err(refusal::overloaded("too many reply bytes wait on this core"));
        }
        self.bytes += bytes;
        self.of_core.set(self.of_core.get() + bytes);
        Ok(())
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.of_core.set(self.of_core.get() - self.bytes);
    }
}

/// Context for querying this core's shards on behalf of a client.
pub(super) struct Asking<'a, E: Env> {
    pub(super) server: &'a Shared<E>,
    pub(super) client: &'a Client,
    pub(super) stale: bool,
}

impl<E: Env> Asking<'_, E> {
    fn payload(&self, read: &Read<'_>) -> Bytes {
        self.server.encode(self.client.protocol.get(), self.stale, |out| out.read(read))
    }

    /// Encodes a query whose reply is only built if it is short.
    fn short_payload(&self, read: &Read<'_>) -> Bytes {
        self.server.encode(self.client.protocol.get(), self.stale, |out| {
            out.set_short(true);
            out.read(read)
        })
    }

    pub(super) fn consistency(&self) -> Consistency {
        self.server.consistency(self.stale)
    }

    /// Returns the shards to fan out to: the shards that this core leads, or all local replicas
    /// under `READONLY`.
    fn shards(&self) -> Vec<ShardId> {
        self.server.shards(self.stale)
    }

    async fn one(&self, shard: ShardId, read: &Read<'_>) -> Result<Bytes, Bytes> {
        let payload = self.payload(read);
        let pending = self.server.core.query(shard, payload.clone(), self.consistency());
        self.settled(shard, &payload, pending).await
    }

    async fn settled(
        &self,
        shard: ShardId,
        payload: &Bytes,
        pending: Pending<Bytes, QueryError>,
    ) -> Result<Bytes, Bytes> {
        let slot = slots_of_shard(shard, self.server.core.view().shards).start;
        let first = pending.await;
        settle(self.server, (shard, slot), payload, self.consistency(), first).await
    }

    /// Queries all shards, many of them concurrently.
    async fn all(&self, read: &Read<'_>) -> Result<Vec<Bytes>, Bytes> {
        let shards = self.shards();
        self.all_in(shards.chunks(SHARDS_ASKED_MAX), Duration::ZERO, read).await
    }

    /// Queries all shards with a read that scans every key. A core answers all pending queries
    /// before it serves other work, so large shards are queried one at a time, with pauses.
    async fn all_slowly(&self, read: &Read<'_>) -> Result<Vec<Bytes>, Bytes> {
        let (shards, sizes) = (self.shards(), self.all(&Read::Size).await?);
        // If leadership changes in between, the sizes belong to other shards, which only makes the
        // groups less even.
        let sizes = sizes.iter().map(|size| integer_reply(size)).chain(std::iter::repeat(0));
        let (mut groups, mut begin, mut keys) = (Vec::new(), 0, 0);
        for (at, size) in sizes.take(shards.len()).enumerate() {
            if at > begin && (keys + size > KEYS_AT_ONCE_MAX || at - begin == SHARDS_ASKED_MAX) {
                groups.push(&shards[begin..at]);
                (begin, keys) = (at, 0);
            }
            keys += size;
        }
        groups.push(&shards[begin..]);
        self.all_in(groups.into_iter(), LONG_ANSWER_PAUSE, read).await
    }

    /// Queries groups of shards, pausing between groups. Long answers are built one at a time,
    /// after memory has been reserved for all of them.
    async fn all_in<'s>(
        &self,
        groups: impl Iterator<Item = &'s [ShardId]>,
        pause: Duration,
        read: &Read<'_>,
    ) -> Result<Vec<Bytes>, Bytes> {
        let payload = self.short_payload(read);
        let mut answers = Vec::new();
        let (mut held, mut long) = (Held::new(&self.server.reply_bytes), Vec::new());
        for (group, asked) in groups.enumerate() {
            if group > 0 && !pause.is_zero() {
                self.server.env.sleep(pause).await;
            }
            let ask = |shard: &ShardId| {
                (*shard, self.server.core.query(*shard, payload.clone(), self.consistency()))
            };
            for (shard, pending) in asked.iter().map(ask).collect::<Vec<_>>() {
                let answer = self.settled(shard, &payload, pending).await?;
                if answer.first() == Some(&b'-') {
                    return Err(answer);
                }
                let bytes = long_reply_bytes(&answer);
                held.take(bytes.unwrap_or(answer.len()))?;
                long.extend(bytes.map(|bytes| (answers.len(), shard, bytes)));
                answers.push(answer);
            }
        }
        for (turn, (at, shard, announced)) in long.into_iter().enumerate() {
            if turn > 0 {
                self.server.env.sleep(pause).await;
            }
            let answer = self.one(shard, read).await?;
            held.take(answer.len().saturating_sub(announced))?;
            answers[at] = answer;
        }
        Ok(answers)
    }

    pub(super) fn reply(&self, write: impl FnOnce(&mut Writer<'_>)) -> Bytes {
        let mut reply = BytesMut::new();
        write(&mut Writer::new(&mut reply, self.client.protocol.get()));
        reply.freeze()
    }

    async fn size(&self) -> Result<Bytes, Bytes> {
        let answers = self.all(&Read::Size).await?;
        let sum = answers.iter().map(|answer| integer_reply(answer)).sum();
        Ok(self.reply(|out| out.integer(sum)))
    }

    async fn keys(&self, pattern: &[u8]) -> Result<Bytes, Bytes> {
        let answers = self.all_slowly(&Read::Keys { pattern }).await?;
        let parts: Vec<_> = answers.iter().map(|answer| array_reply(answer)).collect();
        let mut reply = BytesMut::with_capacity(parts.iter().map(|(_, keys)| keys.len()).sum());
        let count = parts.iter().map(|(count, _)| count).sum();
        Writer::new(&mut reply, self.client.protocol.get()).array(count);
        let mut copied = 0;
        for (_, keys) in parts {
            reply.extend_from_slice(keys);
            copied += keys.len();
            if copied >= COPIED_AT_ONCE_MAX {
                self.server.env.yield_now().await; // Let other tasks run.
                copied = 0;
            }
        }
        Ok(reply.freeze())
    }

    async fn random_key(&self) -> Result<Bytes, Bytes> {
        let mut shards = self.shards();
        while !shards.is_empty() {
            let random = self.server.env.random();
            let shard = shards.swap_remove((random % shards.len() as u64) as usize);
            let random = self.server.env.random();
            let answer = self.one(shard, &Read::RandomKey { random }).await?;
            if answer.first() == Some(&b'$') && !answer.starts_with(b"$-1") {
                return Ok(answer);
            }
        }
        Ok(self.reply(|out| out.null()))
    }

    async fn flush(&self) -> Result<Bytes, Bytes> {
        let payload = self.server.encode(Default::default(), false, |out| out.write(&Write::Flush));
        let propose = |shard: ShardId| {
            self.server.watches.touch(shard, &payload);
            (shard, self.server.core.propose(shard, payload.clone()))
        };
        let proposed: Vec<_> = self.server.shards(false).into_iter().map(propose).collect();
        let mut refused = None;
        for (shard, pending) in proposed {
            if let Err(why) = pending.await {
                let view = self.server.core.view();
                let slot = slots_of_shard(shard, view.shards).start;
                refused.get_or_insert_with(|| refusal::of_proposal(&view, slot, &why));
            }
        }
        refused.map_or_else(|| Ok(self.reply(|out| out.ok())), Err)
    }

    /// Replies to `WAIT` with the number of other nodes that must hold all acknowledged writes to
    /// form a majority.
    fn replicas_reached(&self) -> Bytes {
        let view = self.server.core.view();
        let led =
            (0..view.shards).map(ShardId).filter(|shard| view.leader(*shard) == Some(view.node));
        let copies = led.filter_map(|shard| Some(view.replicas.get(shard)?.len()));
        let reached = copies.min().map_or(0, |copies| copies / 2);
        self.reply(|out| out.count(reached))
    }

    /// Queries the shard of `slot`, or returns an empty result if this core does not host it.
    async fn slot(&self, slot: u16, read: &Read<'_>) -> Result<Bytes, Bytes> {
        let (shard, led) = {
            let view = self.server.core.view();
            let shard = shard_of_slot(slot, view.shards);
            let led = view.leader(shard) == Some(view.node);
            (view.is_local(shard).then_some(shard), led)
        };
        let Some(shard) = shard else {
            return Ok(self.reply(|out| match read {
                Read::CountInSlot { .. } => out.integer(0),
                _ => out.array(0),
            }));
        };
        Asking { stale: self.stale || !led, ..*self }.one(shard, read).await
    }

    async fn info(&self, sections: &[String]) -> Bytes {
        let totals = totals(self.server).await;
        let text = commands::info::text(self.server, &totals, sections);
        self.reply(|out| out.verbatim(&text))
    }
}

/// Sums the current statistics of the replicas on this core.
pub(super) async fn totals<E: Env>(server: &Shared<E>) -> Totals {
    let payload = server.encode(Default::default(), true, |out| out.read(&Read::Expiring));
    let led = server.shards(false);
    let mut totals = Totals { led: led.len() as u64, ..Totals::default() };
    for shard in server.shards(true) {
        let answer = server.core.query(shard, payload.clone(), Consistency::Stale).await;
        let Some(report) = answer.ok().and_then(ExpiryReport::decode) else { continue };
        totals.replicas += 1;
        totals.bytes += report.bytes;
        totals.expired += report.expired;
        if led.binary_search(&shard).is_ok() {
            totals.keys += report.keys;
            totals.expiring += report.expiring;
        }
        let question = Bytes::from_static(COUNTS);
        let Ok(mut counts) = server.core.query(shard, question, Consistency::Stale).await else {
            continue;
        };
        let mut count = || counts.try_get_u64().unwrap_or(0);
        let (sessions, hits, misses) = (count(), count(), count());
        totals.sessions += if led.binary_search(&shard).is_ok() { sessions } else { 0 };
        totals.hits += hits;
        totals.misses += misses;
    }
    totals
}

/// Parses the number in `:number\r\n`.
fn integer_reply(reply: &[u8]) -> i64 {
    reply
        .strip_prefix(b":")
        .and_then(|rest| rest.strip_suffix(b"\r\n"))
        .and_then(parse_i64)
        .unwrap_or(0)
}

/// Splits `*count\r\n...` into the count and the elements.
fn array_reply(reply: &[u8]) -> (usize, &[u8]) {
    let end = reply.windows(2).position(|pair| pair == b"\r\n").unwrap_or(0);
    let count = reply.get(1..end).and_then(parse_i64).and_then(|count| usize::try_from(count).ok());
    (count.unwrap_or(0), reply.get(end + 2..).unwrap_or_default())
}
