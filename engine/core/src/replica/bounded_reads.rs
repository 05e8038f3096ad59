//! Tracks how fresh a replica's state is proven to be, and the reads that wait for freshness. It is
//! pure: the time is passed in.
//!
//! # Proofs
//! A *proof* is a time and an index: every state that has applied the index includes everything
//! committed before that time. To get one, a replica reads its clock and sends a **read index
//! request** ([`Event::AskReadIndex`]). A leader answers its own request with a round, and other
//! replicas ask their leader. The reply is the index. The proof **holds** once the index is applied
//! locally, and keeps holding because the state only advances. Only the newest proof that holds is
//! kept. It bounds the age of the state.
//!
//! A read that arrives at `now` with a staleness bound `s` needs a proof with a time after
//! `now - s`. If there is none, it waits, and that threshold stays fixed. Any request sent after
//! the read arrived is sufficient, even with a bound of zero, which makes the read linearizable.
//! The request already in flight is often sufficient too.
//!
//! ```text
//!        9.0 s       9.2        9.3       9.4         9.5       9.6
//!   asks at 9.0                answer: 17                     17 is applied: what was committed
//!                 a read with 300 ms: needs 8.9,              before 9.0 s is here; the read is answered
//!                 waits for this question
//! ```
//!
//! # Invariants
//! - **A proof's time is read before the request is sent.** A reply proves nothing about its
//!   arrival time, because the leader may have been deposed since, and another may have committed
//!   writes.
//! - **A proof counts when its index is applied**, not when the reply arrives.
//! - **There is one clock.** All times are on this replica's clock, and clocks of different nodes
//!   are never compared. The clock must keep running while the process is paused. It does unless
//!   the whole machine is suspended, in which case the bound excludes the suspended time.
//! - **Equal times** do not show which event came first on a coarse clock. A proof requested before
//!   the read arrived must be strictly later than the threshold. One requested afterwards always
//!   counts.
//!
//! # Bounds
//! One request is in flight at a time. Reads that arrive meanwhile, and that it does not cover,
//! share the next request. An unanswered request is repeated after a timeout, and a reply to the
//! old one is ignored. Each read waits at most until its deadline. Proofs that do not hold yet are
//! kept only while a read waits for them, except for the newest. The owner limits the number of
//! waiting reads.
//!
//! [`Event::AskReadIndex`]: coracle_raft::Event::AskReadIndex

use std::collections::VecDeque;
use std::time::Duration;

use coracle_base::LogIndex;
use coracle_wal::sometimes;

/// A replica's proofs of freshness, and the reads that wait for a proof. `W` is the type of a read.
#[derive(Debug)]
pub(crate) struct BoundedReads<W> {
    /// The time of the newest proof that holds.
    proven: Option<Duration>,
    question: Option<Question>,
    /// The id of the newest request.
    asked: u64,
    waiting: Vec<Waiting<W>>,
    /// Proofs that hold when their index is applied, oldest first.
    coming: VecDeque<Coming<W>>,
}

/// A read index request in flight.
#[derive(Clone, Copy, Debug)]
struct Question {
    id: u64,
    /// A time at or shortly before the sending of the request.
    at: Duration,
}

/// A waiting read.
#[derive(Debug)]
struct Waiting<W> {
    /// A proof with a later time than this serves the read.
    since: Duration,
    /// A read index request with a higher id than this also serves the read.
    after: u64,
    /// The time at which the read is refused.
    deadline: Duration,
    read: W,
}

impl<W> Waiting<W> {
    fn is_served_by(&self, question: Question) -> bool {
        question.at > self.since || question.id > self.after
    }
}

/// A proof that does not hold yet, with the reads that wait for it.
#[derive(Debug)]
struct Coming<W> {
    at: Duration,
    index: LogIndex,
    reads: Vec<Waiting<W>>,
}

impl<W> Default for BoundedReads<W> {
    fn default() -> Self {
        Self {
            proven: None,
            question: None,
            asked: 0,
            waiting: Vec::new(),
            coming: VecDeque::new(),
        }
    }
}

impl<W> BoundedReads<W> {
    /// Returns true if the current state can serve a read that arrives at `now`.
    pub(crate) fn is_fresh(&self, now: Duration, staleness: Duration) -> bool {
        let since = now.saturating_sub(staleness);
        self.proven.is_some_and(|proven| proven > since)
    }

    /// Makes all reads wait for the next proof.
    pub(crate) fn forget_proof(&mut self) {
        self.proven = None;
    }

    /// Queues a read that arrived at `now` until a proof holds or `deadline` passes.
    pub(crate) fn wait(&mut self, now: Duration, staleness: Duration, deadline: Duration, read: W) {
        let since = now.saturating_sub(staleness);
        let waiting = Waiting { since, after: self.asked, deadline, read };
        match self.coming.iter_mut().find(|coming| coming.at > since) {
            Some(coming) => coming.reads.push(waiting),
            None => self.waiting.push(waiting),
        }
    }

    /// Returns the number of waiting reads.
    #[cfg(test)]
    fn len(&self) -> usize {
        self.waiting.len() + self.coming.iter().map(|coming| coming.reads.len()).sum::<usize>()
    }

    /// Returns true if the caller must now send a request with `id`, which must be higher than all
    /// earlier ids.
    ///
    /// `now` must be read after the reads arrived. A request that is at least `retry_timeout` old
    /// counts as lost.
    pub(crate) fn asks(&mut self, id: u64, now: Duration, retry_timeout: Duration) -> bool {
        let lost = |question: &Question| now >= question.at.saturating_add(retry_timeout);
        if self.waiting.is_empty() || !self.question.as_ref().is_none_or(lost) {
            return false;
        }
        assert!(id > self.asked, "request {id} comes after {}", self.asked);
        sometimes!(question_asked_again, self.question.is_some());
        self.asked = id;
        self.question = Some(Question { id, at: now });
        true
    }

    /// Records the reply to request `id`. Ignored unless that is the current request.
    pub(crate) fn answered(&mut self, id: u64, index: LogIndex) {
        let Some(question) = self.question.take_if(|question| question.id == id) else { return };
        let all = std::mem::take(&mut self.waiting);
        let (reads, rest) = all.into_iter().partition(|read| read.is_served_by(question));
        self.waiting = rest;
        sometimes!(question_served_not_all, !self.waiting.is_empty());
        self.coming.retain(|coming| !coming.reads.is_empty());
        self.coming.push_back(Coming { at: question.at, index, reads });
    }

    /// Records that request `id` failed. Ignored unless that is the current request.
    pub(crate) fn failed(&mut self, id: u64) {
        self.question.take_if(|question| question.id == id);
    }

    /// Takes the oldest pending proof if its index is at most `applied`, and returns the reads that
    /// it serves. Call this until it returns `None`.
    pub(crate) fn hold(&mut self, applied: LogIndex) -> Option<impl Iterator<Item = W> + use<W>> {
        let holds = |coming: &&Coming<W>| coming.index <= applied;
        self.coming.front().filter(holds)?;
        let coming = self.coming.pop_front()?;
        self.proven = self.proven.max(Some(coming.at));
        Some(coming.reads.into_iter().map(|waiting| waiting.read))
    }

    /// Removes and returns the reads whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Duration) -> Vec<W> {
        let late = |waiting: &mut Waiting<W>| now >= waiting.deadline;
        let mut expired: Vec<W> = Vec::new();
        let lists = self.coming.iter_mut().map(|coming| &mut coming.reads);
        for list in lists.chain(std::iter::once(&mut self.waiting)) {
            expired.extend(list.extract_if(.., late).map(|waiting| waiting.read));
        }
        expired
    }

    /// Removes and returns all reads.
    pub(crate) fn take_all(&mut self) -> Vec<W> {
        self.expire(Duration::MAX)
    }

    /// Frees spare capacity.
    pub(crate) fn shrink(&mut self) {
        self.waiting.shrink_to_fit();
        self.coming.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRY_TIMEOUT: Duration = ms(500);
    const NEVER: Duration = Duration::MAX;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Returns the reads of all proofs that hold at `applied`.
    fn hold(freshness: &mut BoundedReads<&'static str>, applied: u64) -> Vec<&'static str> {
        let mut served = Vec::new();
        while let Some(reads) = freshness.hold(LogIndex(applied)) {
            served.extend(reads);
        }
        served
    }

    #[test]
    fn a_read_is_served_by_the_question_that_is_asked_after_it_when_that_much_is_applied() {
        let mut freshness = BoundedReads::default();
        assert!(!freshness.is_fresh(ms(1000), ms(900)), "nothing is known");
        assert!(!freshness.asks(1, ms(1000), RETRY_TIMEOUT), "no read is waiting");
        freshness.wait(ms(1000), Duration::ZERO, NEVER, "a");
        assert!(freshness.asks(1, ms(1000), RETRY_TIMEOUT));
        assert!(!freshness.asks(2, ms(1001), RETRY_TIMEOUT), "one question at a time");
        freshness.answered(1, LogIndex(17));
        assert!(hold(&mut freshness, 16).is_empty());
        assert!(!freshness.is_fresh(ms(1010), ms(500)), "known, and not applied");
        assert_eq!(hold(&mut freshness, 17), ["a"]);
        assert_eq!(freshness.len(), 0);
    }

    #[test]
    fn what_is_shown_is_of_the_time_of_the_question() {
        let mut freshness = BoundedReads::default();
        freshness.wait(ms(1000), Duration::ZERO, NEVER, "a");
        assert!(freshness.asks(1, ms(1000), RETRY_TIMEOUT));
        freshness.answered(1, LogIndex(1)); // the arrival time, say 300 ms later, is irrelevant
        assert_eq!(hold(&mut freshness, 1), ["a"]);
        assert!(freshness.is_fresh(ms(1300), ms(301)));
        assert!(
            !freshness.is_fresh(ms(1300), ms(300)),
            "equal timestamps do not establish an order"
        );
        assert!(!freshness.is_fresh(ms(1000), Duration::ZERO));
        assert!(
            freshness.is_fresh(ms(5000), Duration::MAX),
            "the beginning of time is bound enough"
        );
    }

    #[test]
    fn the_question_under_way_serves_who_needs_no_more_and_all_others_share_the_next() {
        let mut freshness = BoundedReads::default();
        freshness.wait(ms(1000), Duration::ZERO, NEVER, "first");
        assert!(freshness.asks(1, ms(1000), RETRY_TIMEOUT));
        freshness.wait(ms(1010), Duration::ZERO, NEVER, "late");
        freshness.wait(ms(1010), ms(5), NEVER, "late, too");
        freshness.wait(ms(1010), ms(50), NEVER, "modest");
        freshness.answered(1, LogIndex(5));
        assert!(freshness.asks(2, ms(1020), RETRY_TIMEOUT));
        assert_eq!(hold(&mut freshness, 5), ["first", "modest"]);
        freshness.answered(2, LogIndex(5));
        assert_eq!(hold(&mut freshness, 5), ["late", "late, too"]);
        assert!(!freshness.asks(3, ms(1030), RETRY_TIMEOUT));
    }

    #[test]
    fn a_read_joins_a_proof_that_waits_to_be_applied() {
        let mut freshness = BoundedReads::default();
        freshness.wait(ms(1000), Duration::ZERO, NEVER, "a");
        assert!(freshness.asks(1, ms(1000), RETRY_TIMEOUT));
        freshness.answered(1, LogIndex(9));
        freshness.wait(ms(1100), ms(200), NEVER, "b");
        assert!(!freshness.asks(2, ms(1100), RETRY_TIMEOUT));
        freshness.wait(ms(1100), ms(50), NEVER, "c");
        assert!(freshness.asks(2, ms(1100), RETRY_TIMEOUT), "a replica that lags asks on");
        freshness.answered(2, LogIndex(12));
        assert_eq!(hold(&mut freshness, 9), ["a", "b"]);
        assert_eq!(hold(&mut freshness, 12), ["c"]);
    }

    #[test]
    fn lost_questions_are_asked_again_and_late_answers_are_ignored() {
        let mut freshness = BoundedReads::default();
        freshness.wait(ms(1000), Duration::ZERO, NEVER, "a");
        assert!(freshness.asks(1, ms(1000), RETRY_TIMEOUT));
        assert!(!freshness.asks(2, ms(1499), RETRY_TIMEOUT));
        assert!(freshness.asks(2, ms(1500), RETRY_TIMEOUT));
        freshness.answered(1, LogIndex(3));
        assert!(hold(&mut freshness, 3).is_empty());
        freshness.failed(1);
        assert!(!freshness.asks(3, ms(1510), RETRY_TIMEOUT), "the second is under way");
        freshness.failed(2);
        assert!(freshness.asks(3, ms(1510), RETRY_TIMEOUT), "another leader");
        freshness.answered(3, LogIndex(4));
        assert_eq!(hold(&mut freshness, 4), ["a"]);
    }

    #[test]
    fn who_waits_too_long_is_refused_wherever_it_waits() {
        let mut freshness = BoundedReads::default();
        freshness.wait(ms(1000), Duration::ZERO, ms(2000), "a");
        assert!(freshness.asks(1, ms(1000), RETRY_TIMEOUT));
        freshness.wait(ms(1001), Duration::ZERO, ms(2001), "b");
        freshness.answered(1, LogIndex(1000));
        freshness.wait(ms(1100), ms(500), ms(2100), "c");
        assert!(freshness.expire(ms(1999)).is_empty());
        assert_eq!(freshness.expire(ms(2001)), ["a", "b"]);
        assert_eq!(freshness.take_all(), ["c"]);
        assert_eq!(freshness.len(), 0);
    }

    #[test]
    fn a_replica_that_is_stuck_does_not_pile_up_proofs() {
        let mut freshness = BoundedReads::default();
        for id in 1..100 {
            let now = ms(1000 * id);
            freshness.wait(now, Duration::ZERO, now + ms(1500), "a");
            freshness.expire(now);
            assert!(freshness.asks(id, now, RETRY_TIMEOUT));
            freshness.answered(id, LogIndex(1000 + id));
            assert!(freshness.coming.len() <= 3, "{freshness:?}");
        }
    }
}
