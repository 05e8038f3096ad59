//! [`Stamps`]: lets a client send a change to a position or to the retention again.
//!
//! A feed counts these changes, and remembers the last one of each *setting*. A client asks for the
//! count, and sends it in the [`Stamp`] of every copy of its change.
//!
//! | the last change of the setting | the copy |
//! |---|---|
//! | is an earlier one of the same writer, or was already counted | takes effect |
//! | is this change, or a later one of the same writer | is done, and has no effect |
//! | is any other | conflicts, and has no effect |
//!
//! Removed positions are not remembered one by one, so a setting without a record conflicts with any
//! removal. Unlike a session, this never expires, and works in shards of every kind.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

use super::limits::POSITIONS_MAX;
use super::protocol::{Change, take_number};
use crate::machine::digests::Digest;

/// Identifies a change, and the state that its writer has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stamp {
    /// The number of changes that the writer has seen. In [`Stamps`], it includes this one.
    count: u64,
    /// A random number, or 0 for a change without a stamp.
    writer: u64,
    sequence: u64,
}

impl Stamp {
    /// The reply to a change whose setting another writer may have changed meanwhile.
    pub const CONFLICT: &[u8] = &[2];

    /// Returns the stamp that precedes the first change of a writer.
    #[must_use]
    pub fn new(random: u64) -> Self {
        Self { writer: random.max(1), ..Self::default() }
    }

    /// Returns the stamp of the writer's next change, after the feed has reported this `count`.
    #[must_use]
    pub fn after(self, count: u64) -> Self {
        Self { count: count.max(self.count), sequence: self.sequence + 1, ..self }
    }

    /// Returns the stamp for another attempt at a change that has met a conflict.
    #[must_use]
    pub fn again(self, count: u64) -> Self {
        Self { count, ..self }
    }

    /// Returns the payload of `change` with this stamp.
    #[must_use]
    pub fn encode(self, change: &Change) -> Bytes {
        let mut out = Vec::from(change.encode());
        self.put(&mut out);
        out.into()
    }

    pub(crate) fn is_in(entry: &[u8]) -> bool {
        Change::decode(entry).is_some_and(|(_, stamp)| stamp.is_some())
    }

    fn put(self, out: &mut impl BufMut) {
        [self.count, self.writer, self.sequence].into_iter().for_each(|it| out.put_u64_le(it));
    }

    pub(super) fn take(rest: &mut &[u8]) -> Option<Self> {
        let mut next = || take_number(rest);
        Some(Self { count: next()?, writer: next()?, sequence: next()? })
    }
}

/// The last change of each setting. It stays unused until the first stamped change.
#[derive(Debug, Default)]
pub(super) struct Stamps {
    pub(super) count: u64,
    /// The count after the last removal of a position.
    removed: u64,
    /// The key is the hash of a position's name, or 0 for the retention.
    last: BTreeMap<u64, Stamp>,
}

impl Stamps {
    pub(super) fn is_used(&self) -> bool {
        self.count > 0
    }

    /// Records a change that is about to take effect, or returns the reply to one that must not.
    pub(super) fn admit(
        &mut self,
        change: &Change,
        stamp: Option<Stamp>,
    ) -> Result<(), &'static [u8]> {
        let (setting, is_removal) = match change {
            _ if stamp.is_none() && !self.is_used() => return Ok(()),
            Change::Tick(..) | Change::Trim(_) => return Ok(()),
            Change::SetRetention(_) => (0, false),
            Change::SetPosition(name, next) => (Digest::of(name).0, next.is_none()),
        };
        if let Some(stamp) = stamp {
            let last = self.last.get(&setting);
            match last.filter(|last| last.writer == stamp.writer) {
                Some(own) if own.sequence >= stamp.sequence => return Err(Change::DONE),
                None if last.map_or(self.removed, |it| it.count) > stamp.count => {
                    return Err(Stamp::CONFLICT);
                }
                _ => {}
            }
        }
        self.count = self.count.saturating_add(1);
        if is_removal {
            self.last.remove(&setting);
            self.removed = self.count;
        } else {
            self.last.insert(setting, Stamp { count: self.count, ..stamp.unwrap_or_default() });
        }
        Ok(())
    }

    pub(super) fn put(&self, out: &mut impl BufMut) {
        [self.count, self.removed, self.last.len() as u64]
            .into_iter()
            .for_each(|it| out.put_u64_le(it));
        for (setting, stamp) in &self.last {
            out.put_u64_le(*setting);
            stamp.put(out);
        }
    }

    pub(super) fn take(rest: &mut &[u8]) -> Option<Self> {
        let (count, removed) = (take_number(rest)?, take_number(rest)?);
        let settings = take_number(rest).filter(|it| *it <= POSITIONS_MAX as u64 + 1)?;
        let last = (0..settings).map(|_| take_number(rest).zip(Stamp::take(rest)));
        Some(Self { count, removed, last: last.collect::<Option<_>>()? })
    }
}
