//! Sends commands on keys to their shard, as queries or through the log, or redirects the client.

use bytes::Bytes;
use coracle::error::ProposeError;
use coracle::limits::{LONG_ENTRY_BYTES_MAX, PAYLOAD_BYTES_MAX};
use coracle::service::{CorePending, Env};
use coracle::wrappers::long;
use coracle::{Committed, ShardId};

use super::context::{CommandResult, Context, Step};
use super::once::{Once, SessionCommand};
use crate::client::{InFlight, Reply};
use crate::cluster::{Route, route, shard_of_slot, slot_of};
use crate::commands::{CommandError, Handler, Parse, ParseFn, Spec, Sub};
use crate::kv::op::{Encoder, Head, Inspect, Read};
use crate::kv::{is_postponed, note_value, prefetch};
use crate::limits::{
    BULK_BYTES_MAX, PAYLOADS_PER_CORE_BYTES_MAX, REPLIES_WAITING_BYTES_MAX, REPLY_SHORT_BYTES_MAX,
};
use crate::machine::note_long_payload;
use crate::order::Path;
use crate::refusal;
use crate::resp::{Args, next_get};

/// The shard and slot that serve a command with keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) shard: ShardId,
    slot: u16,
    pub(super) stale: bool,
}

/// The kind of request sent to a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RouteKind {
    /// A query.
    Read,
    /// A read that goes through the log after the connection's own writes.
    LoggedRead,
    /// A proposal that is answered by the key-value machine.
    Write { sets_expiry: bool },
    /// A proposal that is answered by the session layer.
    InSession { sets_expiry: bool },
}

impl RouteKind {
    fn sets_expiry(self) -> bool {
        match self {
            Self::Read | Self::LoggedRead => false,
            Self::Write { sets_expiry } | Self::InSession { sets_expiry } => sets_expiry,
        }
    }
}

/// Heuristic that detects whether a client pipelines reads and writes together.
#[derive(Debug, Default)]
pub(super) struct MixedPipeline {
    /// Whether a write has followed an unanswered read. If so, the next pipelined read may go
    /// straight into the log, so that later requests need not wait.
    is_likely: bool,
    /// Whether more input follows the current request.
    pub(super) more_follows: bool,
    /// Whether the current batch of input contained a write.
    has_write: bool,
}

impl MixedPipeline {
    fn wants_order(&self) -> bool {
        self.is_likely && self.more_follows
    }

    /// Marks the end of a batch of input.
    pub(super) fn end(&mut self) {
        self.is_likely &= std::mem::take(&mut self.has_write);
    }
}

/// The state that one connection needs to send commands to shards.
#[derive(Default)]
pub(super) struct Router {
    pub(super) encoder: Encoder,
    pub(super) mixed_pipeline: MixedPipeline,
    /// Whether the last request was a read that was answered inline, without yielding to the core's
    /// event loop.
    pub(super) has_answered: bool,
}

impl Router {
    /// Handles a command with keys, optionally wrapped in `ONCE`.
    pub(super) fn keyed<E: Env>(
        &mut self,
        cx: &mut Context<E>,
        spec: &Spec,
        parse: ParseFn,
        args: Args<'_>,
        once: Option<Once>,
    ) -> CommandResult {
        let writes = matches!(spec.handler, Handler::Write(_));
        let slot = command_slot(cx, spec, args)?;
        let place = match self.find_place(cx, slot, writes) {
            Ok(place) => place,
            Err(step) => return Ok(step),
        };
        self.mixed_pipeline.has_write |= writes;
        let in_order = !writes && self.prefers_log(cx, place);
        if !writes && !in_order && !admits_query(cx, place) {
            return Ok(Step::AfterLane(place.shard));
        }
        let now_ms = self.set_head(cx, place);
        let value_bytes_max = value_bytes_max(cx);
        self.encoder.set_short(!writes && !in_order);
        let mut parsing = Parse::new(&mut self.encoder, now_ms);
        parsing.value_bytes_max = value_bytes_max;
        parsing.unix_ms = cx.now_ms;
        let payload = parse(args, &mut parsing)?;
        let (sets_expiry, reply_bytes_max) = (parsing.sets_expiry, parsing.reply_bytes_max());
        if let Some(refusal) = parsing.refusal.take() {
            return match once {
                Some(_) => Err(refusal),
                None => Ok(self.query(cx, payload, place)),
            };
        }
        if in_order
            && (payload.len() > PAYLOAD_BYTES_MAX || reply_bytes_max > REPLIES_WAITING_BYTES_MAX)
        {
            // The log would reject the read, or its reply is too large to buffer. Retry it as a
            // query.
            self.mixed_pipeline.is_likely = false;
            return Ok(Step::AfterLane(place.shard));
        }
        if writes {
            note_value(payload.len().min(value_bytes_max));
            cx.server.watches.touch(place.shard, &payload);
        }
        let (payload, kind) = match once {
            Some(once) => (
                once.entry(place.shard, payload, cx.client.login.owner())?,
                RouteKind::InSession { sets_expiry },
            ),
            None if writes => (payload, RouteKind::Write { sets_expiry }),
            None if in_order => (payload, RouteKind::LoggedRead),
            None => (payload, RouteKind::Read),
        };
        self.accept(cx, payload, place, kind, reply_bytes_max);
        Ok(Step::Next)
    }

    /// Returns whether a read should go through the log. The log orders the read among the
    /// connection's writes, so neither has to wait for the other before being submitted.
    fn prefers_log<E: Env>(&self, cx: &Context<E>, place: Place) -> bool {
        let lanes = &cx.client.lanes;
        let expects_write = match lanes.get(place.shard) {
            _ if place.stale || !lanes.admits(place.shard, Path::Log) => return false,
            Some(lane) if lane.writes > 0 => return true,
            Some(_) => self.mixed_pipeline.is_likely,
            None => self.mixed_pipeline.wants_order() && !can_answer_now(cx, place.shard),
        };
        expects_write && cx.server.log_takes_reads()
    }

    /// Sets the payload header for `place` and returns the time in that header.
    pub(super) fn set_head<E: Env>(&mut self, cx: &Context<E>, place: Place) -> u64 {
        let protocol = cx.client.protocol.get();
        let now_ms = shard_time_ms(cx, place.shard);
        self.encoder.set_head(Head { protocol, stale: place.stale, now_ms });
        now_ms
    }

    /// Sends a read that must not go through the log.
    fn query<E: Env>(&mut self, cx: &mut Context<E>, payload: Bytes, place: Place) -> Step {
        if !admits_query(cx, place) {
            return Step::AfterLane(place.shard);
        }
        self.accept(cx, payload, place, RouteKind::Read, REPLY_SHORT_BYTES_MAX);
        Step::Next
    }

    /// Handles `OBJECT` and `MEMORY USAGE` for the subcommand's key.
    pub(super) fn inspect<E: Env>(
        &mut self,
        cx: &mut Context<E>,
        what: Inspect,
        key: &[u8],
    ) -> Step {
        let place = match self.find_place(cx, slot_of(key), false) {
            Ok(place) => place,
            Err(step) => return step,
        };
        self.set_head(cx, place);
        let payload = self.encoder.read(&Read::Inspect { key, what });
        self.query(cx, payload, place)
    }

    /// Handles `SESSION OPEN`, `KEEPALIVE` and `CLOSE`.
    pub(super) fn session<E: Env>(
        &mut self,
        cx: &mut Context<E>,
        sub: Sub,
        args: Args<'_>,
    ) -> CommandResult {
        let command = SessionCommand::parse(sub, args)?;
        let place = match self.find_place(cx, slot_of(&args[2]), true) {
            Ok(place) => place,
            Err(step) => return Ok(step),
        };
        let entry = command.entry(&cx.server, place.shard, cx.client.login.owner())?;
        let kind = RouteKind::InSession { sets_expiry: false };
        self.accept(cx, entry, place, kind, REPLY_SHORT_BYTES_MAX);
        Ok(Step::Next)
    }

    /// Returns the shard that serves `slot`, or the connection's next step if the command must wait
    /// or was redirected.
    pub(super) fn find_place<E: Env>(
        &mut self,
        cx: &mut Context<E>,
        slot: u16,
        writes: bool,
    ) -> Result<Place, Step> {
        let place = match place(cx, slot, writes) {
            Ok(place) => place,
            Err(_) if awaits_leader(cx, slot) => return Err(Step::AfterElection),
            Err(redirection) => {
                cx.push_refusal(redirection);
                return Err(Step::Next);
            }
        };
        match writes && !cx.client.lanes.admits(place.shard, Path::Log) {
            true => {
                self.mixed_pipeline.is_likely = true;
                Err(Step::AfterLane(place.shard))
            }
            false => Ok(place),
        }
    }

    /// Submits a request to a shard, unless too much data is in flight.
    pub(super) fn accept<E: Env>(
        &mut self,
        cx: &mut Context<E>,
        payload: Bytes,
        place: Place,
        kind: RouteKind,
        reply_bytes_max: usize,
    ) {
        if cx.server.payload_bytes.get() + payload.len() > PAYLOADS_PER_CORE_BYTES_MAX {
            let limit = "too many request bytes under way on this core";
            return cx.push_refusal(refusal::overloaded(limit));
        }
        if kind.sets_expiry() && !cx.has_time {
            let why = "no other node has confirmed the clock of this one, which an expiry needs";
            return cx.push_refusal(refusal::overloaded(why));
        }
        self.submit(cx, payload, place, kind, reply_bytes_max);
    }

    fn submit<E: Env>(
        &mut self,
        cx: &Context<E>,
        payload: Bytes,
        place: Place,
        kind: RouteKind,
        reply_bytes_max: usize,
    ) {
        let Place { shard, slot, stale } = place;
        let sets_expiry = kind.sets_expiry();
        if let Some(reply) = answer_now(cx, &payload, place, kind) {
            self.has_answered = true;
            return cx.client.push(Reply::Answered(reply));
        }
        let core = &cx.server.core;
        let bytes = payload.len();
        let path = match kind {
            RouteKind::Read => Path::Query(cx.server.consistency(stale)),
            _ => Path::Log,
        };
        cx.client.begin(
            shard,
            bytes,
            path,
            !matches!(kind, RouteKind::Read | RouteKind::LoggedRead),
        );
        let reply_bytes_max =
            if kind == RouteKind::Read { REPLY_SHORT_BYTES_MAX } else { reply_bytes_max };
        cx.server.payload_bytes.set(cx.server.payload_bytes.get() + bytes);
        // A session entry does not count: it has no time, or may be a duplicate that is not applied.
        let advances_time = matches!(kind, RouteKind::Write { .. } | RouteKind::LoggedRead)
            && cx.server.clocks.note_proposal(shard, shard_time_ms(cx, shard));
        macro_rules! in_flight {
            ($pending:expr, $payload:expr) => {
                InFlight {
                    pending: $pending,
                    shard,
                    slot,
                    stale,
                    round: 0,
                    sets_expiry,
                    payload: $payload,
                    bytes: bytes as u32,
                    reply_bytes_max,
                }
            };
        }
        cx.client.push(match kind {
            RouteKind::Write { .. } => {
                Reply::Write(in_flight!(propose(cx, shard, payload), Bytes::new()))
            }
            RouteKind::InSession { .. } => {
                Reply::InSession(in_flight!(propose(cx, shard, payload), Bytes::new()))
            }
            // A piggybacked read cannot advance the log time, so it could not see a key expire.
            RouteKind::LoggedRead if advances_time => {
                Reply::LoggedRead(in_flight!(core.propose_here(shard, payload.clone()), payload))
            }
            RouteKind::LoggedRead => Reply::LoggedRead(in_flight!(
                core.read_in_order_here(shard, payload.clone()),
                payload
            )),
            RouteKind::Read => {
                let consistency = cx.server.consistency(stale);
                Reply::Read(in_flight!(
                    core.query_here(shard, payload.clone(), consistency),
                    payload
                ))
            }
        });
    }

    /// Prefetches the keys of the first reads in `requests`, if the last request was a read that
    /// was answered immediately. Returns the number of bytes examined.
    pub(super) fn prefetch<E: Env>(&self, cx: &Context<E>, requests: &[u8]) -> usize {
        if !self.has_answered {
            return 0;
        }
        let (shards, mut rest) = (cx.server.core.view().shards, requests);
        let keys = std::iter::from_fn(|| next_get(&mut rest));
        prefetch(keys.map(|key| (shard_of_slot(slot_of(key), shards), key)));
        requests.len() - rest.len()
    }
}

/// Returns the time for the current request to `shard`. Without one, the shard goes by its log time.
fn shard_time_ms<E: Env>(cx: &Context<E>, shard: ShardId) -> u64 {
    let unix_ms = if cx.has_time { cx.now_ms } else { 0 };
    cx.server.clocks.now_ms(shard, unix_ms, cx.client.last_active.get())
}

/// Returns the slot that a command is routed by. With a single shard, its keys may have
/// different slots.
pub(super) fn command_slot<E: Env>(
    cx: &Context<E>,
    spec: &Spec,
    args: Args<'_>,
) -> Result<u16, CommandError> {
    let slot = match spec.slot_of(args) {
        Err(CommandError::CrossSlot) if has_one_shard(cx) => spec.keys_of(args).next().map(slot_of),
        slot => slot?,
    };
    slot.ok_or(CommandError::NoKeys)
}

pub(super) fn has_one_shard<E: Env>(cx: &Context<E>) -> bool {
    cx.server.core.view().shards == 1
}

/// Returns whether a query may be sent now without overtaking an earlier request, or being
/// overtaken by one.
pub(super) fn admits_query<E: Env>(cx: &Context<E>, place: Place) -> bool {
    cx.client.lanes.admits(place.shard, Path::Query(cx.server.consistency(place.stale)))
}

/// Returns the maximum size of a value.
pub(super) fn value_bytes_max<E: Env>(cx: &Context<E>) -> usize {
    let settings = &cx.server.settings;
    if settings.takes_long_values() { settings.value_bytes_max.get() } else { BULK_BYTES_MAX }
}

/// Proposes a payload, in several entries if it is too long for one.
fn propose<E: Env>(
    cx: &Context<E>,
    shard: ShardId,
    payload: Bytes,
) -> CorePending<Committed, ProposeError> {
    let core = &cx.server.core;
    if !(PAYLOAD_BYTES_MAX + 1..=LONG_ENTRY_BYTES_MAX).contains(&payload.len()) {
        return core.propose_here(shard, payload);
    }
    let id = cx.server.long_entries.replace(cx.server.long_entries.get() + 1);
    note_long_payload(id, &payload);
    // The result of the last part is the result of the whole payload.
    let parts = long::parts(&payload, id).map(|part| core.propose_here(shard, part));
    parts.last().expect("a long payload has parts")
}

/// Returns whether the slot's shard has no leader but may get one shortly.
pub(super) fn awaits_leader<E: Env>(cx: &Context<E>, slot: u16) -> bool {
    let Route::Down(shard) = route(&cx.server.core.view(), slot) else { return false };
    cx.server.leaderships.may_wait_for(shard, cx.server.env.now())
}

/// Returns where `slot` is served on this core, or the redirection.
pub(super) fn place<E: Env>(cx: &Context<E>, slot: u16, writes: bool) -> Result<Place, Bytes> {
    let view = cx.server.core.view();
    let route = route(&view, slot);
    let may_be_stale = |shard| !writes && cx.client.readonly.get() && view.is_local(shard);
    match route {
        Route::Here(shard) => Ok(Place { shard, slot, stale: false }),
        Route::Moved { shard, .. } if may_be_stale(shard) && view.may_hold(view.node, shard) => {
            Ok(Place { shard, slot, stale: true })
        }
        // A replica that has left its shard refuses the read, and may name another node to ask.
        Route::Down(shard) if may_be_stale(shard) => Ok(Place { shard, slot, stale: true }),
        elsewhere => Err(refusal::redirection(&elsewhere, slot).unwrap_or_default()),
    }
}

fn can_answer_now<E: Env>(cx: &Context<E>, shard: ShardId) -> bool {
    cx.server.core.can_answer_now(shard, cx.client.last_active.get())
}

/// Answers a read inline, without yielding to the core's event loop. Returns `None` if earlier
/// requests to the shard are unfinished, or if the reply is long and must wait for buffer space.
fn answer_now<E: Env>(
    cx: &Context<E>,
    payload: &Bytes,
    place: Place,
    kind: RouteKind,
) -> Option<Bytes> {
    let may_be_now = kind == RouteKind::Read && !place.stale;
    if !may_be_now || cx.client.lanes.get(place.shard).is_some() {
        return None;
    }
    let asked_at = cx.client.last_active.get();
    let reply = cx.server.core.answer_now(place.shard, payload, asked_at)?;
    (!is_postponed(&reply)).then_some(reply)
}
