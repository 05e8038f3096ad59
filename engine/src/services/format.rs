//! The encoding of a shard's services, in a durable machine's records and in a snapshot.
//! `docs/snapshot-format.md` specifies it.

use bytes::{Buf, BufMut, Bytes};

use super::clock::Clock;
use crate::feed::Lineage;
use crate::limits::{TIMER_PAYLOAD_BYTES_MAX, TIMERS_MAX};
use crate::machine::durable::{MachineError, StateView};
use crate::machine::layers::timers::{Timer, TimerId};
use crate::machine::sink::ChunkSink;

const MAGIC: &[u8] = b"CORACLET";
const VERSION: u8 = 1;
/// The version once the shard has applied `Marker::Name`.
const VERSION_NAMED: u8 = 2;
const HAS_CLOCK: u8 = 1;
const HAS_EVENTS: u8 = 2;
const HAS_LINEAGE: u8 = 4;

/// Says which services are in use.
pub(super) struct Head {
    /// The clock, without its timers.
    pub(super) clock: Option<Box<Clock>>,
    pub(super) timers: usize,
    pub(super) has_events: bool,
    pub(super) lineage: Lineage,
    pub(super) is_named: bool,
}

impl Head {
    /// Returns the encoding, or `None` if there is nothing to store.
    pub(super) fn encode(
        clock: Option<&Clock>,
        has_events: bool,
        lineage: &Lineage,
        is_named: bool,
    ) -> Option<Vec<u8>> {
        let version = if is_named { VERSION_NAMED } else { VERSION };
        let flags = clock.map_or(0, |_| HAS_CLOCK)
            | if has_events { HAS_EVENTS } else { 0 }
            | if lineage.is_first() { 0 } else { HAS_LINEAGE };
        let numbers = clock.map_or([0; 3], |it| [it.now_ms, it.last_id, it.timers.len() as u64]);
        (flags != 0).then(|| {
            let mut out =
                [MAGIC, &[version, flags], numbers.map(u64::to_le_bytes).as_flattened()].concat();
            lineage.put(&mut out);
            out
        })
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[version @ (VERSION | VERSION_NAMED), flags], mut rest) =
            bytes.strip_prefix(MAGIC)?.split_first_chunk()?
        else {
            return None;
        };
        let mut number = || rest.try_get_u64_le().ok();
        let (now_ms, last_id, timers) = (number()?, number()?, number()?);
        let is_in_range = timers <= TIMERS_MAX && last_id < super::RECORDS_FROM;
        let lineage = Lineage::decode(rest)?;
        (rest.is_empty() == (flags & HAS_LINEAGE == 0) && is_in_range).then(|| Self {
            clock: (flags & HAS_CLOCK != 0).then(|| Clock::new(now_ms, last_id)),
            timers: timers as usize,
            has_events: flags & HAS_EVENTS != 0,
            lineage,
            is_named: version == VERSION_NAMED,
        })
    }
}

pub(super) fn encode_timer(id: TimerId, Timer { at_ms, payload }: &Timer) -> Vec<u8> {
    let mut out = Vec::with_capacity(20 + payload.len());
    out.put_u64_le(id.0);
    out.put_u64_le(*at_ms);
    out.put_u32_le(payload.len() as u32);
    out.put_slice(payload);
    out
}

/// Adds the timers in `bytes` to `clock`. Returns `None` if they are malformed.
pub(super) fn decode_timers(mut bytes: &[u8], clock: &mut Clock) -> Option<()> {
    while !bytes.is_empty() {
        let (id, at_ms) = (TimerId(bytes.try_get_u64_le().ok()?), bytes.try_get_u64_le().ok()?);
        let length = u64::from(bytes.try_get_u32_le().ok()?);
        let is_new = (1..=clock.last_id).contains(&id.0) && clock.timers.get(id).is_none();
        (is_new && length <= TIMER_PAYLOAD_BYTES_MAX).then_some(())?;
        let payload = Bytes::copy_from_slice(bytes.split_off(..length as usize)?);
        clock.timers.insert(id, Timer { at_ms, payload });
        clock.changed.insert(id);
    }
    Some(())
}

/// The head and the timers, followed by the rest of a state.
pub(super) struct View {
    pub(super) head: Vec<u8>,
    pub(super) timers: Vec<(TimerId, Timer)>,
    pub(super) rest: Box<dyn StateView>,
}

impl View {
    /// Starts a position that counts timers.
    const IN_TIMERS: u8 = 0;
    /// Starts a position of `rest`.
    const IN_REST: u8 = 1;
}

impl StateView for View {
    fn read(
        &self,
        from: &[u8],
        chunk: &mut ChunkSink<'_>,
    ) -> Result<Option<Vec<u8>>, MachineError> {
        let mut next = 0;
        match from.split_first() {
            None => chunk.put(&self.head).map_err(MachineError::failed)?,
            Some((&Self::IN_TIMERS, count)) => {
                next = count.try_into().map_or(0, usize::from_le_bytes);
                while let Some((id, timer)) = self.timers.get(next).filter(|_| !chunk.is_full()) {
                    chunk.put(&encode_timer(*id, timer)).map_err(MachineError::failed)?;
                    next += 1;
                }
            }
            Some((_, from)) => {
                let next = self.rest.read(from, chunk)?;
                return Ok(next.map(|it| [&[Self::IN_REST], &it[..]].concat()));
            }
        }
        Ok(Some(match next < self.timers.len() {
            true => [&[Self::IN_TIMERS], &next.to_le_bytes()[..]].concat(),
            false => vec![Self::IN_REST],
        }))
    }
}
