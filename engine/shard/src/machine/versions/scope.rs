//! The data that the engine and a state machine exchange during a call, besides its arguments.
//!
//! The signatures of `apply` and its arguments cannot grow, and layers and the application's own
//! wrappers stand between the engine and the machine. The data therefore belongs to the thread.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::num::NonZeroU32;

use coracle_base::{LogIndex, ShardId, Term};

use super::marker::{InEffect, Rules};
use crate::machine::digests::Sample;

thread_local! {
    static CURRENT: Cell<Scope> = const {
        Cell::new(Scope { in_effect: InEffect::INITIAL, follows_log: false, takes_findings: false })
    };
    static FINDINGS: RefCell<Vec<Finding>> = const { RefCell::new(Vec::new()) };
    /// Whether `FINDINGS` has any. This is cheaper to read, because it has no destructor.
    static HAS_FINDINGS: Cell<bool> = const { Cell::new(false) };
    pub(crate) static SWITCHED_AT: Cell<LogIndex> = const { Cell::new(LogIndex(0)) };
    /// Whether a check has met a command that [needs the time](super::schema::with_time_for).
    pub static NEEDS_TIME: Cell<bool> = const { Cell::new(false) };
    /// The earliest deadline that a query or a check has [met](note_deadline).
    pub static DEADLINE_MS: Cell<Option<u64>> = const { Cell::new(None) };
    /// Whether a check has met a command that [pauses the feed](note_feed_pause).
    pub static PAUSES_FEED: Cell<bool> = const { Cell::new(false) };
    /// Whether a check has met a command that needs reserved rows.
    pub static NEEDS_ROWS: Cell<bool> = const { Cell::new(false) };
    /// See [`is_left_behind`].
    pub(crate) static IS_LEFT_BEHIND: Cell<bool> = const { Cell::new(false) };
    static SOURCE: Cell<Source> = const { Cell::new(Source::Client) };
}

/// Where the command that is being applied comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Source {
    /// A caller that may get the reply.
    Client,
    /// The producer with this session.
    Producer(u64),
    /// A timer of the machine.
    Timer,
    /// Another shard.
    Message(ShardId),
    /// It is not a command, but an encoded [`Returned`](crate::services::mail::Returned).
    Returned,
}

/// The values that a state machine can ask for.
#[derive(Clone, Copy)]
pub struct Scope {
    pub(crate) in_effect: InEffect,
    /// Whether the log alone decides which formats the machine may use, so that old entries replay
    /// as they first did. Checks and snapshots always use the current formats.
    pub(crate) follows_log: bool,
    /// Whether the caller will call [`take_findings`].
    pub(crate) takes_findings: bool,
}

/// A report from a state machine.
#[derive(Debug)]
pub enum Finding {
    /// The replica must be suspended, for this reason.
    Unreadable(String),
    /// A command that no leader had checked was skipped.
    Skipped(LogIndex, String),
    /// The digest of a command's result.
    Sample(LogIndex, Sample),
    /// A command has met the limit of its shard that this text describes.
    Limit(Cow<'static, str>),
    /// The log has calls that were admitted by the size of this program's replies. A snapshot should
    /// replace them before another release replays them.
    OutdatedLog,
    /// A machine that logs outcomes has run the command at this index on every replica. A later release
    /// would replay it with its own rules, until a snapshot replaces it.
    Replayed(LogIndex),
    /// The encoded fields of a machine that logs outcomes have this size, which makes its commands slow.
    /// `None` means that they have become small again.
    LargeFields(Option<NonZeroU32>),
}

impl Scope {
    /// Returns the scope of a call whose caller takes the findings.
    #[inline]
    pub fn new(in_effect: InEffect) -> Self {
        Self { in_effect, follows_log: true, takes_findings: true }
    }

    /// Returns the scope of the code that runs on this thread.
    #[inline]
    pub fn current() -> Self {
        CURRENT.get()
    }

    /// Runs `code` in this scope. Restores the previous scope afterwards, also after a panic.
    #[inline]
    pub fn run<T>(self, code: impl FnOnce() -> T) -> T {
        struct Reset(Scope);
        impl Drop for Reset {
            #[inline]
            fn drop(&mut self) {
                CURRENT.set(self.0);
            }
        }
        let _reset = Reset(CURRENT.replace(self));
        code()
    }

    /// Changes the state for the rest of the current [`Scope::run`].
    pub(crate) fn update(in_effect: InEffect) {
        CURRENT.set(Self { in_effect, ..Self::current() });
    }
}

pub(crate) fn report(finding: Finding) {
    if Scope::current().takes_findings && !has_unreadable() {
        FINDINGS.with_borrow_mut(|all| all.push(finding));
        HAS_FINDINGS.set(true);
    }
}

/// Reports [`Finding::Replayed`], in place of an earlier one.
pub fn note_replay(index: LogIndex) {
    FINDINGS.with_borrow_mut(|all| all.pop_if(|last| matches!(last, Finding::Replayed(_))));
    report(Finding::Replayed(index));
}

/// Returns the index of the last [`Finding::Replayed`] that has not been taken.
#[inline]
pub(crate) fn last_replay() -> Option<LogIndex> {
    let index_in = |finding: &Finding| match finding {
        Finding::Replayed(index) => Some(*index),
        _ => None,
    };
    if has_findings() {
        FINDINGS.with_borrow(|all| all.iter().rev().find_map(index_in))
    } else {
        None
    }
}

/// Reports [`Finding::LargeFields`], in place of an earlier one.
#[cold]
pub fn note_large_fields(bytes: Option<usize>) {
    let bytes = bytes.and_then(|bytes| NonZeroU32::new(bytes.try_into().unwrap_or(u32::MAX)));
    FINDINGS.with_borrow_mut(|all| all.pop_if(|last| matches!(last, Finding::LargeFields(_))));
    report(Finding::LargeFields(bytes));
}

/// Tells health that the command being applied has met a limit of its shard. Every such limit must call this.
#[cold]
pub fn report_limit(reason: impl Into<Cow<'static, str>>) {
    report(Finding::Limit(reason.into()));
}

#[inline]
pub(crate) fn has_findings() -> bool {
    HAS_FINDINGS.get()
}

/// Takes the findings that were reported on this thread.
pub fn take_findings() -> Vec<Finding> {
    HAS_FINDINGS.set(false);
    FINDINGS.take()
}

/// Runs `code`, which must not panic, and keeps its findings from the replica. Fails if it has found
/// unreadable data.
pub(crate) fn without_findings<T>(code: impl FnOnce() -> T) -> Result<T, String> {
    let earlier = take_findings();
    let result = code();
    HAS_FINDINGS.set(!earlier.is_empty());
    match FINDINGS.replace(earlier).pop() {
        Some(Finding::Unreadable(reason)) => Err(reason),
        _ => Ok(result),
    }
}

/// Takes the reason why the current call cannot read its data, if it cannot. The replica then goes on.
#[inline]
pub fn take_unreadable() -> Option<String> {
    if !has_findings() {
        return None;
    }
    let is_unreadable = |finding: &mut Finding| matches!(finding, Finding::Unreadable(_));
    match FINDINGS.with_borrow_mut(|all| all.pop_if(is_unreadable)) {
        Some(Finding::Unreadable(reason)) => Some(reason),
        _ => None,
    }
}

/// Runs `code`, whose entries are not committed. The replicas must not compare the samples that it takes.
pub(crate) fn without_samples<T>(code: impl FnOnce() -> T) -> T {
    let earlier = FINDINGS.with_borrow(Vec::len);
    let result = code();
    if has_findings() {
        let is_sample = |finding: &mut Finding| matches!(finding, Finding::Sample(..));
        FINDINGS.with_borrow_mut(|all| all.extract_if(earlier.., is_sample).count());
    }
    result
}

/// Returns true if the current call has found data that it cannot read.
#[inline]
#[must_use]
pub fn has_unreadable() -> bool {
    has_findings() && FINDINGS.with_borrow(|all| matches!(all.last(), Some(Finding::Unreadable(_))))
}

/// Returns true if a leader has checked the command that is being applied, which is from `term`.
#[inline]
#[must_use]
pub fn is_checked(term: Term) -> bool {
    Scope::current().in_effect.checked_term == term
}

/// Returns the index of the entry for which `migrate` is being called.
#[must_use]
pub fn switched_at() -> LogIndex {
    SWITCHED_AT.get()
}

/// Runs `apply`, which applies the command of a [timer](crate::services::effects::after).
pub fn as_timer<T>(apply: impl FnOnce() -> T) -> T {
    from_source(Source::Timer, apply)
}

/// Runs `apply`, which applies commands from `source`.
#[inline]
pub(crate) fn from_source<T>(source: Source, apply: impl FnOnce() -> T) -> T {
    struct Reset(Source);
    impl Drop for Reset {
        #[inline]
        fn drop(&mut self) {
            SOURCE.set(self.0);
        }
    }
    let _reset = Reset(SOURCE.replace(source));
    apply()
}

/// Returns the source of the command that is being applied.
#[inline]
#[must_use]
pub fn source() -> Source {
    SOURCE.get()
}

/// Returns true if the command that is being applied comes from the machine itself, through a timer.
/// It has no header of any layer.
#[inline]
#[must_use]
pub fn is_timer() -> bool {
    matches!(source(), Source::Timer)
}

/// Returns true while a message is checked for a shard that fails its rehearsal, and is excluded from
/// the upgrade.
#[must_use]
pub fn is_left_behind() -> bool {
    IS_LEFT_BEHIND.get()
}

/// Reports that a query has read data that expires at this time, or that the command being checked
/// writes data that expires no earlier.
pub fn note_deadline(unix_ms: u64) {
    DEADLINE_MS.set(Some(DEADLINE_MS.get().map_or(unix_ms, |it| it.min(unix_ms))));
}

/// Reports that the command being checked ends the machine's events, so that a full feed accepts it.
pub fn note_feed_pause() {
    PAUSES_FEED.set(true);
}

/// Returns true if a machine may use the formats of Coracle 0.3.
#[inline]
#[must_use]
pub fn is_upgraded() -> bool {
    let scope = Scope::current();
    !scope.follows_log || scope.in_effect != InEffect::INITIAL
}

/// Returns true if a typed machine may use the formats of Coracle 0.4.
#[inline]
#[must_use]
pub fn allows_text() -> bool {
    let scope = Scope::current();
    scope.in_effect.allows_text || !scope.follows_log
}

/// Returns the rules that hold in the shard that is being called. All replicas agree on them at each entry.
#[inline]
#[must_use]
pub fn rules() -> Rules {
    Scope::current().in_effect.rules
}

/// Runs `code` under `rules`, for a caller that has no scope.
#[inline]
pub fn with_rules<T>(rules: Rules, code: impl FnOnce() -> T) -> T {
    let mut scope = Scope::current();
    scope.in_effect.rules = rules;
    scope.run(code)
}

/// Reports that the command at `index`, which no leader had checked, was skipped.
#[cold]
pub fn skipped(index: LogIndex, reason: String) {
    report(Finding::Skipped(index, reason));
}

/// Suspends the replica, because its machine refuses a stored or received state.
#[cold]
pub fn unreadable_state(reason: &str) {
    report(Finding::Unreadable(format!("its program cannot read its state: {reason}")));
}

/// A call whose work a state machine may do in advance, in steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LongCall {
    /// `digest`.
    Digest,
    /// `restore`, with the end of the snapshot.
    EndOfRestore,
}
