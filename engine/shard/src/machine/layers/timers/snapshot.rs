//! The timers [`Section`] of a snapshot.
//!
//! ```text
//! section = "CTI1" | three limits | timers | timer ... | crc
//! timer   = id - previous id (0 for the first) | deadline, ms since 1970 | length | payload
//! ```
//!
//! Timers are ordered by id, so equal tables have equal encodings.

use bytes::BufMut;

use crate::limits::{TIMER_PAYLOAD_BYTES_MAX, TIMERS_MAX};
use crate::machine::layers::section::{
    DecodeError, Records, Section, check_limits, take_bytes, take_numbers,
};
use crate::machine::layers::timers::table::{Timer, TimerTable};
use crate::machine::layers::timers::{TimerId, TimerLimits};
use crate::machine::layers::varint;

impl Section for TimerTable {
    const MAGIC: &'static [u8; 4] = b"CTI1";
    const NAME: &'static str = "timers section";
    /// The id of the previous timer.
    type Cursor = u64;

    /// Captures the current timers by cloning one pointer per timer.
    fn encode(&self, header: &mut Vec<u8>) -> Records {
        let timers = self.share();
        self.limits().encode(header);
        varint::put(header, timers.len() as u64);
        let (mut timers, mut previous) = (timers.into_iter(), 0);
        Box::new(move |out| {
            let Some((id, timer)) = timers.next() else { return false };
            varint::put_all(out, [id.0 - previous, timer.at_ms, timer.payload.len() as u64]);
            out.put_slice(&timer.payload);
            previous = id.0;
            true
        })
    }

    fn decode_header(rest: &mut &[u8]) -> Result<(Self, u64), DecodeError> {
        let limits = check_limits(TimerLimits::take(rest), TimerLimits::flaw)?;
        let [timers] = take_numbers(rest)?;
        // Check only the hard maximum, because the configured limit may have been lowered after the
        // timers were set.
        if timers > TIMERS_MAX {
            return Err("too many timers".into());
        }
        Ok((Self::restored(limits), timers))
    }

    fn decode_record(&mut self, previous: &mut u64, rest: &mut &[u8]) -> Result<u64, DecodeError> {
        let [offset, at_ms, length] = take_numbers(rest)?;
        let id = previous.checked_add(offset).filter(|_| offset > 0);
        let id = id.ok_or("a timer id is out of order")?;
        if length > TIMER_PAYLOAD_BYTES_MAX {
            return Err("a payload is too large".into());
        }
        self.insert(TimerId(id), Timer { at_ms, payload: take_bytes(rest, length)? });
        *previous = id;
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use bytes::Bytes;

    use super::*;
    use crate::machine::layers::testing::{assert_damage_is_detected, encode, round_trip};

    fn table() -> TimerTable {
        let mut table = TimerTable::default();
        for (id, at_ms) in [(3, 5), (4, u64::MAX), (900, 0)] {
            table.set(TimerId(id), at_ms, &vec![7; id as usize]).unwrap();
        }
        table.assert_whole();
        table
    }

    #[test]
    fn the_encoding_is_stable() {
        let mut table =
            TimerTable::restored(TimerLimits { timers: 5, payload_bytes: 6, bytes: 777 });
        assert_eq!(table.set(TimerId(300), 129, b"ab"), Ok(()));
        table.configure(TimerLimits { timers: 1, payload_bytes: 2, bytes: 3 });
        table.insert(TimerId(301), Timer { at_ms: 0, payload: Bytes::new() });
        let section = encode(&table);
        let (records, crc) = section.split_last_chunk::<4>().unwrap();
        assert_eq!(records, b"CTI1\x01\x02\x03\x02\xac\x02\x81\x01\x02ab\x01\x00\x00");
        assert_eq!(*crc, crc32fast::hash(records).to_le_bytes());
    }

    #[test]
    fn tables_round_trip_in_chunks_of_any_size() {
        for table in [table(), TimerTable::default()] {
            round_trip(&table).iter().for_each(TimerTable::assert_whole);
        }
    }

    #[test]
    fn damage_is_detected() {
        assert_damage_is_detected(&table());
    }
}
