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
//! | a member of the cluster could not apply the entry | | `UPGRADE`, nothing is done |

use std::cell::Cell;
use std::rc::Rc;

use bytes::BytesMut;
use coracle_engine::env::Env;

use super::acl::AclError;
use super::commands::{self, CommandError, Handler, Local, Parse, ParseFn, Spec, Sub};
use super::kv::note_value;
use super::kv::op::{Fence, Steps};
use super::limits::{
    QUEUED_BYTES_PER_CORE_MAX, REPLIES_WAITING_BYTES_MAX, REPLY_SHORT_BYTES_MAX,
    TRANSACTION_LISTINGS_MAX,
};
use super::record::Taken;
use super::resp::{Args, OwnedArgs, Writer, array_elements};
use super::session::{Kind, Session, Step};
use super::upgrade::{encode_transaction, new_entries_allowed};
use super::watch::Watching;

/// Memory overhead charged for each queued local command, in addition to its arguments.
const LOCAL_COST_BYTES: usize = 64;

/// The commands queued since `MULTI`.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    /// Commands on keys.
    steps: Steps,
    /// Commands that the connection answers, and how many steps precede each.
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
    pub(super) fn len(&self) -> usize {
        self.steps.len() + self.locals.len()
    }

    /// Marks the transaction as aborted after a command was rejected, and frees its commands.
    pub(super) fn refuse(&mut self) {
        (self.refused, self.steps, self.locals) = (true, Steps::default(), Vec::new());
        self.release();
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
fn is_listing(sub: Sub) -> bool {
    use Sub::*;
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

impl<E: Env> Session<E> {
    /// Handles `MULTI`.
    pub(super) fn multi(&mut self) -> Result<Step, CommandError> {
        if self.transaction.is_some() {
            return Err(CommandError::NestedMulti);
        }
        let transaction = self.transaction.insert(Box::default());
        transaction.bytes_of_core = self.server.queued_bytes.clone();
        self.client.queued.set(Some(0));
        self.client.login.has_changed.set(false);
        self.reply(|out| out.ok());
        Ok(Step::Next)
    }

    /// Handles `DISCARD`.
    pub(super) fn discard(&mut self) -> Result<Step, CommandError> {
        if self.transaction.is_none() {
            return Err(CommandError::DiscardWithoutMulti);
        }
        self.end_transaction();
        self.reply(|out| out.ok());
        Ok(Step::Next)
    }

    /// Ends the transaction and unwatches all keys.
    pub(super) fn end_transaction(&mut self) -> Option<Box<Transaction>> {
        self.client.queued.set(None);
        self.server.watches.reset(&self.client, Watching::Nothing);
        self.transaction.take()
    }

    /// Queues a command.
    pub(super) fn queue(&mut self, spec: &Spec, args: Args<'_>) -> Result<Step, CommandError> {
        match spec.handler {
            Handler::Read(parse) | Handler::Write(parse) => {
                let slot = self.slot_of(spec, args)?;
                if self.awaits_leader(slot) {
                    return Ok(Step::AfterElection);
                }
                if !self.queue_keyed(spec, parse, args, slot)? {
                    return Ok(Step::Next);
                }
            }
            Handler::Local(_) => self.queue_local(args, false)?,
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
                sub => self.queue_local(args, is_listing(sub))?,
            },
            Handler::Once | Handler::Fan(_) => {
                return Err(CommandError::NotInTransaction(spec.name));
            }
        }
        let Some(transaction) = &self.transaction else { return Ok(Step::Next) };
        self.client.queued.set(Some(transaction.len()));
        self.reply(|out| out.simple("QUEUED"));
        Ok(Step::Next)
    }

    fn queue_local(&mut self, args: Args<'_>, is_listing: bool) -> Result<(), CommandError> {
        let Some(transaction) = self.transaction.as_mut().filter(|open| !open.refused) else {
            return Ok(());
        };
        transaction.listings += usize::from(is_listing);
        if transaction.listings > TRANSACTION_LISTINGS_MAX {
            return Err(CommandError::TooManyListings(TRANSACTION_LISTINGS_MAX));
        }
        let bytes: usize = args.iter().map(|arg| arg.len() + 8).sum();
        let bytes_max = self.server.settings.transaction_bytes_max();
        transaction.grow(bytes + LOCAL_COST_BYTES, bytes_max)?;
        transaction.locals.push((transaction.steps.len(), args.into()));
        Ok(())
    }

    /// Queues a command on keys. Returns `false` if the client was redirected because the slot's
    /// leader is elsewhere.
    fn queue_keyed(
        &mut self,
        spec: &Spec,
        parse: ParseFn,
        args: Args<'_>,
        slot: u16,
    ) -> Result<bool, CommandError> {
        let writes = matches!(spec.handler, Handler::Write(_));
        if let Err(redirection) = self.place(slot, writes) {
            self.push_refusal(redirection);
            if let Some(transaction) = &mut self.transaction {
                transaction.refuse();
            }
            return Ok(false);
        }
        if self.transaction.as_ref().is_some_and(|transaction| transaction.refused) {
            return Ok(true);
        }
        let protocol = self.client.protocol.get();
        let (value_bytes_max, bytes_max) =
            (self.value_bytes_max(), self.server.settings.transaction_bytes_max());
        let mut parsing = Parse::new(&mut self.encoder, self.now_ms);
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
                let mut reply = BytesMut::new();
                Writer::new(&mut reply, protocol).error(&refused.to_string());
                transaction.steps.push_reply(&reply);
            }
        }
        transaction.grow(transaction.steps.bytes() - before, bytes_max).map(|()| true)
    }

    /// Handles `EXEC`.
    pub(super) fn exec(&mut self) -> Result<Step, CommandError> {
        let Some(transaction) = &self.transaction else {
            return Err(CommandError::ExecWithoutMulti);
        };
        let refused = match (transaction.refused, transaction.has_several_slots) {
            (true, _) => Some(CommandError::ExecAbort),
            (_, true) if !self.has_one_shard() => Some(CommandError::CrossSlot),
            _ if self.client.login.has_changed.get() => Some(AclError::ChangedInTransaction.into()),
            _ => None,
        };
        if let Some(refused) = refused {
            self.end_transaction();
            return Err(refused);
        }
        let (watch, has_changed) = match &*self.client.watching.borrow() {
            Watching::Nothing => (None, false),
            Watching::Failed => (None, true),
            Watching::Keys(watch) => (
                Some((watch.shard, watch.slot, watch.fence)),
                self.server.watches.has_changed(watch),
            ),
        };
        if has_changed {
            self.end_transaction();
            return self.answer(|out| out.null_array());
        }
        let writes = transaction.writes || watch.is_some();
        let Some(slot) = transaction.slot.or(watch.map(|(_, slot, _)| slot)) else {
            let transaction = self.end_transaction().unwrap_or_default();
            self.run_locals(&transaction, &[]);
            return Ok(Step::Next);
        };
        let place = match self.find_place(slot, writes) {
            Ok(place) => place,
            Err(Step::Next) => {
                self.end_transaction();
                return Ok(Step::Next);
            }
            // `EXEC` is retried after the wait.
            Err(wait) => return Ok(wait),
        };
        if !writes && !self.admits_query(place) {
            return Ok(Step::AfterLane(place.shard));
        }
        let Some(transaction) = self.end_transaction() else { return Ok(Step::Next) };
        let fence = match watch {
            None => Fence::OPEN,
            // The watched keys and the transaction must be in the same shard's log.
            Some((shard, ..)) if shard != place.shard => return Err(CommandError::CrossSlot),
            Some((.., fence)) => fence,
        };
        if writes {
            new_entries_allowed(&self.server.core.view())?;
        }
        let steps = &transaction.steps;
        self.set_head(place);
        self.encoder.set_short(!writes);
        let (payload, kind) = match writes {
            true => {
                let (view, limit) =
                    (self.server.core.view(), self.server.settings.value_bytes_max.get());
                let payload = encode_transaction(&mut self.encoder, &view, fence, steps, limit)?;
                self.server.watches.touch(place.shard, &payload);
                (payload, Kind::Write { sets_expiry: transaction.sets_expiry })
            }
            false => (self.encoder.each(steps), Kind::Read),
        };
        let mut parsing = Parse::new(&mut self.encoder, self.now_ms);
        parsing.values = transaction.values;
        let short = REPLY_SHORT_BYTES_MAX.max(payload.len() + 128 * steps.len());
        let reply_bytes_max = (parsing.reply_bytes_max() + short).min(REPLIES_WAITING_BYTES_MAX);
        let is_held = !transaction.locals.is_empty();
        self.client.taken.set(Taken { is_held, ..self.client.taken.get() });
        self.accept(payload, place, kind, reply_bytes_max);
        Ok(if is_held { Step::FinishExec(transaction) } else { Step::Next })
    }

    /// Completes `EXEC` once the shard has replied to the commands on keys.
    pub(super) fn finish_exec(&mut self, transaction: &Transaction) {
        self.client.taken.set(Taken { is_held: false, ..self.client.taken.get() });
        let reply = self.client.held_reply.take();
        match array_elements(&reply) {
            Some(of_steps) => self.run_locals(transaction, &of_steps),
            None => self.push_reply(reply),
        }
    }

    /// Runs the locally answered commands, and replies with their results interleaved with
    /// `of_steps`.
    fn run_locals(&mut self, transaction: &Transaction, of_steps: &[&[u8]]) {
        let mut reply = BytesMut::new();
        Writer::new(&mut reply, self.client.protocol.get()).array(transaction.len());
        let mut of_steps = of_steps.iter().enumerate().peekable();
        for (steps_before, args) in &transaction.locals {
            while let Some((_, step)) = of_steps.next_if(|(at, _)| at < steps_before) {
                reply.extend_from_slice(step);
            }
            reply.extend_from_slice(&self.capture(args.args()));
        }
        of_steps.for_each(|(_, step)| reply.extend_from_slice(step));
        self.push_reply(reply.freeze());
    }
}
