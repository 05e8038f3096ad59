//! [`Schema`]: the version of a state machine, and the commands that it can read.

use std::sync::Arc;

use bytes::Bytes;
use coracle_base::collections::payloads;
use coracle_base::limits::PANIC_TEXT_BYTES_MAX;
use coracle_base::panics::contain_request;
use coracle_base::{LogIndex, Payloads, opaque_debug};

use super::Rules;
use crate::machine::digests::Digest;
use crate::machine::identified::Identified;

/// Takes a buffer, and the command in it.
type Check = dyn Fn(&Bytes, &[u8]) -> Result<u32, String> + Send + Sync;

/// The parts of a typed machine's schema that the engine needs without a call of the machine.
pub trait TypedSchema: Send + Sync {
    /// Hashes a command. Equal commands may have different bytes.
    fn digest(&self, command: &[u8]) -> Digest;

    /// Returns the fingerprint that a caller with this program's types sends with a request id, unless
    /// this program cannot read `command`.
    fn fingerprint_of(&self, _command: &[u8]) -> Option<u64> {
        None
    }

    /// Returns the [step](super::upgrade) that must precede a leader's next command, if any. All nodes
    /// support the `allowed` rules, and the shard has the `applied` ones.
    fn first_step(&self, _allowed: Rules, _applied: Rules) -> Option<Bytes> {
        None
    }

    /// Returns the version for the first command of a new shard: `lowest`, or one up to `highest` that its
    /// kind has reached. Returns `None` while this node asks the others for the types of that version.
    fn first_version(&self, lowest: u32, _highest: u32) -> Option<u32> {
        Some(lowest)
    }

    /// Returns the lowest version at which the program can run a shard.
    fn oldest_version(&self) -> u32 {
        1
    }

    /// Returns true if this node has met an older program, and no shard that has reached this one's version.
    fn follows_older_program(&self) -> bool {
        false
    }

    /// Returns a number that differs between programs with other types or other changes to tables.
    fn fingerprint(&self) -> u32 {
        0
    }

    /// Returns the reason why the command of a stored timer fails a rehearsal, although it can be read.
    fn check_timer(&self, _command: &[u8]) -> Result<(), String> {
        Ok(())
    }

    /// Returns a name that no other machine of this program has.
    fn machine(&self) -> &str {
        ""
    }

    /// Returns the check that a rehearsal makes of each stored event, if one is needed.
    fn event_check(&self) -> Option<EventCheck> {
        None
    }
}

impl<F: Fn(&[u8]) -> Digest + Send + Sync> TypedSchema for F {
    fn digest(&self, command: &[u8]) -> Digest {
        self(command)
    }
}

/// Returns the reason why a program cannot read an event.
pub type EventCheck = fn(&[u8]) -> Result<(), String>;

/// The version of a state machine, and the commands that it can read. The default has version 1 and
/// accepts all commands.
///
/// ```
/// # use coracle_shard::machine::versions::Schema;
/// let schema = Schema::new(2).check(|command| match command {
///     b"deposit" => Ok(1),
///     b"close" => Ok(2),
///     _ => Err("expected `deposit` or `close`".to_owned()),
/// });
/// ```
#[derive(Clone)]
#[must_use]
pub struct Schema {
    version: u32,
    check: Option<Arc<Check>>,
    recheck: Recheck,
    uses_time: bool,
    is_store: bool,
    logs_outcomes: bool,
    typed: Option<Arc<dyn TypedSchema>>,
}

/// How a replica finds a committed command that its program cannot read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recheck {
    Never,
    BeforeApply,
    InApply,
}

/// How a machine encodes its rows, events and timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// In a way of its own. It shows no rows.
    Unknown,
    /// As a typed machine.
    Typed,
    /// As the store.
    Store,
}

impl Schema {
    /// Describes a machine that supports the versions from 1 up to `version`. 0 counts as 1.
    pub fn new(version: u32) -> Self {
        Self {
            version: version.max(1),
            check: None,
            recheck: Recheck::Never,
            uses_time: false,
            is_store: false,
            logs_outcomes: false,
            typed: None,
        }
    }

    /// Sets the function that returns the version that a command needs, or the reason why this
    /// program cannot read it. It must depend only on the command, and must not block.
    ///
    /// The leader refuses a command that fails the check or needs a version that is not in effect.
    /// Every replica repeats the check before it applies the command, and is
    /// [suspended](super) if that fails. Later releases must therefore keep accepting the command.
    /// Commands that were proposed while the leader had no check go to `apply` unchecked.
    pub fn check(
        self,
        check: impl Fn(&[u8]) -> Result<u32, String> + Send + Sync + 'static,
    ) -> Self {
        let check = Arc::new(move |_: &Bytes, command: &[u8]| check(command));
        Self { check: Some(check), recheck: Recheck::BeforeApply, ..self }
    }

    /// Gives the machine a replicated [time](crate::services::effects::now) and
    /// [timers](crate::services::effects::after). While the shard gets commands, its leader then appends its
    /// clock to the log, at most once per millisecond.
    pub fn with_time(self) -> Self {
        Self { uses_time: true, ..self }
    }

    /// Makes the check look at the command behind a request id.
    pub(crate) fn behind_ids(self) -> Self {
        let Some(inner) = self.check else { return self };
        let check = move |buffer: &Bytes, command: &[u8]| match Identified::decode(command) {
            Some(request) if !super::scope::is_timer() => {
                super::scope::NEEDS_ROWS.set(true);
                inner(buffer, request.command)
            }
            _ => inner(buffer, command),
        };
        Self { check: Some(Arc::new(check)), ..self }
    }

    /// Until `version` is in effect, makes the entries that `is_new` accepts need that version.
    pub(crate) fn new_in(self, version: u32, is_new: fn(&[u8]) -> bool) -> Self {
        let inner = self.check;
        let check = move |buffer: &Bytes, entry: &[u8]| match &inner {
            _ if super::in_effect() < version && is_new(entry) => Ok(version),
            Some(inner) => inner(buffer, entry),
            None => Ok(1),
        };
        Self { check: Some(Arc::new(check)), ..self }
    }

    /// Returns the newest version that the machine supports.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.version
    }

    pub(crate) fn encoding(&self) -> Encoding {
        match self {
            Self { typed: Some(_), .. } => Encoding::Typed,
            Self { is_store: true, .. } => Encoding::Store,
            _ => Encoding::Unknown,
        }
    }

    pub(crate) fn fingerprint_of(&self, command: &[u8]) -> Option<u64> {
        self.typed.as_ref()?.fingerprint_of(command)
    }

    pub(crate) fn check_timer(&self, command: &[u8]) -> Result<(), String> {
        self.typed.as_ref().map_or(Ok(()), |typed| typed.check_timer(command))
    }

    pub(crate) fn event_check(&self) -> Option<EventCheck> {
        self.typed.as_ref()?.event_check()
    }

    /// Returns the digest of a command, unless its bytes can be compared.
    pub(crate) fn digest_of(&self, command: &[u8]) -> Option<u64> {
        self.typed.as_ref().map(|typed| typed.digest(command).0)
    }

    /// States that some commands reach the log without the check.
    pub(crate) fn without_recheck(self) -> Self {
        Self { recheck: Recheck::Never, ..self }
    }

    /// Returns the schema of a layer around this machine. `unwrap` returns the command that an entry
    /// holds for the machine, if any, or the reason why the layer would drop the entry.
    pub fn inside(
        self,
        unwrap: impl Fn(&Bytes) -> Result<Option<Bytes>, &'static str> + Send + Sync + 'static,
    ) -> Self {
        // A layer does not pass on the requests that outcomes need.
        with_outcomes(self, false).after_header(|_| None, unwrap)
    }

    /// Like [`inside`](Self::inside), and faster for the entries for which `header_bytes` returns the
    /// length of what precedes the command.
    pub(crate) fn after_header(
        self,
        header_bytes: impl Fn(&[u8]) -> Option<usize> + Send + Sync + 'static,
        unwrap: impl Fn(&Bytes) -> Result<Option<Bytes>, &'static str> + Send + Sync + 'static,
    ) -> Self {
        let Some(inner) = self.check else { return self };
        let check = move |buffer: &Bytes, entry: &[u8]| match header_bytes(entry) {
            Some(bytes) => inner(buffer, &entry[bytes..]),
            None if super::scope::is_timer() => inner(buffer, entry),
            None => unwrap(&buffer.slice_ref(entry))?.map_or(Ok(1), |it| inner(&it, &it)),
        };
        Self { check: Some(Arc::new(check)), ..self }
    }

    pub(crate) fn is_rechecked_before_apply(&self) -> bool {
        self.recheck == Recheck::BeforeApply
    }

    /// Returns the version that `command` needs, or the reason why it cannot be read. A panic counts
    /// as a refusal.
    pub(crate) fn version_of(&self, command: &Bytes) -> Result<u32, String> {
        let check = || self.check.as_ref().map_or(Ok(1), |check| check(command, command));
        contain_request("check", check)?.map_err(|reason| shorten(&reason).to_owned())
    }

    /// Returns true if a committed command passes the check, and otherwise reports it as unreadable.
    pub(crate) fn recheck(&self, index: LogIndex, command: &Bytes) -> bool {
        self.version_of(command).map_err(|reason| super::unreadable(index, &reason)).is_ok()
    }

    /// Returns true if all `commands` can be read, and none needs more than `version`.
    pub(crate) fn accepts_all(&self, commands: &Payloads, version: u32) -> bool {
        let Some(check) = &self.check else { return true };
        commands
            .iter()
            .all(|it| check(payloads::buffer(commands), it).is_ok_and(|needed| needed <= version))
    }
}

/// Returns true if a leader runs the commands, and logs their [outcomes](crate::machine::outcome), once the
/// shard has the rules for that.
#[inline]
pub fn logs_outcomes(schema: &Schema) -> bool {
    schema.logs_outcomes
}

/// Returns true if the machine has a replicated [time](Schema::with_time).
pub fn uses_time(schema: &Schema) -> bool {
    schema.uses_time
}

/// Returns the [name](TypedSchema::machine) of a typed machine. It is empty for any other.
pub fn machine_name(schema: &Schema) -> &str {
    schema.typed.as_ref().map_or("", |typed| typed.machine())
}

/// Returns true for the schema of a typed machine.
pub fn is_typed(schema: &Schema) -> bool {
    schema.typed.is_some()
}

/// Returns the [step](TypedSchema::first_step) that must precede a leader's next command, if
/// any.
pub fn first_step(schema: &Schema, allowed: Rules, applied: Rules) -> Option<Bytes> {
    schema.typed.as_ref()?.first_step(allowed, applied)
}

/// Returns the lowest version at which the program can run a shard.
pub fn oldest_version(schema: &Schema) -> u32 {
    schema.typed.as_ref().map_or(1, |typed| typed.oldest_version())
}

/// Returns true if a typed machine [follows an older
/// program](TypedSchema::follows_older_program).
pub fn follows_older_program(schema: &Schema) -> bool {
    schema.typed.as_ref().is_some_and(|typed| typed.follows_older_program())
}

/// Returns the [version](TypedSchema::first_version) for the first command of a new shard.
pub fn first_version(schema: &Schema, lowest: u32, highest: u32) -> Option<u32> {
    schema.typed.as_ref().map_or(Some(lowest), |typed| typed.first_version(lowest, highest))
}

/// Returns the [fingerprint](TypedSchema::fingerprint) of a typed machine.
pub fn fingerprint(schema: &Schema) -> Option<u32> {
    schema.typed.as_ref().map(|typed| typed.fingerprint())
}

/// Returns true if commands have a [check](Schema::check).
pub fn has_check(schema: &Schema) -> bool {
    schema.check.is_some()
}

/// Returns true if replicas need to know which commands a leader has checked.
pub fn is_rechecked(schema: &Schema) -> bool {
    schema.recheck != Recheck::Never
}

/// Returns the reason why this program cannot run a shard that is at `version`, if it cannot.
pub fn lacks(schema: &Schema, version: u32) -> Option<String> {
    let own = schema.version;
    (version > own)
        .then(|| format!("it needs machine version {version}, but this program has version {own}"))
}

/// Like [`Schema::with_time`], but the leader appends its clock only before the commands
/// that `needs_time` accepts. It refuses those until all nodes support the time.
pub fn with_time_for(schema: Schema, needs_time: fn(&[u8]) -> bool) -> Schema {
    let inner = schema.check;
    let check = move |buffer: &Bytes, command: &[u8]| {
        if needs_time(command) {
            super::scope::NEEDS_TIME.set(true);
        }
        inner.as_ref().map_or(Ok(1), |inner| inner(buffer, command))
    };
    Schema { check: Some(Arc::new(check)), ..schema }
}

/// Sets whether the machine [logs outcomes](logs_outcomes).
pub fn with_outcomes(schema: Schema, logs_outcomes: bool) -> Schema {
    Schema { logs_outcomes, ..schema }
}

/// Saves the second check, because `apply` calls [`unreadable`](super::unreadable) itself.
pub fn rechecked_by_apply(schema: Schema) -> Schema {
    Schema { recheck: Recheck::InApply, ..schema }
}

/// Declares a typed machine.
pub fn typed(schema: Schema, typed: Arc<dyn TypedSchema>) -> Schema {
    Schema { typed: Some(typed), ..schema }
}

/// Marks the schema of a store, which answers inspections of its keys.
pub fn of_store(schema: Schema) -> Schema {
    Schema { is_store: true, ..schema }
}

impl Default for Schema {
    fn default() -> Self {
        Self::new(1)
    }
}

opaque_debug!(Schema, version);

/// Cuts a reason from the application, which may quote its input.
pub(super) fn shorten(reason: &str) -> &str {
    &reason[..reason.floor_char_boundary(PANIC_TEXT_BYTES_MAX)]
}
