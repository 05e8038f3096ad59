//! Gathers the proposals that other threads make to a shard while its core is busy.
//!
//! A round enters the mailbox with its first call, and grows until the core takes it. Callers append
//! to an array of atomic words and then publish the new length, so the core never waits for them.
//! A round costs more than a single proposal, so one is opened only when calls are piling up.

#![allow(clippy::disallowed_types)] // callers only try the lock of a lane, and the core never takes it

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use coracle_base::collections::payloads;
use coracle_base::limits::ENTRY_COST_BYTES;
use coracle_base::{Payloads, ShardId};

use crate::call::committed::Committed;
use crate::call::round::{CALLS_MAX, Completion, Responder};
use crate::error::ProposeError;

/// Larger payloads travel alone, because copying them would cost more than a round saves.
const PAYLOAD_BYTES_MAX: usize = 512;
/// Maximum size of a round's buffer.
const WORDS_MAX: usize = 4096;
/// The number of calls that must be waiting for a shard before the next one opens a round.
const WAITING_MIN: usize = 4;
/// The number of shards of a core that can have open rounds. As a prime, it suits any core count.
const LANES: usize = 251;
/// Attempts to enter a lane, after which a call travels alone. The caller may be another core.
const ATTEMPTS_MAX: usize = 256;

const WORD_BYTES: usize = 8;
const CLOSED: usize = 1 << (usize::BITS - 1);

/// The payloads of a round. Each has a word for its length, and is padded to whole words.
#[derive(Debug)]
pub(crate) struct Gathered {
    words: Box<[AtomicU64]>,
    /// The number of words in use, and the flag [`CLOSED`].
    used: AtomicUsize,
}

fn words_for(payload: &[u8]) -> usize {
    1 + payload.len().div_ceil(WORD_BYTES)
}

impl Gathered {
    fn new(words: usize) -> Self {
        Self { words: (0..words).map(|_| AtomicU64::new(0)).collect(), used: AtomicUsize::new(0) }
    }

    /// Appends a payload, unless the round is full or closed. Callers must take turns.
    #[inline(always)]
    fn push(&self, payload: &[u8]) -> bool {
        let start = self.used.load(Ordering::Relaxed);
        let end = start + words_for(payload);
        let Some([length, words @ ..]) = self.words.get(start..end) else { return false };
        length.store(payload.len() as u64, Ordering::Relaxed);
        let (whole, rest) = payload.as_chunks();
        for (word, bytes) in words.iter().zip(whole) {
            word.store(u64::from_le_bytes(*bytes), Ordering::Relaxed);
        }
        if let Some(last) = words.get(whole.len()) {
            let word = rest.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte));
            last.store(word, Ordering::Relaxed);
        }
        self.used.compare_exchange(start, end, Ordering::Release, Ordering::Relaxed).is_ok()
    }

    /// Closes the round, and returns its payloads.
    pub(crate) fn close(&self) -> Payloads {
        let used = self.used.fetch_or(CLOSED, Ordering::Acquire) & !CLOSED;
        let mut words = self.words[..used].iter().map(|word| word.load(Ordering::Relaxed));
        let (mut packed, mut count) = (Vec::with_capacity(used * WORD_BYTES), 0);
        while let Some(length) = words.next() {
            packed.extend_from_slice(&(length as u32).to_le_bytes());
            let end = packed.len() + length as usize;
            while packed.len() < end
                && let Some(word) = words.next()
            {
                packed.extend_from_slice(&word.to_le_bytes());
            }
            packed.truncate(end);
            count += 1;
        }
        payloads::from_valid(count, packed.into())
    }

    /// Returns an upper bound on the memory of the round's entries. It does not change.
    pub(crate) fn cost(&self) -> usize {
        self.words.len() * WORD_BYTES + self.words.len().min(CALLS_MAX) * ENTRY_COST_BYTES
    }
}

/// A round, and the position of a call in it.
pub(crate) type Place = (Arc<Completion<Committed, ProposeError>>, usize);

/// The open rounds of a core. A shard always uses the same lane.
#[derive(Debug)]
pub(crate) struct Lanes {
    lanes: Box<[Lane]>,
    /// How often the core has found its mailbox empty.
    drains: AtomicUsize,
}

#[derive(Debug, Default)]
struct Lane {
    tail: Mutex<Tail>,
    /// Set when a proposal is posted behind the open round, which later ones then must not join.
    is_passed: AtomicBool,
}

/// The latest calls in a lane.
#[derive(Debug, Default)]
struct Tail {
    shard: Option<ShardId>,
    round: Option<Open>,
    /// The calls in `round`. Without one, those that were made at this value of `drains`.
    calls: usize,
    drains: usize,
}

#[derive(Debug)]
struct Open {
    gathered: Arc<Gathered>,
    completion: Weak<Completion<Committed, ProposeError>>,
}

impl Lane {
    #[inline]
    fn enter(&self) -> Option<MutexGuard<'_, Tail>> {
        (0..ATTEMPTS_MAX)
            .find_map(|_| self.tail.try_lock().map_err(|_| std::hint::spin_loop()).ok())
    }
}

impl Lanes {
    pub(crate) fn new() -> Self {
        Self { lanes: (0..LANES).map(|_| Lane::default()).collect(), drains: AtomicUsize::new(0) }
    }

    fn lane(&self, shard: ShardId) -> &Lane {
        &self.lanes[shard.0 as usize % LANES]
    }

    /// Records that the mailbox is empty.
    pub(crate) fn note_drained(&self) {
        self.drains.store(self.drains.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
    }

    /// Records that a proposal to `shard` has been posted outside a round.
    pub(crate) fn note_posted(&self, shard: ShardId) {
        self.lane(shard).is_passed.store(true, Ordering::Release);
    }

    /// Adds a proposal to a round, and calls `post` if that round is new. Returns `None` if the
    /// proposal should travel alone.
    #[inline]
    pub(crate) fn gather(
        &self,
        shard: ShardId,
        payload: &[u8],
        post: &dyn Fn(Arc<Gathered>, Responder<ProposeError>),
    ) -> Option<Place> {
        if payload.len() > PAYLOAD_BYTES_MAX {
            return None;
        }
        let lane = self.lane(shard);
        let tail = &mut *lane.enter()?;
        if let Some(round) = &tail.round
            && tail.shard == Some(shard)
            && tail.calls < CALLS_MAX
            && !lane.is_passed.load(Ordering::Acquire)
            && let Some(completion) = round.completion.upgrade()
            && round.gathered.push(payload)
        {
            tail.calls += 1;
            return Some((completion, tail.calls - 1));
        }
        self.open(tail, shard, payload, post)
    }

    #[inline(never)]
    fn open(
        &self,
        tail: &mut Tail,
        shard: ShardId,
        payload: &[u8],
        post: &dyn Fn(Arc<Gathered>, Responder<ProposeError>),
    ) -> Option<Place> {
        let drains = self.drains.load(Ordering::Relaxed);
        let is_busy = tail.shard == Some(shard) && (tail.round.is_some() || tail.drains == drains);
        let calls = if is_busy { tail.calls } else { 0 };
        *tail = Tail { shard: Some(shard), round: None, calls: calls + 1, drains };
        if calls < WAITING_MIN {
            return None;
        }
        let gathered = Arc::new(Gathered::new(WORDS_MAX.min(16 * calls * words_for(payload))));
        assert!(gathered.push(payload), "a new round has room for a call");
        let gone = |shard| ProposeError::OutcomeUnknown { shard };
        let (completion, responder) = Completion::new(shard, |committed| committed, gone);
        // A proposal that is posted after this round sets the flag after it is cleared here.
        self.lane(shard).is_passed.swap(false, Ordering::AcqRel);
        post(gathered.clone(), responder);
        tail.round = Some(Open { gathered, completion: Arc::downgrade(&completion) });
        tail.calls = 1;
        Some((completion, 0))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn calls_join_a_round_until_it_is_taken_or_another_proposal_is_posted() {
        let (lanes, rounds, shard) = (Lanes::new(), RefCell::new(Vec::new()), ShardId(3));
        let post = |calls, responder| rounds.borrow_mut().push((calls, responder));
        let gathers = |payload: &[u8]| lanes.gather(shard, payload, &post).is_some();
        let take = || rounds.borrow_mut().remove(0).0.close();
        let payloads: Payloads = (0..20).map(|length| Vec::from_iter(0..length)).collect();

        assert!(!(0..WAITING_MIN).any(|_| gathers(b"alone")));
        assert!(payloads.iter().all(gathers));
        lanes.note_posted(shard);
        assert!(payloads.iter().all(gathers));
        assert_eq!([take(), take()], [payloads.clone(), payloads.clone()]);
        assert!(payloads.iter().all(gathers));
        assert_eq!(take(), payloads);
    }
}
