//! [`EntryRun`]: the unit in which entries are stored, sent and applied.

use std::num::NonZeroU32;

use bytes::Bytes;
use coracle_base::collections::payloads;
use coracle_base::limits::ENTRY_COST_BYTES;
use coracle_base::{LogIndex, PayloadIter, Payloads, Term};
use coracle_wal::sometimes;
use crc32fast::Hasher;
use smallvec::SmallVec;

use crate::limits::SUMMED_RUN_BYTES_MIN;
use crate::message::{Entry, EntryKind, Message};

/// Consecutive entries of one term in one shared buffer. It is never empty, and cloning it is
/// cheap.
///
/// Each entry keeps its own index, and a run can be split between any two of them. Only
/// [normal](EntryKind::Normal) entries form runs of more than one.
#[derive(Clone, Debug, Eq)]
pub struct EntryRun {
    /// The first entry. In a run of several entries, its `payload` field holds the packed payloads
    /// of all of them.
    head: Entry,
    count: u32,
    /// The CRC-32 of the buffer, if it is known.
    checksum: Option<NonZeroU32>,
}

impl PartialEq for EntryRun {
    fn eq(&self, other: &Self) -> bool {
        self.count == other.count && self.head == other.head
    }
}

/// A sequence of consecutive runs. Usually there is one.
pub type Runs = SmallVec<EntryRun, 1>;

impl From<Entry> for EntryRun {
    #[inline]
    fn from(head: Entry) -> Self {
        Self { head, count: 1, checksum: None }
    }
}

#[allow(clippy::len_without_is_empty)]
impl EntryRun {
    /// Creates a run of normal entries from `first` on.
    ///
    /// # Panics
    /// If there are no payloads.
    #[inline]
    #[must_use]
    pub fn new(term: Term, first: LogIndex, payloads: Payloads) -> Self {
        let (count, payload) = payloads::into_parts(payloads);
        assert!(count > 0, "a run has entries");
        Self {
            head: Entry { term, index: first, kind: EntryKind::Normal, payload },
            count,
            checksum: None,
        }
    }

    /// Returns the term of the entries.
    #[inline]
    #[must_use]
    pub fn term(&self) -> Term {
        self.head.term
    }

    /// Returns the kind of the entries.
    #[inline]
    #[must_use]
    pub fn kind(&self) -> EntryKind {
        self.head.kind
    }

    /// Returns the index of the first entry.
    #[inline]
    #[must_use]
    pub fn first(&self) -> LogIndex {
        self.head.index
    }

    /// Returns the index of the last entry.
    #[inline]
    #[must_use]
    pub fn last(&self) -> LogIndex {
        LogIndex(self.head.index.0 + u64::from(self.count - 1))
    }

    /// Returns the number of entries.
    #[inline]
    #[must_use]
    pub fn len(&self) -> u32 {
        self.count
    }

    /// Returns the sum of [`Entry::cost`] over the entries.
    #[inline]
    #[must_use]
    pub fn cost(&self) -> usize {
        payloads::cost_of_parts(self.count, &self.head.payload)
    }

    /// Returns the entry if the run has exactly one.
    #[inline]
    #[must_use]
    pub fn as_entry(&self) -> Option<&Entry> {
        (self.count == 1).then_some(&self.head)
    }

    /// Returns the payload of a single-entry run, or the packed payloads of a longer run.
    #[inline]
    pub fn buffer(&self) -> &Bytes {
        &self.head.payload
    }

    /// Computes the checksum of a large buffer, so that frames and records need not read it again.
    #[inline]
    pub fn sum(&mut self) {
        if self.buffer().len() >= SUMMED_RUN_BYTES_MIN {
            self.checksum = NonZeroU32::new(crc32fast::hash(self.buffer()));
        }
    }

    /// Returns the result of [`EntryRun::sum`].
    #[inline]
    pub fn checksum(&self) -> Option<u32> {
        self.checksum.map(NonZeroU32::get)
    }

    /// Adds the buffer to a checksum.
    pub fn add_to(&self, hasher: &mut Hasher) {
        match self.checksum() {
            Some(sum) => {
                hasher.combine(&Hasher::new_with_initial_len(sum, self.buffer().len() as u64))
            }
            None => hasher.update(self.buffer()),
        }
    }

    /// Iterates over the payloads.
    #[inline]
    pub fn payloads(&self) -> PayloadIter<'_> {
        payloads::iter_parts(self.count, &self.head.payload)
    }

    /// Iterates over the entries, whose payloads share the buffer of the run.
    pub fn entries(&self) -> impl Iterator<Item = Entry> {
        let Entry { term, index, kind, .. } = self.head;
        self.payloads().zip(0..).map(move |(payload, at)| {
            let payload = self.head.payload.slice_ref(payload);
            Entry { term, index: LogIndex(index.0 + at), kind, payload }
        })
    }

    /// Returns the entries from `first` to `last` that are in this run, or `None` if there are
    /// none. Nothing is copied.
    #[inline]
    #[must_use]
    pub fn slice(&self, first: LogIndex, last: LogIndex) -> Option<Self> {
        if first <= self.first() && last >= self.last() {
            return Some(self.clone());
        }
        let (first, last) = (first.max(self.first()), last.min(self.last()));
        (first <= last).then(|| self.cut(first, last))
    }

    fn cut(&self, first: LogIndex, last: LogIndex) -> Self {
        let (buffer, mut payloads) = (&self.head.payload, self.payloads());
        let mut offset_after = |count: u64| {
            payloads.by_ref().take(count as usize).for_each(drop);
            buffer.len() - payloads::unvisited(&payloads).len()
        };
        let count = last.0 - first.0 + 1;
        let start = offset_after(first.0 - self.first().0);
        let end = if last == self.last() { buffer.len() } else { offset_after(count) };
        Self::new(self.term(), first, payloads::from_valid(count as u32, buffer.slice(start..end)))
    }

    /// Splits the run after as many entries as fit `cost_max`, but at least one.
    #[inline]
    pub fn split_within(self, cost_max: usize) -> (Self, Option<Self>) {
        if self.count == 1 || self.cost() <= cost_max {
            return (self, None);
        }
        let mut cost = 0;
        let fitting = self.payloads().take_while(|payload| {
            cost += payload.len() + ENTRY_COST_BYTES;
            cost <= cost_max
        });
        let rest = LogIndex(self.first().0 + fitting.count().max(1) as u64);
        (self.cut(self.first(), rest.prev()), Some(self.cut(rest, self.last())))
    }
}

/// Returns the sum of the costs of `runs`.
#[inline]
pub fn cost_of(runs: &[EntryRun]) -> usize {
    runs.iter().map(EntryRun::cost).sum()
}

/// Returns the longest prefix of the entries in `runs` whose total cost is at most `cost_max`, and
/// that total. The first entry is always included, even if it exceeds the limit.
pub fn fitting(runs: impl Iterator<Item = EntryRun>, cost_max: usize) -> (Runs, usize) {
    let (mut taken, mut cost) = (Runs::new(), 0);
    for run in runs {
        let (run, rest) = run.split_within(cost_max.saturating_sub(cost));
        if cost > 0 && cost + run.cost() > cost_max {
            break;
        }
        cost += run.cost();
        taken.push(run);
        if rest.is_some() {
            sometimes!(run_split_by_limit);
            break;
        }
    }
    (taken, cost)
}

/// A [`Message`] in the engine's internal form. For an append, the entries are packed in `runs`,
/// and the message's `entries` field is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The message, without the entries of an append.
    pub message: Message,
    /// The entries of an append.
    pub runs: Runs,
}

impl From<Message> for Envelope {
    #[inline]
    fn from(mut message: Message) -> Self {
        let runs = match &mut message {
            Message::Append(append) => append.entries.drain(..).map(EntryRun::from).collect(),
            _ => Runs::new(),
        };
        Self { message, runs }
    }
}

impl Message {
    /// Adds the entries of `runs` to an append.
    pub fn attach(&mut self, runs: &[EntryRun]) {
        if let Self::Append(append) = self {
            append.entries.extend(runs.iter().flat_map(EntryRun::entries));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn runs() -> impl Strategy<Value = Vec<EntryRun>> {
        let run = prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..8);
        prop::collection::vec(run, 1..4).prop_map(|runs| {
            let mut next = LogIndex(5);
            let run = |payloads: Vec<Vec<u8>>| {
                let run = EntryRun::new(Term(2), next, payloads.iter().collect());
                next = run.last().next();
                run
            };
            runs.into_iter().map(run).collect()
        })
    }

    fn entries(runs: &[EntryRun]) -> Vec<Entry> {
        runs.iter().flat_map(EntryRun::entries).collect()
    }

    proptest! {
        #[test]
        fn a_slice_has_the_entries_of_its_range(runs in runs()) {
            for (first, last) in (3..14_u64).flat_map(|a| (3..14_u64).map(move |b| (a, b))) {
                let mut expected = entries(&runs[..1]);
                expected.retain(|entry| (first..=last).contains(&entry.index.0));
                let slice = runs[0].slice(LogIndex(first), LogIndex(last));
                prop_assert_eq!(cost_of(slice.as_slice()), expected.iter().map(Entry::cost).sum::<usize>());
                prop_assert_eq!(entries(slice.as_slice()), expected);
            }
        }

        #[test]
        fn the_parts_of_a_split_run_have_all_its_entries(runs in runs()) {
            for max in (0..600_usize).step_by(13) {
                let (front, rest) = runs[0].clone().split_within(max);
                prop_assert!(front.len() == 1 || front.cost() <= max);
                prop_assert_eq!([entries(&[front]), entries(rest.as_slice())].concat(), entries(&runs[..1]));
            }
        }

        #[test]
        fn a_limit_admits_the_same_entries_however_they_are_packed(runs in runs(), max in 0..1500_usize) {
            let (mut expected, mut sum) = (entries(&runs), 0);
            let fits = expected.iter().take_while(|entry| {
                sum += entry.cost();
                sum <= max
            });
            expected.truncate(fits.count().max(1));
            let (taken, cost) = fitting(runs.into_iter(), max);
            prop_assert_eq!(cost, expected.iter().map(Entry::cost).sum::<usize>());
            prop_assert_eq!(entries(&taken), expected);
        }
    }
}
