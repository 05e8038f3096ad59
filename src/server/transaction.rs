//! `MULTI`, `EXEC` and `DISCARD`: commands on keys of one slot that are done together, or not at all.
//!
//! Between `MULTI` and `EXEC` commands are checked and queued, as the steps of what will be one log entry. So a
//! transaction is atomic and durable like any write. One that only reads, and whose connection watches nothing, is a
//! query. Commands that the connection answers by itself are done with `EXEC` and take part as replies.
//!
//! | what goes wrong | the command gets | `EXEC` gets |
//! |---|---|---|
//! | unknown command, wrong number of arguments, keys of several slots, led elsewhere | the error | `EXECABORT`, nothing is done |
//! | arguments that make no sense | `QUEUED` | the error in its place; the others are done, as in Redis |
//! | commands with different slots | `QUEUED` | `CROSSSLOT`, nothing is done |
//! | a watched key was written to | | null, nothing is done |
//! | a member of the cluster could not apply the entry | | `UPGRADE`, nothing is done |

use bytes::{Bytes, BytesMut};
use coracle_engine::env::Env;

use super::acl::AclError;
use super::commands::{self, CommandError, Handler, Local, Parse, ParseFn, Spec, Sub};
use super::kv::note_value;
use super::kv::op::{Fence, Steps};
use super::limits::{REPLIES_WAITING_BYTES_MAX, REPLY_SHORT_BYTES_MAX};
use super::resp::{Args, OwnedArgs, Writer};
use super::session::{Kind, Session, Step};
use super::upgrade::{encode_transaction, new_entries_allowed};

/// What a command that is kept as it came counts for besides its bytes.
const LOCAL_COST_BYTES: usize = 64;

/// The commands since `MULTI`.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    /// Runs of steps, each behind a command of the connection; the first one is behind none.
    steps: Steps,
    /// Commands that the connection answers, and how many steps precede each.
    locals: Vec<(usize, OwnedArgs)>,
    bytes: usize,
    slot: Option<u16>,
    has_several_slots: bool,
    writes: bool,
    sets_expiry: bool,
    values: usize,
    /// A command was refused: nothing will be done.
    refused: bool,
}

impl Transaction {
    /// Commands that are queued.
    pub(super) fn len(&self) -> usize {
        self.steps.len() + self.locals.len()
    }

    /// A command was refused, so that nothing will be done.
    pub(super) fn refuse(&mut self) {
        self.refused = true;
    }

    fn grow(&mut self, bytes: usize, bytes_max: usize) -> Result<(), CommandError> {
        self.bytes += bytes;
        let fits = self.bytes <= bytes_max;
        fits.then_some(()).ok_or(CommandError::TransactionTooLarge(bytes_max))
    }

    fn take_slot(&mut self, slot: u16) {
        self.has_several_slots |= *self.slot.get_or_insert(slot) != slot;
    }
}

/// Whether a command is not queued but acts on the transaction.
pub(super) fn is_control(spec: &Spec) -> bool {
    use Local::{Discard, Exec, Multi, Quit, Reset};
    match spec.handler {
        Handler::Local(local) => matches!(local, Multi | Exec | Discard | Quit | Reset),
        Handler::Fan(commands::Fan::Watch) => true,
        _ => false,
    }
}

impl<E: Env> Session<E> {
    /// `MULTI`.
    pub(super) fn multi(&mut self) -> Result<Step, CommandError> {
        if self.transaction.is_some() {
            return Err(CommandError::NestedMulti);
        }
        self.transaction = Some(Box::default());
        self.client.queued.set(Some(0));
        self.client.login.has_changed.set(false);
        self.reply(|out| out.ok());
        Ok(Step::Next)
    }

    /// `DISCARD`.
    pub(super) fn discard(&mut self) -> Result<Step, CommandError> {
        if self.transaction.is_none() {
            return Err(CommandError::DiscardWithoutMulti);
        }
        self.end_transaction();
        self.reply(|out| out.ok());
        Ok(Step::Next)
    }

    /// Forgets the transaction and the watched keys.
    pub(super) fn end_transaction(&mut self) -> Option<Box<Transaction>> {
        self.client.queued.set(None);
        self.client.unwatch(&self.server.watches);
        self.transaction.take()
    }

    /// Queues a command.
    pub(super) fn queue(&mut self, spec: &Spec, args: Args<'_>) -> Result<Step, CommandError> {
        match spec.handler {
            Handler::Read(parse) | Handler::Write(parse) => {
                let slot = spec.slot_of(args)?;
                if slot.is_some_and(|slot| self.awaits_leader(slot)) {
                    return Ok(Step::AfterElection);
                }
                if !self.queue_keyed(spec, parse, args)? {
                    return Ok(Step::Next);
                }
            }
            Handler::Local(_) => self.queue_local(args)?,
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
                _ => self.queue_local(args)?,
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

    fn queue_local(&mut self, args: Args<'_>) -> Result<(), CommandError> {
        let Some(transaction) = &mut self.transaction else { return Ok(()) };
        let bytes: usize = args.iter().map(|arg| arg.len() + 8).sum();
        let bytes_max = self.server.settings.transaction_bytes_max();
        transaction.grow(bytes + LOCAL_COST_BYTES, bytes_max)?;
        transaction.locals.push((transaction.steps.len(), args.into()));
        Ok(())
    }

    /// Queues a command on keys. False if its slot is led elsewhere, and the client has been told where.
    fn queue_keyed(
        &mut self,
        spec: &Spec,
        parse: ParseFn,
        args: Args<'_>,
    ) -> Result<bool, CommandError> {
        let writes = matches!(spec.handler, Handler::Write(_));
        let Some(slot) = spec.slot_of(args)? else { return Err(CommandError::NoKeys) };
        if let Err(redirection) = self.place(slot, writes) {
            self.push_refusal(redirection);
            if let Some(transaction) = &mut self.transaction {
                transaction.refuse();
            }
            return Ok(false);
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

    /// `EXEC`.
    pub(super) fn exec(&mut self) -> Result<Step, CommandError> {
        let Some(transaction) = &self.transaction else {
            return Err(CommandError::ExecWithoutMulti);
        };
        let refused = match (transaction.refused, transaction.has_several_slots) {
            (true, _) => Some(CommandError::ExecAbort),
            (_, true) => Some(CommandError::CrossSlot),
            _ if self.client.login.has_changed.get() => Some(AclError::ChangedInTransaction.into()),
            _ => None,
        };
        if let Some(refused) = refused {
            self.end_transaction();
            return Err(refused);
        }
        let watch = self.client.watch.borrow().clone();
        let slot = transaction.slot.or(watch.as_ref().map(|watch| watch.slot));
        let writes = transaction.writes || watch.is_some();
        let Some(slot) = slot else {
            let transaction = self.end_transaction().unwrap_or_default();
            let replies = self.local_replies(&transaction);
            self.reply(|out| {
                out.array(transaction.len());
                replies.iter().for_each(|(_, reply)| out.raw(reply));
            });
            return Ok(Step::Next);
        };
        let place = match self.find_place(slot, writes) {
            Ok(place) => place,
            Err(Step::Next) => {
                self.end_transaction();
                return Ok(Step::Next);
            }
            // It comes again.
            Err(wait) => return Ok(wait),
        };
        if !writes && self.client.writes_unfinished(place.shard) {
            return Ok(Step::AfterWrites(place.shard));
        }
        let Some(transaction) = self.end_transaction() else { return Ok(Step::Next) };
        let fence = match &watch {
            None => Fence::OPEN,
            Some(watch) if watch.touched.get() => {
                self.reply(|out| out.null_array());
                return Ok(Step::Next);
            }
            // Both have to be in one log.
            Some(watch) if watch.shard != place.shard => return Err(CommandError::CrossSlot),
            Some(watch) => watch.fence.get(),
        };
        if writes {
            new_entries_allowed(&self.server.core.view())?;
        }
        let steps = self.all_steps(&transaction);
        self.set_head(place);
        self.encoder.set_short(!writes);
        let (payload, kind) = match writes {
            true => {
                let (view, limit) =
                    (self.server.core.view(), self.server.settings.value_bytes_max.get());
                let payload = encode_transaction(&mut self.encoder, &view, fence, &steps, limit)?;
                self.server.watches.touch(place.shard, &payload);
                (payload, Kind::Write { sets_expiry: transaction.sets_expiry })
            }
            false => (self.encoder.each(&steps), Kind::Read),
        };
        let mut parsing = Parse::new(&mut self.encoder, self.now_ms);
        parsing.values = transaction.values;
        let short = REPLY_SHORT_BYTES_MAX.max(payload.len() + 128 * steps.len());
        let reply_bytes_max = (parsing.reply_bytes_max() + short).min(REPLIES_WAITING_BYTES_MAX);
        self.accept(payload, place, kind, reply_bytes_max);
        Ok(Step::Next)
    }

    /// The steps with the replies of the connection's own commands in their places.
    fn all_steps(&mut self, transaction: &Transaction) -> Steps {
        match transaction.locals.is_empty() {
            true => transaction.steps.clone(),
            false => transaction.steps.with_replies(&self.local_replies(transaction)),
        }
    }

    /// Does the queued commands that the connection answers by itself.
    fn local_replies(&mut self, transaction: &Transaction) -> Vec<(usize, Bytes)> {
        let answer = |(at, args): &(usize, OwnedArgs)| (*at, self.capture(args.args()));
        transaction.locals.iter().map(answer).collect()
    }
}
