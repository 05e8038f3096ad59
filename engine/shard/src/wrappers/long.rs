//! Long entries: payloads that exceed the entry size limit and are split into several entries.
//!
//! Entries, log groups and network frames are bounded in size so that none of them delays other
//! work for long. [`LongEntries`] wraps a state machine and delivers payloads of up to
//! [`LONG_ENTRY_BYTES_MAX`] to it. The proposer splits a payload with [`parts`] and proposes the
//! parts in order to the same leader. The state machine applies the whole payload with the last
//! part.
//!
//! ```text
//! part = 0xC0 | id u64 LE | length of the whole u32 LE | position of this part u32 LE | bytes, at least one
//! ```
//!
//! # Reassembly
//!
//! One payload is reassembled at a time: the first part of another payload replaces it. All parts
//! must have the same term, because a new leader does not finish a payload that its predecessor
//! started. The parts of an abandoned payload stay in memory until the next long entry or the first
//! entry of a later term. Snapshots include them.
//!
//! # Replies
//!
//! The last part carries the state machine's reply. The other parts have empty replies. If a part
//! is missing because the log rejected it, nothing is applied and the reply to the last part is
//! [`INCOMPLETE`]. The payload can then be proposed again.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_base::{Term, delegate};

use super::forward::forward_run;
use super::observe::Observed;
use crate::limits::{LONG_ENTRY_BYTES_MAX, LONG_PART_BYTES_MAX};
use crate::machine::contract::{Apply, Restore, SnapshotError, SnapshotStream, StateMachine};
use crate::machine::digests::Digest;
use crate::machine::gauges::Gauges;
use crate::machine::hook::LeaderHook;
use crate::machine::layers::section::{DecodeError, Records, Section, take_bytes, take_numbers};
use crate::machine::layers::snapshots::Snapshots;
use crate::machine::layers::{Layer, varint};
use crate::machine::run::ApplyRun;
use crate::machine::versions::{Schema, upgrade};

/// The first byte of every part.
const MARK: u8 = 0xc0;

/// The reply to the last part of a payload with missing parts. The inner state machine must never
/// produce this reply.
pub const INCOMPLETE: &[u8] = &[MARK];

/// Splits a payload into entries. `id` must be unique among the payloads that a leader proposes in
/// one term.
///
/// # Panics
///
/// Panics if the payload is empty or longer than [`LONG_ENTRY_BYTES_MAX`].
pub fn parts(payload: &Bytes, id: u64) -> impl Iterator<Item = Bytes> {
    let length = payload.len();
    assert!(
        (1..=LONG_ENTRY_BYTES_MAX).contains(&length),
        "invalid length for a long entry: {length} bytes"
    );
    payload.chunks(LONG_PART_BYTES_MAX).enumerate().map(move |(number, bytes)| {
        let mut part = BytesMut::with_capacity(1 + 8 + 4 + 4 + bytes.len());
        part.put_u8(MARK);
        part.put_u64_le(id);
        // Both casts are lossless: the maximum payload is far below 4 GiB.
        part.put_u32_le(length as u32);
        part.put_u32_le((number * LONG_PART_BYTES_MAX) as u32);
        part.put_slice(bytes);
        part.freeze()
    })
}

/// Returns the payload id, the part's offset in the payload and the payload length, or `None` if
/// `entry` is not a part.
#[must_use]
pub fn place_of(entry: &[u8]) -> Option<(u64, usize, usize)> {
    if !Part::has_prefix(entry) {
        return None;
    }
    let part = Part::decode(&Bytes::copy_from_slice(entry))?;
    Some((part.id, part.position, part.length))
}

/// Returns the id of the payload that `entry` is a part of, without reading the rest. `None` for
/// other entries.
#[must_use]
pub fn id_of(entry: &[u8]) -> Option<u64> {
    entry.strip_prefix(&[MARK])?.first_chunk().copied().map(u64::from_le_bytes)
}

/// A decoded entry that carries one part of a long payload.
#[derive(Debug)]
struct Part {
    id: u64,
    length: usize,
    position: usize,
    bytes: Bytes,
}

impl Part {
    fn has_prefix(payload: &[u8]) -> bool {
        payload.first() == Some(&MARK)
    }

    /// Returns `None` if the part is malformed.
    fn decode(payload: &Bytes) -> Option<Self> {
        let mut rest = payload.clone();
        rest.try_get_u8().ok()?;
        let id = rest.try_get_u64_le().ok()?;
        let length = usize::try_from(rest.try_get_u32_le().ok()?).ok()?;
        let position = usize::try_from(rest.try_get_u32_le().ok()?).ok()?;
        let part = Self { id, length, position, bytes: rest };
        (!part.bytes.is_empty() && part.end() <= length && length <= LONG_ENTRY_BYTES_MAX)
            .then_some(part)
    }

    fn end(&self) -> usize {
        self.position + self.bytes.len()
    }
}

/// The parts of the payload being reassembled. Empty by default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Gathered {
    term: Term,
    id: u64,
    length: usize,
    parts: Vec<Bytes>,
}

impl Gathered {
    fn bytes(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    /// Adds a part if it is the next one expected. Returns the whole payload after the last part.
    fn add(&mut self, term: Term, part: Part) -> Result<Option<Bytes>, Missing> {
        let Part { id, length, position, .. } = part;
        if position == 0 {
            *self = Self { term, id, length, parts: Vec::new() };
        }
        let is_next =
            (self.term, self.id, self.length, self.bytes()) == (term, id, length, position);
        if !is_next {
            return Err(Missing);
        }
        let is_last = part.end() == length;
        self.parts.push(part.bytes);
        if !is_last {
            return Ok(None);
        }
        let mut whole = BytesMut::with_capacity(length);
        std::mem::take(self).parts.iter().for_each(|part| whole.put_slice(part));
        Ok(Some(whole.freeze()))
    }
}

/// Error for a missing earlier part.
#[derive(Debug, PartialEq, Eq)]
struct Missing;

/// Adds long entries to a state machine. See the [module](self) documentation.
///
/// The inner machine's payloads must not begin with `0xC0`, and its snapshots must not begin with
/// `CLE1`. All nodes must have this layer before the first part is proposed.
#[derive(Debug)]
pub struct LongEntries<M> {
    machine: M,
    gathered: Gathered,
    snapshots: Snapshots<Gathered>,
    _observed: Observed,
}

impl<M: StateMachine> LongEntries<M> {
    /// Wraps `machine` with support for long entries.
    pub fn new(machine: M) -> Self {
        let _observed = Observed::new(Layer::LongEntries);
        Self { machine, gathered: Gathered::default(), snapshots: Snapshots::new(true), _observed }
    }

    /// Returns the inner state machine.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// Drops the parts of a payload that was begun before `term`, and so can never be completed.
    fn drop_parts_before(&mut self, term: Term) {
        if !self.gathered.parts.is_empty() && self.gathered.term < term {
            self.gathered = Gathered::default();
        }
    }
}

impl<M: StateMachine> StateMachine for LongEntries<M> {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.drop_parts_before(entry.term);
        if !Part::has_prefix(entry.payload) {
            return self.machine.apply(entry, reply);
        }
        let Some(part) = Part::decode(entry.payload) else { return reply.put_slice(INCOMPLETE) };
        let is_last = part.end() == part.length;
        match self.gathered.add(entry.term, part) {
            Ok(Some(payload)) => {
                self.machine.apply(Apply { payload: &payload, ..entry }, reply);
            }
            Err(Missing) if is_last => reply.put_slice(INCOMPLETE),
            Ok(None) | Err(Missing) => {}
        }
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
        let first = run.next_index();
        let header_bytes = |entry: &[u8]| (!Part::has_prefix(entry)).then_some(0);
        forward_run(self, |this| &mut this.machine, header_bytes, run, scratch);
        if run.next_index() > first {
            self.drop_parts_before(run.term());
        }
    }

    fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>) {
        self.machine.prefetch(&mut payloads.filter(|payload| !Part::has_prefix(payload)));
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        !Part::has_prefix(payload) && self.machine.frees_space(payload)
    }

    /// Reports the length of the whole payload for each of its parts, so that the memory limit
    /// admits or refuses all parts alike.
    fn memory_growth(&self, payload: &Bytes) -> u64 {
        if !Part::has_prefix(payload) {
            return self.machine.memory_growth(payload);
        }
        Part::decode(payload).map_or(0, |part| part.length as u64)
    }

    /// A leader sees a long payload only in parts, and cannot check it.
    fn schema(&self) -> Schema {
        let inner = self.machine.schema().without_recheck();
        inner.inside(|entry| Ok((!Part::has_prefix(entry)).then(|| entry.clone())))
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        Ok(self.snapshots.snapshot(&self.gathered, self.machine.snapshot()?))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.snapshots.restore(part, &mut self.gathered, |it| self.machine.restore(it))
    }

    delegate! {
        to self.machine;
        fn migrate(&mut self, version: u32);
        fn serve_upgrade(&mut self, request: upgrade::Request<'_>) -> upgrade::Answer;
        fn digest(&self) -> Option<Digest>;
        fn gauges(&self, gauges: &mut Gauges);
        fn is_self_contained(&self) -> bool;
        fn query(&self, request: &Bytes, reply: &mut BytesMut);
        fn read(&self, payload: &Bytes, reply: &mut BytesMut);
        fn memory_bytes(&self) -> u64;
        fn hook(&self) -> Option<&dyn LeaderHook>;
    }
}

/// ```text
/// section = "CLE1" | term | id | length of the whole | parts | part ... | crc
/// part    = length | bytes
/// ```
impl Section for Gathered {
    const MAGIC: &'static [u8; 4] = b"CLE1";
    const NAME: &'static str = "long entry section";
    type Cursor = ();

    fn encode(&self, header: &mut Vec<u8>) -> Records {
        let Self { term, id, length, parts } = self.clone();
        varint::put_all(header, [term.0, id, length as u64, parts.len() as u64]);
        let mut parts = parts.into_iter();
        Box::new(move |out| {
            let Some(part) = parts.next() else { return false };
            varint::put(out, part.len() as u64);
            out.put_slice(&part);
            true
        })
    }

    fn decode_header(rest: &mut &[u8]) -> Result<(Self, u64), DecodeError> {
        let [term, id, length, parts] = take_numbers(rest)?;
        if length > LONG_ENTRY_BYTES_MAX as u64 || parts > length {
            return Err("it is too long".into());
        }
        Ok((Self { term: Term(term), id, length: length as usize, parts: Vec::new() }, parts))
    }

    fn decode_record(&mut self, (): &mut (), rest: &mut &[u8]) -> Result<u64, DecodeError> {
        let [length] = take_numbers(rest)?;
        if length == 0 || length >= (self.length - self.bytes()) as u64 {
            return Err("a part has an invalid length".into());
        }
        self.parts.push(take_bytes(rest, length)?);
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle_base::{LogIndex, ShardId};

    use super::*;
    use crate::machine::buffered::{
        BufferedSnapshot, SnapshotBuffer, restore_chunks, snapshot_chunks,
    };
    use crate::machine::layers::testing::{assert_damage_is_detected, round_trip};

    /// Stores the last payload and a payload count, and replies with the count.
    #[derive(Debug, Default)]
    struct Last {
        count: u8,
        payload: Bytes,
        buffer: SnapshotBuffer,
    }

    impl StateMachine for Last {
        fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
            self.count += 1;
            self.payload = entry.payload.clone();
            reply.put_u8(self.count);
        }

        fn query(&self, _: &Bytes, _: &mut BytesMut) {}

        fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
            let state = [&[self.count], &self.payload[..]].concat();
            Ok(Box::new(BufferedSnapshot::new(state)))
        }

        fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
            if let Some(state) = self.buffer.take(part)? {
                (self.count, self.payload) = (state[0], state[1..].to_vec().into());
            }
            Ok(())
        }
    }

    fn apply(machine: &mut LongEntries<Last>, term: u64, payload: &Bytes) -> Bytes {
        let mut reply = BytesMut::new();
        let entry = Apply { shard: ShardId(0), index: LogIndex(1), term: Term(term), payload };
        machine.apply(entry, &mut reply);
        reply.freeze()
    }

    fn payload(bytes: usize) -> Bytes {
        (0..bytes).map(|at| (at / 1000) as u8).collect()
    }

    fn parts_of(bytes: usize, id: u64) -> Vec<Bytes> {
        parts(&payload(bytes), id).collect()
    }

    #[test]
    fn the_machine_gets_the_whole_with_the_last_part() {
        let mut machine = LongEntries::new(Last::default());
        assert_eq!(apply(&mut machine, 1, &payload(100)), [1][..], "short ones go as they are");
        let part = LONG_PART_BYTES_MAX;
        for (bytes, count) in [(1, 1), (part, 1), (part + 1, 2), (3 * part + 5, 4)] {
            let before = machine.machine.count;
            let mut parts = parts_of(bytes, 7);
            assert_eq!(parts.len(), count);
            let last = parts.pop().unwrap();
            for part in parts {
                assert_eq!(apply(&mut machine, 1, &part), [][..]);
                assert_eq!(machine.machine.count, before);
            }
            assert_eq!(apply(&mut machine, 1, &last), [before + 1][..]);
            assert_eq!(machine.machine.payload, payload(bytes));
            assert_eq!(machine.gathered, Gathered::default());
        }
    }

    #[test]
    fn nothing_is_done_unless_all_parts_are_there_in_one_term() {
        let parts = parts_of(3 * LONG_PART_BYTES_MAX, 7);
        let others = parts_of(3 * LONG_PART_BYTES_MAX, 8);
        let (first, second, third) = (&parts[0], &parts[1], &parts[2]);
        let cases = [
            vec![(1, third)],
            vec![(1, first), (1, third)],
            vec![(1, second), (1, third)],
            vec![(1, first), (1, second), (2, third)],
            vec![(1, first), (2, second), (2, third)],
            vec![(1, first), (1, second), (1, &others[2])],
            vec![(1, first), (1, &others[0]), (1, second), (1, third)],
        ];
        for case in cases {
            let mut machine = LongEntries::new(Last::default());
            let replies: Vec<_> =
                case.iter().map(|(term, part)| apply(&mut machine, *term, part)).collect();
            let (last, before) = replies.split_last().unwrap();
            assert!(before.iter().all(Bytes::is_empty), "{case:?}");
            assert_eq!(last, INCOMPLETE, "{case:?}");
            assert_eq!(machine.machine.count, 0);
            for part in &parts {
                apply(&mut machine, 3, part);
            }
            assert_eq!(machine.machine.count, 1, "it may be proposed again");
        }
    }

    #[test]
    fn entries_of_others_may_come_between() {
        let mut machine = LongEntries::new(Last::default());
        let parts = parts_of(2 * LONG_PART_BYTES_MAX, 7);
        apply(&mut machine, 1, &parts[0]);
        apply(&mut machine, 1, &payload(5));
        assert_eq!(apply(&mut machine, 1, &parts[1]), [2][..]);
        apply(&mut machine, 1, &parts[0]);
        apply(&mut machine, 2, &payload(5));
        assert_eq!(machine.gathered, Gathered::default(), "the next term frees what was given up");
    }

    #[test]
    fn malformed_parts_do_nothing() {
        let mut machine = LongEntries::new(Last::default());
        let whole = &parts_of(50, 7)[0];
        for length in 1..17 {
            assert_eq!(apply(&mut machine, 1, &whole.slice(..length)), INCOMPLETE);
        }
        for at in [9, 12, 13, 16] {
            let mut wrong = whole.to_vec();
            wrong[at] = 0xff;
            apply(&mut machine, 1, &wrong.into());
        }
        assert_eq!(machine.machine.count, 0);
    }

    #[test]
    fn snapshots_include_the_parts_received_so_far() {
        let parts = parts_of(3 * LONG_PART_BYTES_MAX, 7);
        for taken in 0..=3 {
            let mut machine = LongEntries::new(Last::default());
            apply(&mut machine, 1, &payload(5));
            parts[..taken].iter().for_each(|part| drop(apply(&mut machine, 1, part)));
            let chunks = snapshot_chunks(machine.snapshot().unwrap()).unwrap();
            let is_bare = !chunks[0].starts_with(Gathered::MAGIC);
            assert_eq!(is_bare, taken % 3 == 0, "others can read it if nothing is gathered");
            let mut other = LongEntries::new(Last::default());
            apply(&mut other, 1, &parts_of(2 * LONG_PART_BYTES_MAX, 9)[0]);
            restore_chunks(&mut other, chunks).unwrap();
            assert_eq!(other.gathered, machine.gathered);
            parts[taken..].iter().for_each(|part| drop(apply(&mut other, 1, part)));
            assert_eq!(
                (other.machine.count, &other.machine.payload),
                (2, &payload(3 * LONG_PART_BYTES_MAX))
            );
        }
    }

    #[test]
    fn the_section_round_trips_and_damage_is_detected() {
        let parts = vec![payload(3), payload(200)];
        let gathered = Gathered { term: Term(3), id: 1 << 40, length: 204, parts };
        round_trip(&gathered);
        assert_damage_is_detected(&gathered);
    }
}
