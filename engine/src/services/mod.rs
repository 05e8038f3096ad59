//! [`Services`]: the time, the timers and the feed that the engine keeps for a state machine.
//!
//! They are replicated state beside the machine's own, and are stored with it: in front of its
//! snapshot, or among its records on disk. A shard that has not used them stores nothing, so any
//! shard can start to.
//!
//! | entry | effect |
//! |---|---|
//! | `Marker::Time` | sets the time; it precedes commands if the schema asks for it |
//! | `Marker::Fire` | sets the time, and applies the earliest timer if it is due |
//! | `Marker::Feed` | starts the feed; it precedes changes to a feed of events |
//! | `Marker::History` | begins a new history, and records where the feed ended in the last one |
//! | `Marker::Name` | names a first history, and allows stamped changes |
//! | `Marker::Expire` | sets the time if there is one; the data of a durable machine then expires |
//! | a [change](crate::feed::Change) | trims or configures the feed, if there is one |
//! | a command | has the [`effects`] that the machine asks for; the first event starts the feed |
//!
//! The effect of an entry depends on the replicated state alone, and not on a node's settings. A
//! surplus `Fire`, as after a change of leader, finds no timer that is due and only sets the time.

mod clock;
pub mod effects;
mod format;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use self::clock::Clock;
use self::effects::{EffectContext, Lent};
use self::format::{Head, View, decode_timers, encode_timer};
use crate::feed::{
    self, Durability, HistoryFiles, Lineage, MemoryFiles, Question, Retention, Stamp, StoredFeed,
};
use crate::limits::TIMERS_FIRED_PER_CALL;
use crate::machine::digests::Digest;
use crate::machine::durable::{MachineError, StateView};
use crate::machine::hook::HookTimes;
use crate::machine::layers::timers::TimerTable;
use crate::machine::versions::Schema;
use crate::machine::versions::scope::{self, Finding};
use crate::{HistoryId, LogIndex, ShardId};

/// The number of the head's record. That of a timer is higher by its id.
pub(crate) const RECORDS_FROM: u64 = 2 << 60;

/// Where and how a shard keeps its feed.
pub(crate) struct FeedPlan {
    pub(crate) open: Box<dyn Fn() -> io::Result<Arc<dyn HistoryFiles>> + Send>,
    pub(crate) retention: Retention,
    pub(crate) durability: Durability,
    /// Whether the feed holds all commands, from the shard's first entry on, instead of events.
    pub(crate) keeps_commands: bool,
    /// Whether the machine limits the events of a command itself.
    pub(crate) has_own_limit: bool,
}

/// The state of a shard's services, for metrics and admission.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) timers: u64,
    pub(crate) feed_bytes: u64,
    pub(crate) dropped_bytes: u64,
    /// How far the lowest stored position is from the end of the feed.
    pub(crate) reader_lag: u64,
    /// The bytes that the feed has room for, if it refuses proposals at its limit.
    pub(crate) room: Option<u64>,
    pub(crate) has_feed: bool,
    pub(crate) is_named: bool,
    pub(crate) is_restored: bool,
}

/// The next timers that a leader should fire.
#[derive(Debug)]
pub(crate) struct DueTimers {
    pub(crate) unix_ms: u64,
    /// Their ids and commands, in order.
    pub(crate) commands: Vec<(u64, Bytes)>,
    /// The id of the shard's newest timer.
    pub(crate) last_id: u64,
}

#[derive(Default)]
pub(crate) struct Services {
    clock: Option<Box<Clock>>,
    plan: Option<FeedPlan>,
    /// Once opened, it stays open even without a feed, because a view may still need its files.
    feed: Option<Box<StoredFeed>>,
    has_events: bool,
    lineage: Lineage,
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
    /// Timers, until there are this many.
    Timers(usize),
    Feed,
    #[default]
    Machine,
}

/// Applying entries.
impl Services {
    /// Creates unused services. Without a `plan`, the shard cannot have a feed.
    pub(crate) fn new(plan: Option<FeedPlan>) -> Result<Self, MachineError> {
        let mut services = Self { plan, ..Self::default() };
        if services.keeps_commands() {
            services.open_feed()?;
        }
        Ok(services)
    }

    /// Creates unused services that need no files.
    pub(crate) fn in_memory(retention: Retention) -> Self {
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

    pub(crate) fn has_feed(&self) -> bool {
        self.has_events || self.keeps_commands()
    }

    pub(crate) fn is_named(&self) -> bool {
        self.is_named
    }

    pub(crate) fn is_restored(&self) -> bool {
        self.lineage.restored() != HistoryId(0)
    }

    pub(crate) fn feed(&self) -> Option<&StoredFeed> {
        self.feed.as_deref().filter(|_| self.has_feed())
    }

    /// Returns the feed, unless it holds commands.
    pub(crate) fn events(&self) -> Option<&StoredFeed> {
        self.feed().filter(|_| !self.keeps_commands())
    }

    pub(crate) fn timers(&self) -> Option<&TimerTable> {
        self.clock.as_ref().map(|clock| &clock.timers)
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
        let refuses_events = self.plan.is_none() || self.keeps_commands();
        // Earlier releases have no limit. A name shows that none of them applies the later entries.
        let is_limited = self.is_named
            && self.plan.as_ref().is_some_and(|it| !(it.has_own_limit || it.keeps_commands));
        let (clock, history) = (self.clock.take(), self.lineage.restored());
        EffectContext { clock, history, is_named: self.is_named, refuses_events, is_limited }
    }

    /// Takes the result of [`effects::collect`].
    pub(crate) fn take_back(&mut self, Lent { clock, events }: Lent) -> Result<(), MachineError> {
        self.clock = clock;
        self.clock.iter_mut().for_each(|clock| clock.end_call());
        events.iter().try_for_each(|event| self.start_feed()?.append_event(event))
    }

    /// Runs `code`, which must not panic, as if an entry had set the time. Then undoes all effects.
    pub(crate) fn without_effects<T>(
        &mut self,
        now_ms: Option<u64>,
        code: impl FnOnce() -> T,
    ) -> T {
        let before = self.clock.as_ref().map(|clock| (clock.now_ms, clock.last_id));
        now_ms.into_iter().for_each(|now_ms| self.set_time(now_ms));
        let (result, lent) = effects::collect(self.lend(), code);
        self.clock = lent.and_then(|it| it.clock).zip(before).map(|(mut clock, before)| {
            clock.undo_to(0);
            (clock.now_ms, clock.last_id) = before;
            clock
        });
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

    /// Advances the clock if it has started.
    pub(crate) fn advance_time(&mut self, now_ms: u64) {
        self.clock.iter_mut().for_each(|clock| clock.advance(now_ms));
    }

    /// Sets the time, and removes the earliest timer if it is due. Returns its command.
    pub(crate) fn fire(&mut self, now_ms: u64) -> Option<Bytes> {
        self.set_time(now_ms);
        self.clock.as_mut()?.fire()
    }

    pub(crate) fn begin_history(&mut self, id: HistoryId, origin: ShardId) {
        self.lineage.begin(id, origin, self.feed().map_or(LogIndex(1), StoredFeed::end));
    }

    pub(crate) fn name_history(&mut self, id: HistoryId, shard: ShardId) {
        self.lineage.name(id, shard);
        self.is_named = true;
    }

    /// Has the replicas compare the extent of their feeds at `index`. They differ if a program has
    /// started to emit events without a new version, which the results of commands would not show.
    pub(crate) fn sample(&self, index: LogIndex) {
        self.feed().inspect(|feed| scope::report(Finding::Sample(index, feed.digest().0)));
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
    /// Adds the next timer and the feed's next tick to the schedule of the machine's hook.
    pub(crate) fn hook_times(&self, machine: HookTimes) -> HookTimes {
        let ticks = self.feed().map_or(HookTimes::NEVER, StoredFeed::tick_times);
        HookTimes { every: machine.every.or(ticks.every), ..machine }
            .or_at(ticks.at_unix_ms)
            .or_at(self.clock.as_ref().and_then(|clock| clock.timers.next_ms()))
    }

    /// Adds the feed's tick to `payloads` if it is due. Returns the timers that are, if there are any
    /// or the machine `has_expired` data.
    pub(crate) fn call_hook(
        &mut self,
        unix_ms: u64,
        has_expired: bool,
        payloads: &mut Vec<Bytes>,
    ) -> Option<DueTimers> {
        payloads.extend(self.feed_mut().and_then(|feed| feed.tick(unix_ms)));
        let Clock { timers, last_id, .. } = self.clock.as_deref()?;
        let due =
            timers.due(unix_ms).filter_map(|id| Some((id.0, timers.get(id)?.payload.clone())));
        let commands = Vec::from_iter(due.take(TIMERS_FIRED_PER_CALL));
        (has_expired || !commands.is_empty()).then_some(DueTimers {
            unix_ms,
            commands,
            last_id: *last_id,
        })
    }

    pub(crate) fn usage(&self) -> Usage {
        let feed = self.feed();
        let (feed_bytes, dropped_bytes) = feed.map_or((0, 0), StoredFeed::kept_and_dropped_bytes);
        Usage {
            timers: self.clock.as_ref().map_or(0, |clock| clock.timers.len() as u64),
            feed_bytes,
            dropped_bytes,
            reader_lag: feed.map_or(0, StoredFeed::reader_lag),
            room: feed.and_then(StoredFeed::room),
            has_feed: self.has_feed(),
            is_named: self.is_named,
            is_restored: self.is_restored(),
        }
    }

    /// Returns the size of the timers and of the feed's files.
    pub(crate) fn bytes(&self) -> u64 {
        self.clock.as_ref().map_or(0, |clock| clock.timers.bytes())
            + self.feed().map_or(0, StoredFeed::disk_bytes)
    }

    /// Returns a digest of the timers and of the extent of the feed. It is the default without any.
    pub(crate) fn digest(&self, schema: &Schema) -> Digest {
        let timers = self.clock.iter().flat_map(|clock| clock.timers.share());
        let events = self.feed().map(StoredFeed::digest);
        let timers = timers.map(|(id, it)| match schema.digest_of(&it.payload) {
            Some(command) => {
                Digest::of([id.0, it.at_ms, command].map(u64::to_le_bytes).as_flattened())
            }
            None => Digest::of(encode_timer(id, &it)),
        });
        timers.chain(events).sum()
    }
}

/// Storing and sending.
impl Services {
    /// Restores the services from their records, those of a machine that is not empty.
    pub(crate) fn open(&mut self, records: &BTreeMap<u64, Vec<u8>>) -> Result<(), MachineError> {
        if let Some(head) = records.get(&RECORDS_FROM) {
            let newer = || MachineError::failed("its timers are from a newer version of Coracle");
            let head = Head::decode(head).ok_or_else(newer)?;
            (self.clock, self.has_events, self.lineage, self.is_named) =
                (head.clock, head.has_events, head.lineage, head.is_named);
            if let Some(clock) = &mut self.clock {
                let mut timers = records.range(RECORDS_FROM + 1..feed::RECORDS_FROM);
                let decoded = timers.try_for_each(|(_, timer)| decode_timers(timer, clock));
                if decoded.is_none() || clock.timers.len() != head.timers {
                    return Err(MachineError::damaged("its records of timers are incomplete"));
                }
                clock.changed.clear();
            }
        }
        let has_commands = !self.has_events && records.range(feed::RECORDS_FROM..).next().is_some();
        if has_commands != self.keeps_commands() {
            // This must not count as damage, or every replica would erase its files.
            let with = if has_commands { "with" } else { "without" };
            return Err(MachineError::failed(format!(
                "its files were written {with} a log for readers, which cannot be changed: start \
                 this node with the previous program"
            )));
        }
        if self.has_feed() { self.open_feed()?.open(records) } else { Ok(()) }
    }

    /// Ends a batch, and returns the changes to the records.
    pub(crate) fn commit(
        &mut self,
        applied: LogIndex,
    ) -> Result<BTreeMap<u64, Option<Vec<u8>>>, MachineError> {
        let feed = self.feed_mut().map(|feed| feed.commit(applied));
        let mut changes = feed.transpose()?.unwrap_or_default();
        if let Some(head) = self.head().filter(|head| *head != self.stored_head) {
            self.stored_head.clone_from(&head);
            changes.insert(RECORDS_FROM, Some(head));
        }
        if let Some(clock) = &mut self.clock {
            for id in std::mem::take(&mut clock.changed) {
                let record = clock.timers.get(id).map(|timer| encode_timer(id, timer));
                changes.insert(RECORDS_FROM + id.0, record);
            }
        }
        Ok(changes)
    }

    /// Ends a batch of a machine that has no records.
    pub(crate) fn commit_in_memory(&mut self) -> Result<(), MachineError> {
        self.clock.iter_mut().for_each(|clock| clock.changed.clear());
        self.feed_mut().map_or(Ok(()), StoredFeed::commit_in_memory)
    }

    fn head(&self) -> Option<Vec<u8>> {
        Head::encode(self.clock.as_deref(), self.has_events, &self.lineage, self.is_named)
    }

    /// Returns a view of the services that are in use, followed by that of their `machine`.
    pub(crate) fn view(&mut self, machine: Box<dyn StateView>) -> Box<dyn StateView> {
        let rest = match self.feed_mut() {
            Some(feed) => feed.view(machine),
            None => machine,
        };
        let Some(head) = self.head() else { return rest };
        let timers = self.clock.as_ref().map(|clock| clock.timers.share()).unwrap_or_default();
        Box::new(View { head, timers, rest })
    }

    /// Returns true if `chunk` is the first one of a view with services.
    pub(crate) fn starts_with(chunk: &[u8]) -> bool {
        Head::decode(chunk).is_some()
    }

    /// Makes the services unused, and ready to [load](Self::load) others.
    pub(crate) fn clear(&mut self) -> Result<(), MachineError> {
        (self.clock, self.has_events, self.loading) = (None, false, Loading::Start);
        (self.lineage, self.is_named, self.stored_head) = Default::default();
        self.feed.as_deref_mut().map_or(Ok(()), StoredFeed::clear)
    }

    /// Adds the next chunk of a view. Returns false if the chunk is the machine's.
    pub(crate) fn load(&mut self, chunk: &[u8]) -> Result<bool, MachineError> {
        let invalid = || MachineError::failed("the timers that it received are invalid");
        match self.loading {
            Loading::Start => {
                let Some(head) = Head::decode(chunk) else {
                    self.expect_timers(0);
                    return self.load(chunk);
                };
                (self.clock, self.lineage, self.is_named) =
                    (head.clock, head.lineage, head.is_named);
                if head.has_events {
                    self.start_feed()?;
                }
                self.expect_timers(head.timers);
            }
            Loading::Timers(count) => {
                self.clock.as_mut().and_then(|it| decode_timers(chunk, it)).ok_or_else(invalid)?;
                self.expect_timers(count);
            }
            Loading::Feed => {
                if self.open_feed()?.load(chunk)? {
                    self.loading = Loading::Machine;
                }
            }
            Loading::Machine => return Ok(false),
        }
        Ok(true)
    }

    fn expect_timers(&mut self, count: usize) {
        self.loading = match self.clock.as_ref().map_or(0, |clock| clock.timers.len()) < count {
            true => Loading::Timers(count),
            false if self.has_feed() => Loading::Feed,
            false => Loading::Machine,
        };
    }

    /// Returns true if only a part of the services has been loaded.
    pub(crate) fn is_incomplete(&self) -> bool {
        matches!(self.loading, Loading::Timers(_) | Loading::Feed)
    }
}
