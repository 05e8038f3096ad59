//! [`Services`]: the time, the timers, the reserved rows and the feed that the engine keeps for a state machine.
//!
//! They are replicated state beside the machine's own, and are stored with it: in front of its
//! snapshot, or among its records on disk. A shard that has not used them stores nothing, so any
//! shard can start to.
//!
//! | entry | effect |
//! |---|---|
//! | `Marker::Time` | sets the time; it precedes commands if the schema asks for it |
//! | `Marker::Rows` | sets the time, and starts the reserved rows; it replaces `Time` once all nodes have it |
//! | `Marker::Label` | does the same, and stores the shard's name |
//! | `Marker::Sweep` | sets the time, and removes some expired request ids |
//! | `Marker::Fire` | sets the time, and applies the earliest timer if it is due |
//! | `Marker::Feed` | starts the feed; it precedes changes to a feed of events |
//! | `Marker::History` | begins a new history, and records where the feed ended in the last one |
//! | `Marker::Name` | names a first history, and allows stamped changes |
//! | `Marker::Base` | sets the number from which a new shard counts |
//! | `Marker::Expire` | sets the time if there is one; the data of a durable machine then expires |
//! | `Marker::Part` | stores a part of a large outcome |
//! | a [change](crate::feed::Change) | trims or configures the feed, if there is one |
//! | a command | has the [`effects`] that the machine asks for; the first event starts the feed |
//!
//! The effect of an entry depends on the replicated state alone, and not on a node's settings. A
//! surplus `Fire`, as after a change of leader, finds no timer that is due and only sets the time.

mod clock;
pub mod effects;
mod fork;
mod format;
mod id_periods;
pub(crate) mod ids;
pub mod mail;
mod pages;
mod parts;
pub mod recorded;
pub(crate) mod refusals;
pub(crate) mod repetition;
pub(crate) mod rows;
mod storing;
#[cfg(test)]
mod tests;
mod timer_rows;

use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use coracle_base::{HistoryId, LogIndex, ShardId};

pub(crate) use self::clock::Clock;
use self::clock::Steps;
use self::effects::{EffectContext, Lent};
use self::format::encode_timer;
use self::rows::{Home, Rows, Table};
use crate::feed::{
    Durability, HistoryFiles, Lineage, MemoryFiles, Question, Retention, Stamp, StoredFeed,
};
use crate::limits::COMPARED_TIMERS_MAX;
use crate::machine::digests::{Digest, Sample};
use crate::machine::durable::MachineError;
use crate::machine::hook::HookTimes;
use crate::machine::layers::timers::{Timer, TimerId};
use crate::machine::versions::Schema;
use crate::machine::versions::scope::{self, Finding};
use crate::machine::wire::Wire;

/// The number of the head's record. That of a timer is higher by its id.
pub const RECORDS_FROM: u64 = 2 << 60;

/// How far numbers jump at least if the clock of a restore is behind: more than a history has entries.
const BLIND_JUMP: u64 = 1 << 40;

/// Where and how a shard keeps its feed.
pub struct FeedPlan {
    /// Opens the files of the feed.
    pub open: Box<dyn Fn() -> io::Result<Arc<dyn HistoryFiles>> + Send>,
    /// The retention that the feed starts with.
    pub retention: Retention,
    /// How the feed becomes durable.
    pub durability: Durability,
    /// Whether the feed holds all commands, from the shard's first entry on, instead of events.
    pub keeps_commands: bool,
    /// Whether the machine limits the events of a command itself.
    pub has_own_limit: bool,
}

/// The state of a shard's services, for metrics and admission.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// The number of timers.
    pub timers: u64,
    /// The deadline and the id of the next timer, and the id of the newest one.
    pub next_timer: Option<[u64; 3]>,
    /// The size of the records that the feed keeps.
    pub feed_bytes: u64,
    /// The size of the records that the feed has dropped.
    pub dropped_bytes: u64,
    /// How far the lowest stored position is from the end of the feed.
    pub reader_lag: u64,
    /// The bytes that the feed has room for, if it refuses proposals at its limit.
    pub room: Option<u64>,
    /// Whether the shard has a feed.
    pub has_feed: bool,
    /// Whether the shard has been told its name.
    pub is_named: bool,
    /// Whether the shard was restored from a backup.
    pub is_restored: bool,
    /// The state of its request ids and messages.
    pub mail: MailUsage,
}

/// The part of a shard's reserved rows that its core needs between two calls.
#[derive(Clone, Copy, Debug, Default)]
pub struct MailUsage {
    /// The number of request ids that the shard remembers.
    pub ids: u64,
    /// The number of messages in its outbox, including the held ones.
    pub messages: u32,
    /// The number of returned messages that its machine has refused.
    pub held: u32,
    /// Changes whenever a link or a held message needs a courier.
    pub turns: u64,
    /// The shard that has been given its name.
    pub named: Option<ShardId>,
    /// Whether it keeps the state of any shard that has sent it messages.
    pub has_senders: bool,
    /// Whether a leader should correct the capacity of a link or of the outbox.
    pub has_misfits: bool,
}

/// The next timers that a leader should fire.
#[derive(Debug)]
pub struct DueTimers {
    /// Their ids and commands, in order.
    pub commands: Vec<(u64, Bytes)>,
    /// The id of the shard's newest timer.
    pub last_id: u64,
    /// Whether request ids are to be swept.
    pub sweeps: bool,
    /// Whether a timer waits because it has found the outbox full or closed.
    pub is_postponed: bool,
}

/// The time, the timers, the reserved rows and the feed that the engine keeps for a state machine.
#[derive(Default)]
pub struct Services {
    clock: Option<Box<Clock>>,
    /// The place for the reserved rows, until they start.
    home: Home,
    plan: Option<FeedPlan>,
    /// Once opened, it stays open even without a feed, because a view may still need its files.
    feed: Option<Box<StoredFeed>>,
    has_events: bool,
    lineage: Lineage,
    /// The number from which the shard counts, unless the history in its lineage is higher.
    base: HistoryId,
    /// Whether the shard has applied `Marker::Name`.
    is_named: bool,
    loading: Loading,
    /// The head that the records have, if a commit of these services has stored it.
    stored_head: Vec<u8>,
}

/// The part that the next chunk of a snapshot belongs to.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Loading {
    Start,
    /// Timers and then rows, until there are this many of each.
    Timers(usize, u64),
    Rows(u64),
    Feed,
    #[default]
    Machine,
}

/// Applying entries.
impl Services {
    /// Creates unused services. Without a `plan`, the shard cannot have a feed.
    pub fn new(plan: Option<FeedPlan>) -> Result<Self, MachineError> {
        let mut services = Self { plan, ..Self::default() };
        if services.keeps_commands() {
            services.open_feed()?;
        }
        Ok(services)
    }

    /// Creates unused services that need no files.
    pub fn in_memory(retention: Retention) -> Self {
        let open = Box::new(|| Ok(Arc::new(MemoryFiles::default()) as _));
        let plan = FeedPlan {
            open,
            retention,
            durability: Durability::AtFlush,
            keeps_commands: false,
            has_own_limit: false,
        };
        Self { plan: Some(plan), ..Self::default() }
    }

    pub(crate) fn keeps_commands(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.keeps_commands)
    }

    /// Returns true if the shard has events, or keeps its commands.
    pub fn has_feed(&self) -> bool {
        self.has_events || self.keeps_commands()
    }

    /// Returns true if the shard has been told its name.
    pub fn is_named(&self) -> bool {
        self.is_named
    }

    /// Returns true if the shard was restored from a backup.
    pub fn is_restored(&self) -> bool {
        self.lineage.restored() != HistoryId(0)
    }

    pub(crate) fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    /// Returns the feed, if the shard has one.
    pub fn feed(&self) -> Option<&StoredFeed> {
        self.feed.as_deref().filter(|_| self.has_feed())
    }

    /// Returns the feed, unless it holds commands.
    pub fn events(&self) -> Option<&StoredFeed> {
        self.feed().filter(|_| !self.keeps_commands())
    }

    pub(crate) fn clock(&self) -> Option<&Clock> {
        self.clock.as_deref()
    }

    #[inline]
    pub(crate) fn rows(&self) -> Option<&Rows> {
        self.clock.as_ref()?.rows.as_deref()
    }

    fn rows_mut(&mut self) -> Option<&mut Rows> {
        self.clock.as_mut()?.rows.as_deref_mut()
    }

    /// Returns true if the shard has applied a request with this `id`, which has not expired.
    pub(crate) fn remembers(&self, id: &[u8]) -> bool {
        match self.clock() {
            Some(Clock { rows: Some(rows), now_ms, .. }) => ids::is_kept(rows, *now_ms, id),
            _ => false,
        }
    }

    /// Returns the number of timers, and the id of the newest one.
    pub(crate) fn timer_counts(&self) -> (u64, TimerId) {
        self.clock.as_ref().map_or((0, TimerId(0)), |it| (it.count(), TimerId(it.last_id)))
    }

    /// Returns true if a timer or a message may have given the machine a command.
    pub(crate) fn has_caused_commands(&self) -> bool {
        let (_, TimerId(last_timer)) = self.timer_counts();
        last_timer > 0 || self.rows().is_some_and(|rows| rows.totals.traffic > 0)
    }

    /// Fails if a reserved row could not be read.
    pub(crate) fn check(&self) -> Result<(), MachineError> {
        self.rows().map_or(Ok(()), Rows::check)
    }

    pub(crate) fn feed_mut(&mut self) -> Option<&mut StoredFeed> {
        let has_feed = self.has_feed();
        self.feed.as_deref_mut().filter(|_| has_feed)
    }

    /// Changes how the feed becomes durable. It must be cleared next.
    pub(crate) fn set_durability(&mut self, durability: Durability) {
        self.feed.iter_mut().for_each(|it| it.set_durability(durability.clone()));
        self.plan.iter_mut().for_each(|it| it.durability = durability.clone());
    }

    fn open_feed(&mut self) -> Result<&mut StoredFeed, MachineError> {
        let feed = match (self.feed.take(), &self.plan) {
            (Some(feed), _) => feed,
            (None, Some(it)) => {
                Box::new(StoredFeed::new((it.open)()?, it.retention, it.durability.clone()))
            }
            (None, None) => return Err(MachineError::failed("it has no files for its feed")),
        };
        Ok(self.feed.insert(feed))
    }

    pub(crate) fn start_feed(&mut self) -> Result<&mut StoredFeed, MachineError> {
        if !self.has_feed() {
            // A crash may have left files that no record describes.
            self.open_feed()?.clear()?;
            self.has_events = true;
        }
        self.open_feed()
    }

    /// Returns the argument for [`effects::collect`].
    #[inline]
    pub(crate) fn lend(&mut self) -> EffectContext {
        let refuses_events = !self.takes_events();
        // Earlier releases have no limit. A name shows that none of them applies the later entries.
        let is_limited = self.is_named
            && self.plan.as_ref().is_some_and(|it| !(it.has_own_limit || it.keeps_commands));
        let needs_home = !matches!(self.home, Home::Memory) && self.rows().is_none();
        let home = if needs_home { Some(std::mem::take(&mut self.home)) } else { None };
        let (clock, history) = (self.clock.take(), self.first_number());
        EffectContext { clock, home, history, is_named: self.is_named, refuses_events, is_limited }
    }

    /// Takes the result of [`effects::collect`].
    pub(crate) fn take_back(&mut self, lent: Lent) -> Result<(), MachineError> {
        let Lent { clock, home, events, refused } = lent;
        self.clock = clock;
        if let Some(home) = home {
            self.home = home;
        }
        self.end_call()?;
        for (session, refused) in refused {
            refusals::record(self.start_rows(), session, refused);
            self.end_call()?;
        }
        events.iter().try_for_each(|event| self.start_feed()?.append_event(event))
    }

    /// Makes the changes to the timers and the rows final.
    pub(crate) fn end_call(&mut self) -> Result<(), MachineError> {
        self.clock.iter_mut().for_each(|clock| clock.end_call());
        self.check()
    }

    /// Runs `code`, which must not panic, as if a switch had set the time. Then undoes all effects.
    pub(crate) fn without_effects<T>(
        &mut self,
        now_ms: Option<u64>,
        code: impl FnOnce() -> T,
    ) -> T {
        let original = (now_ms.is_some() && self.rows().is_none()).then(|| self.clock.take());
        if let Some(original) = &original {
            let mut copy = original.as_deref().map_or_else(|| Clock::new(0, 0), Clock::copy);
            copy.start_rows(Home::Memory);
            self.clock = Some(copy);
        }
        let before = self.clock.as_ref().map(|clock| (clock.now_ms, clock.last_id));
        now_ms.into_iter().for_each(|now_ms| self.set_time(now_ms));
        let (result, lent) = effects::collect(self.lend(), code);
        let Lent { clock, home, .. } = lent.unwrap_or_default();
        if let Some(home) = home {
            self.home = home;
        }
        let undone = clock.zip(before).map(|(mut clock, before)| {
            clock.undo_to(Steps::default());
            (clock.now_ms, clock.last_id) = before;
            clock
        });
        self.clock = original.unwrap_or(undone);
        result
    }

    /// Appends a command that the machine has applied, if the shard keeps those.
    pub(crate) fn keep(&mut self, index: LogIndex, command: &[u8]) -> Result<(), MachineError> {
        if self.keeps_commands() { self.open_feed()?.append(index, command) } else { Ok(()) }
    }

    /// Starts the clock, or advances it.
    pub(crate) fn set_time(&mut self, now_ms: u64) {
        self.clock.get_or_insert_with(|| Clock::new(now_ms, 0)).advance(now_ms);
    }

    /// Returns the reserved rows, after starting them if necessary.
    pub(crate) fn start_rows(&mut self) -> &mut Rows {
        let clock = self.clock.get_or_insert_with(|| Clock::new(0, 0));
        if clock.rows.is_none() {
            clock.start_rows(std::mem::take(&mut self.home));
        }
        clock.rows.get_or_insert_default()
    }

    /// Stores the name of `shard`.
    pub(crate) fn label(&mut self, shard: ShardId, name: &[u8]) -> Result<(), MachineError> {
        let rows = self.start_rows();
        rows.totals.named = Some(shard);
        rows.write(Table::Name.key(&[]), &String::from_utf8_lossy(name).into_owned());
        self.end_call()
    }

    /// Sets the time, and removes some expired request ids.
    pub(crate) fn sweep(&mut self, now_ms: u64) -> Result<(), MachineError> {
        self.advance_time(now_ms);
        if let Some(Clock { rows: Some(rows), now_ms, .. }) = self.clock.as_deref_mut() {
            ids::sweep(rows, *now_ms);
        }
        self.end_call()
    }

    /// Advances the clock if it has started.
    pub(crate) fn advance_time(&mut self, now_ms: u64) {
        self.clock.iter_mut().for_each(|clock| clock.advance(now_ms));
    }

    /// Sets the time, and removes the earliest timer if it is due. Returns that timer.
    pub(crate) fn fire(&mut self, now_ms: u64) -> Option<(TimerId, Timer)> {
        self.set_time(now_ms);
        self.clock.as_mut()?.fire()
    }

    /// Lets the timer that has just fired fire again later.
    pub(crate) fn postpone(&mut self, id: TimerId, timer: &Timer) -> Result<(), MachineError> {
        self.clock.iter_mut().for_each(|clock| clock.postpone(id, timer));
        self.end_call()
    }

    /// Lets the timer that has just fired and failed fire again much later.
    pub(crate) fn retry_later(&mut self, id: TimerId, timer: &Timer) -> Result<(), MachineError> {
        if let Some(clock) = &mut self.clock {
            clock.retry_later(id, timer);
        }
        self.end_call()
    }

    /// Stores a [part](parts) of a large outcome.
    pub(crate) fn add_part(&mut self, number: u32, part: &[u8]) -> Result<(), MachineError> {
        parts::add(self.start_rows(), number, part);
        self.end_call()
    }

    /// Drops the parts of an outcome that has no end.
    pub(crate) fn drop_parts(&mut self) -> Result<(), MachineError> {
        if let Some(rows) = self.rows_mut() {
            parts::take(rows);
        }
        self.end_call()
    }

    /// Returns the result of [`effects::history`].
    #[inline]
    fn first_number(&self) -> HistoryId {
        self.base.max(self.lineage.restored())
    }

    /// Lets a new shard count from `base`, which exceeds the numbers of any shard that has had its name.
    pub(crate) fn count_from(&mut self, base: HistoryId) {
        self.base = self.base.max(base);
    }

    /// Raises the numbers above those of the history that a restore or a recovery ends with `new`.
    pub(crate) fn skip_lost_numbers(&mut self, new: HistoryId) {
        let old = self.first_number();
        self.base = if new >= old {
            new
        } else {
            // One of the two clocks was wrong. The low bits keep two restores of one backup apart.
            HistoryId(old.0.saturating_add(BLIND_JUMP + new.0 % BLIND_JUMP))
        };
    }

    pub(crate) fn begin_history(&mut self, id: HistoryId, origin: ShardId) {
        self.lineage.begin(id, origin, self.feed().map_or(LogIndex(1), StoredFeed::end));
        if let Some(rows) = self.rows_mut().filter(|rows| rows.totals.turns > 0) {
            rows.totals.needs_review = true;
        }
    }

    /// Records that the shard was restored alone. The ids that it knows may be those of another cluster.
    pub(crate) fn become_copy(&mut self) {
        if let Some(Rows { totals, .. }) = self.rows_mut() {
            (totals.generation, totals.named) = (totals.generation + 1, None);
            totals.earlier_turns = totals.turns;
        }
    }

    pub(crate) fn name_history(&mut self, id: HistoryId, shard: ShardId) {
        self.lineage.name(id, shard);
        self.is_named = true;
    }

    /// Has the replicas compare the extent of their feeds at `index`. They differ if a program has
    /// started to emit events without a new version, which the results of commands would not show.
    pub(crate) fn sample(&self, index: LogIndex) {
        if let Some(feed) = self.feed() {
            scope::report(Finding::Sample(index, Sample::Result(feed.digest())));
        }
    }

    /// Applies a change to the feed.
    pub(crate) fn change(
        &mut self,
        entry: &[u8],
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        // A replica with Coracle 0.3 refuses a stamped change as malformed.
        let is_known = self.is_named || !Stamp::is_in(entry);
        let restored_ms = if self.is_named { self.lineage.restored_unix_ms() } else { 0 };
        let feed = self.feed_mut().filter(|_| is_known);
        feed.map_or(Ok(()), |feed| feed.change(entry, restored_ms, reply))
    }

    /// Answers a question about the feed. One that has not started is empty.
    pub(crate) fn answer(&self, question: &[u8], reply: &mut BytesMut) -> Result<(), MachineError> {
        if !self.is_named && question == Question::Changes.encode() {
            return Ok(());
        }
        if let Some(feed) = self.feed() {
            return feed.answer(question, &self.lineage, reply);
        }
        let retention = self.plan.as_ref().map(|plan| plan.retention).unwrap_or_default();
        StoredFeed::new(Arc::new(MemoryFiles::default()), retention, Durability::AtFlush).answer(
            question,
            &self.lineage,
            reply,
        )
    }
}

/// The work of a leader, and reports.
impl Services {
    /// Adds the next timer, the feed's next tick and any new capacity to the schedule of the machine's hook.
    pub(crate) fn hook_times(&self, machine: HookTimes) -> HookTimes {
        let ticks = self.feed().map_or(HookTimes::NEVER, StoredFeed::tick_times);
        HookTimes { every: machine.every.or(ticks.every), ..machine }
            .or_at(ticks.at_unix_ms)
            .or_at(self.clock().and_then(Clock::next_ms))
            .or_at(self.sweep_ms())
            .or_at(self.rows().filter(|rows| !rows.misfits.is_empty()).map(|_| 0))
    }

    fn sweep_ms(&self) -> Option<u64> {
        self.rows().filter(|rows| rows.totals.ids > 0).map(|rows| rows.totals.sweep_ms)
    }

    /// Adds the feed's tick and the outbox's capacities to `payloads` if they are due. Returns up to
    /// `timers_max` timers that are, if there are any, ids have expired, or the machine `has_expired` data.
    pub(crate) fn call_hook(
        &mut self,
        (unix_ms, timers_max): (u64, usize),
        has_expired: bool,
        payloads: &mut Vec<Bytes>,
    ) -> Option<DueTimers> {
        payloads.extend(self.feed_mut().and_then(|feed| feed.tick(unix_ms)));
        payloads.extend(self.rows_mut().into_iter().flat_map(mail::capacity::corrections));
        let clock @ Clock { timers, last_id, .. } = self.clock.as_deref()?;
        // After a pause, one timer shows whether there is room.
        let paused_until_ms = clock.paused_until_ms();
        let timers_max = paused_until_ms.map_or(timers_max, |it| usize::from(it <= unix_ms));
        let due =
            timers.due(unix_ms).filter_map(|id| Some((id.0, timers.get(id)?.payload.clone())));
        let commands = Vec::from_iter(due.take(timers_max));
        let sweeps = self.sweep_ms().is_some_and(|it| it <= unix_ms);
        let is_needed = has_expired || sweeps || !commands.is_empty();
        is_needed.then_some(DueTimers {
            commands,
            last_id: *last_id,
            sweeps,
            is_postponed: paused_until_ms.is_some() || clock.has_timer_aside(unix_ms),
        })
    }

    /// Returns the size of the outbox.
    #[inline]
    pub fn outbox_bytes(&self) -> u64 {
        self.rows().map_or(0, |it| it.outbox_bytes)
    }

    /// Returns the state of the request ids and messages.
    #[inline]
    pub fn mail_usage(&self) -> MailUsage {
        self.rows().map_or_else(MailUsage::default, |Rows { totals, misfits, .. }| MailUsage {
            ids: totals.ids,
            messages: totals.messages as u32,
            held: totals.held as u32,
            turns: totals.turns,
            named: totals.named,
            has_senders: totals.senders > 0,
            has_misfits: !misfits.is_empty(),
        })
    }

    /// Returns the state of all services, for metrics and admission.
    pub fn usage(&self) -> Usage {
        let feed = self.feed();
        let (feed_bytes, dropped_bytes) = feed.map_or((0, 0), StoredFeed::kept_and_dropped_bytes);
        Usage {
            timers: self.timer_counts().0,
            next_timer: self.clock().and_then(|Clock { timers, last_id, .. }| {
                Some([timers.next_ms()?, timers.due(u64::MAX).next()?.0, *last_id])
            }),
            feed_bytes,
            dropped_bytes,
            reader_lag: feed.map_or(0, StoredFeed::reader_lag),
            room: feed.and_then(StoredFeed::room),
            has_feed: self.has_feed(),
            is_named: self.is_named,
            is_restored: self.is_restored(),
            mail: self.mail_usage(),
        }
    }

    /// Returns the size of the timers and of the rows that are in memory.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.clock.as_ref().map_or(0, |clock| clock.timers.bytes())
            + self.rows().map_or(0, Rows::memory_bytes)
    }

    /// Returns that size, and the size of the feed's files.
    pub(crate) fn bytes(&self) -> u64 {
        self.memory_bytes() + self.feed().map_or(0, StoredFeed::disk_bytes)
    }

    /// Returns a digest of the next timers, the totals of the rows, and the extent of the feed. It is the
    /// default without any.
    pub(crate) fn digest(&self, schema: &Schema) -> Result<Digest, MachineError> {
        let mut parts = Vec::from_iter(self.feed().map(StoredFeed::digest));
        parts.extend(self.rows().map(|rows| Digest::of(rows.agreed_totals().encode())));
        let max = self.rows().map_or(usize::MAX, |_| COMPARED_TIMERS_MAX);
        self.clock().inspect(|clock| {
            clock.visit_timers((0, TimerId(0)), |id, at_ms, command| {
                parts.push(match schema.digest_of(command) {
                    Some(it) => Digest::of([id.0, at_ms, it].map(u64::to_le_bytes).as_flattened()),
                    None => Digest::of(encode_timer(
                        id,
                        &Timer { at_ms, payload: command.to_vec().into() },
                    )),
                });
                parts.len() < max
            });
        });
        self.check().map(|()| parts.into_iter().sum())
    }
}
