//! [`Change`]: the events that a shard puts in its feed for the keys that are watched.

use bytes::Bytes;
use coracle_shard::feed::KeyFilter;
use coracle_shard::services::effects;

use super::codec::{EXTENDED, take_field, take_number};
use super::error::Refusal;
use super::keys::KeyRange;
use super::limits::WATCHED_RANGES_MAX;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const EXPIRE: u8 = 3;
const START: u8 = 4;
const STOP: u8 = 5;

/// A change of a key, from a [`Watch`](super::Watch).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The new value, or `None` if the key was removed.
    pub value: Option<Bytes>,
    /// The [revision](super::Item::revision) of the write. The changes of a batch share it.
    pub revision: u64,
    /// Whether the key was removed because its time had passed.
    pub is_expired: bool,
}

/// Decodes an event of a store's feed, unless it is not a change.
#[must_use]
pub fn change_of_event(event: &Bytes) -> Option<Change> {
    match Event::decode(event) {
        Ok(Event::Change(change)) => Some(change),
        _ => None,
    }
}

/// The meaning of an event for a watch.
pub(super) enum Event {
    Change(Change),
    /// The shard has stopped recording changes.
    Stop,
    /// The start of a watch, an event of the application's logic, or the end of skipped events.
    Other,
}

impl Event {
    pub fn decode(event: &Bytes) -> Result<Self, Refusal> {
        match event.strip_prefix(EXTENDED).and_then(<[u8]>::split_first) {
            None | Some((&START, _)) => Ok(Self::Other),
            Some((&STOP, _)) => Ok(Self::Stop),
            Some((&tag @ PUT..=EXPIRE, mut rest)) => Ok(Self::Change(Change {
                revision: take_number(&mut rest)?,
                key: event.slice_ref(take_field(&mut rest)?),
                value: (tag == PUT).then(|| event.slice_ref(rest)),
                is_expired: tag == EXPIRE,
            })),
            Some(_) => Err(Refusal::Malformed),
        }
    }
}

/// Returns the encoded filter that selects the changes of `range`, and each start and stop.
pub(super) fn filter(range: &KeyRange) -> Bytes {
    let offset = EXTENDED.len() + size_of_val(&PUT) + size_of::<u64>();
    match *range == KeyRange::all() {
        true => Bytes::new(),
        false => KeyFilter::encode(EXTENDED, offset as u8, &range.start, range.end.as_deref()),
    }
}

pub(super) fn emit_start() -> Result<(), Refusal> {
    effects::emit([EXTENDED, &[START]].concat()).map_err(|_| Refusal::NoFeed)
}

pub(super) fn emit_stop() -> Result<(), Refusal> {
    effects::emit([EXTENDED, &[STOP]].concat()).map_err(|_| Refusal::NoFeed)
}

pub(super) fn emit_put(revision: u64, key: &[u8], value: &[u8]) {
    emit_change(PUT, revision, key, value);
}

pub(super) fn emit_removal(revision: u64, key: &[u8], is_expired: bool) {
    emit_change(if is_expired { EXPIRE } else { DELETE }, revision, key, &[]);
}

fn emit_change(tag: u8, revision: u64, key: &[u8], value: &[u8]) {
    let (revision, length) = (revision.to_le_bytes(), (key.len() as u32).to_le_bytes());
    effects::emit_large([EXTENDED, &[tag], &revision, &length, key, value].concat())
        .expect("a watched shard has emitted its start, and any pair fits an event");
}

/// Returns disjoint and ascending ranges that cover both `watched` and `new`.
pub(super) fn with_range(watched: &[KeyRange], new: KeyRange) -> Vec<KeyRange> {
    let mut ranges = watched.to_vec();
    let at = ranges.partition_point(|range| range.start <= new.start);
    if !new.is_empty() {
        ranges.insert(at, new);
    }
    ranges.dedup_by(|next, previous| {
        let overlaps = previous.contains(&next.start);
        if overlaps {
            previous.end = previous.end.take().zip(next.end.take()).map(|(a, b)| a.max(b));
        }
        overlaps
    });
    if ranges.len() > WATCHED_RANGES_MAX {
        // Neighbours with a long common prefix are likely to have few other keys between them.
        let shared = |at: &usize| {
            ranges[at - 1].start.iter().zip(&ranges[*at].start).take_while(|(a, b)| a == b).count()
        };
        if let Some(at) = (1..ranges.len()).max_by_key(shared) {
            ranges[at - 1].end = ranges.remove(at).end;
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::metadata::Metadata;

    #[test]
    fn watched_ranges_are_limited_and_never_lose_a_key() {
        let (mut random, key) = (fastrand::Rng::with_seed(1), u16::to_be_bytes);
        let (mut metadata, mut wanted) = (Metadata::default(), [false; 1000]);
        for round in 0..300 {
            let start = random.u16(..990);
            let end = start + random.u16(..6);
            wanted[start.into()..end.into()].fill(true);
            let range = KeyRange::all().at_or_after(key(start)).before(key(end));
            metadata.watched = with_range(&metadata.watched, range);
            assert!(metadata.watched.len() <= WATCHED_RANGES_MAX);
            for (number, is_wanted) in (0..).zip(wanted) {
                if is_wanted || round < WATCHED_RANGES_MAX {
                    assert_eq!(metadata.is_watched(&key(number)), is_wanted);
                }
            }
        }
        assert_eq!(with_range(&metadata.watched, KeyRange::all()), [KeyRange::all()]);
    }
}
