//! Request dispatch: turns a decoded request into a reply, a query or a proposal.

use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use coracle_engine::ShardId;
use coracle_engine::core::{Committed, CorePending};
use coracle_engine::env::Env;
use coracle_engine::layers::long;
use coracle_engine::limits::{LONG_ENTRY_BYTES_MAX, PAYLOAD_BYTES_MAX};
use tracing::warn;

use super::acl::Job;
use super::cluster::{Route, route, slot_of};
use super::commands::{self, CommandError, Fan, Handler, Parse, ParseFn, Spec};
use super::fan::FanRequest;
use super::kv::op::{Encoder, Head, Inspect, Read};
use super::kv::{is_postponed, note_value, prefetch};
use super::limits::{
    ANONYMOUS_REQUEST_BYTES_MAX, BULK_BYTES_MAX, PAYLOADS_PER_CORE_BYTES_MAX,
    REPLIES_WAITING_BYTES_MAX, REPLY_SHORT_BYTES_MAX,
};
use super::machine::note_long_payload;
use super::once::Once;
use super::order::Path;
use super::record::Taken;
use super::refusal;
use super::resp::{Args, Writer, next_get};
use super::state::{Asked, Client, Mute, Shared, Slot, add};
use super::transaction::{self, Transaction};
use super::upgrade::new_entries_allowed;
use super::watch::Watching;
use crate::client::slots::shard_of_slot;

/// The reading half's next action after a request.
pub(super) enum Step {
    /// Processes the next request.
    Next,
    /// Stops reading, and closes the connection after the pending replies.
    Close,
    /// Waits until all earlier requests to the shard have finished, then retries the request.
    AfterLane(ShardId),
    /// Waits for all replies, then [completes](Session::finish_exec) the held reply to `EXEC`.
    FinishExec(Box<Transaction>),
    /// Waits briefly for the shard to get a leader, then retries the request.
    AfterElection,
    /// Waits for all replies, then queries the core's shards.
    Fan(FanRequest),
    /// Waits for a job on the stored users, then [resumes](Session::resume) the request.
    Users(Job),
}

/// The shard and slot that serve a command with keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) shard: ShardId,
    slot: u16,
    pub(super) stale: bool,
}

/// The kind of request sent to a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A query.
    Read,
    /// A read that goes through the log after the connection's own writes.
    LoggedRead,
    /// A proposal that is answered by the key-value machine.
    Write { sets_expiry: bool },
    /// A proposal that is answered by the session layer.
    InSession { sets_expiry: bool },
}

/// The reading side of one connection.
pub(super) struct Session<E: Env> {
    pub(super) server: Rc<Shared<E>>,
    pub(super) client: Rc<Client>,
    pub(super) encoder: Encoder,
    scratch: BytesMut,
    pub(super) now_ms: u64,
    /// The commands queued since `MULTI`.
    pub(super) transaction: Option<Box<Transaction>>,
    /// If set, replies are collected here instead of being sent to the client.
    captured: Option<BytesMut>,
    pub(super) mixed_pipeline: MixedPipeline,
    /// Whether the last request was a read that was answered without a turn of the core.
    has_answered: bool,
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

impl<E: Env> Session<E> {
    pub(super) fn new(server: Rc<Shared<E>>, client: Rc<Client>) -> Self {
        let (encoder, scratch) = (Encoder::default(), BytesMut::new());
        Self {
            server,
            client,
            encoder,
            scratch,
            now_ms: 0,
            transaction: None,
            captured: None,
            mixed_pipeline: MixedPipeline::default(),
            has_answered: false,
        }
    }

    /// Processes one request.
    pub(super) fn take(&mut self, args: Args<'_>) -> Step {
        self.has_answered = false;
        if args.is_empty() {
            return Step::Next;
        }
        add(&self.server.stats.commands, 1);
        add(&self.client.commands, 1);
        let mute = self.client.mute.get();
        self.client.mute.set(if mute == Mute::All { mute } else { Mute::No });
        let (since, is_silent) = (self.client.last_active.get(), mute != Mute::No);
        self.client.taken.set(Taken { command: None, since, is_silent, is_held: false });
        self.take_again(args)
    }

    /// Retries a request that had to wait.
    pub(super) fn take_again(&mut self, args: Args<'_>) -> Step {
        match self.dispatch(args) {
            Ok(step) => step,
            Err(refused) => {
                self.refuse(&refused);
                if refused.aborts_transaction()
                    && let Some(transaction) = &mut self.transaction
                {
                    transaction.refuse();
                }
                Step::Next
            }
        }
    }

    fn dispatch(&mut self, args: Args<'_>) -> Result<Step, CommandError> {
        let Some(spec) = commands::find(&args[0]) else {
            return self.unless_http(args, commands::unknown(args));
        };
        self.client.last_command.set((spec.name, None));
        self.client
            .taken
            .set(Taken { command: commands::place_of(spec), ..self.client.taken.get() });
        let step = self.check_and_run(spec, args);
        // A successful `WATCH` continues with `Step::Fan`.
        if matches!((spec.handler, &step), (Handler::Fan(Fan::Watch), Err(_) | Ok(Step::Next))) {
            self.server.watches.reset(&self.client, Watching::Failed);
        }
        step
    }

    fn check_and_run(&mut self, spec: &'static Spec, args: Args<'_>) -> Result<Step, CommandError> {
        if !spec.takes(args.len()) {
            return self.unless_http(args, CommandError::WrongArity(spec.name.to_owned()));
        }
        if let Err(refused) = self.client.login.check(spec, args) {
            if spec.name == "exec" {
                self.end_transaction();
            }
            return Err(refused);
        }
        if self.transaction.is_some() && !transaction::is_control(spec) {
            return self.queue(spec, args);
        }
        self.execute(spec, args)
    }

    fn execute(&mut self, spec: &Spec, args: Args<'_>) -> Result<Step, CommandError> {
        match spec.handler {
            Handler::Read(parse) | Handler::Write(parse) => self.keyed(spec, parse, args, None),
            Handler::Once => self.once(args),
            Handler::Local(local) => self.local(local, args),
            Handler::Container(subcommands) => {
                let sub = commands::find_sub(spec, subcommands, args)?;
                self.client
                    .last_command
                    .set((spec.name, subcommands.iter().find(|s| s.sub == sub).map(|s| s.name)));
                self.subcommand(sub, args)
            }
            Handler::Fan(Fan::Watch) => self.watch(spec, args),
            Handler::Fan(fan) => FanRequest::of(fan, args).map(Step::Fan),
        }
    }

    /// Returns the slot that a command is routed by. With a single shard, its keys may have
    /// different slots.
    pub(super) fn slot_of(&self, spec: &Spec, args: Args<'_>) -> Result<u16, CommandError> {
        let slot = match spec.slot_of(args) {
            Err(CommandError::CrossSlot) if self.has_one_shard() => {
                spec.keys_of(args).next().map(slot_of)
            }
            slot => slot?,
        };
        slot.ok_or(CommandError::NoKeys)
    }

    pub(super) fn has_one_shard(&self) -> bool {
        self.server.core.view().shards == 1
    }

    /// Handles `WATCH`.
    fn watch(&mut self, spec: &Spec, args: Args<'_>) -> Result<Step, CommandError> {
        if self.transaction.is_some() {
            return Err(CommandError::WatchInMulti);
        }
        let slot = self.slot_of(spec, args)?;
        let place = match self.find_place(slot, true) {
            Ok(place) => place,
            Err(step) => return Ok(step),
        };
        let keys = args.from(1).iter().map(Bytes::copy_from_slice).collect();
        Ok(Step::Fan(FanRequest::Watch { shard: place.shard, slot, keys }))
    }

    /// Runs a locally answered command and returns its reply instead of sending it.
    pub(super) fn capture(&mut self, args: Args<'_>) -> Bytes {
        self.captured = Some(BytesMut::new());
        self.resume(args);
        self.captured.take().unwrap_or_default().freeze()
    }

    pub(super) fn is_in_exec(&self) -> bool {
        self.captured.is_some()
    }

    /// Runs a request whose arity and permissions have already been checked.
    pub(super) fn resume(&mut self, args: Args<'_>) -> Step {
        let done = match commands::find(&args[0]) {
            Some(spec) => self.execute(spec, args),
            None => Err(commands::unknown(args)),
        };
        done.inspect_err(|refused| self.refuse(refused)).unwrap_or(Step::Next)
    }

    /// Returns the maximum sizes of an argument and of a request.
    pub(super) fn limits(&self) -> (usize, usize) {
        let settings = &self.server.settings;
        match self.client.login.is_missing() {
            true => (ANONYMOUS_REQUEST_BYTES_MAX, ANONYMOUS_REQUEST_BYTES_MAX),
            false => (settings.value_bytes_max.get(), settings.request_bytes_max()),
        }
    }

    /// Returns the error `refused`, or closes the connection without reading further if the request
    /// looks like HTTP. A web page can make a browser post to any address, and the body would
    /// otherwise be run as commands.
    fn unless_http(&self, args: Args<'_>, refused: CommandError) -> Result<Step, CommandError> {
        let name = &args[0];
        let is_http = name.eq_ignore_ascii_case(b"post")
            || name.eq_ignore_ascii_case(b"host:")
            || args.len() == 3 && args[2].starts_with(b"HTTP/");
        if !is_http {
            return Err(refused);
        }
        warn!(client = %self.client.address, "closing a connection that sent HTTP to the Redis \
            client port");
        Ok(Step::Close)
    }

    /// Handles a command with keys, optionally wrapped in `ONCE`.
    pub(super) fn keyed(
        &mut self,
        spec: &Spec,
        parse: ParseFn,
        args: Args<'_>,
        once: Option<Once>,
    ) -> Result<Step, CommandError> {
        let writes = matches!(spec.handler, Handler::Write(_));
        let slot = self.slot_of(spec, args)?;
        let place = match self.find_place(slot, writes) {
            Ok(place) => place,
            Err(step) => return Ok(step),
        };
        self.mixed_pipeline.has_write |= writes;
        let in_order = !writes && self.prefers_log(place);
        if !writes && !in_order && !self.admits_query(place) {
            return Ok(Step::AfterLane(place.shard));
        }
        let now_ms = self.set_head(place);
        let value_bytes_max = self.value_bytes_max();
        self.encoder.set_short(!writes && !in_order);
        let mut parsing = Parse::new(&mut self.encoder, now_ms);
        parsing.value_bytes_max = value_bytes_max;
        parsing.unix_ms = self.now_ms;
        let payload = parse(args, &mut parsing)?;
        let (sets_expiry, reply_bytes_max) = (parsing.sets_expiry, parsing.reply_bytes_max());
        if let Some(refusal) = parsing.refusal.take() {
            return match once {
                Some(_) => Err(refusal),
                None => Ok(self.query(payload, place)),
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
            self.server.watches.touch(place.shard, &payload);
        }
        let (payload, kind) = match once {
            Some(once) => {
                let in_turn = new_entries_allowed(&self.server.core.view()).is_ok();
                (
                    once.entry(place.shard, payload, in_turn, self.client.login.owner())?,
                    Kind::InSession { sets_expiry },
                )
            }
            None if writes => (payload, Kind::Write { sets_expiry }),
            None if in_order => (payload, Kind::LoggedRead),
            None => (payload, Kind::Read),
        };
        self.accept(payload, place, kind, reply_bytes_max);
        Ok(Step::Next)
    }

    /// Returns whether a read should go through the log. That saves it from waiting for the writes
    /// before it, and the writes after it from waiting for the read.
    fn prefers_log(&self, place: Place) -> bool {
        let lanes = &self.client.lanes;
        let expects_write = match lanes.get(place.shard) {
            _ if place.stale || !lanes.admits(place.shard, Path::Log) => return false,
            Some(lane) if lane.writes > 0 => return true,
            Some(_) => self.mixed_pipeline.is_likely,
            None => self.mixed_pipeline.wants_order() && !self.can_answer_now(place.shard),
        };
        expects_write && self.server.log_takes_reads()
    }

    /// Returns whether a query may be sent now without overtaking an earlier request, or being
    /// overtaken by one.
    pub(super) fn admits_query(&self, place: Place) -> bool {
        self.client.lanes.admits(place.shard, Path::Query(self.server.consistency(place.stale)))
    }

    /// Sets the payload header for `place` and returns the time in that header.
    pub(super) fn set_head(&mut self, place: Place) -> u64 {
        let protocol = self.client.protocol.get();
        let now = self.client.last_active.get();
        let now_ms = self.server.clocks.now_ms(place.shard, self.now_ms, now);
        self.encoder.set_head(Head { protocol, stale: place.stale, now_ms });
        now_ms
    }

    /// Sends a read that must not go through the log.
    fn query(&mut self, payload: Bytes, place: Place) -> Step {
        if !self.admits_query(place) {
            return Step::AfterLane(place.shard);
        }
        self.accept(payload, place, Kind::Read, REPLY_SHORT_BYTES_MAX);
        Step::Next
    }

    /// Handles `OBJECT` and `MEMORY USAGE` for the subcommand's key.
    pub(super) fn inspect(&mut self, what: Inspect, key: &[u8]) -> Step {
        let place = match self.find_place(slot_of(key), false) {
            Ok(place) => place,
            Err(step) => return step,
        };
        self.set_head(place);
        let payload = self.encoder.read(&Read::Inspect { key, what });
        self.query(payload, place)
    }

    /// Returns where to send a command for `slot`, or the step to take instead.
    pub(super) fn find_place(&mut self, slot: u16, writes: bool) -> Result<Place, Step> {
        let place = match self.place(slot, writes) {
            Ok(place) => place,
            Err(_) if self.awaits_leader(slot) => return Err(Step::AfterElection),
            Err(redirection) => {
                self.push_refusal(redirection);
                return Err(Step::Next);
            }
        };
        match writes && !self.client.lanes.admits(place.shard, Path::Log) {
            true => {
                self.mixed_pipeline.is_likely = true;
                Err(Step::AfterLane(place.shard))
            }
            false => Ok(place),
        }
    }

    /// Submits a request to a shard, unless too much data is in flight.
    pub(super) fn accept(
        &mut self,
        payload: Bytes,
        place: Place,
        kind: Kind,
        reply_bytes_max: usize,
    ) {
        if self.server.payload_bytes.get() + payload.len() > PAYLOADS_PER_CORE_BYTES_MAX {
            add(&self.server.stats.errors, 1);
            let limit = "too many request bytes under way on this core";
            return self.client.push(Slot::Ready(refusal::overloaded(limit)));
        }
        let writes = matches!(kind, Kind::Write { .. } | Kind::InSession { .. });
        if writes && payload.len() > PAYLOAD_BYTES_MAX {
            let allowed = new_entries_allowed(&self.server.core.view());
            if let Err(refused) = allowed {
                return self.refuse(&refused);
            }
        }
        self.submit(payload, place, kind, reply_bytes_max);
    }

    /// Returns the maximum size of a value. The default limit applies until all members support
    /// long values.
    pub(super) fn value_bytes_max(&self) -> usize {
        let settings = &self.server.settings;
        match settings.takes_long_values() {
            true if new_entries_allowed(&self.server.core.view()).is_ok() => {
                settings.value_bytes_max.get()
            }
            _ => BULK_BYTES_MAX,
        }
    }

    /// Proposes a payload, in several entries if it is too long for one.
    fn propose(
        &self,
        shard: ShardId,
        payload: Bytes,
    ) -> CorePending<Committed, coracle_engine::ProposeError> {
        let core = &self.server.core;
        if !(PAYLOAD_BYTES_MAX + 1..=LONG_ENTRY_BYTES_MAX).contains(&payload.len()) {
            return core.propose_here(shard, payload);
        }
        let id = self.server.long_entries.replace(self.server.long_entries.get() + 1);
        note_long_payload(id, &payload);
        // The result of the last part is the result of the whole payload.
        let parts = long::parts(&payload, id).map(|part| core.propose_here(shard, part));
        parts.last().expect("a long payload has parts")
    }

    /// Returns whether the slot's shard has no leader but may get one shortly.
    pub(super) fn awaits_leader(&self, slot: u16) -> bool {
        let Route::Down(shard) = route(&self.server.core.view(), slot) else { return false };
        self.server.leaderships.may_wait_for(shard, self.server.env.now())
    }

    /// Returns where `slot` is served on this core, or the redirection.
    pub(super) fn place(&self, slot: u16, writes: bool) -> Result<Place, Bytes> {
        let view = self.server.core.view();
        let route = route(&view, slot);
        match &route {
            Route::Here(shard) => Ok(Place { shard: *shard, slot, stale: false }),
            Route::Moved { shard, .. } | Route::Down(shard)
                if !writes && self.client.readonly.get() && view.is_local(*shard) =>
            {
                Ok(Place { shard: *shard, slot, stale: true })
            }
            elsewhere => Err(refusal::redirection(elsewhere, slot).unwrap_or_default()),
        }
    }

    fn submit(&mut self, payload: Bytes, place: Place, kind: Kind, reply_bytes_max: usize) {
        let Place { shard, slot, stale } = place;
        let sets_expiry = match kind {
            Kind::Read | Kind::LoggedRead => false,
            Kind::Write { sets_expiry } | Kind::InSession { sets_expiry } => sets_expiry,
        };
        if let Some(reply) = self.answer_now(&payload, place, kind) {
            self.has_answered = true;
            return self.client.push(Slot::Answered(reply));
        }
        let core = &self.server.core;
        let bytes = payload.len();
        let path = match kind {
            Kind::Read => Path::Query(self.server.consistency(stale)),
            _ => Path::Log,
        };
        self.client.begin(shard, bytes, path, !matches!(kind, Kind::Read | Kind::LoggedRead));
        let reply_bytes_max =
            if kind == Kind::Read { REPLY_SHORT_BYTES_MAX } else { reply_bytes_max };
        self.server.payload_bytes.set(self.server.payload_bytes.get() + bytes);
        macro_rules! asked {
            ($pending:expr, $payload:expr) => {
                Asked {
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
        self.client.push(match kind {
            Kind::Write { .. } => Slot::Write(asked!(self.propose(shard, payload), Bytes::new())),
            Kind::InSession { .. } => {
                Slot::InSession(asked!(self.propose(shard, payload), Bytes::new()))
            }
            Kind::LoggedRead => {
                Slot::LoggedRead(asked!(core.read_in_order_here(shard, payload.clone()), payload))
            }
            Kind::Read => {
                let consistency = self.server.consistency(stale);
                Slot::Read(asked!(core.query_here(shard, payload.clone(), consistency), payload))
            }
        });
    }

    fn can_answer_now(&self, shard: ShardId) -> bool {
        self.server.core.can_answer_now(shard, self.client.last_active.get())
    }

    /// Prefetches the keys of the first reads in `requests`, if the last request was a read that
    /// was answered immediately. Returns the number of bytes examined.
    pub(super) fn prefetch(&self, requests: &[u8]) -> usize {
        if !self.has_answered {
            return 0;
        }
        let (shards, mut rest) = (self.server.core.view().shards, requests);
        let keys = std::iter::from_fn(|| next_get(&mut rest));
        prefetch(keys.map(|key| (shard_of_slot(slot_of(key), shards), key)));
        requests.len() - rest.len()
    }

    /// Answers a read without a turn of the core, if possible. Returns `None` if earlier requests
    /// to the shard are unfinished, or if the reply is long and must wait for buffer space.
    fn answer_now(&self, payload: &Bytes, place: Place, kind: Kind) -> Option<Bytes> {
        let may_be_now = kind == Kind::Read && !place.stale;
        if !may_be_now || self.client.lanes.get(place.shard).is_some() {
            return None;
        }
        let asked_at = self.client.last_active.get();
        let reply = self.server.core.answer_now(place.shard, payload, asked_at)?;
        (!is_postponed(&reply)).then_some(reply)
    }

    /// Queues the reply that `write` produces.
    pub(super) fn reply(&mut self, write: impl FnOnce(&mut Writer<'_>)) {
        write(&mut Writer::new(&mut self.scratch, self.client.protocol.get()));
        let reply = self.scratch.split().freeze();
        self.push_reply(reply);
    }

    /// Queues a reply.
    pub(super) fn push_reply(&mut self, reply: Bytes) {
        match &mut self.captured {
            Some(captured) => captured.extend_from_slice(&reply),
            None => self.client.push(Slot::Ready(reply)),
        }
    }

    /// Queues an error reply that is not a [`CommandError`].
    pub(super) fn push_refusal(&mut self, refusal: Bytes) {
        add(&self.server.stats.errors, 1);
        self.push_reply(refusal);
    }

    /// Queues the error reply for a rejected command.
    pub(super) fn refuse(&mut self, refused: &CommandError) {
        add(&self.server.stats.errors, 1);
        let text = refused.to_string();
        self.reply(|out| out.error(&text));
    }
}
