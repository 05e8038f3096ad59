//! [`Hosted`]: a typed machine whose rules, tables and types a program in another language declares at run time.
//!
//! It runs once like any other, and has no versions. Its host checks each value when it reads it.
//!
//! | a release | result |
//! |---|---|
//! | lacks a table that has rows, or gives it other keys | it is suspended at the first of them |
//! | cannot read a row or the fields | that command or query fails, and health says so |
//! | replaces a machine on bytes | it is suspended at that machine's snapshot or first command |
//! | runs in a cluster that cannot log outcomes yet | its commands fail, and no replica runs them |

use std::any::{Any, TypeId};

use coracle_codec::format::Shape;
use coracle_codec::format::foreign::AnyValue;
use coracle_codec::key::{Decode, Encode, Key};
use serde::{Deserialize, Serialize};

use super::machine::{Emits, Machine};
use super::release::{TableList, table_list};
use super::{Context, Returned, Table, Tables, Timer};

/// The rules of a hosted machine. Its methods work like those of [`Machine`], and may panic as those do.
pub trait Host: Send + Sync {
    /// See [`Machine::apply`].
    ///
    /// # Errors
    /// The machine's refusal.
    fn apply(
        &self,
        fields: &mut Hosted,
        cx: &mut Context<'_, Hosted>,
        command: &AnyValue,
    ) -> Result<AnyValue, AnyValue>;

    /// See [`Machine::query`].
    ///
    /// # Errors
    /// The machine's refusal.
    fn query(
        &self,
        fields: &Hosted,
        tables: &Tables<'_>,
        query: &AnyValue,
    ) -> Result<AnyValue, AnyValue>;

    /// See [`Machine::returned`].
    ///
    /// # Errors
    /// The reason why the machine keeps the message in its outbox.
    fn returned(
        &self,
        fields: &mut Hosted,
        cx: &mut Context<'_, Hosted>,
        message: &Returned,
    ) -> Result<(), String>;

    /// Returns one form for all ways to write `command`, unless it is invalid. A repeated request is recognized by
    /// that. It must not panic.
    fn normalize(&self, command: &AnyValue) -> Option<AnyValue>;
}

/// A host, and the shapes that guide the clients of its machine.
pub struct Hosting {
    /// The rules.
    pub host: Box<dyn Host>,
    /// The shape of a command.
    pub command: Shape,
    /// The shape of a query.
    pub query: Shape,
}

/// The fields of a hosted machine.
#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Hosted {
    /// Null until the first command.
    pub fields: AnyValue,
    /// The host's copy of the fields, which saves it from reading them again.
    #[serde(skip)]
    pub copy: Option<Box<dyn Any + Send>>,
}

/// Is a constant, so other machines pay nothing for the checks behind it.
#[inline]
pub(super) fn is_hosted<M: 'static>() -> bool {
    TypeId::of::<M>() == TypeId::of::<Hosted>()
}

/// Makes the current command or query fail, because the host cannot read a stored value.
pub fn report_unreadable(tables: &Tables<'_>, reason: String) {
    tables.fail(reason);
}

fn host<'a>(tables: &Tables<'a>) -> &'a dyn Host {
    &*tables.open.descriptions.hosting().expect("only `hosted_kind` runs this machine").host
}

impl Machine for Hosted {
    /// Its program has the real ones.
    const TABLES: TableList = table_list(&[], None);
    type Command = AnyValue;
    type Query = AnyValue;
    type Reply = AnyValue;
    type Error = AnyValue;

    fn apply(
        &mut self,
        cx: &mut Context<'_, Self>,
        command: AnyValue,
    ) -> Result<AnyValue, AnyValue> {
        host(cx).apply(self, cx, &command)
    }

    fn query(&self, tables: &Tables<'_>, query: AnyValue) -> Result<AnyValue, AnyValue> {
        host(tables).query(self, tables, &query)
    }

    fn returned(&mut self, cx: &mut Context<'_, Self>, message: Returned) -> Result<(), String> {
        host(cx).returned(self, cx, &message)
    }
}

impl Emits for Hosted {
    type Event = AnyValue;
}

/// Returns the number by which a host refers to `timer`.
#[must_use]
pub fn timer_number(timer: Timer) -> u64 {
    timer.0
}

/// Reverses [`timer_number`].
#[must_use]
pub fn numbered_timer(number: u64) -> Timer {
    Timer(number)
}

/// A table of a hosted machine.
pub type HostedTable = Table<EncodedKey, AnyValue>;

/// A key that the host has encoded by the description of its table.
pub struct EncodedKey(pub Vec<u8>);

impl Key for EncodedKey {}

impl Encode for EncodedKey {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }
}

impl Decode for EncodedKey {
    fn describe(_: &mut Vec<u8>) {}

    fn decode(rest: &mut &[u8]) -> Option<Self> {
        Some(Self(std::mem::take(rest).to_vec()))
    }
}

coracle_base::opaque_debug!(Hosted, fields);
