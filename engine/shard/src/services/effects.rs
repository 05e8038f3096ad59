//! The time, timers and events of a state machine that works on bytes.
//!
//! The module `coracle::effects` shows the public part, and says where to call it.
#![allow(clippy::disallowed_types, reason = "the time comes from the log, and no clock is read")]

use std::cell::{Cell, RefCell};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use coracle_base::limits::PAYLOAD_BYTES_MAX;
use coracle_base::{HistoryId, LogIndex};
use thiserror::Error;

use super::clock::{Clock, Steps};
use super::mail::outbox::{self, Obstacle};
use super::refusals::Refused;
use super::rows::{Home, Rows, Table};
use crate::limits::{
    COMMAND_EFFECT_BYTES_MAX, EVENT_BYTES_MAX, MESSAGE_BYTES_MAX, REFUSAL_REPLY_BYTES_MAX,
    TIMER_PAYLOAD_BYTES_MAX,
};
pub use crate::machine::layers::timers::TimerId;
use crate::machine::outcome::Verdict;
use crate::machine::versions::Rules;
use crate::machine::versions::scope::{self, Source};

thread_local! {
    static STATE: Cell<EffectState> = const { Cell::new(EffectState::OUTSIDE) };
    static LENT: RefCell<Lent> = const { RefCell::new(Lent::NOTHING) };
    /// How the current command has ended, unless that is a producer's.
    static VERDICT: Cell<Verdict> = const { Cell::new(Verdict::Applied) };
    /// Whether the outbox has turned a message of that command away for now.
    static IS_OUTBOX_BUSY: Cell<bool> = const { Cell::new(false) };
}

#[derive(Clone, Copy)]
struct EffectState {
    takes_events: bool,
    is_limited: bool,
    /// Whether `LENT` holds anything. This is cheaper to read, because it has no destructor.
    is_lent: bool,
    has_rows: bool,
    history: HistoryId,
    is_named: bool,
    /// The size of the events and timers so far.
    bytes: u32,
    /// Their size before the current command, if that is limited.
    command_start: u32,
}

impl EffectState {
    const OUTSIDE: Self = Self {
        takes_events: false,
        is_limited: false,
        is_lent: false,
        has_rows: false,
        history: HistoryId(0),
        is_named: false,
        bytes: 0,
        command_start: 0,
    };
}

/// The context of a call of the machine.
#[derive(Default)]
pub(crate) struct EffectContext {
    pub(super) clock: Option<Box<Clock>>,
    /// The place for the reserved rows, if the call may start them, and that is not the default.
    pub(super) home: Option<Home>,
    pub(super) history: HistoryId,
    pub(super) is_named: bool,
    pub(super) refuses_events: bool,
    /// Whether [`COMMAND_EFFECT_BYTES_MAX`] applies.
    pub(crate) is_limited: bool,
}

/// The part of a shard's services that its machine can change.
#[derive(Default)]
pub(crate) struct Lent {
    pub(super) clock: Option<Box<Clock>>,
    pub(super) home: Option<Home>,
    pub(super) events: Vec<Vec<u8>>,
    /// The refusals of producers' commands, by session.
    pub(super) refused: Vec<(u64, Refused)>,
}

impl Lent {
    const NOTHING: Self = Self { clock: None, home: None, events: Vec::new(), refused: Vec::new() };
}

/// Runs `code`, which may have effects. Returns `clock` and the events, unless there are neither.
#[inline]
pub(crate) fn collect<T>(
    EffectContext { clock, home, history, is_named, refuses_events, is_limited }: EffectContext,
    code: impl FnOnce() -> T,
) -> (T, Option<Lent>) {
    /// Keeps the effects of a call that panics from reaching the thread's next shard.
    struct Unwinding;
    impl Drop for Unwinding {
        fn drop(&mut self) {
            STATE.set(EffectState::OUTSIDE);
            LENT.take();
        }
    }
    let is_lent = clock.is_some() || home.is_some();
    STATE.set(EffectState {
        takes_events: !refuses_events,
        is_limited,
        is_lent,
        has_rows: clock.as_ref().is_some_and(|it| it.rows.is_some()),
        history,
        is_named,
        bytes: 0,
        command_start: 0,
    });
    if is_lent {
        LENT.with_borrow_mut(|lent| (lent.clock, lent.home) = (clock, home));
    }
    let guard = Unwinding;
    let result = code();
    std::mem::forget(guard);
    (result, STATE.replace(EffectState::OUTSIDE).is_lent.then(|| LENT.take()))
}

/// Returns the memory that the effects of the current [`collect`] have taken.
#[inline]
pub(crate) fn bytes() -> usize {
    STATE.get().bytes as usize
}

/// Returns true if the effects of each command are limited. The next one then starts here.
#[inline]
pub(crate) fn begin_limited_command() -> bool {
    let state = STATE.get();
    if state.is_limited {
        STATE.set(EffectState { command_start: state.bytes, ..state });
    }
    state.is_limited
}

pub(crate) fn count_effect(bytes: usize) {
    let bytes = STATE.get().bytes.saturating_add((bytes + size_of::<Vec<u8>>()) as u32);
    STATE.set(EffectState { is_lent: true, bytes, ..STATE.get() });
}

/// Why an effect was refused. All replicas refuse it alike.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum EffectError {
    /// An event, a timer's command, a key, a value, or the sum of a command's effects is too large.
    #[error("{what} has {bytes} bytes, but the limit is {max}")]
    TooLarge {
        /// Describes the item.
        what: &'static str,
        /// Its size.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// The shard has no room for another timer.
    #[error("the shard has reached its limit of timers")]
    TooManyTimers,
    /// A typed value cannot be encoded, or cannot be decoded from its encoding.
    #[error("a value cannot be stored: {0}")]
    Unencodable(String),
    /// The shard has no time, or the call came from another method than `apply` or `migrate`.
    #[error("timers need `Schema::with_time`, and work only in `apply` and `migrate`")]
    NoTime,
    /// The shard's feed holds its commands, or the call came from another method than `apply` or
    /// `migrate`.
    #[error("events work only in `apply` and `migrate`, and not in a shard that is a log")]
    NoFeed,
    /// Too many messages wait for this target, or for all targets together.
    #[error(
        "too many messages are waiting for {0:?}, or for all targets together: try again later"
    )]
    OutboxFull(String),
    /// A client has begun to delete the shard, so a message might be lost.
    #[error("the shard is being deleted, so it sends no messages; if it remains, try again later")]
    BeingDeleted,
    /// No shard can have the name of a message's target.
    #[error("a message has an invalid target: {0}")]
    InvalidTarget(String),
    /// The shard cannot send messages yet.
    #[error("messages need Coracle 0.4 on all nodes")]
    NoMessages,
    /// The shard's kind is without messages.
    #[error("this kind must not send messages: remove its call of `Kind::without_messages`")]
    Forbidden,
}

/// Fails if `what` has more than `max` bytes.
pub fn check_size(what: &'static str, bytes: usize, max: usize) -> Result<(), EffectError> {
    if bytes > max { Err(EffectError::TooLarge { what, bytes, max }) } else { Ok(()) }
}

impl From<EffectError> for String {
    fn from(error: EffectError) -> Self {
        error.to_string()
    }
}

fn with_clock<T>(work: impl FnOnce(&mut Clock) -> T) -> Option<T> {
    LENT.with_borrow_mut(|lent| lent.clock.as_deref_mut().map(work))
}

/// Gives the shard a leader's time, and reserved rows. Returns true if that has changed anything.
pub(super) fn set_time(now_ms: u64) -> bool {
    STATE.set(EffectState { is_lent: true, has_rows: true, ..STATE.get() });
    LENT.with_borrow_mut(|Lent { clock, home, .. }| {
        let clock = clock.get_or_insert_with(|| Clock::new(0, 0));
        let before = (clock.now_ms, clock.rows.is_some());
        clock.advance(now_ms);
        if clock.rows.is_none() {
            clock.start_rows(home.take().unwrap_or_default());
        }
        before != (clock.now_ms, true)
    })
}

/// Returns true if the shard of the current call has reserved rows.
#[inline]
pub(crate) fn has_rows() -> bool {
    STATE.get().has_rows
}

/// Passes the reserved rows and the time to `work`, if the shard has rows.
pub(crate) fn with_rows<T>(work: impl FnOnce(&mut Rows, u64) -> T) -> Option<T> {
    with_clock(|clock| Some(work(clock.rows.as_mut()?, clock.now_ms)))?
}

/// Returns the shard's name, once it has been told.
#[must_use]
pub fn name() -> Option<String> {
    with_rows(|rows, _| rows.read(&Table::Name.key(&[])))?
}

/// Returns the number of messages that the shard has ever sent.
#[must_use]
pub fn sent() -> u64 {
    with_rows(|rows, _| rows.totals.sent).unwrap_or(0)
}

/// Adds a message for the shard named `target` to the outbox. `machine` is a hash of the machine that it
/// should run, and a function that describes it.
pub fn send(
    target: &str,
    machine: (u64, &dyn Fn() -> Bytes),
    command: &[u8],
) -> Result<(), EffectError> {
    try_send(target, machine, command)?.map_err(|obstacle| note_obstacle(obstacle, target))
}

/// Like [`send`]. The inner error is the reason why the message must wait.
pub(super) fn try_send(
    target: &str,
    machine: (u64, &dyn Fn() -> Bytes),
    command: &[u8],
) -> Result<Result<(), Obstacle>, EffectError> {
    check_size("a message", command.len(), MESSAGE_BYTES_MAX)?;
    let sent = with_rows(|rows, _| outbox::send(rows, target, machine, command));
    if sent == Some(Ok(())) {
        count_effect(command.len());
    }
    sent.ok_or(EffectError::NoMessages)
}

/// Records why a message to `target` must wait, in case its command fails for that reason.
#[cold]
pub(super) fn note_obstacle(obstacle: Obstacle, target: &str) -> EffectError {
    IS_OUTBOX_BUSY.set(true);
    let full_link = (obstacle == Obstacle::FullLink).then(|| target.to_owned());
    with_rows(|rows, _| rows.full_link = full_link);
    scope::report_limit(match obstacle {
        Obstacle::Closed => "the outbox is closed, because a deletion of the shard has begun",
        Obstacle::FullLink => "too many messages are waiting for one target",
        Obstacle::FullOutbox => "the outbox is full",
    });
    match obstacle {
        Obstacle::Closed => EffectError::BeingDeleted,
        Obstacle::FullLink | Obstacle::FullOutbox => EffectError::OutboxFull(target.to_owned()),
    }
}

/// Reports that the command of a typed machine at `index` is not applied. `reply` encodes the error.
#[cold]
pub fn note_refusal(index: LogIndex, verdict: Verdict, reply: &dyn Fn() -> Bytes) {
    let Source::Producer(session) = scope::source() else { return VERDICT.set(verdict) };
    // An older replica would not record it.
    if scope::allows_text() {
        record_refusal(session, index, reply);
    }
}

/// Reports that a machine on bytes has refused the command at `index`, in case it is a producer's.
#[cold]
pub fn note_refusal_of_bytes(index: LogIndex, reply: &[u8]) {
    if let Source::Producer(session) = scope::source()
        && scope::rules() >= crate::machine::versions::Rules::V05
    {
        record_refusal(session, index, &|| Bytes::copy_from_slice(reply));
    }
}

fn record_refusal(session: u64, index: LogIndex, reply: &dyn Fn() -> Bytes) {
    let count_again = |lent: &mut Lent| {
        lent.refused.last_mut().filter(|it| it.0 == session).map(|it| it.1.count += 1)
    };
    if LENT.with_borrow_mut(count_again).is_none() {
        let reply = Some(reply()).filter(|it| it.len() <= REFUSAL_REPLY_BYTES_MAX);
        let first = Refused { count: 1, index: index.0, reply: reply.unwrap_or_default() };
        count_effect(first.reply.len());
        LENT.with_borrow_mut(|lent| lent.refused.push((session, first)));
    }
}

/// Runs `apply` for a message from `source`. Returns true if the machine has refused it.
pub(crate) fn is_refused<E>(
    source: Source,
    apply: impl FnOnce() -> Result<(), E>,
) -> Result<bool, E> {
    VERDICT.set(Verdict::Applied);
    scope::from_source(source, apply).map(|()| VERDICT.get() != Verdict::Applied)
}

/// Returns true if the command of the current timer has found the outbox full or closed.
#[must_use]
pub fn is_outbox_busy() -> bool {
    IS_OUTBOX_BUSY.get()
}

/// Says whether a command has used up its request id or its timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// The machine has applied or refused it.
    Final,
    /// The machine has refused it after the outbox was full or closed. It may succeed once there is room.
    Postponed,
    /// It has [failed](Verdict::Failed), and may succeed with another program.
    Failed,
}

/// Runs `apply` for one command.
#[inline]
pub(crate) fn fate_of<E>(apply: impl FnOnce() -> Result<(), E>) -> Result<Fate, E> {
    VERDICT.set(Verdict::Applied);
    IS_OUTBOX_BUSY.set(false);
    apply()?;
    Ok(match VERDICT.get() {
        Verdict::Refused if IS_OUTBOX_BUSY.get() => Fate::Postponed,
        Verdict::Applied | Verdict::Refused => Fate::Final,
        Verdict::Failed => Fate::Failed,
    })
}

/// Returns the leader's wall clock, to the millisecond, at which the current entry was appended.
/// Returns `None` without [`Schema::with_time`](crate::machine::versions::Schema::with_time).
///
/// If the leader's clock is up to 10 s behind an earlier entry, the time stands still. It goes
/// back only with a larger correction, so that one wrong clock does not stop it permanently.
#[must_use]
pub fn now() -> Option<SystemTime> {
    let now_ms = with_clock(|clock| clock.now_ms)?;
    // Recording a producer's refusal starts the reserved rows, and with them a clock that was never set.
    let is_unset = now_ms == 0 && scope::rules() >= Rules::V05;
    (!is_unset).then(|| SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms))
}

/// Returns the number from which the shard counts. It is 0 in a new fixed shard. The creation of a shard, and
/// each restore or recovery, raises it to a 63-bit number from the wall clock.
///
/// A counter that advances by `(counter + 1).max(history().0)` therefore never repeats a value that a
/// rollback has undone, or that a deleted shard has had. It can serve as a fencing token, as can
/// [`number_of`].
#[must_use]
pub fn history() -> HistoryId {
    STATE.get().history
}

/// Like [`history`], but 0 as long as a replica with Coracle 0.3 may apply the entry.
#[must_use]
pub fn named_history() -> HistoryId {
    let state = STATE.get();
    if state.is_named || scope::rules() >= Rules::V05 { state.history } else { HistoryId(0) }
}

/// Returns a number for the command at `index`, which rises with each command. Unlike the index, it
/// does not repeat after a restore or a recovery, or in a shard that replaces a deleted one.
#[inline]
#[must_use]
pub fn number_of(index: LogIndex) -> u64 {
    // Earlier releases have handed out the plain index, which their entries must keep.
    let base = if scope::rules() >= Rules::V05 { history().0 } else { 0 };
    base.saturating_add(index.0)
}

/// Sets a timer. Once `delay` has passed, the machine applies `command` exactly once, at a log
/// index of its own. The command is not [checked](crate::machine::versions::Schema::check), and its reply is
/// dropped. Timers fire in the order of their deadlines.
///
/// # Errors
/// The command exceeds 64 KiB, or the shard has no room for another timer. A machine with files of its own
/// has 256 MiB for them.
pub fn after(delay: Duration, command: &[u8]) -> Result<TimerId, EffectError> {
    check_size("a timer's command", command.len(), TIMER_PAYLOAD_BYTES_MAX as usize)?;
    now().ok_or(EffectError::NoTime)?;
    let delay_ms = whole_ms(delay);
    let set =
        with_clock(|clock| clock.set(delay_ms, command).inspect(|_| count_effect(command.len())));
    let Some(timer) = set.ok_or(EffectError::NoTime)? else {
        scope::report_limit("the limit of timers is reached");
        return Err(EffectError::TooManyTimers);
    };
    Ok(timer)
}

/// Rounds up, so that no timer fires early.
pub(super) fn whole_ms(delay: Duration) -> u64 {
    delay.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)
}

/// Cancels a timer. Returns false if it has fired or was cancelled before.
pub fn cancel(timer: TimerId) -> bool {
    with_clock(|clock| clock.cancel(timer)).unwrap_or(false)
}

/// Appends an event to the shard's feed. Events are numbered from 1, without gaps.
///
/// # Errors
/// The event exceeds 1 MiB, or the shard is a log, whose feed holds its commands. Once a shard has a
/// feed, the events and timers of one command must also stay within 64 MiB.
pub fn emit(event: impl Into<Vec<u8>>) -> Result<(), EffectError> {
    let event = event.into();
    check_size("an event", event.len(), EVENT_BYTES_MAX)?;
    if let EffectState { is_limited: true, bytes, command_start, .. } = STATE.get() {
        let bytes = (bytes - command_start) as usize + event.len();
        check_size("the sum of a command's effects", bytes, COMMAND_EFFECT_BYTES_MAX)?;
    }
    emit_large(event)
}

/// Returns false if [`emit`] fails with [`EffectError::NoFeed`].
#[must_use]
pub fn takes_events() -> bool {
    STATE.get().takes_events
}

/// Like [`emit`], but the event may be as large as a record of a log.
pub fn emit_large(event: Vec<u8>) -> Result<(), EffectError> {
    check_size("an event", event.len(), PAYLOAD_BYTES_MAX)?;
    if !takes_events() {
        return Err(EffectError::NoFeed);
    }
    count_effect(event.len());
    LENT.with_borrow_mut(|lent| lent.events.push(event));
    Ok(())
}

/// A point in the current call, to which its effects can be undone.
#[derive(Debug)]
pub struct Savepoint {
    events: usize,
    clock: Steps,
    last_timer: u64,
}

impl Savepoint {
    /// Marks the effects so far.
    #[inline]
    #[must_use]
    pub fn here() -> Self {
        LENT.with_borrow(|Lent { clock, events, .. }| Self {
            events: events.len(),
            clock: clock.as_ref().map(|clock| clock.steps()).unwrap_or_default(),
            last_timer: clock.as_ref().map_or(0, |clock| clock.last_id),
        })
    }

    /// Undoes the later effects.
    pub fn roll_back(self) {
        LENT.with_borrow_mut(|lent| lent.events.truncate(self.events));
        with_clock(|clock| clock.undo_to(self.clock));
    }
}

/// Like [`Savepoint::roll_back`], and also hands out the ids of the undone timers again. No replica learns of
/// those if the log has outcomes.
pub fn erase_since(savepoint: Savepoint) {
    let last_timer = savepoint.last_timer;
    savepoint.roll_back();
    with_clock(|clock| clock.last_id = last_timer);
}
