//! [`Backlog`]: the calls of one lane that wait to be sent. Each fails at its own deadline.

use std::collections::VecDeque;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_channel::mpsc;
use futures_util::StreamExt;

use super::ClientError;
use super::env::{Alarm, ClientEnv};
use super::piece::Piece;
use super::round::{Round, Times};
use super::route::Route;

/// The least time between two searches for expired calls, for each round that waits.
const SEARCH_PAUSE: Duration = Duration::from_micros(1);

pub(super) struct Backlog<'a, E: ClientEnv> {
    route: &'a Route<E>,
    arrivals: mpsc::UnboundedReceiver<Round>,
    rounds: VecDeque<Round>,
    /// Closed calls, ordered by number. They precede `rounds`.
    pub(super) pieces: VecDeque<Piece>,
    /// The number for the next payload that is closed.
    next: u64,
    /// When to search for expired calls.
    search_at: Option<Instant>,
    expiry: Alarm<E>,
    linger: Alarm<E>,
}

impl<'a, E: ClientEnv> Backlog<'a, E> {
    pub(super) fn new(route: &'a Route<E>, arrivals: mpsc::UnboundedReceiver<Round>) -> Self {
        let [expiry, linger] = [(); 2].map(|()| Alarm::new(route.env().clone()));
        let (rounds, pieces) = Default::default();
        Self { route, arrivals, rounds, pieces, next: 1, search_at: None, expiry, linger }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pieces.is_empty() && self.rounds.is_empty()
    }

    /// Returns the number of the oldest payload, or of the next one.
    pub(super) fn first(&self) -> u64 {
        self.pieces.front().map_or(self.next, |piece| piece.number)
    }

    /// Returns a number that no payload has had.
    pub(super) fn end(&self) -> u64 {
        self.next
    }

    /// Fails calls in the client's session, and leaves those that may still be applied to the next read.
    pub(super) fn fail(&self, piece: Piece, error: ClientError) {
        if piece.is_in_doubt {
            self.route.abandoned.add_calls(piece.end());
        }
        piece.fail(error);
    }

    /// Waits for another round. Returns false if there will be none.
    pub(super) async fn wait(&mut self) -> bool {
        self.rounds.shrink_to(4);
        self.pieces.shrink_to(4);
        self.arrivals.next().await.map(|round| self.push(round)).is_some()
    }

    fn push(&mut self, round: Round) {
        self.watch(round.times.map(|times| times.deadline));
        self.rounds.push_back(round);
    }

    fn watch(&mut self, deadline: Option<Instant>) {
        self.search_at = self.search_at.into_iter().chain(deadline).min();
    }

    /// Takes new rounds, and fails the calls that have expired, if their deadline is before `limit`.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, limit: Option<Instant>) {
        while let Poll::Ready(Some(round)) = self.arrivals.poll_next_unpin(cx) {
            self.push(round);
        }
        let is_early = |time: Instant| limit.is_none_or(|limit| time < limit);
        while self
            .search_at
            .is_some_and(|at| is_early(at) && self.expiry.poll_until(cx, at).is_ready())
        {
            let now = self.route.env().instant();
            let is_over =
                |deadline: Option<Instant>| deadline.is_some_and(|it| it <= now && is_early(it));
            self.search_at = None;
            for piece in std::mem::take(&mut self.pieces) {
                match is_over(piece.deadline) {
                    true => self.fail(piece, self.route.unavailable()),
                    false => self.put_back(piece),
                }
            }
            for round in std::mem::take(&mut self.rounds) {
                match is_over(round.times.map(|times| times.deadline)) {
                    true => Piece::close(round).fail(self.route.unavailable()),
                    false => self.push(round),
                }
            }
            let earliest = now + SEARCH_PAUSE * (self.pieces.len() + self.rounds.len()) as u32;
            self.search_at = self.search_at.map(|at| at.max(earliest));
        }
    }

    /// Returns the oldest calls, and closes their round.
    pub(super) fn front(&mut self) -> Option<&mut Piece> {
        if self.pieces.is_empty() {
            let mut piece = Piece::close(self.rounds.pop_front()?);
            piece.number = self.next;
            self.next = piece.end();
            self.pieces.push_back(piece);
        }
        self.pieces.front_mut()
    }

    /// Like [`front`](Self::front), but lets the newest round grow until it has `enough` calls.
    /// It may take longer for that if the connection `is_busy`.
    pub(super) fn poll_front(
        &mut self,
        cx: &mut Context<'_>,
        enough: usize,
        is_busy: bool,
    ) -> Option<&mut Piece> {
        if enough > 1 && self.pieces.is_empty() && self.rounds.len() == 1 {
            let Round { buffer, times, .. } = &self.rounds[0];
            let due = |it: Times| if is_busy { it.due_if_busy } else { it.due };
            if !buffer.is_ready(cx, enough)
                && times.is_none_or(|times| self.linger.poll_until(cx, due(times)).is_pending())
            {
                return None;
            }
        }
        self.front()
    }

    /// Adds calls that have to be sent again.
    pub(super) fn put_back(&mut self, piece: Piece) {
        self.watch(piece.deadline);
        self.pieces.insert(self.pieces.partition_point(|it| it.number < piece.number), piece);
    }

    /// Numbers the calls for a new session. Those that may be applied in the old one fail with `error`.
    pub(super) fn renumber(&mut self, error: &ClientError) {
        for piece in std::mem::take(&mut self.pieces) {
            if piece.is_in_doubt {
                piece.fail(error.clone());
            } else {
                self.pieces.push_back(piece);
            }
        }
        self.number_from(1);
    }

    /// Gives the calls consecutive numbers.
    pub(super) fn number_from(&mut self, first: u64) {
        self.next = first;
        for piece in &mut self.pieces {
            piece.number = self.next;
            self.next = piece.end();
        }
    }
}
