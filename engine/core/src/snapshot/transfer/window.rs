//! The puller's request window, without I/O: which chunks to request next, which are outstanding,
//! and how to handle failed ones.
//!
//! A chunk moves through these states:
//!
//! ```text
//! wanted --ask--> outstanding --answered--> in hand --stored--> (gone)
//!    ^                 |                       |
//!    +---broken_off----+                       |
//!    +------failed (to the front, a few times)-+
//! ```
//!
//! Responses arrive in request order. An out-of-order response is a sender bug and ends the
//! connection. The outstanding requests are the sender's credit: it sends only what was requested.

use std::collections::{BTreeMap, VecDeque};

/// An error for a response that arrived out of order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutOfOrder {
    /// The oldest outstanding chunk.
    pub expected: Option<u32>,
}

/// The action to take for a failed chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The chunk will be requested again before all others.
    AskAgain,
    /// The chunk has reached the maximum number of failures.
    GiveUp {
        /// The number of failures.
        tries: u32,
    },
}

/// The chunks of a snapshot that are not stored yet.
#[derive(Debug)]
pub struct Window {
    credit: usize,
    tries_max: u32,
    wanted: VecDeque<u32>,
    outstanding: VecDeque<u32>,
    in_hand: usize,
    /// The failure count of each chunk that has failed.
    tries: BTreeMap<u32, u32>,
}

impl Window {
    /// Creates a window that requests `missing` in order, with at most `credit` outstanding
    /// requests and at most `tries_max` failures per chunk. Both limits are raised to at least 1.
    #[must_use]
    pub fn new(missing: impl IntoIterator<Item = u32>, credit: usize, tries_max: u32) -> Self {
        Self {
            credit: credit.max(1),
            tries_max: tries_max.max(1),
            wanted: missing.into_iter().collect(),
            outstanding: VecDeque::new(),
            in_hand: 0,
            tries: BTreeMap::new(),
        }
    }

    /// Returns the next chunk to request and marks it as outstanding. Returns `None` if the limit
    /// on outstanding requests is reached or no chunk is left to request.
    pub fn ask(&mut self) -> Option<u32> {
        if self.outstanding.len() >= self.credit {
            return None;
        }
        let number = self.wanted.pop_front()?;
        self.outstanding.push_back(number);
        Some(number)
    }

    /// Records that the response for chunk `number` has arrived.
    ///
    /// # Errors
    ///
    /// Returns [`OutOfOrder`] if it is not the oldest outstanding chunk.
    pub fn answered(&mut self, number: u32) -> Result<(), OutOfOrder> {
        match self.outstanding.front() {
            Some(first) if *first == number => {
                self.outstanding.pop_front();
                self.in_hand += 1;
                Ok(())
            }
            expected => Err(OutOfOrder { expected: expected.copied() }),
        }
    }

    /// Records that a received chunk was stored.
    pub fn stored(&mut self, number: u32) {
        assert!(self.in_hand > 0, "chunk {number} was not being processed");
        self.in_hand -= 1;
        self.tries.remove(&number);
    }

    /// Records that a received chunk is invalid.
    pub fn failed(&mut self, number: u32) -> Verdict {
        assert!(self.in_hand > 0, "chunk {number} was not being processed");
        self.in_hand -= 1;
        let tries = self.tries.entry(number).or_default();
        *tries += 1;
        let tries = *tries;
        self.wanted.push_front(number);
        if tries >= self.tries_max { Verdict::GiveUp { tries } } else { Verdict::AskAgain }
    }

    /// Requeues a chunk whose transfer was interrupted, without counting a failure.
    pub fn returned(&mut self, number: u32) {
        assert!(self.in_hand > 0, "chunk {number} was not being processed");
        self.in_hand -= 1;
        self.wanted.push_front(number);
    }

    /// Requeues all outstanding chunks after a lost connection. Chunks already received are not
    /// affected.
    pub fn broken_off(&mut self) {
        while let Some(number) = self.outstanding.pop_back() {
            self.wanted.push_front(number);
        }
    }

    /// Returns the number of outstanding requests.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.outstanding.len()
    }

    /// Returns `true` if all chunks are stored.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.wanted.is_empty() && self.outstanding.is_empty() && self.in_hand == 0
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn ask_all(window: &mut Window) -> Vec<u32> {
        std::iter::from_fn(|| window.ask()).collect()
    }

    #[test]
    fn no_more_is_outstanding_than_the_credit() {
        let mut window = Window::new(0..10, 3, 2);
        assert_eq!(ask_all(&mut window), [0, 1, 2]);
        window.answered(0).unwrap();
        assert_eq!(ask_all(&mut window), [3]);
        assert_eq!(window.outstanding(), 3);
    }

    #[test]
    fn a_bad_chunk_is_asked_for_again_alone_and_given_up_in_the_end() {
        let mut window = Window::new(0..5, 2, 2);
        assert_eq!(ask_all(&mut window), [0, 1]);
        window.answered(0).unwrap();
        assert_eq!(window.failed(0), Verdict::AskAgain);
        assert_eq!(ask_all(&mut window), [0]);
        window.answered(1).unwrap();
        window.stored(1);
        assert_eq!(ask_all(&mut window), [2]);
        window.answered(0).unwrap();
        assert_eq!(window.failed(0), Verdict::GiveUp { tries: 2 });
    }

    #[test]
    fn failures_are_counted_per_chunk_and_forgotten_when_it_is_stored() {
        let mut window = Window::new(0..2, 8, 2);
        ask_all(&mut window);
        for number in [0, 1] {
            window.answered(number).unwrap();
            assert_eq!(window.failed(number), Verdict::AskAgain);
        }
        assert_eq!(ask_all(&mut window), [1, 0]);
        for number in [1, 0] {
            window.answered(number).unwrap();
            window.stored(number);
        }
        assert!(window.is_done() && window.tries.is_empty());
    }

    #[test]
    fn a_lost_connection_costs_only_what_was_outstanding() {
        let mut window = Window::new(0..6, 3, 2);
        ask_all(&mut window);
        window.answered(0).unwrap();
        window.broken_off();
        assert_eq!(window.outstanding(), 0);
        window.stored(0);
        assert_eq!(ask_all(&mut window), [1, 2, 3]);
    }

    #[test]
    fn answers_out_of_order_are_noticed() {
        let mut window = Window::new([7, 8], 3, 2);
        assert_eq!(window.answered(7), Err(OutOfOrder { expected: None }));
        ask_all(&mut window);
        assert_eq!(window.answered(8), Err(OutOfOrder { expected: Some(7) }));
        window.answered(7).unwrap();
        assert_eq!(window.answered(7), Err(OutOfOrder { expected: Some(8) }));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        /// In any sequence of events, every chunk is eventually stored once and is requested again
        /// only after a failure.
        #[test]
        fn every_chunk_is_stored_in_the_end(
            chunks in 0_u32..40,
            credit in 1_usize..10,
            luck in proptest::collection::vec(0_u8..10, 1..200),
        ) {
            let mut window = Window::new(0..chunks, credit, 1000);
            let mut sent: VecDeque<u32> = VecDeque::new();
            let mut hand: Vec<u32> = Vec::new();
            let mut stored = BTreeSet::new();
            let (mut asked, mut reasons) = (0, 0);
            let mut luck = luck.into_iter().chain([5, 9]).cycle();
            while !window.is_done() {
                while let Some(number) = window.ask() {
                    prop_assert!(!stored.contains(&number) && !sent.contains(&number));
                    sent.push_back(number);
                    asked += 1;
                }
                prop_assert!(window.outstanding() <= credit);
                match luck.next() {
                    Some(0) => {
                        reasons += sent.len();
                        sent.clear();
                        window.broken_off();
                    }
                    Some(1) if !hand.is_empty() => {
                        prop_assert_eq!(window.failed(hand.remove(0)), Verdict::AskAgain);
                        reasons += 1;
                    }
                    Some(2..6) if !sent.is_empty() => {
                        let number = sent.pop_front().unwrap();
                        window.answered(number).unwrap();
                        hand.push(number);
                    }
                    _ => if let Some(number) = hand.pop() {
                        window.stored(number);
                        prop_assert!(stored.insert(number));
                    }
                }
            }
            prop_assert_eq!(stored.len(), chunks as usize);
            prop_assert_eq!(asked, chunks as usize + reasons);
        }
    }
}
