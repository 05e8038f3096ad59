//! The binary encoding of messages and log records. A command takes 4 bytes besides its payload, as
//! in Coracle.
//!
//! Decoding panics on malformed input, because all input was encoded by this process.

use bytes::{Buf, BufMut, Bytes};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, SnapshotMeta, StoredMembership};

use crate::machine::{Snapshot, Tally};
use crate::types::{Command, Entry, LogId, Types, Vote, membership};

// Markers that appear in place of a command's length.
const END: u32 = u32::MAX;
const BLANK: u32 = END - 1;
const MEMBERSHIP: u32 = END - 2;
/// Marks that an explicit log id follows. Without this marker, an entry's log id is the successor
/// of the previous entry's.
const LOG_ID: u32 = END - 3;

/// A value that can be sent or stored.
pub trait Wire {
    fn put(&self, out: &mut impl BufMut);
    fn get(input: &mut Bytes) -> Self;
}

/// Returns an upper bound on the encoded size of `entries`.
pub fn entries_bytes_max(entries: &[Entry]) -> usize {
    let payload = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(command) => command.0.len(),
        _ => 0,
    };
    4 + entries.iter().map(|entry| 24 + payload(entry)).sum::<usize>()
}

impl Wire for Vec<Entry> {
    fn put(&self, out: &mut impl BufMut) {
        let mut expected = None;
        for Entry { log_id, payload } in self {
            if expected != Some(*log_id) {
                out.put_u32_le(LOG_ID);
                log_id.put(out);
            }
            expected = Some(LogId::new(log_id.leader_id, log_id.index + 1));
            match payload {
                EntryPayload::Blank => out.put_u32_le(BLANK),
                EntryPayload::Membership(_) => out.put_u32_le(MEMBERSHIP),
                EntryPayload::Normal(Command(bytes)) => {
                    out.put_u32_le(bytes.len() as u32);
                    out.put_slice(bytes);
                }
            }
        }
        out.put_u32_le(END);
    }

    fn get(input: &mut Bytes) -> Self {
        let (mut entries, mut log_id) = (Vec::new(), LogId::new_term_index(0, 0));
        loop {
            let payload = match input.get_u32_le() {
                END => return entries,
                LOG_ID => {
                    log_id = LogId::get(input);
                    continue;
                }
                BLANK => EntryPayload::Blank,
                MEMBERSHIP => EntryPayload::Membership(membership()),
                length => {
                    if entries.is_empty() {
                        entries.reserve(input.len() / (4 + length as usize) + 1);
                    }
                    EntryPayload::Normal(Command(input.split_to(length as usize)))
                }
            };
            entries.push(Entry { log_id, payload });
            log_id.index += 1;
        }
    }
}

impl Wire for () {
    fn put(&self, _: &mut impl BufMut) {}

    fn get(_: &mut Bytes) {}
}

impl Wire for bool {
    fn put(&self, out: &mut impl BufMut) {
        out.put_u8((*self).into());
    }

    fn get(input: &mut Bytes) -> Self {
        input.get_u8() != 0
    }
}

impl Wire for u64 {
    fn put(&self, out: &mut impl BufMut) {
        out.put_u64_le(*self);
    }

    fn get(input: &mut Bytes) -> Self {
        input.get_u64_le()
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut impl BufMut) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn get(input: &mut Bytes) -> Self {
        bool::get(input).then(|| T::get(input))
    }
}

impl Wire for LogId {
    fn put(&self, out: &mut impl BufMut) {
        self.leader_id.term.put(out);
        self.index.put(out);
    }

    fn get(input: &mut Bytes) -> Self {
        Self::new_term_index(u64::get(input), u64::get(input))
    }
}

impl Wire for Vote {
    fn put(&self, out: &mut impl BufMut) {
        self.leader_id.term.put(out);
        out.put_u8(self.leader_id.voted_for as u8);
        self.committed.put(out);
    }

    fn get(input: &mut Bytes) -> Self {
        let vote = Self::new(u64::get(input), input.get_u8().into());
        Self { committed: bool::get(input), ..vote }
    }
}

impl Wire for AppendResult<Types> {
    fn put(&self, out: &mut impl BufMut) {
        match self {
            Ok(matching) => {
                out.put_u8(0);
                matching.put(out);
            }
            // Hints only shorten the search after a change of leader, which this load does not have.
            Err(AppendError::Conflict { log_id, hint: _ }) => {
                out.put_u8(1);
                log_id.put(out);
            }
            Err(AppendError::HigherVote(vote)) => {
                out.put_u8(2);
                vote.put(out);
            }
        }
    }

    fn get(input: &mut Bytes) -> Self {
        match input.get_u8() {
            0 => Ok(Wire::get(input)),
            1 => Err(AppendError::Conflict { log_id: Wire::get(input), hint: None }),
            _ => Err(AppendError::HigherVote(Wire::get(input))),
        }
    }
}

impl Wire for (Vote, Snapshot) {
    fn put(&self, out: &mut impl BufMut) {
        let (vote, Snapshot { meta, snapshot }) = self;
        vote.put(out);
        meta.last_log_id.put(out);
        meta.last_membership.log_id().put(out);
        snapshot.put(out);
    }

    fn get(input: &mut Bytes) -> Self {
        let (vote, last_log_id) = (Wire::get(input), Wire::get(input));
        let last_membership = StoredMembership::new(Wire::get(input), membership());
        let meta = SnapshotMeta { last_log_id, last_membership };
        (vote, Snapshot { meta, snapshot: Wire::get(input) })
    }
}

/// Encodes a struct as its fields in the given order.
macro_rules! wire_struct {
    ($type:ty: $($field:ident),+) => {
        impl Wire for $type {
            fn put(&self, out: &mut impl BufMut) {
                $(self.$field.put(out);)+
            }

            fn get(input: &mut Bytes) -> Self {
                Self { $($field: Wire::get(input)),+ }
            }
        }
    };
}

wire_struct!(AppendEntriesRequest<Types>: vote, prev_log_id, leader_commit, entries);
wire_struct!(VoteRequest<Types>: vote, last_log_id, leadership_transfer_from);
wire_struct!(VoteResponse<Types>: vote, vote_granted, last_log_id);
wire_struct!(SnapshotResponse<Types>: vote);
wire_struct!(Tally: applied, sum);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_several_terms_survive_encoding() {
        let command = |bytes| EntryPayload::Normal(Command(Bytes::from_static(bytes)));
        let payloads = [
            (0, EntryPayload::Membership(membership())),
            (1, EntryPayload::Blank),
            (1, command(b"abc")),
            (3, command(b"")),
        ];
        let entry = |(index, (term, payload))| Entry {
            log_id: LogId::new_term_index(term, index),
            payload,
        };
        let entries: Vec<Entry> = (7..).zip(payloads).map(entry).collect();
        let mut encoded = Vec::new();
        entries.put(&mut encoded);
        assert!(encoded.len() <= entries_bytes_max(&entries));
        let decoded = Vec::<Entry>::get(&mut encoded.into());
        let describe = |entries: &[Entry]| -> Vec<_> {
            entries.iter().map(|entry| (entry.log_id, entry.payload.to_string())).collect()
        };
        assert_eq!(describe(&decoded), describe(&entries));
    }
}
