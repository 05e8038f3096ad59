//! Checks what readers receive against the commands that the machines have applied.

use std::cell::RefCell;
use std::time::Duration;

use bytes::Bytes;
use coracle::EventBatch;
use coracle::logs::{Info, Retention};
use coracle_base::{LogIndex, ShardId};

use crate::durable_model::{Shared, WriteId};
use crate::plan::{Fault, Plan};
use crate::world::World;

/// The bytes that a command, or the time mark after it, adds to the size of a log.
const HEADER_BYTES: usize = 16;

/// The position of a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cursor {
    /// At the oldest command that is kept.
    First,
    /// At an index in this inclusive range.
    Between(LogIndex, LogIndex),
}

impl Cursor {
    pub(super) fn at(index: LogIndex) -> Self {
        Self::Between(index, index)
    }
}

/// The strictest limits that a shard's log may have had so far.
#[derive(Clone, Copy, Debug)]
struct Limits {
    trimmed_before: LogIndex,
    bytes: Option<u64>,
    age: Option<Duration>,
}

pub(super) struct Oracle {
    world: World,
    model: Shared,
    limits: RefCell<Vec<Limits>>,
    /// Whether the plan changes clocks, so that commands may expire at any time.
    has_wrong_clocks: bool,
}

impl Oracle {
    pub(super) fn new(world: &World, plan: &Plan, model: Shared, configured: Retention) -> Self {
        let (bytes, age) = (configured.max_bytes, configured.max_age);
        let limits = Limits { trimmed_before: LogIndex(0), bytes, age };
        let changes_clock = |fault| {
            matches!(
                fault,
                Fault::WallClock { .. } | Fault::WrongClock { .. } | Fault::ClockRate { .. }
            )
        };
        Self {
            world: world.clone(),
            model,
            limits: RefCell::new(vec![limits; plan.settings.shards as usize]),
            has_wrong_clocks: plan.faults.iter().any(|timed| changes_clock(timed.fault)),
        }
    }

    /// Records a trim that is about to be sent.
    pub(super) fn allow_trim(&self, shard: ShardId, before: LogIndex) {
        let limits = &mut self.limits.borrow_mut()[shard.0 as usize];
        limits.trimmed_before = limits.trimmed_before.max(before);
    }

    /// Records a retention that is about to be sent.
    pub(super) fn allow_retention(&self, shard: ShardId, retention: Retention) {
        let limits = &mut self.limits.borrow_mut()[shard.0 as usize];
        limits.bytes = limits.bytes.into_iter().chain(retention.max_bytes).min();
        limits.age = limits.age.into_iter().chain(retention.max_age).min();
    }

    /// Returns the index after the newest command that any replica has applied.
    pub(super) fn end(&self, shard: ShardId) -> LogIndex {
        self.command_before(shard, LogIndex(u64::MAX)).unwrap_or(LogIndex(0)).next()
    }

    fn command_before(&self, shard: ShardId, index: LogIndex) -> Option<LogIndex> {
        let commands = &self.model.lock().ledgers[shard.0 as usize].commands;
        commands.range(..index).next_back().map(|(index, _)| *index)
    }

    /// Checks the commands that a reader at `cursor` has received.
    pub(super) fn check_batch(
        &self,
        shard: ShardId,
        cursor: Cursor,
        batch: &EventBatch<Bytes>,
        max_bytes: usize,
    ) -> Result<(), String> {
        let start = LogIndex(batch.slices().next().map_or(batch.end().next, |(number, _)| number));
        let wrong = |what: String| Err(format!("log {shard}: a reader at {cursor:?} {what}"));
        match (cursor, self.command_before(shard, start)) {
            (Cursor::First, _) => self.check_dropped(shard, start)?,
            (Cursor::Between(least, _), _) if start < least => {
                return wrong(format!("gets the earlier command {start}"));
            }
            (Cursor::Between(_, most), Some(skipped)) if skipped >= most => {
                return wrong(format!("continues at {start}, and skips command {skipped}"));
            }
            (Cursor::Between(..), _) => {}
        }
        let model = self.model.lock();
        let mut applied = model.ledgers[shard.0 as usize].commands.range(start..);
        for (number, command) in batch.slices() {
            let expected = applied.next();
            if expected.map(|(index, bytes)| (index.0, &bytes[..])) != Some((number, command)) {
                let got = (LogIndex(number), Bytes::copy_from_slice(command));
                return wrong(format!("gets {got:?}, but the machines applied {expected:?}"));
            }
        }
        let bytes: usize = batch.slices().map(|(_, command)| HEADER_BYTES + command.len()).sum();
        if batch.len() > 1 && bytes > max_bytes {
            return wrong(format!("gets {bytes} bytes, but asked for at most {max_bytes}"));
        }
        Ok(())
    }

    /// Checks the error that tells a reader at `cursor` to continue at `first`.
    pub(super) fn check_gone(
        &self,
        shard: ShardId,
        cursor: Cursor,
        first: LogIndex,
    ) -> Result<(), String> {
        let least = if let Cursor::Between(least, _) = cursor { least } else { LogIndex(0) };
        if self.command_before(shard, first).is_none_or(|dropped| dropped < least) {
            return Err(format!(
                "log {shard}: a reader at {cursor:?} is sent to {first}, but has missed nothing"
            ));
        }
        self.check_dropped(shard, first)
    }

    /// Checks a linearizable `info` that was requested after a trim before `trimmed`, and when the
    /// log ended at `least_end`.
    pub(super) fn check_info(
        &self,
        shard: ShardId,
        info: &Info,
        trimmed: LogIndex,
        least_end: LogIndex,
    ) -> Result<(), String> {
        let Info { first, end, .. } = *info;
        let ends = least_end..=self.end(shard);
        if !ends.contains(&end) {
            return Err(format!("log {shard} ends at {end}, and not within {ends:?}"));
        }
        if let Some(kept) = self.command_before(shard, trimmed).filter(|index| *index >= first) {
            return Err(format!("log {shard} has command {kept} after a trim before {trimmed}"));
        }
        self.check_dropped(shard, first)
    }

    /// Checks that a trim or a retention allows dropping the commands before `first`.
    fn check_dropped(&self, shard: ShardId, first: LogIndex) -> Result<(), String> {
        let Some(newest) = self.command_before(shard, first) else { return Ok(()) };
        let limits = self.limits.borrow()[shard.0 as usize];
        let ledger = &self.model.lock().ledgers[shard.0 as usize];
        let sizes = ledger.commands.range(newest..).map(|(_, it)| it.len() + 2 * HEADER_BYTES);
        let bytes = sizes.sum::<usize>() as u64;
        let id = ledger.commands[&newest].first_chunk().copied().map(WriteId::from_be_bytes);
        let sent = id.and_then(|id| ledger.sent.get(&id)).copied().unwrap_or_default();
        let age = self.world.now() - sent;
        let counter = if newest < limits.trimmed_before {
            "durable.log.dropped_by_trim"
        } else if limits.bytes.is_some_and(|limit| bytes >= limit - limit / 4) {
            // A full log drops up to a quarter of its limit at a time.
            "durable.log.dropped_by_size"
        } else if limits.age.is_some_and(|limit| age >= limit || self.has_wrong_clocks) {
            "durable.log.dropped_by_age"
        } else {
            return Err(format!(
                "log {shard} has dropped command {newest}, which is {age:?} old and {bytes} bytes \
                 from the end, under {limits:?}"
            ));
        };
        self.world.count(counter);
        Ok(())
    }
}
