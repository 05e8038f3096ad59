//! [`ApplyRun`]: consecutive committed entries that a state machine takes in one call.

use std::time::Duration;

use bytes::Bytes;
use coracle_base::collections::payloads;
use coracle_base::{LogIndex, PayloadIter, Payloads, ShardId, Term};

use crate::limits::{ENTRIES_PER_LOOK, PACE_OVERRUN_MAX, QUICK_FIRST_LOOK};

/// Consecutive committed entries of one term, as they are given to
/// [`StateMachine::apply_run`](crate::machine::contract::StateMachine::apply_run).
///
/// It is an iterator over the index and payload of each entry. An entry counts as applied once the
/// iterator has returned it. The iterator ends early when the shard has used up its share of the
/// core's time; the remaining entries come in a later call.
pub struct ApplyRun<'a> {
    shard: ShardId,
    term: Term,
    next: LogIndex,
    /// The index after the last entry that may be returned.
    end: LogIndex,
    buffer: &'a Bytes,
    payloads: PayloadIter<'a>,
    /// Bytes of layer headers at the start of each payload.
    header_bytes: usize,
    pub(crate) pace: Pace<'a>,
}

impl<'a> ApplyRun<'a> {
    /// Creates a run of `payloads` whose first entry is at `first_index`, for example to test a
    /// state machine.
    #[must_use]
    pub fn new(shard: ShardId, term: Term, first_index: LogIndex, payloads: &'a Payloads) -> Self {
        paced(
            shard,
            (term, first_index),
            payloads::buffer(payloads),
            payloads.iter(),
            Pace::unlimited(),
        )
    }

    /// Returns the shard of the entries.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns the term of the entries.
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns the index of the first entry that the iterator has not returned yet.
    #[must_use]
    pub fn next_index(&self) -> LogIndex {
        self.next
    }

    /// Iterates over the remaining payloads without taking them.
    #[inline]
    pub fn peek(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let (header_bytes, left) = (self.header_bytes, (self.end.0 - self.next.0) as usize);
        self.payloads.clone().take(left).map(move |payload| &payload[header_bytes..])
    }

    /// Returns a handle to a part of a payload, without copying it. The handle keeps the buffer of
    /// the whole run in memory, so copy small values that the state keeps.
    ///
    /// # Panics
    /// If `payload` is not a slice of this run.
    #[inline]
    #[must_use]
    pub fn share(&self, payload: &[u8]) -> Bytes {
        self.buffer.slice_ref(payload)
    }

    /// Runs `apply` with this run limited to its next `count` entries, each without its first
    /// `header_bytes` bytes. Also returns how many entries were taken.
    #[inline]
    pub(crate) fn narrow<T>(
        &mut self,
        count: usize,
        header_bytes: usize,
        apply: impl FnOnce(&mut Self) -> T,
    ) -> (usize, T) {
        let (first, end) = (self.next, self.end);
        self.end = end.min(LogIndex(first.0.saturating_add(count as u64)));
        self.header_bytes += header_bytes;
        let result = apply(self);
        self.header_bytes -= header_bytes;
        self.end = end;
        ((self.next.0 - first.0) as usize, result)
    }

    /// Returns the payload that the iterator is certain to return next.
    #[inline]
    pub(crate) fn peek_in_time(&mut self) -> Option<&'a [u8]> {
        self.peek().next().filter(|_| self.pace.has_time())
    }

    /// Takes the next entry, if `accept` returns true for its payload.
    #[inline(always)]
    pub(crate) fn next_if(
        &mut self,
        accept: impl FnOnce(&[u8]) -> bool,
    ) -> Option<(LogIndex, &'a [u8])> {
        let (index, mut rest) = (self.next, self.payloads.clone());
        let payload = &rest.next().filter(|_| index < self.end)?[self.header_bytes..];
        (accept(payload) && self.pace.admit()).then(|| {
            (self.next, self.payloads) = (LogIndex(index.0 + 1), rest);
            (index, payload)
        })
    }

    /// Returns true unless the entries or the time are used up.
    #[inline]
    pub(super) fn has_next(&self) -> bool {
        self.next < self.end && !self.pace.is_over()
    }
}

/// Creates a time-limited run. `payloads` must be slices of `buffer`.
pub fn paced<'a>(
    shard: ShardId,
    (term, next): (Term, LogIndex),
    buffer: &'a Bytes,
    payloads: PayloadIter<'a>,
    pace: Pace<'a>,
) -> ApplyRun<'a> {
    let end = LogIndex(next.0.saturating_add(payloads.len() as u64));
    ApplyRun { shard, term, next, end, buffer, payloads, header_bytes: 0, pace }
}

/// Returns the time limit of `run`, which has counted the entries that were taken.
#[inline]
pub fn pace_of<'r, 'a>(run: &'r ApplyRun<'a>) -> &'r Pace<'a> {
    &run.pace
}

/// Returns the payloads that were not taken.
pub fn into_rest(run: ApplyRun<'_>) -> PayloadIter<'_> {
    run.payloads
}

impl<'a> Iterator for ApplyRun<'a> {
    type Item = (LogIndex, &'a [u8]);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.next == self.end || !self.pace.admit() {
            return None;
        }
        let (index, payload) = (self.next, self.payloads.next()?);
        self.next = LogIndex(index.0 + 1);
        Some((index, &payload[self.header_bytes..]))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (0, Some((self.end.0 - self.next.0) as usize))
    }
}

impl std::fmt::Debug for ApplyRun<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { shard, term, next, end, .. } = self;
        write!(f, "ApplyRun {{ shard: {shard}, term: {term}, indexes: {next}..{end} }}")
    }
}

/// Limits the time for which one replica applies entries in a turn.
///
/// Reading the clock costs as much as applying many entries, so it is read after 1, 2, 4 and 8
/// entries, and then every [`ENTRIES_PER_LOOK`] entries. The first entry is always admitted.
#[derive(Clone, Copy)]
pub struct Pace<'a> {
    /// The clock and the deadline.
    limit: Option<(&'a dyn Fn() -> Duration, Duration)>,
    admitted: u64,
    /// The value of `admitted` at which the clock is read next.
    check_at: u64,
    is_over: bool,
    /// Whether the share of time is long enough for prefetching.
    pub allows_prefetch: bool,
}

impl<'a> Pace<'a> {
    /// Creates a pace that admits all entries.
    pub fn unlimited() -> Self {
        Self { limit: None, admitted: 0, check_at: u64::MAX, is_over: false, allows_prefetch: true }
    }

    /// Creates a time limit that admits entries until `share` has elapsed.
    pub fn new(clock: &'a dyn Fn() -> Duration, share: Duration) -> Self {
        Self::since(clock, clock(), share, false)
    }

    /// Like [`Pace::new`], from the time `began`. For a machine that `is_quick`, the clock is first
    /// read after `QUICK_FIRST_LOOK` entries.
    #[inline]
    pub fn since(
        clock: &'a dyn Fn() -> Duration,
        began: Duration,
        share: Duration,
        is_quick: bool,
    ) -> Self {
        let allows_prefetch = share >= crate::limits::PREFETCH_SHARE_MIN;
        let (limit, check_at) = (
            Some((clock, began.saturating_add(share))),
            if is_quick { QUICK_FIRST_LOOK } else { 1 },
        );
        Self { limit, check_at, allows_prefetch, ..Self::unlimited() }
    }

    /// Takes over the entry count and timeout state from `copy`, a copy of `self` that was used in
    /// its place.
    pub fn follow(&mut self, copy: &Pace<'_>) {
        (self.admitted, self.check_at, self.is_over) = (copy.admitted, copy.check_at, copy.is_over);
    }

    /// Returns true, and counts the entry, if there is time for another one.
    #[inline]
    pub fn admit(&mut self) -> bool {
        let admits = self.has_time();
        self.admitted += u64::from(admits);
        admits
    }

    #[inline]
    fn has_time(&mut self) -> bool {
        self.admitted != self.check_at || self.check()
    }

    /// Reads the clock. A pace without a limit has none, and returns zero.
    pub fn now(&self) -> Duration {
        self.limit.map_or(Duration::ZERO, |(clock, _)| clock())
    }

    /// Returns true if `now` is so far beyond the limit that the work must not go on until the next reading.
    #[inline]
    pub(crate) fn is_overdue_at(&self, now: Duration) -> bool {
        self.limit.is_some_and(|(_, end)| now.saturating_sub(end) > PACE_OVERRUN_MAX)
    }

    /// Returns true if an entry has been refused because the time is up.
    #[inline]
    pub fn is_over(&self) -> bool {
        self.is_over
    }

    fn check(&mut self) -> bool {
        self.is_over = self.is_over || self.limit.is_some_and(|(clock, end)| clock() > end);
        if !self.is_over {
            self.check_at += self.admitted.min(ENTRIES_PER_LOOK);
        }
        !self.is_over
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use bytes::BytesMut;

    use super::*;
    use crate::machine::contract::{Apply, StateMachine};

    #[derive(Default)]
    struct Journal(Vec<(u64, Bytes)>);

    impl StateMachine for Journal {
        fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
            assert!(reply.is_empty());
            reply.extend_from_slice(b"ignored");
            self.0.push((entry.index.0, entry.payload.clone()));
        }

        fn query(&self, _: &Bytes, _: &mut BytesMut) {}

        fn prefetch(&self, _: &mut dyn Iterator<Item = &Bytes>) {
            panic!("only a hint");
        }
    }

    fn numbers(count: u64) -> Payloads {
        (0..count).map(|number| format!("#{number}")).collect()
    }

    #[test]
    fn the_default_applies_each_entry_and_a_layer_can_strip_its_header() {
        let (payloads, mut machine) = (numbers(40), Journal::default());
        let mut run = ApplyRun::new(ShardId(0), Term(1), LogIndex(100), &payloads);
        let (taken, ()) = run.narrow(3, 1, |run| machine.apply_run(run, &mut BytesMut::new()));
        machine.apply_run(&mut run, &mut BytesMut::new());
        let expected =
            (0..40).map(|at| (100 + at, format!("{}{at}", if at < 3 { "" } else { "#" })));
        assert!(machine.0.into_iter().eq(expected.map(|(index, text)| (index, text.into()))));
        assert_eq!((taken, run.next_index()), (3, LogIndex(140)));
    }

    #[test]
    fn a_run_ends_when_its_time_is_up() {
        let (payloads, time) = (numbers(1000), Cell::new(0));
        let clock = || Duration::from_micros(time.get());
        for (share, expected) in [(0, 1), (5, 8), (100, 112), (5000, 1000)] {
            let pace = Pace::new(&clock, Duration::from_micros(share));
            let start = (Term(1), LogIndex(1));
            let mut run =
                paced(ShardId(0), start, payloads::buffer(&payloads), payloads.iter(), pace);
            assert_eq!(run.by_ref().inspect(|_| time.set(time.get() + 1)).count(), expected);
            assert_eq!((run.next(), run.next_index()), (None, LogIndex(expected as u64 + 1)));
        }
    }
}
