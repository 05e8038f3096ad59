//! The callers' side of a client: adds each call to the newest [`Round`] of its shard, or opens one.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Instant;

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_base::limits::PAYLOAD_BYTES_MAX;
use coracle_engine::Batch;
use coracle_engine::call::pending;
use coracle_engine::call::round::{CALLS_MAX, Completion};
use coracle_engine::core::{Committed, Consistency, Pending};
use coracle_shard::machine::identified::Identified;
use coracle_shard::machine::layers::session::{Answer, RoundHeader, into_answer};
use rustc_hash::FxHashMap;

use super::room::{Permit, Room};
use super::round::{self, Buffer, Capacity, Grouping, Method, Round, Times};
use super::session::{SESSION_PAYLOAD_BYTES_MAX, reserved_start};
use super::{Client, ClientError, Job, THREAD_ENDED};
use crate::limits::{
    CLIENT_BUSY_ROUNDS, CLIENT_GROUP_BYTES_MAX, CLIENT_GROUP_CALLS_MAX, CLIENT_REQUEST_BYTES,
    CLIENT_ROUND_BYTES_MAX,
};

/// The number of locks over which the shards are spread.
const STRIPES: usize = 32;

/// The state that the clones of a client share.
#[derive(Default)]
pub(super) struct Shards {
    stripes: [Mutex<Stripe>; STRIPES],
    used_bytes: Arc<AtomicUsize>,
    pub(super) stream_bytes: Arc<AtomicUsize>,
    #[cfg(feature = "store")]
    pub(super) range_removals: super::range_removals::RangeRemovals,
}

#[derive(Default)]
struct Stripe {
    shards: FxHashMap<ShardId, Box<GatheredCalls>>,
    /// The number of shards at which the idle ones are forgotten.
    sweep_at: usize,
}

struct GatheredCalls {
    room: Arc<Room>,
    tails: Tails,
}

/// The newest round of each [lane](Method::lane).
#[derive(Default)]
struct Tails {
    once: Option<Tail<Answer>>,
    plain: Option<Tail<Committed>>,
    queries: [Option<Tail<Bytes>>; 3],
}

struct Tail<T> {
    buffer: Arc<Buffer>,
    completion: Weak<Completion<T, ClientError>>,
    /// The [class](Call::class) and the deadlines of the calls that may join.
    class: Class,
    deadlines: RangeInclusive<Instant>,
}

/// The arguments of a call.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub shard: ShardId,
    pub payload: &'a [u8],
    pub grouping: Option<Grouping>,
    pub now: Instant,
    /// Whether the payload has a request id. A leader looks for that only at the start of a round.
    pub has_id: bool,
}

type Class = (Method, Option<bool>, bool);

impl Call<'_> {
    #[cfg(feature = "store")]
    pub(crate) fn grouped(self, grouping: Grouping) -> Self {
        Self { grouping: Some(grouping), ..self }
    }

    fn class(&self, method: Method) -> Class {
        (method, self.grouping.map(|grouping| grouping.frees_space), self.has_id)
    }
}

coracle_base::opaque_debug!(Shards, used_bytes);

impl Shards {
    /// Returns false if there are too few rounds to make a connection [busy](CLIENT_BUSY_ROUNDS).
    fn may_be_busy(&self) -> bool {
        self.used_bytes.load(Ordering::Relaxed) >= CLIENT_BUSY_ROUNDS * CLIENT_REQUEST_BYTES
    }

    #[inline]
    fn with<T>(&self, id: ShardId, work: impl FnOnce(&mut GatheredCalls) -> T) -> T {
        let stripe = &self.stripes[id.0 as usize % STRIPES];
        let mut stripe = stripe.lock().unwrap_or_else(PoisonError::into_inner);
        work(match stripe.shards.get_mut(&id) {
            Some(shard) => shard,
            None => self.add(&mut stripe, id),
        })
    }

    #[cold]
    fn add<'a>(&self, stripe: &'a mut Stripe, id: ShardId) -> &'a mut GatheredCalls {
        if stripe.shards.len() >= stripe.sweep_at {
            stripe.shards.retain(|_, shard| Arc::strong_count(&shard.room) > 1);
            stripe.sweep_at = 2 * stripe.shards.len() + 64;
        }
        let shard =
            GatheredCalls { room: Room::new(self.used_bytes.clone()), tails: Tails::default() };
        stripe.shards.entry(id).or_insert(Box::new(shard))
    }
}

impl Client {
    /// Describes a call that starts now.
    #[inline]
    pub(crate) fn call<'a>(&self, shard: ShardId, payload: &'a [u8]) -> Call<'a> {
        Call { shard, payload, grouping: None, now: self.now(), has_id: false }
    }

    /// Proposes a command in a session.
    pub(crate) fn call_once(&self, call: Call<'_>) -> Pending<Answer, ClientError> {
        let convert = |committed: Committed| into_answer(committed.reply);
        self.gather(call, Method::ProposeOnce, |tails| &mut tails.once, convert)
    }

    /// See [`Client::propose`].
    pub(super) fn call_plain(&self, call: Call<'_>) -> Pending<Committed, ClientError> {
        self.gather(call, Method::Propose, |tails| &mut tails.plain, |committed| committed)
    }

    /// See [`Client::query`].
    pub(crate) fn call_query(
        &self,
        call: Call<'_>,
        consistency: Consistency,
    ) -> Pending<Bytes, ClientError> {
        let method = Method::Query(consistency);
        self.gather(call, method, |tails| &mut tails.queries[method.lane()], |it| it.reply)
    }

    /// Reserves room for a request that is not part of a round.
    pub(super) fn admit(&self, shard: ShardId, bytes: usize) -> Result<Permit, ClientError> {
        self.check(shard)?;
        self.reserve(shard, bytes)
    }

    /// Like [`Self::admit`], but also accepts the catalog, which callers must not address by its id.
    pub(super) fn reserve(&self, shard: ShardId, bytes: usize) -> Result<Permit, ClientError> {
        if self.origin.is_inherited() {
            return Err(ClientError::Inherited);
        }
        self.gathered.with(shard, |shard| shard.room.reserve(bytes + CLIENT_REQUEST_BYTES))
    }

    /// Must precede any lock, which a thread of a parent process may hold.
    #[inline]
    pub(crate) fn check(&self, shard: ShardId) -> Result<(), ClientError> {
        if self.origin.is_inherited() {
            Err(ClientError::Inherited)
        } else if shard.0 >= self.shards && shard <= ShardId::CATALOG {
            Err(ClientError::UnknownShard { shard, shards: self.shards })
        } else {
            Ok(())
        }
    }

    #[inline]
    fn gather<T: 'static>(
        &self,
        call: Call<'_>,
        method: Method,
        lane: impl FnOnce(&mut Tails) -> &mut Option<Tail<T>>,
        convert: impl Fn(Committed) -> T + Send + Sync + 'static,
    ) -> Pending<T, ClientError> {
        let is_once = method == Method::ProposeOnce;
        let max = if is_once { SESSION_PAYLOAD_BYTES_MAX } else { PAYLOAD_BYTES_MAX };
        let bytes = call.payload.len();
        if bytes > max {
            return Pending::ready(Err(ClientError::TooLarge { bytes, max }));
        } else if is_once && !call.has_id && Identified::is_in(call.payload) {
            return Pending::ready(Err(reserved_start()));
        } else if let Err(error) = self.check(call.shard) {
            return Pending::ready(Err(error));
        }
        let (class, deadline) = (call.class(method), call.now + self.timeout);
        self.gathered.with(call.shard, |GatheredCalls { room, tails }| {
            let tail = lane(tails);
            if let Some(tail) = tail
                && tail.class == class
                && tail.deadlines.contains(&deadline)
                && let Some(completion) = tail.completion.upgrade()
                && let Some(at) = tail.buffer.join(call.payload)
            {
                return pending::in_round(completion, at);
            }
            let permit = match room.reserve(round::cost(1, bytes)) {
                Ok(permit) => permit,
                Err(error) => return Pending::ready(Err(error)),
            };
            let gone = |_| ClientError::OutcomeUnknown(THREAD_ENDED.into());
            let (completion, responder) = Completion::new(call.shard, convert, gone);
            let capacity = match call.grouping {
                None => Capacity { calls: CALLS_MAX, bytes: CLIENT_ROUND_BYTES_MAX },
                Some(_) => {
                    Capacity { calls: CLIENT_GROUP_CALLS_MAX, bytes: CLIENT_GROUP_BYTES_MAX }
                }
            };
            let tag = (is_once && call.grouping.is_none()).then_some(RoundHeader::CALL);
            let may_be_busy = is_once && self.gathered.may_be_busy();
            let batch = empty_batch(bytes + tag.iter().len(), may_be_busy);
            let buffer = Buffer::new(batch, tag, call.payload, capacity, Some(permit));
            let (times, deadlines) = Times::open(call.now, self.timeout, may_be_busy);
            let weak = Arc::downgrade(&completion);
            *tail = Some(Tail { buffer: buffer.clone(), completion: weak, class, deadlines });
            // The lock is still held, so rounds arrive in the order of their calls.
            let round =
                Round { buffer, method, grouping: call.grouping, times: Some(times), responder };
            self.send(call.shard, Job::Round(round));
            pending::in_round(completion, 0)
        })
    }
}

/// Returns the batch for a round whose first call has `bytes`. One that `may_wait` gets a few more such calls, and
/// the [overhead](CLIENT_REQUEST_BYTES) of a round covers the room for them if they are small.
#[inline]
fn empty_batch(bytes: usize, may_wait: bool) -> Batch {
    const FEW: usize = 4;
    let calls = if may_wait && FEW * bytes <= CLIENT_REQUEST_BYTES / 2 { FEW } else { 1 };
    Batch::with_capacity(calls, calls * bytes)
}
