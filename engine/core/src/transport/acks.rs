//! Shared acknowledgements: one range of numbers stands for the replies of many shards.
//!
//! A connection numbers the appends that it sends. Each number stands for one message, the append's
//! [`Expected`] reply, which both sides compute from the append alone. If Raft produces exactly that
//! reply, the follower sends the number in its place, once all writes of that turn are durable
//! (`core/receipts.rs`). The leader turns it back into the reply. Consecutive numbers merge into a
//! range, so a turn usually needs one acknowledgement per peer.
//!
//! # Safety
//! Raft receives only messages that Raft has sent, and none earlier than before. A range says nothing
//! about numbers outside it, so exceptions need no report.
//!
//! | case | result |
//! |---|---|
//! | the append is lost, dropped or rejected, or its replica is recovering | its number is never sent; any reply travels in full |
//! | the log has no room for the entries yet | the reply travels in full, after them; other shards may overtake it |
//! | the replica halts or is dropped before its entries reach the log | its number is never sent |
//! | the replica discards its log to be rebuilt | the numbers that still wait are never sent |
//! | a term changes, or a replica is removed | the reply names its own shard and term, like any late one |
//! | the connection ends | its numbers end too; the next one starts at a random number |
//! | a range arrives twice, or after the leader has forgotten it | it is ignored, and Raft recovers as from a lost reply |

use std::collections::VecDeque;
use std::ops::Range;

use coracle_base::collections::on_demand::give_back;
use coracle_base::{LogIndex, ShardId, Term};
use coracle_raft::{AppendOutcome, AppendReply, EntryRun, Message, VotingStatus};

use crate::limits::{NUMBERED_APPEND_TICKS, NUMBERED_APPENDS_MAX};

/// The reply of a voting member that accepts a whole append.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expected {
    term: Term,
    matched: LogIndex,
}

impl Expected {
    /// Returns `None` unless `message` is an append with entries.
    #[inline]
    pub(crate) fn of(message: &Message, runs: &[EntryRun]) -> Option<Self> {
        let Message::Append(append) = message else { return None };
        Some(Self { term: append.term, matched: runs.last()?.last() })
    }

    #[inline]
    pub(crate) fn reply(self) -> AppendReply {
        let outcome = AppendOutcome::Accepted { matched: self.matched };
        AppendReply::new(self.term, outcome, VotingStatus::Member)
    }

    /// Returns true if the append's number may stand for `message`.
    #[inline]
    pub(crate) fn is(self, message: &Message) -> bool {
        matches!(message, Message::AppendReply(reply) if *reply == self.reply())
    }
}

/// The numbered appends that a connection has sent.
#[derive(Debug)]
pub(crate) struct Outstanding {
    /// The number of the oldest append.
    first: u64,
    /// `None` once it is acknowledged.
    appends: VecDeque<Option<(ShardId, Expected)>>,
    /// The number after the highest acknowledged one.
    acknowledged: u64,
    /// The appends before this number are forgotten at the next tick.
    overtaken: u64,
    /// The appends before this number are forgotten after `ticks_left`.
    old: u64,
    ticks_left: u32,
}

impl Outstanding {
    pub(crate) fn new(random: u64) -> Self {
        let (appends, acknowledged, overtaken, old, ticks_left) = Default::default();
        Self { first: random / 2, appends, acknowledged, overtaken, old, ticks_left }
    }

    fn end(&self) -> u64 {
        self.first + self.appends.len() as u64
    }

    /// Returns the number for an append, or `None` if too many are outstanding.
    #[inline]
    pub(crate) fn number(&mut self, shard: ShardId, reply: Expected) -> Option<u64> {
        (self.appends.len() < NUMBERED_APPENDS_MAX).then(|| {
            self.appends.push_back(Some((shard, reply)));
            self.end() - 1
        })
    }

    /// Returns the shard of the append with this `number`, unless it is acknowledged or forgotten.
    #[inline]
    pub(crate) fn shard_of(&self, number: u64) -> Option<ShardId> {
        let at = usize::try_from(number.checked_sub(self.first)?).ok()?;
        self.appends.get(at)?.as_ref().map(|(shard, _)| *shard)
    }

    /// Takes the next of the acknowledged `numbers`, and returns the reply that it stands for.
    #[inline]
    pub(crate) fn expand(&mut self, numbers: &mut Range<u64>) -> Option<(ShardId, Expected)> {
        *numbers = numbers.start.max(self.first)..numbers.end.min(self.end());
        let found = numbers.find_map(|it| self.appends[(it - self.first) as usize].take())?;
        self.acknowledged = self.acknowledged.max(numbers.start);
        while let Some(None) = self.appends.front() {
            self.appends.pop_front();
            self.first += 1;
        }
        Some(found)
    }

    /// Forgets the appends whose numbers are unlikely to come. Called on each tick.
    pub(crate) fn tick(&mut self) {
        let mut before = std::mem::replace(&mut self.overtaken, self.acknowledged);
        if self.ticks_left == 0 {
            before = before.max(self.old);
            (self.old, self.ticks_left) = (self.end(), NUMBERED_APPEND_TICKS);
        }
        self.ticks_left -= 1;
        self.appends.drain(..before.saturating_sub(self.first) as usize);
        self.first = self.first.max(before);
        give_back(&mut self.appends);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPLY: Expected = Expected { term: Term(3), matched: LogIndex(9) };

    fn with_appends(count: u32) -> Outstanding {
        let mut sent = Outstanding::new(200);
        for shard in 100..100 + count {
            assert_eq!(sent.number(ShardId(shard), REPLY), Some(shard.into()));
        }
        sent
    }

    fn shards(sent: &mut Outstanding, mut numbers: Range<u64>) -> Vec<u32> {
        std::iter::from_fn(|| sent.expand(&mut numbers)).map(|(shard, _)| shard.0).collect()
    }

    #[test]
    fn a_range_stands_for_its_own_appends_once() {
        let mut sent = with_appends(6);
        assert_eq!(shards(&mut sent, 102..104), [102, 103]);
        assert!(
            [102..104, 0..100, 106..u64::MAX]
                .iter()
                .all(|it| shards(&mut sent, it.clone()).is_empty())
        );
        assert_eq!(shards(&mut sent, 0..u64::MAX), [100, 101, 104, 105]);
        assert!(sent.appends.is_empty());
    }

    #[test]
    fn appends_without_an_acknowledgement_are_limited_and_forgotten() {
        let mut sent = with_appends(NUMBERED_APPENDS_MAX as u32);
        assert_eq!(sent.number(ShardId(0), REPLY), None);
        assert_eq!(shards(&mut sent, 102..103), [102]);
        sent.tick();
        assert_eq!(shards(&mut sent, 101..102), [101]);
        sent.tick();
        assert_eq!(shards(&mut sent, 100..104), [103]);
        (0..NUMBERED_APPEND_TICKS).for_each(|_| sent.tick());
        assert!(sent.appends.is_empty());
    }

    #[test]
    fn a_number_stands_for_no_other_reply() {
        assert!(REPLY.is(&Message::AppendReply(REPLY.reply())));
        let others = [
            Expected { term: Term(4), ..REPLY }.reply(),
            Expected { matched: LogIndex(8), ..REPLY }.reply(),
            REPLY.reply().with_voting_status(VotingStatus::Returning(1)),
        ];
        assert!(others.iter().all(|other| !REPLY.is(&Message::AppendReply(*other))));
    }
}
