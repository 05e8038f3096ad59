//! [`KeyFilter`]: lets a node send a reader only the events about a range of keys.

use bytes::{Buf, BufMut, Bytes};
use coracle_base::LogIndex;

use super::format::Record;
use super::limits::FILTER_BYTES_MAX;

/// Selects the events that start with a prefix, and whose key is in a range or absent.
///
/// A key follows its length of four bytes, which is at a fixed offset in the event.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyFilter {
    offset: u8,
    prefix: Bytes,
    start: Bytes,
    /// Is excluded from the range.
    end: Option<Bytes>,
}

impl KeyFilter {
    /// Returns the bytes to append to a read. They are empty if the keys are too long for a filter.
    #[must_use]
    pub fn encode(prefix: &[u8], offset: u8, start: &[u8], end: Option<&[u8]>) -> Bytes {
        let mut out = vec![offset];
        for part in [prefix, start].into_iter().chain(end) {
            out.put_u32_le(part.len() as u32);
            out.put_slice(part);
        }
        if out.len() <= FILTER_BYTES_MAX { out.into() } else { Bytes::new() }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        // A slice of the request would keep the connection's whole buffer for as long as the read waits.
        let mut rest = (bytes.len() <= FILTER_BYTES_MAX).then(|| Bytes::copy_from_slice(bytes))?;
        let take = |rest: &mut Bytes| {
            let length = rest.try_get_u32_le().ok()? as usize;
            (length <= rest.len()).then(|| rest.split_to(length))
        };
        let (offset, prefix, start) = (rest.try_get_u8().ok()?, take(&mut rest)?, take(&mut rest)?);
        let end = if rest.is_empty() { None } else { Some(take(&mut rest)?) };
        rest.is_empty().then_some(Self { offset, prefix, start, end })
    }

    fn selects(&self, event: &[u8]) -> bool {
        let key = || {
            let (length, rest) = event.get(self.offset.into()..)?.split_first_chunk()?;
            rest.get(..u32::from_le_bytes(*length) as usize)
        };
        let is_in_range =
            |key: &[u8]| *key >= *self.start && self.end.as_ref().is_none_or(|end| *key < **end);
        event.starts_with(&self.prefix) && key().is_none_or(is_in_range)
    }

    /// Returns the selected ones among whole `records`, and the index of the last event of all.
    pub fn apply(&self, mut records: &[u8]) -> (Vec<u8>, Option<LogIndex>) {
        let (mut selected, mut last) = (Vec::new(), None);
        while let Some(record) = Record::unverified(records) {
            let (bytes, rest) = records.split_at(record.len());
            if let Record::Command(index, event) = record {
                last = Some(index);
                if self.selects(event) {
                    selected.extend_from_slice(bytes);
                }
            }
            records = rest;
        }
        (selected, last)
    }

    /// Returns the record of an empty event, which tells a reader that the node has skipped up to `last`.
    pub fn skipped(last: LogIndex) -> Bytes {
        let mut record = Vec::new();
        Record::Command(last, &[]).put(&mut record);
        Record::sum_all(&mut record);
        record.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_keeps_its_range_and_the_events_without_a_key() {
        let events: [&[u8]; 6] =
            [b"K\x01\0\0\0a!", b"K\x01\0\0\0b!", b"K", b"K\x02\0\0\0bz", b"K\x01\0\0\0c", b"other"];
        let records = |indexes: &[usize]| {
            let mut out = Vec::new();
            indexes
                .iter()
                .for_each(|at| Record::Command(LogIndex(*at as u64), events[*at]).put(&mut out));
            out
        };
        for (end, expected) in [(Some(&b"c"[..]), &[1, 2, 3][..]), (None, &[1, 2, 3, 4])] {
            let encoded = KeyFilter::encode(b"K", 1, b"b", end);
            let found =
                KeyFilter::decode(&encoded).map(|it| it.apply(&records(&[0, 1, 2, 3, 4, 5])));
            assert_eq!(found, Some((records(expected), Some(LogIndex(5)))));
            assert_eq!(KeyFilter::decode(&encoded[..encoded.len() - 1]), None);
        }
    }
}
