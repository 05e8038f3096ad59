//! [`Metadata`]: a shard's revision, its timer for expiry, and the ranges that it owns and watches.
//!
//! A shard has none of this until an [extended](super::codec::EXTENDED) command asks for it. Its keys
//! and chunks are then exactly those of Coracle 0.2, and a put costs nothing extra.
//!
//! From the first command that needs revisions on, each new value ends with a [`Stamp`]. Earlier
//! values stay as they are, and share the [first revision](Head::first). A stamp ends with a 64-bit *tag* that the shard
//! derives from that command's time and place in the log, which tells the two apart.

use std::time::UNIX_EPOCH;

use coracle_shard::Apply;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::versions::scope;
use coracle_shard::services::effects;
use coracle_shard::services::effects::TimerId;
use lsm_tree::Slice;

use super::codec::{self, take_number};
use super::error::Refusal;
use super::keys::{KeyRange, Space, join, prefix};

const ALL_PREFIXES: [u64; 2] = [0, u64::MAX];

pub(super) static UNUSED: Metadata = Metadata {
    head: Head {
        revision: 0,
        first_revision: 1,
        tag: 0,
        timer: None,
        due_ms: 0,
        expired_ms: 0,
        expiring: ALL_PREFIXES,
        new_deadlines: 0,
    },
    owned: KeyRange { start: Vec::new(), end: None },
    watched: Vec::new(),
};

#[derive(Clone)]
pub(super) struct Metadata {
    pub head: Head,
    /// The keys that the built-in commands accept.
    pub owned: KeyRange,
    /// The keys whose changes go to the feed. The ranges are disjoint and ascending.
    pub watched: Vec<KeyRange>,
}

/// The part of the metadata that ordinary writes change.
#[derive(Clone, Copy)]
pub(super) struct Head {
    /// The revision of the last write, or 0 if the shard has no revisions.
    pub revision: u64,
    /// The revision of the values without a stamp.
    first_revision: u64,
    tag: u64,
    /// Set while the shard has deadlines.
    pub timer: Option<TimerId>,
    /// No deadline is earlier.
    pub due_ms: u64,
    /// The keys with deadlines up to this time are gone. It is 0 unless some wait for their removal.
    pub expired_ms: u64,
    /// The bounds of the [prefixes](prefix) of the keys that have deadlines.
    expiring: [u64; 2],
    /// The number of deadlines that the current entry has added. It is 0 between entries.
    pub new_deadlines: usize,
}

/// The revision and the deadline of a value.
#[derive(Clone, Copy, Default)]
pub(super) struct Stamp {
    pub revision: u64,
    pub deadline_ms: Option<u64>,
}

/// Returns the shard's time, in milliseconds since the Unix epoch.
///
/// A leader appends the time before an extended command, and only once all nodes are upgraded. Without
/// a time, the command comes from a leader with Coracle 0.2, and all replicas must refuse it as that does.
pub(super) fn now_ms() -> Result<u64, Refusal> {
    let now = effects::now().and_then(|now| now.duration_since(UNIX_EPOCH).ok());
    now.map(|now| now.as_millis() as u64).ok_or(Refusal::Malformed)
}

impl Metadata {
    pub fn ranges_key() -> Slice {
        Space::Metadata.key(&[1])
    }

    /// The key exists if the shard was given a range.
    pub fn boundaries_key() -> Slice {
        Space::Metadata.key(&[2])
    }

    pub fn has_revisions(&self) -> bool {
        self.head.revision > 0
    }

    pub fn check_owner(&self, key: &[u8]) -> Result<(), Refusal> {
        if self.owned.contains(key) { Ok(()) } else { Err(Refusal::Misplaced) }
    }

    pub fn is_watched(&self, key: &[u8]) -> bool {
        let started = self.watched.partition_point(|range| *range.start <= *key);
        self.watched[..started].last().is_some_and(|range| range.contains(key))
    }

    /// Returns the bytes to store for `value`.
    pub fn join(&self, value: &[u8], Stamp { revision, deadline_ms }: Stamp) -> Slice {
        let flagged = revision << 1 | u64::from(deadline_ms.is_some());
        let numbers = [deadline_ms.unwrap_or(0), flagged, self.head.tag].map(u64::to_le_bytes);
        join(value, numbers[usize::from(deadline_ms.is_none())..].as_flattened())
    }

    /// Reverses [`join`](Self::join). The revision is 0 if the shard has no revisions.
    #[inline]
    pub fn split<'a>(&self, stored: &'a [u8]) -> (&'a [u8], Stamp) {
        if !self.has_revisions() {
            return (stored, Stamp::default());
        }
        let first = Stamp { revision: self.head.first_revision, deadline_ms: None };
        self.split_stamped(stored).unwrap_or((stored, first))
    }

    /// Like [`split`](Self::split), but returns `None` if the value has expired. Otherwise it reports
    /// any deadline, so that the leader can repeat a read that came too late.
    #[inline]
    pub fn visible<'a>(&self, stored: &'a [u8]) -> Option<(&'a [u8], Stamp)> {
        let (value, stamp) = Some(self.split(stored)).filter(|it| !self.head.hides(it.1))?;
        stamp.deadline_ms.into_iter().for_each(scope::note_deadline);
        Some((value, stamp))
    }

    fn split_stamped<'a>(&self, mut value: &'a [u8]) -> Option<(&'a [u8], Stamp)> {
        let mut pop = || {
            let (rest, number) = value.split_last_chunk()?;
            value = rest;
            Some(u64::from_le_bytes(*number))
        };
        pop().filter(|tag| *tag == self.head.tag)?;
        let flagged = pop()?;
        let deadline_ms = if flagged & 1 == 1 { Some(pop()?) } else { None };
        Some((value, Stamp { revision: flagged >> 1, deadline_ms }))
    }

    pub fn encode_ranges(&self) -> Slice {
        let mut bytes = Vec::new();
        for range in [&self.owned].into_iter().chain(&self.watched) {
            codec::put_range_field(&mut bytes, range);
        }
        bytes.into()
    }

    pub fn decode(
        head: Option<&[u8]>,
        ranges: Option<&[u8]>,
    ) -> Result<Option<Box<Self>>, Refusal> {
        let mut metadata = None::<Box<Self>>;
        if let Some(head) = head {
            metadata.get_or_insert_default().head = Head::decode(head)?;
        }
        if let Some(ranges) = ranges {
            let metadata = metadata.get_or_insert_default();
            let mut ranges = codec::fields(ranges).map(|field| codec::decode_range(field?));
            metadata.owned = ranges.next().ok_or(Refusal::Malformed)??;
            metadata.watched = ranges.collect::<Result<_, _>>()?;
        }
        Ok(metadata)
    }
}

impl Default for Metadata {
    fn default() -> Self {
        UNUSED.clone()
    }
}

impl Head {
    pub fn key() -> Slice {
        Space::Metadata.key(&[0])
    }

    /// Returns the head of a shard whose revisions start at `entry`. The first revision is 1, unless
    /// a lost history or a deleted shard may have given that to other values.
    pub fn first(entry: Apply<'_>, now_ms: u64) -> Self {
        let place = [entry.index.0, entry.term.0, now_ms].map(u64::to_le_bytes);
        let tag = Digest::of(place.as_flattened()).and(entry.payload).into();
        let revision = effects::named_history().0.max(1);
        Self { revision, first_revision: revision, tag, ..UNUSED.head }
    }

    /// Returns false if `key` has no deadline, so that a write need not read its old value.
    pub fn may_expire(&self, key: &[u8]) -> bool {
        let [low, high] = self.expiring;
        self.timer.is_some() && (low..=high).contains(&prefix(key))
    }

    /// Returns true if the value with this stamp is gone, although it is still stored.
    #[inline]
    pub fn hides(&self, stamp: Stamp) -> bool {
        stamp.deadline_ms.is_some_and(|it| it <= self.expired_ms)
    }

    /// Counts a new deadline of `key`. Call it before setting the timer.
    pub fn add_deadline(&mut self, key: &[u8]) {
        let new = prefix(key);
        let [low, high] = if self.timer.is_some() { self.expiring } else { [new; 2] };
        self.expiring = [low.min(new), high.max(new)];
        self.new_deadlines += 1;
    }

    pub fn encode(self) -> Slice {
        let (timer, [low, high]) = (self.timer.map_or(0, |id| id.0), self.expiring);
        let Self { revision, tag, due_ms, expired_ms, first_revision, .. } = self;
        let numbers = [revision, tag, timer, due_ms, low, high, expired_ms, first_revision];
        let count = match (expired_ms, first_revision) {
            (0, 1) => 6,
            (_, 1) => 7,
            _ => 8,
        };
        Slice::new(numbers.map(u64::to_le_bytes)[..count].as_flattened())
    }

    fn decode(mut bytes: &[u8]) -> Result<Self, Refusal> {
        let mut next = || take_number(&mut bytes);
        let (revision, tag, timer, due_ms) = (next()?, next()?, next()?, next()?);
        let timer = (timer > 0).then_some(TimerId(timer));
        let expiring = match bytes {
            [] => ALL_PREFIXES,
            _ => [take_number(&mut bytes)?, take_number(&mut bytes)?],
        };
        let expired_ms = if bytes.is_empty() { 0 } else { take_number(&mut bytes)? };
        let first_revision = if bytes.is_empty() { 1 } else { take_number(&mut bytes)? };
        let new_deadlines = 0;
        let head = Self {
            revision,
            first_revision,
            tag,
            timer,
            due_ms,
            expired_ms,
            expiring,
            new_deadlines,
        };
        if bytes.is_empty() { Ok(head) } else { Err(Refusal::Malformed) }
    }
}

impl Stamp {
    /// Returns the key under which the shard finds `key` at its deadline, if it has one.
    pub fn deadline_key(self, key: &[u8]) -> Option<Slice> {
        Some(join(&Space::Deadlines.key(&self.deadline_ms?.to_be_bytes()), key))
    }
}
