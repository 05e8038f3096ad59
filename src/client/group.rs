//! [`Group`]: consecutive exactly-once proposals that travel as one entry.
//!
//! This saves most of the work per proposal in the client, the log and the session. It needs a state
//! machine that understands the joined payload, as the store does.

use std::time::Instant;

use bytes::Bytes;
use coracle_engine::session::Answer;

use super::{ClientError, Permit, Reply};
use crate::limits::{CLIENT_GROUP_BYTES_MAX, CLIENT_GROUP_CALLS_MAX, CLIENT_GROUP_DEADLINE_SPREAD};

/// Returns true if two calls can share a deadline.
pub(super) fn are_close(a: Instant, b: Instant) -> bool {
    a.max(b) - a.min(b) <= CLIENT_GROUP_DEADLINE_SPREAD
}

/// Allows a proposal to share its entry with its neighbours.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grouping {
    /// Makes one payload of several.
    pub join: fn(&[Bytes]) -> Bytes,
    /// Returns true if the reply to that has one byte for each. Otherwise all get the whole reply.
    pub has_parts: fn(&[u8]) -> bool,
    /// Whether a full disk accepts the proposal. A group is accepted or refused as a whole.
    pub frees_space: bool,
}

/// A proposal, and the later ones that have joined it.
pub(super) struct Group {
    grouping: Grouping,
    /// The payloads, until the group is closed.
    payloads: Vec<Bytes>,
    bytes: usize,
    /// The callers of all proposals but the first.
    others: Vec<(Reply<Answer>, Permit)>,
}

impl Group {
    pub(super) fn new(grouping: Grouping, first: Bytes) -> Self {
        Self { grouping, bytes: first.len(), payloads: vec![first], others: Vec::new() }
    }

    /// Returns the number of proposals.
    pub(super) fn len(&self) -> usize {
        1 + self.others.len()
    }

    /// Returns true if the group has not been sent, and could still grow.
    pub(super) fn is_open(&self) -> bool {
        (1..CLIENT_GROUP_CALLS_MAX).contains(&self.payloads.len())
            && self.bytes < CLIENT_GROUP_BYTES_MAX / 2
    }

    /// Returns true if a proposal may [join](Self::add).
    pub(super) fn accepts(&self, grouping: Grouping, payload: &Bytes) -> bool {
        self.is_open()
            && self.grouping.frees_space == grouping.frees_space
            && self.bytes + payload.len() <= CLIENT_GROUP_BYTES_MAX
    }

    pub(super) fn add(&mut self, payload: Bytes, answer: Reply<Answer>, permit: Permit) {
        self.bytes += payload.len();
        self.payloads.push(payload);
        self.others.push((answer, permit));
    }

    /// Closes the group. The first call returns the joined payload, if there are several.
    pub(super) fn close(&mut self) -> Option<Bytes> {
        let payloads = std::mem::take(&mut self.payloads);
        (payloads.len() > 1).then(|| (self.grouping.join)(&payloads))
    }

    /// Gives the later proposals their parts of `result`, and returns the part of the first.
    pub(super) fn finish(
        &mut self,
        result: &Result<Answer, ClientError>,
    ) -> Result<Answer, ClientError> {
        let (count, has_parts) = (self.len(), self.grouping.has_parts);
        let part = |at: usize| {
            let Answer { reply, is_duplicate } = result.as_ref().map_err(Clone::clone)?;
            let own = |all: &Bytes| {
                if all.len() == count && has_parts(all) { all.slice(at..=at) } else { all.clone() }
            };
            Ok(Answer { reply: reply.as_ref().map(own), is_duplicate: *is_duplicate })
        };
        self.payloads.clear();
        // Callers may have dropped their receivers.
        (1..).zip(self.others.drain(..)).for_each(|(at, (answer, _))| drop(answer.send(part(at))));
        part(0)
    }
}
