//! The encoding of a shard's services, in a durable machine's records and in a snapshot.
//! `docs/snapshot-format.md` specifies it.

use bytes::{Buf, BufMut, Bytes};
use coracle_base::HistoryId;

use super::clock::Clock;
use super::pages::{Key, Pages};
use super::rows::{Row, Rows, Totals, encode_row};
use crate::feed::Lineage;
use crate::limits::{TIMER_PAYLOAD_BYTES_MAX, TIMERS_MAX};
use crate::machine::durable::{MachineError, StateView};
use crate::machine::layers::timers::{Timer, TimerId};
use crate::machine::sink::ChunkSink;
use crate::machine::wire::Wire;

const MAGIC: &[u8] = b"CORACLET";
const VERSION: u8 = 1;
/// The version once the shard has applied `Marker::Name`.
const VERSION_NAMED: u8 = 2;
/// The version once the shard has reserved rows. A flag then says whether it is named.
const VERSION_ROWS: u8 = 3;
const HAS_CLOCK: u8 = 1;
const HAS_EVENTS: u8 = 2;
const HAS_LINEAGE: u8 = 4;
const IS_NAMED: u8 = 8;
const HAS_BASE: u8 = 16;

/// Says which services are in use.
pub(super) struct Head {
    /// The clock, without its timers and rows.
    pub(super) clock: Option<Box<Clock>>,
    pub(super) timers: usize,
    pub(super) rows: u64,
    pub(super) has_events: bool,
    pub(super) lineage: Lineage,
    pub(super) base: HistoryId,
    pub(super) is_named: bool,
}

impl Head {
    /// Returns the numbers of timers and of rows that are stored after the head.
    pub(super) fn counts(clock: &Clock) -> (usize, u64) {
        clock.rows.as_ref().map_or((clock.timers.len(), 0), |rows| (0, rows.own_count()))
    }

    /// Returns the encoding, or `None` if there is nothing to store.
    pub(super) fn encode(
        clock: Option<&Clock>,
        has_events: bool,
        lineage: &Lineage,
        base: HistoryId,
        is_named: bool,
    ) -> Option<Vec<u8>> {
        let rows = clock.and_then(|it| it.rows.as_deref());
        let version = rows.map_or(if is_named { VERSION_NAMED } else { VERSION }, |_| VERSION_ROWS);
        let flags = clock.map_or(0, |_| HAS_CLOCK)
            | if has_events { HAS_EVENTS } else { 0 }
            | if lineage.is_first() { 0 } else { HAS_LINEAGE }
            | if base == HistoryId(0) { 0 } else { HAS_BASE }
            | if is_named && rows.is_some() { IS_NAMED } else { 0 };
        let count = |(timers, rows)| timers as u64 + rows;
        let numbers = clock.map_or([0; 3], |it| [it.now_ms, it.last_id, count(Self::counts(it))]);
        (flags != 0).then(|| {
            let mut out =
                [MAGIC, &[version, flags], numbers.map(u64::to_le_bytes).as_flattened()].concat();
            if flags & HAS_BASE != 0 {
                out.put_u64_le(base.0);
            }
            rows.inspect(|rows| rows.totals.put(&mut out));
            lineage.put(&mut out);
            out
        })
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[version @ VERSION..=VERSION_ROWS, flags], mut rest) =
            bytes.strip_prefix(MAGIC)?.split_first_chunk()?
        else {
            return None;
        };
        let mut number = || rest.try_get_u64_le().ok();
        let (now_ms, last_id, count) = (number()?, number()?, number()?);
        let base = HistoryId(if flags & HAS_BASE == 0 { 0 } else { number()? });
        let totals = if version == VERSION_ROWS { Some(Totals::take(&mut rest)?) } else { None };
        let (timers, rows) = totals.map_or((count, 0), |_| (0, count));
        let is_in_range =
            timers <= TIMERS_MAX && last_id < super::rows::RECORDS_FROM - super::RECORDS_FROM;
        let lineage = Lineage::decode(rest)?;
        let mut clock = Clock::new(now_ms, last_id);
        clock.rows = totals.map(Rows::new);
        (rest.is_empty() == (flags & HAS_LINEAGE == 0) && is_in_range).then(|| Self {
            clock: (flags & HAS_CLOCK != 0).then_some(clock),
            timers: timers as usize,
            rows,
            has_events: flags & HAS_EVENTS != 0,
            lineage,
            base,
            is_named: version == VERSION_NAMED || flags & IS_NAMED != 0,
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

/// The head, the timers and the rows, followed by the rest of a state.
pub(super) struct View {
    pub(super) head: Vec<u8>,
    pub(super) timers: Vec<(TimerId, Timer)>,
    pub(super) rows: Pages<Row>,
    pub(super) rest: Box<dyn StateView>,
}

impl View {
    /// Starts a position that counts timers.
    const IN_TIMERS: u8 = 0;
    /// Starts a position of `rest`.
    const IN_REST: u8 = 1;
    /// Starts a position that is the key of a row.
    const IN_ROWS: u8 = 2;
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
            Some((&Self::IN_ROWS, start)) => {
                for (key, row) in self.rows.from(&start.into()) {
                    let row = encode_row(key, row.value.as_deref().unwrap_or_default());
                    if !chunk.is_empty() && (chunk.is_full() || row.len() > chunk.remaining()) {
                        return Ok(Some([&[Self::IN_ROWS], &key[..]].concat()));
                    }
                    chunk.put(&row).map_err(MachineError::failed)?;
                }
                return Ok(Some(vec![Self::IN_REST]));
            }
            Some((_, from)) => {
                let next = self.rest.read(from, chunk)?;
                return Ok(next.map(|it| [&[Self::IN_REST], &it[..]].concat()));
            }
        }
        Ok(Some(match next < self.timers.len() {
            true => [&[Self::IN_TIMERS], &next.to_le_bytes()[..]].concat(),
            false if self.rows.from(&Key::EMPTY).next().is_some() => vec![Self::IN_ROWS],
            false => vec![Self::IN_REST],
        }))
    }
}
