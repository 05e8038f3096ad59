//! Queries to the shards of a core on behalf of a client, with a limit on the size of the answers.

use std::cell::Cell;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle::error::QueryError;
use coracle::service::Env;
use coracle::{Consistency, Pending, ShardId};

use crate::client::Client;
use crate::cluster::{shard_of_slot, slots_of_shard};
use crate::kv::long_reply_bytes;
use crate::kv::op::{Read, Write};
use crate::limits::{
    COPIED_AT_ONCE_MAX, KEYS_AT_ONCE_MAX, LONG_ANSWER_PAUSE, REPLIES_PER_CORE_BYTES_MAX,
    REPLY_BYTES_MAX, SHARDS_ASKED_MAX,
};
use crate::refusal;
use crate::resp::{Writer, encode, parse_i64};
use crate::state::Shared;

/// Memory reserved against the core's reply limit while a reply is assembled.
struct Reservation<'a> {
    of_core: &'a Cell<usize>,
    bytes: usize,
}

impl<'a> Reservation<'a> {
    fn new(of_core: &'a Cell<usize>) -> Self {
        Self { of_core, bytes: 0 }
    }

    fn grow(&mut self, bytes: usize) -> Result<(), Bytes> {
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

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.of_core.set(self.of_core.get() - self.bytes);
    }
}

/// Context for querying this core's shards on behalf of a client.
pub(super) struct Shards<'a, E: Env> {
    pub(super) server: &'a Shared<E>,
    pub(super) client: &'a Client,
    pub(super) stale: bool,
}

impl<E: Env> Shards<'_, E> {
    fn payload(&self, read: &Read<'_>) -> Bytes {
        self.server.encode(self.client.protocol.get(), self.stale, |out| out.read(read))
    }

    /// Encodes a query that returns only the length of its reply if the reply is long.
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
        self.server.settle((shard, slot), payload, self.stale, first).await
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
        // If leadership changes after the sizes were read, they are matched with the wrong shards.
        // That only makes the groups of shards less even.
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
        let (mut reserved, mut long) = (Reservation::new(&self.server.reply_bytes), Vec::new());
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
                reserved.grow(bytes.unwrap_or(answer.len()))?;
                long.extend(bytes.map(|bytes| (answers.len(), shard, bytes)));
                answers.push(answer);
            }
        }
        for (turn, (at, shard, announced)) in long.into_iter().enumerate() {
            if turn > 0 {
                self.server.env.sleep(pause).await;
            }
            let answer = self.one(shard, read).await?;
            reserved.grow(answer.len().saturating_sub(announced))?;
            answers[at] = answer;
        }
        Ok(answers)
    }

    pub(super) fn reply(&self, write: impl FnOnce(&mut Writer<'_>)) -> Bytes {
        encode(self.client.protocol.get(), write)
    }

    /// Handles `DBSIZE`.
    pub(super) async fn size(&self) -> Result<Bytes, Bytes> {
        let answers = self.all(&Read::Size).await?;
        let sum = answers.iter().map(|answer| integer_reply(answer)).sum();
        Ok(self.reply(|out| out.integer(sum)))
    }

    /// Handles `KEYS`.
    pub(super) async fn keys(&self, pattern: &[u8]) -> Result<Bytes, Bytes> {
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

    /// Handles `RANDOMKEY`.
    pub(super) async fn random_key(&self) -> Result<Bytes, Bytes> {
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

    /// Handles `FLUSHALL` and `FLUSHDB`.
    pub(super) async fn flush(&self) -> Result<Bytes, Bytes> {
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
    pub(super) fn replicas_reached(&self) -> Bytes {
        let view = self.server.core.view();
        let led =
            (0..view.shards).map(ShardId).filter(|shard| view.leader(*shard) == Some(view.node));
        let copies = led.filter_map(|shard| Some(view.replicas.get(shard)?.len()));
        let reached = copies.min().map_or(0, |copies| copies / 2);
        self.reply(|out| out.count(reached))
    }

    /// Queries the shard of `slot`, or returns an empty result if this core does not serve it.
    ///
    /// A core that clients see as a master reports the keys of a shard that it follows only under
    /// `READONLY`. Cluster tools take any master with keys in a slot for an owner of that slot.
    pub(super) async fn slot(&self, slot: u16, read: &Read<'_>) -> Result<Bytes, Bytes> {
        let (shard, led) = {
            let view = self.server.core.view();
            let shard = shard_of_slot(slot, view.shards);
            let led = view.leader(shard) == Some(view.node);
            let leads = |shard| view.leader(shard) == Some(view.node) && view.is_local(shard);
            let is_master = || (0..view.shards).map(ShardId).any(leads);
            let may_follow = self.stale || view.leader(shard).is_none() || !is_master();
            let serves = led || view.may_hold(view.node, shard) && may_follow;
            ((view.is_local(shard) && serves).then_some(shard), led)
        };
        let Some(shard) = shard else {
            return Ok(self.reply(|out| match read {
                Read::CountInSlot { .. } => out.integer(0),
                _ => out.array(0),
            }));
        };
        Shards { stale: self.stale || !led, ..*self }.one(shard, read).await
    }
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
