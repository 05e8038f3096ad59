//! [`KnownIndexes`]: the log indexes of a session's latest commands or calls.
//!
//! ```text
//! request = 0xEF | 0 | session
//! indexes = count | (sequence | index) ...      the reply, and a part of the snapshot
//! ```
//!
//! A client cannot tell which attempt applied a batch that it sent more than once, so it asks its
//! session. A session records indexes only after the first request, because older releases cannot
//! read them in a snapshot.

use bytes::Bytes;
use coracle_base::LogIndex;

use super::SessionId;
use super::codec::CANCEL_BYTE;
use crate::limits::SESSION_INDEXES_MAX;
use crate::machine::layers::fields::positive;
use crate::machine::layers::section::{DecodeError, take_numbers};
use crate::machine::layers::varint;

/// Neither a cancellation nor any UTF-8 text starts with these bytes.
const PREFIX: [u8; 2] = [CANCEL_BYTE, 0];

/// The sequence number and index at which each run of consecutive entries starts, from the oldest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KnownIndexes(Vec<[u64; 2]>);

impl KnownIndexes {
    /// Returns the entry that asks for the indexes.
    #[must_use]
    pub fn request(session: SessionId) -> Bytes {
        let mut out = PREFIX.to_vec();
        varint::put(&mut out, session.0);
        out.into()
    }

    /// Returns the session of a request, or `None` for any other entry.
    #[must_use]
    pub fn decode_request(entry: &[u8]) -> Option<SessionId> {
        let mut rest = entry.strip_prefix(&PREFIX)?;
        positive(&mut rest).ok().filter(|_| rest.is_empty()).map(SessionId)
    }

    /// Decodes the reply to a request.
    #[must_use]
    pub fn decode(mut reply: &[u8]) -> Option<Self> {
        Self::take(&mut reply).ok()
    }

    /// Returns the index of an applied command if it is known, and the number of commands from that
    /// one up to the next run.
    #[must_use]
    pub fn locate(&self, sequence: u64) -> (Option<LogIndex>, usize) {
        let (earlier, later) = self.0.split_at(self.0.partition_point(|[it, _]| *it <= sequence));
        let index = earlier.last().and_then(|[first, index]| index.checked_add(sequence - first));
        let count = later.first().map_or(usize::MAX, |[next, _]| (next - sequence) as usize);
        (index.map(LogIndex), count)
    }

    /// Records that the newest command was applied at `index`. Those before `needed` may be forgotten.
    #[inline(never)]
    pub(super) fn note(&mut self, sequence: u64, index: LogIndex, needed: u64) {
        let predict = |[first, at]: &[u64; 2]| sequence.checked_sub(*first)?.checked_add(*at);
        if self.0.last().and_then(predict) == Some(index.0) {
            return;
        }
        // The numbers go back only if a client mixes commands and calls.
        self.0.truncate(self.0.partition_point(|[first, _]| *first < sequence));
        if self.0.len() == SESSION_INDEXES_MAX {
            self.0.remove(0);
        }
        self.0.push([sequence, index.0]);
        self.0.drain(..self.0[1..].partition_point(|[first, _]| *first <= needed));
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        varint::put(out, self.0.len() as u64);
        self.0.iter().for_each(|run| varint::put_all(out, *run));
    }

    pub(super) fn take(rest: &mut &[u8]) -> Result<Self, DecodeError> {
        let [count] = take_numbers(rest)?;
        if count > SESSION_INDEXES_MAX as u64 {
            return Err("a session has too many indexes".into());
        }
        let runs: Vec<_> = (0..count).map(|_| take_numbers(rest)).collect::<Result<_, _>>()?;
        if !runs.is_sorted_by(|[one, _], [next, _]| one < next) {
            return Err("indexes are out of order".into());
        }
        Ok(Self(runs))
    }
}
