//! `MULTI`, `EXEC` and `DISCARD`: atomic execution of commands on the keys of one slot.
//!
//! Commands between `MULTI` and `EXEC` are checked and queued as the steps of a single log entry,
//! so a transaction is as atomic and durable as any write. A read-only transaction on a connection
//! that watches no keys runs as a query. Commands that the connection answers itself run after the
//! shard has executed its steps, and only if it has.
//!
//! | problem | reply to the command | reply to `EXEC` |
//! |---|---|---|
//! | unknown command, wrong number of arguments, keys in several slots, leader is elsewhere | the error | `EXECABORT`, nothing is done |
//! | invalid arguments | `QUEUED` | the error for that command; the others run, as in Redis |
//! | commands with different slots | `QUEUED` | `CROSSSLOT`, nothing is done |
//! | a watched key was written to, or a `WATCH` has failed | | null, nothing is done |

use std::cell::Cell;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use coracle::service::Env;

use super::context::{CommandResult, Context, Step};
use super::router::{self, RouteKind, Router};
use crate::client::RequestInfo;
use crate::commands::{self, AclError, CommandError, Handler, Local, Parse, ParseFn, Spec, Sub};
use crate::kv::note_value;
use crate::kv::op::{Fence, Steps};
use crate::limits::{
    QUEUED_BYTES_PER_CORE_MAX, REPLIES_WAITING_BYTES_MAX, REPLY_SHORT_BYTES_MAX,
    TRANSACTION_LISTINGS_MAX,
};
use crate::refusal;
use crate::resp::{Args, OwnedArgs, Protocol, Writer};
use crate::watch::Watching;

/// Memory overhead charged for each queued local command, in addition to its arguments.
const LOCAL_COST_BYTES: usize = 64;

/// The commands queued since `MULTI`.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    /// Commands on keys.
    steps: Steps,
    /// Commands that the connection answers itself, each with the number of commands on keys that
    /// precede it.
    locals: Vec<(usize, OwnedArgs)>,
    listings: usize,
    /// Memory of the queued commands, which is part of `bytes_of_core`.
    bytes: usize,
    bytes_of_core: Rc<Cell<usize>>,
    slot: Option<u16>,
    has_several_slots: bool,
    writes: bool,
    sets_expiry: bool,
    values: usize,
    /// Whether a command was rejected, which aborts the transaction.
    refused: bool,
}

impl Transaction {
    /// Returns the number of queued commands.
    fn len(&self) -> usize {
        self.steps.len() + self.locals.len()
    }

    /// Marks the transaction as aborted after a command was rejected, and frees its commands.
    fn refuse(&mut self) {
        (self.refused, self.steps, self.locals) = (true, Steps::default(), Vec::new());
        self.release();
    }

    /// Builds the reply to `EXEC` from the shard's replies `of_steps`, and from the replies of the
    /// locally answered commands, which `run` executes.
    pub(super) fn reply(
        &self,
        protocol: Protocol,
        of_steps: &[&[u8]],
        mut run: impl FnMut(Args<'_>) -> Bytes,
    ) -> Bytes {
        let mut reply = BytesMut::new();
        Writer::new(&mut reply, protocol).array(self.len());
        let mut of_steps = of_steps.iter().enumerate().peekable();
        for (steps_before, args) in &self.locals {
            while let Some((_, step)) = of_steps.next_if(|(at, _)| at < steps_before) {
                reply.extend_from_slice(step);
            }
            reply.extend_from_slice(&run(args.args()));
        }
        of_steps.for_each(|(_, step)| reply.extend_from_slice(step));
        reply.freeze()
    }

    fn release(&mut self) {
        self.bytes_of_core.set(self.bytes_of_core.get() - std::mem::take(&mut self.bytes));
    }

    fn grow(&mut self, bytes: usize, bytes_max: usize) -> Result<(), CommandError> {
        if self.bytes + bytes > bytes_max {
            return Err(CommandError::TransactionTooLarge(bytes_max));
        }
        if self.bytes_of_core.get() + bytes > QUEUED_BYTES_PER_CORE_MAX {
            return Err(CommandError::QueuesFull);
        }
        self.bytes += bytes;
        self.bytes_of_core.set(self.bytes_of_core.get() + bytes);
        Ok(())
    }

    fn take_slot(&mut self, slot: u16) {
        self.has_several_slots |= *self.slot.get_or_insert(slot) != slot;
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        self.release();
    }
}

/// Returns whether the reply to a subcommand can be far longer than its request.
fn is_listing(sub: Sub, args: Args<'_>) -> bool {
    use Sub::*;
    if sub == AclCat {
        return super::denials::is_log(args);
    }
    matches!(
        sub,
        ClientList
            | ClusterSlots
            | ClusterShards
            | ClusterNodes
            | CommandDocs
            | CommandInfo
            | CommandList
            | SlowlogGet
    )
}

/// Returns whether a command acts on the transaction instead of being queued.
pub(super) fn is_control(spec: &Spec) -> bool {
    use Local::{Discard, Exec, Multi, Quit, Reset};
    match spec.handler {
        Handler::Local(local) => matches!(local, Multi | Exec | Discard | Quit | Reset),
        Handler::Fan(commands::Fan::Watch) => true,
        _ => false,
    }
}

/// The work that remains after `EXEC`.
pub(super) enum Exec {
    /// No local commands remain to be run, and the connection continues with this step.
    Step(Step),
    /// The transaction needs no shard, so its local commands run now.
    Local(Box<Transaction>),
    /// The local commands run once the shard has replied. Its reply is held back until then.
    Held(Box<Transaction>),
}

/// The `MULTI` state of a connection.
#[derive(Default)]
pub(super) struct Multi {
    transaction: Option<Box<Transaction>>,
}

impl Multi {
    pub(super) fn is_open(&self) -> bool {
        self.transaction.is_some()
    }

    /// Makes `EXEC` fail for the open transaction, if there is one.
    pub(super) fn abort(&mut self) {
        if let Some(transaction) = &mut self.transaction {
            transaction.refuse();
        }
    }

    /// Handles `MULTI`.
    pub(super) fn begin<E: Env>(&mut self, cx: &mut Context<E>) -> CommandResult {
        if self.transaction.is_some() {
            return Err(CommandError::NestedMulti);
        }
        let transaction = self.transaction.insert(Box::default());
        transaction.bytes_of_core = cx.server.queued_bytes.clone();
        cx.client.queued.set(Some(0));
        cx.client.login.has_changed.set(false);
        cx.reply(|out| out.ok());
        Ok(Step::Next)
    }

    /// Handles `DISCARD`.
    pub(super) fn discard<E: Env>(&mut self, cx: &mut Context<E>) -> CommandResult {
        if self.transaction.is_none() {
            return Err(CommandError::DiscardWithoutMulti);
        }
        self.end(cx);
        cx.reply(|out| out.ok());
        Ok(Step::Next)
    }

    /// Ends the transaction and unwatches all keys.
    pub(super) fn end<E: Env>(&mut self, cx: &Context<E>) -> Option<Box<Transaction>> {
        cx.client.queued.set(None);
        cx.server.watches.reset(&cx.client.watching, Watching::Nothing);
        self.transaction.take()
    }

    /// Queues a command.
    pub(super) fn queue<E: Env>(
        &mut self,
        cx: &mut Context<E>,
        router: &mut Router,
        spec: &Spec,
        args: Args<'_>,
    ) -> CommandResult {
        match spec.handler {
            Handler::Read(parse) | Handler::Write(parse) => {
                let slot = router::command_slot(cx, spec, args)?;
                if router::awaits_leader(cx, slot) {
                    return Ok(Step::AfterElection);
                }
                if !self.queue_keyed(cx, router, spec, parse, args, slot)? {
                    return Ok(Step::Next);
                }
            }
            Handler::Local(_) => self.queue_local(cx, args, false)?,
            Handler::Container(subcommands) => match commands::find_sub(spec, subcommands, args)? {
                Sub::AclUsers
                | Sub::AclList
                | Sub::AclGetuser
                | Sub::AclDryrun
                | Sub::AclSetuser
                | Sub::AclDeluser
                | Sub::SessionOpen
                | Sub::SessionKeepalive
                | Sub::SessionClose
                | Sub::ClusterCountkeysinslot
                | Sub::ClusterGetkeysinslot
                | Sub::ObjectEncoding
                | Sub::ObjectFreq
                | Sub::ObjectIdletime
                | Sub::ObjectRefcount
                | Sub::MemoryUsage => {
                    return Err(CommandError::NotInTransaction(spec.name));
                }
                sub => self.queue_local(cx, args, is_listing(sub, args))?,
            },
            Handler::Once | Handler::Fan(_) => {
                return Err(CommandError::NotInTransaction(spec.name));
            }
        }
        let Some(transaction) = &self.transaction else { return Ok(Step::Next) };
        cx.client.queued.set(Some(transaction.len()));
        cx.reply(|out| out.simple("QUEUED"));
        Ok(Step::Next)
    }

    fn queue_local<E: Env>(
        &mut self,
        cx: &Context<E>,
        args: Args<'_>,
        is_listing: bool,
    ) -> Result<(), CommandError> {
        let Some(transaction) = self.transaction.as_mut().filter(|open| !open.refused) else {
            return Ok(());
        };
        transaction.listings += usize::from(is_listing);
        if transaction.listings > TRANSACTION_LISTINGS_MAX {
            return Err(CommandError::TooManyListings(TRANSACTION_LISTINGS_MAX));
        }
        let bytes: usize = args.iter().map(|arg| arg.len() + 8).sum();
        let bytes_max = cx.server.settings.transaction_bytes_max();
        transaction.grow(bytes + LOCAL_COST_BYTES, bytes_max)?;
        transaction.locals.push((transaction.steps.len(), args.into()));
        Ok(())
    }

    /// Queues a command on keys. Returns `false` if the client was redirected because the slot's
    /// leader is elsewhere.
    fn queue_keyed<E: Env>(
        &mut self,
        cx: &mut Context<E>,
        router: &mut Router,
        spec: &Spec,
        parse: ParseFn,
        args: Args<'_>,
        slot: u16,
    ) -> Result<bool, CommandError> {
        let writes = matches!(spec.handler, Handler::Write(_));
        if let Err(redirection) = router::place(cx, slot, writes) {
            cx.push_refusal(redirection);
            self.abort();
            return Ok(false);
        }
        if self.transaction.as_ref().is_some_and(|transaction| transaction.refused) {
            return Ok(true);
        }
        let (value_bytes_max, bytes_max) =
            (router::value_bytes_max(cx), cx.server.settings.transaction_bytes_max());
        let mut parsing = Parse::new(&mut router.encoder, cx.now_ms);
        parsing.value_bytes_max = value_bytes_max;
        let parsed = parse(args, &mut parsing);
        let (sets_expiry, values) = (parsing.sets_expiry, parsing.values);
        let writes = writes && parsing.refusal.is_none();
        let Some(transaction) = &mut self.transaction else { return Ok(false) };
        transaction.take_slot(slot);
        let before = transaction.steps.bytes();
        match parsed {
            Ok(payload) => {
                note_value(payload.len().min(value_bytes_max));
                transaction.steps.push(&payload);
                transaction.writes |= writes;
                transaction.sets_expiry |= sets_expiry;
                transaction.values += values;
            }
            Err(refused) => {
                transaction.steps.push_reply(&refusal::error(&refused.to_string()));
            }
        }
        transaction.grow(transaction.steps.bytes() - before, bytes_max).map(|()| true)
    }

    /// Handles `EXEC`.
    pub(super) fn exec<E: Env>(
        &mut self,
        cx: &mut Context<E>,
        router: &mut Router,
    ) -> Result<Exec, CommandError> {
        let Some(transaction) = &self.transaction else {
            return Err(CommandError::ExecWithoutMulti);
        };
        let refused = match (transaction.refused, transaction.has_several_slots) {
            (true, _) => Some(CommandError::ExecAbort),
            (_, true) if !router::has_one_shard(cx) => Some(CommandError::CrossSlot),
            _ if cx.client.login.has_changed.get() => Some(AclError::ChangedInTransaction.into()),
            _ => None,
        };
        if let Some(refused) = refused {
            self.end(cx);
            return Err(refused);
        }
        let (watch, has_changed) = match &*cx.client.watching.borrow() {
            Watching::Nothing => (None, false),
            Watching::Failed => (None, true),
            Watching::Keys(watch) => {
                (Some((watch.shard, watch.slot, watch.fence)), cx.server.watches.has_changed(watch))
            }
        };
        if has_changed {
            self.end(cx);
            return cx.answer(|out| out.null_array()).map(Exec::Step);
        }
        let writes = transaction.writes || watch.is_some();
        let Some(slot) = transaction.slot.or(watch.map(|(_, slot, _)| slot)) else {
            return Ok(Exec::Local(self.end(cx).unwrap_or_default()));
        };
        let place = match router.find_place(cx, slot, writes) {
            Ok(place) => place,
            Err(Step::Next) => {
                self.end(cx);
                return Ok(Exec::Step(Step::Next));
            }
            // `EXEC` is retried after the wait.
            Err(wait) => return Ok(Exec::Step(wait)),
        };
        if !writes && !router::admits_query(cx, place) {
            return Ok(Exec::Step(Step::AfterLane(place.shard)));
        }
        let Some(transaction) = self.end(cx) else { return Ok(Exec::Step(Step::Next)) };
        let fence = match watch {
            None => Fence::OPEN,
            // The watched keys and the transaction must be in the same shard's log.
            Some((shard, ..)) if shard != place.shard => return Err(CommandError::CrossSlot),
            Some((.., fence)) => fence,
        };
        let steps = &transaction.steps;
        router.set_head(cx, place);
        router.encoder.set_short(!writes);
        let (payload, kind) = match writes {
            true => {
                let payload = router.encoder.exec_atomic(fence, steps);
                cx.server.watches.touch(place.shard, &payload);
                (payload, RouteKind::Write { sets_expiry: transaction.sets_expiry })
            }
            false => (router.encoder.each(steps), RouteKind::Read),
        };
        let mut parsing = Parse::new(&mut router.encoder, cx.now_ms);
        parsing.values = transaction.values;
        let short = REPLY_SHORT_BYTES_MAX.max(payload.len() + 128 * steps.len());
        let reply_bytes_max = (parsing.reply_bytes_max() + short).min(REPLIES_WAITING_BYTES_MAX);
        let is_held = !transaction.locals.is_empty();
        cx.client.request.set(RequestInfo { is_held, ..cx.client.request.get() });
        router.accept(cx, payload, place, kind, reply_bytes_max);
        Ok(if is_held { Exec::Held(transaction) } else { Exec::Step(Step::Next) })
    }
}
