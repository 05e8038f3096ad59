//! [`Piece`]: consecutive calls of a closed round that have shared the same fate so far.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use coracle_base::collections::payloads::{from_packed, packed_bytes};
use coracle_base::{LogIndex, Payloads, Term};
use coracle_engine::CommittedBatch;
use coracle_engine::call::round::Responder;
use coracle_engine::transport::wire::client::Response;

use super::ClientError;
use super::room::Permit;
use super::round::{Grouping, Method, Round};
use super::session::in_doubt;

/// A round starts as one piece, and frees its room when its last piece is dropped.
pub(super) struct Piece {
    /// The payloads to send: one for each call, or one for a whole group.
    pub(super) payloads: Payloads,
    /// Whether each payload starts with the [tag](super::round::Buffer::tag) of its round.
    pub(super) is_tagged: bool,
    pub(super) method: Method,
    pub(super) deadline: Option<Instant>,
    /// The number of the first payload in its session.
    pub(super) number: u64,
    /// Whether an earlier attempt may have been applied, or may still be.
    pub(super) is_in_doubt: bool,
    /// Set once the leader has had no room for a retry in doubt.
    pub(super) cancel: Option<Box<Cancel>>,
    /// The position of the first call in its round.
    at: usize,
    /// The payloads that a group was made of.
    group: Option<(Grouping, Vec<Bytes>)>,
    /// Whether the queries of a group go one by one, because it was refused as a whole.
    is_ungrouped: bool,
    round: Rc<(Option<Permit>, RefCell<Responder<ClientError>>)>,
}

/// The state of calls that are being [cancelled](coracle_shard::machine::layers::session::Cancellation).
#[derive(Clone)]
pub(super) struct Cancel {
    pub(super) token: [u8; 8],
    /// The error for the calls that turn out not to be applied.
    pub(super) refusal: ClientError,
    /// Whether an earlier cancellation may have taken effect.
    pub(super) is_in_doubt: bool,
}

impl Piece {
    pub(super) fn close(round: Round) -> Self {
        let Round { buffer, method, grouping, times, responder } = round;
        let (calls, permit) = buffer.close();
        let group = grouping.filter(|_| calls.len() > 1);
        let group = group.map(|how| (how, Vec::from_iter(calls.iter_shared())));
        Self {
            payloads: group.as_ref().map_or(calls, |(how, all)| (how.join)(all).into()),
            is_tagged: buffer.tag.is_some(),
            method,
            deadline: times.map(|times| times.deadline),
            number: 0,
            is_in_doubt: false,
            cancel: None,
            at: 0,
            group,
            is_ungrouped: false,
            round: Rc::new((permit, RefCell::new(responder))),
        }
    }

    pub(super) fn calls(&self) -> usize {
        self.group.as_ref().map_or(self.payloads.len(), |(_, members)| members.len())
    }

    /// Returns the payloads without their tags.
    pub(super) fn untagged(&self) -> Payloads {
        let start = usize::from(self.is_tagged);
        match self.payloads.iter_shared().next() {
            Some(only) if self.payloads.len() == 1 => only.slice(start..).into(),
            _ => self.payloads.iter().map(|payload| &payload[start..]).collect(),
        }
    }

    /// Returns the number that follows the last payload.
    pub(super) fn end(&self) -> u64 {
        self.number + self.payloads.len() as u64
    }

    /// Removes the first `count` payloads, at least one, and returns them.
    pub(super) fn split_to(&mut self, count: usize) -> Self {
        let (payloads, group) = (self.payloads.split_to(count), self.group.take());
        let (cancel, round) = (self.cancel.clone(), self.round.clone());
        let front = Self { payloads, group, cancel, round, ..*self };
        (self.number, self.at) = (front.end(), self.at + front.calls());
        front
    }

    /// Fails the calls with `error`, or with an unknown outcome if an attempt may be applied.
    pub(super) fn fail(self, error: ClientError) {
        let error = if self.is_in_doubt { in_doubt(error) } else { error };
        self.round.1.borrow_mut().fail(self.at, self.calls(), error);
    }

    /// Reports the first calls as `applied`, and fails the others.
    pub(super) fn fail_after(self, applied: CommittedBatch, error: ClientError) {
        let (count, mut responder) = (applied.count, self.round.1.borrow_mut());
        responder.succeed(self.at, applied);
        responder.fail(self.at + count, self.calls().saturating_sub(count), error);
    }

    /// Gives the calls their replies. Returns the queries of a group that are still unanswered.
    pub(super) fn succeed(mut self, mut applied: CommittedBatch) -> Option<Self> {
        let at = self.at;
        if let Some((how, members)) = &mut self.group {
            let is_write = self.method == Method::ProposeOnce;
            let mut whole = applied.replies.iter_shared().next().unwrap_or_default();
            let session_status = whole.split_to(usize::from(is_write));
            let replies = (how.split)(&whole);
            if replies.is_empty() && !is_write && !self.is_ungrouped {
                (self.is_ungrouped, self.payloads) = (true, (how.join)(&members[..1]).into());
                return Some(self);
            }
            let fewest = if is_write { members.len() } else { 1 };
            applied.replies = if !(fewest..=members.len()).contains(&replies.len()) {
                pack(&session_status, &vec![whole; fewest])
            } else if !is_write && let Some(packed) = packed_in(&whole, &replies) {
                packed
            } else {
                pack(&session_status, &replies)
            };
            applied.count = applied.replies.len();
            members.drain(..applied.count);
            self.at += applied.count;
        }
        self.round.1.borrow_mut().succeed(at, applied);
        let (how, rest) = self.group.as_ref().filter(|(_, rest)| !rest.is_empty())?;
        self.payloads = (how.join)(if self.is_ungrouped { &rest[..1] } else { rest }).into();
        Some(self)
    }
}

/// Returns the `replies` at the end of `whole`, without copying them.
fn packed_in(whole: &Bytes, replies: &[Bytes]) -> Option<Payloads> {
    let bytes = replies.iter().map(|reply| size_of::<u32>() + reply.len()).sum();
    from_packed(replies.len() as u32, whole.slice(whole.len().checked_sub(bytes)?..), bytes)
}

/// Packs `replies`, each after `prefix`.
fn pack(prefix: &[u8], replies: &[Bytes]) -> Payloads {
    let bytes = replies.iter().map(|reply| size_of::<u32>() + prefix.len() + reply.len()).sum();
    let mut packed = Vec::with_capacity(bytes);
    for reply in replies {
        packed.extend_from_slice(&((prefix.len() + reply.len()) as u32).to_le_bytes());
        packed.extend_from_slice(prefix);
        packed.extend_from_slice(reply);
    }
    from_packed(replies.len() as u32, packed.into(), bytes).expect("the lengths are right")
}

/// Returns a reply for each payload of `piece`, or `None` if the response does not match it.
pub(super) fn replies_to(piece: &Piece, response: Response) -> Option<CommittedBatch> {
    let applied = match (response, piece.method) {
        (Response::BatchCommitted(applied), _) => applied,
        (Response::Answer(reply), Method::Query(_)) => {
            CommittedBatch::new(Term(0), LogIndex(0), 1, reply.into())
        }
        (_, Method::Query(_)) => return None,
        (Response::Committed(term, index, reply), _) => {
            CommittedBatch::new(term, index, 1, reply.into())
        }
        _ => return None,
    };
    ([applied.count, applied.replies.len()] == [piece.payloads.len(); 2]).then_some(applied)
}

/// The calls of one lane that are in flight.
#[derive(Clone, Copy, Default)]
pub(super) struct Load {
    pub(super) calls: usize,
    pub(super) bytes: usize,
}

impl Load {
    pub(super) fn of(piece: &Piece) -> Self {
        match piece.method {
            // The caller chooses the size of its batches, so only their number is limited.
            Method::Batch(_) => Self::default(),
            _ => Self { calls: piece.calls(), bytes: packed_bytes(&piece.payloads) },
        }
    }

    pub(super) fn add(&mut self, other: Self) {
        *self = Self { calls: self.calls + other.calls, bytes: self.bytes + other.bytes };
    }

    pub(super) fn subtract(&mut self, other: Self) {
        *self = Self { calls: self.calls - other.calls, bytes: self.bytes - other.bytes };
    }
}
