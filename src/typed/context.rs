//! [`Context`]: what a typed machine can do while it applies a command.

use std::any::TypeId;
use std::borrow::Borrow;
use std::marker::PhantomData;
use std::ops::Deref;
use std::time::{Duration, SystemTime};

use coracle_base::{LogIndex, ShardId};
use coracle_codec::format;
use coracle_codec::format::{Form, Readers};
use coracle_codec::key::{Encode, Key};
use coracle_shard::machine::outcome::Recorder;
use coracle_shard::machine::versions;
use coracle_shard::machine::versions::scope::Source;
use coracle_shard::services::effects::{EffectError, Savepoint, TimerId, check_size};
use coracle_shard::services::{effects, recorded};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::machine::{Emits, Machine};
use super::messages::Address;
use super::release::{OpenTable, OpenTables, Part};
use super::rows::Rows;
use super::scratch::Scratch;
use super::tables::{Access, Table, Tables};
use crate::limits::{EFFECT_BYTES_MAX, ROW_KEY_BYTES_MAX, ROW_OVERHEAD_BYTES, ROW_VALUE_BYTES_MAX};
use crate::shards::check_name;

/// Identifies a timer within its shard. Keep it in the state to [cancel](Context::cancel) the timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Timer(pub(super) u64);

/// The tables, the time, the timers, the feed and the outbox of a shard, for one command of the machine `M`.
///
/// If the command returns an error or panics, **all its effects are undone**, and so are its changes to the
/// machine's own fields. A [replayed](crate::Kind::replayed) kind undoes less.
///
/// The effects of one command may have 8 MiB together. Each counts as its encoding plus 128 bytes.
/// An [`EffectError`] converts into a `String` with `?`; for another error type, implement `From`.
pub struct Context<'a, M> {
    tables: Tables<'a>,
    index: LogIndex,
    /// The size of the effects so far.
    bytes: usize,
    /// Set before the first effect.
    savepoint: Option<Savepoint>,
    machine: PhantomData<fn(M)>,
}

impl<M: Machine> Context<'_, M> {
    /// Runs `command`, and undoes its effects if it fails.
    #[inline]
    pub(super) fn run<T, E>(
        rows: &mut dyn Rows,
        open: &OpenTables,
        index: LogIndex,
        command: impl FnOnce(&mut Context<'_, M>) -> Result<T, E>,
    ) -> Result<T, E> {
        let tables = Tables { access: Access::Command(rows, index), open };
        let mut cx = Context { tables, index, bytes: 0, savepoint: None, machine: PhantomData };
        let result = command(&mut cx);
        if let Some(savepoint) = cx.savepoint {
            if M::VERSION > 1 {
                open.end_command(rows, result.is_ok());
            }
            rows.end_command(result.is_ok());
            if result.is_err() {
                savepoint.roll_back();
            }
        }
        result
    }

    /// Calls the migration to the version that has just taken effect.
    pub(super) fn migrate(
        fields: &mut M,
        rows: &mut dyn Rows,
        open: &OpenTables,
        index: LogIndex,
    ) -> Result<(), String> {
        let result = Self::run(rows, open, index, |cx| fields.migrate(cx, versions::in_effect()));
        result.map_err(|error| match error {
            EffectError::TooLarge { max: EFFECT_BYTES_MAX, .. } => {
                format!("{error}; change large tables in `change_tables`")
            }
            error => error.into(),
        })
    }

    /// Returns a number that rises with each command of the shard, so it can serve as an id or as a
    /// fencing token. It does not repeat after a restore or a recovery, or in a shard that replaces a
    /// deleted one.
    ///
    /// It is the command's log index plus the shard's [base](effects::history), and can have 63 bits.
    /// Send it as text to programs whose numbers are floats, as in JavaScript.
    #[must_use]
    pub fn index(&self) -> LogIndex {
        LogIndex(effects::number_of(self.index))
    }

    /// Returns true if the command comes from a [timer](Self::after), and not from a client.
    #[must_use]
    pub fn is_timer(&self) -> bool {
        versions::scope::is_timer()
    }

    /// Returns the shard that has [sent](Self::send) the command, unless it comes from a client or a timer.
    #[must_use]
    pub fn sender(&self) -> Option<ShardId> {
        if let Source::Message(sender) = versions::scope::source() { Some(sender) } else { None }
    }

    /// Returns the shard's name, which is also its [`Address`]. A fixed shard has a name like that of a
    /// group's, such as `banks/3-of-16`.
    #[must_use]
    pub fn name(&self) -> String {
        if let Some(recorder) = self.recorder() {
            return recorded::name(recorder);
        }
        effects::name().unwrap_or_else(|| {
            if !self.tables.open.excuses_missing_name() {
                self.lacks("the shard's name");
            }
            String::new()
        })
    }

    /// Sends `command` to another shard, or to this one, if the current command succeeds. The target applies it
    /// exactly once, after this shard's earlier messages. If the target refuses it or does not exist, it
    /// [returns](Machine::returned).
    ///
    /// # Errors
    /// The command exceeds 256 KiB, the name is invalid, or the outbox is
    /// [full or closed](crate::guide::messages#limits). If the current command fails for the last reason, its
    /// timer or its request id may run it again. A kind [without messages](crate::Kind::without_messages)
    /// always fails.
    pub fn send<T: Machine>(
        &mut self,
        target: Address<T>,
        command: &T::Command,
    ) -> Result<(), EffectError> {
        if self.open.choices.forbids_messages {
            return Err(EffectError::Forbidden);
        }
        check_name("shard", target.name()).map_err(EffectError::InvalidTarget)?;
        let mut scratch = Scratch::take();
        let [bytes, _] = scratch.buffers();
        encode(command, Readers::Clients, bytes)?;
        if TypeId::of::<T>() == TypeId::of::<M>() {
            self.fit::<M::Command>(Part::Message, bytes);
        } else if M::VERSION > 1 && M::VERSION > versions::in_effect() {
            let fit = format::fit_message::<T::Command>;
            self.or_fail(self.open.descriptions.fit_message_to(TypeId::of::<T>(), bytes, fit));
        }
        self.spend(bytes.len())?;
        let machine: (_, &dyn Fn() -> _) = (Address::<T>::machine_hash(), &Address::<T>::machine);
        let sent = match self.recorder() {
            Some(recorder) => recorded::send(recorder, target.name(), machine, bytes),
            None => effects::send(target.name(), machine, bytes),
        };
        if sent == Err(EffectError::NoMessages) {
            self.lacks("messages");
        }
        sent
    }

    /// Returns the leader's [time](effects::now), which is checked against the clocks of the other nodes.
    #[must_use]
    pub fn now(&self) -> SystemTime {
        if let Some(recorder) = self.recorder() {
            return recorded::now(recorder);
        }
        effects::now().unwrap_or_else(|| {
            self.lacks("the time and timers");
            SystemTime::UNIX_EPOCH
        })
    }

    /// Sets a timer. Once `delay` has passed, the machine applies `command` exactly once, even after
    /// crashes. Its reply is dropped, and an error is [logged](crate::guide::timers).
    ///
    /// # Errors
    /// The command exceeds 64 KiB, or the shard has reached its [limit](crate::guide::timers#limits).
    pub fn after(&mut self, delay: Duration, command: &M::Command) -> Result<Timer, EffectError> {
        let mut scratch = Scratch::take();
        let [bytes, _] = scratch.buffers();
        encode(command, Readers::Replicas, bytes)?;
        self.fit::<M::Command>(Part::Timer, bytes);
        self.spend(bytes.len())?;
        let timer = match self.recorder() {
            Some(recorder) => recorded::after(recorder, delay, bytes),
            None => effects::after(delay, bytes),
        };
        if timer == Err(EffectError::NoTime) {
            self.lacks("the time and timers");
        }
        timer.map(|id| Timer(id.0))
    }

    /// A replay must not turn a command that once succeeded into one that fails.
    #[cold]
    fn lacks(&self, what: &str) {
        self.fail(format!(
            "it was written without {what}: raise `VERSION`, and use {what} only once that version is in \
             effect"
        ));
    }

    /// Cancels a timer. Returns false if it has fired or was cancelled before.
    pub fn cancel(&mut self, timer: Timer) -> bool {
        self.savepoint.get_or_insert_with(Savepoint::here);
        match self.recorder() {
            Some(recorder) => recorded::cancel(recorder, TimerId(timer.0)),
            None => effects::cancel(TimerId(timer.0)),
        }
    }

    /// Appends an event to the shard's feed, which clients can [follow](crate::Shard::follow).
    ///
    /// # Errors
    /// The event exceeds 1 MiB.
    pub fn emit(&mut self, event: &M::Event) -> Result<(), EffectError>
    where
        M: Emits,
    {
        let mut scratch = Scratch::take();
        let [bytes, _] = scratch.buffers();
        encode(event, Readers::Clients, bytes)?;
        self.fit::<M::Event>(Part::Event, bytes);
        self.spend(bytes.len())?;
        match self.recorder() {
            Some(recorder) => recorded::emit(recorder, bytes),
            None => effects::emit(bytes.clone()),
        }
    }

    /// Returns the recorder of the command's outcome, unless every replica runs the command.
    fn recorder(&self) -> Option<&Recorder> {
        self.rows().recorder()
    }

    /// Sets `key` to `value`. The table must be in [`Machine::TABLES`].
    ///
    /// # Errors
    /// The key or the value is [too large](Table).
    pub fn insert<K, Q, V>(
        &mut self,
        table: Table<K, V>,
        key: &Q,
        value: &V,
    ) -> Result<(), EffectError>
    where
        K: Key + Borrow<Q>,
        Q: Encode + ?Sized,
        V: Serialize + DeserializeOwned,
    {
        const { M::TABLES.require() }
        let mut scratch = Scratch::take();
        let [row, bytes] = scratch.buffers();
        let Some(open) = self.tables.put_key(table, key, row) else { return Ok(()) };
        encode(value, Readers::Replicas, bytes)?;
        self.set(open, row, Some(bytes))
    }

    /// Removes `key`, and returns its value. The table must be in [`Machine::TABLES`].
    ///
    /// # Errors
    /// The command has too many effects.
    pub fn remove<K, Q, V>(&mut self, table: Table<K, V>, key: &Q) -> Result<Option<V>, EffectError>
    where
        K: Key + Borrow<Q>,
        Q: Encode + ?Sized,
        V: Serialize + DeserializeOwned,
    {
        const { M::TABLES.require() }
        let mut scratch = Scratch::take();
        let [row, bytes] = scratch.buffers();
        let Some(open) = self.tables.put_key(table, key, row) else { return Ok(None) };
        let old = self.read(table, open, row, bytes);
        if old.is_some() {
            self.set(open, row, None)?;
        }
        Ok(old)
    }

    fn set(
        &mut self,
        table: &OpenTable,
        key: &[u8],
        mut value: Option<&mut Vec<u8>>,
    ) -> Result<(), EffectError> {
        let (open, is_ahead) = (self.tables.open, M::VERSION > 1 && table.is_ahead);
        check_size("a key with its table's name", key.len(), ROW_KEY_BYTES_MAX)?;
        if is_ahead && let Some(value) = &mut value {
            self.or_fail(open.fit(self.rows(), table, key, value));
        }
        let value_bytes = value.as_deref().map_or(0, Vec::len);
        check_size("a value", value_bytes, ROW_VALUE_BYTES_MAX)?;
        self.spend(key.len() + value_bytes)?;
        if let Access::Command(rows, _) = &mut self.tables.access {
            if is_ahead {
                open.before_write(*rows, table, key, value.as_deref().map(Vec::as_slice));
            }
            rows.set(key, value.map(|value| table.mark(value)));
        }
        Ok(())
    }

    /// Keeps an encoded `T` readable for the program of the version in effect.
    #[inline]
    fn fit<T: Serialize + DeserializeOwned>(&self, part: Part, bytes: &mut Vec<u8>) {
        if M::VERSION > 1 && M::VERSION > versions::in_effect() {
            let fit = if matches!(part, Part::Event) {
                format::fit_message::<T>
            } else {
                format::fit::<T>
            };
            self.or_fail(self.open.descriptions.fit(part, bytes, fit, &|| None));
        }
    }

    /// Accounts for an effect that is about to happen.
    fn spend(&mut self, bytes: usize) -> Result<(), EffectError> {
        let bytes = self.bytes + bytes + ROW_OVERHEAD_BYTES;
        check_size("the sum of a command's effects", bytes, EFFECT_BYTES_MAX)?;
        self.bytes = bytes;
        self.savepoint.get_or_insert_with(Savepoint::here);
        Ok(())
    }
}

fn encode<T: Serialize + DeserializeOwned>(
    value: &T,
    readers: Readers,
    bytes: &mut Vec<u8>,
) -> Result<(), EffectError> {
    format::put_effect(value, Form::in_effect(), readers, bytes).map_err(EffectError::Unencodable)
}

impl<'a, M> Deref for Context<'a, M> {
    type Target = Tables<'a>;

    fn deref(&self) -> &Tables<'a> {
        &self.tables
    }
}

coracle_base::opaque_debug!(Context<'_, M>, index);
