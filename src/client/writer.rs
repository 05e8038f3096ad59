//! Sends the exactly-once proposals to one shard, which applies them in call order.
//!
//! The proposals are numbered, and share a session and a connection. After a failure the writer
//! *halts* until nothing is in flight, and then resends from the oldest unfinished proposal. The
//! session detects duplicates and rejects gaps. A call that fails permanently leaves a gap. The later
//! calls then get new numbers. If an attempt with an old number may still arrive, they keep theirs, and
//! the first one after the gap waits until it can name itself as the oldest.
//!
//! If the leader has no room for the retry of a call whose outcome is unknown, the writer cancels the
//! call. That settles its outcome, and lets later calls pass, which may free room.
//!
//! It gives up on calls that seem to [end their leaders](super::losses).
//!
//! Calls that fail while an attempt may still be applied are [abandoned](super::abandoned).
//!
//! The index of an entry that an earlier attempt has applied comes from the session's [`KnownIndexes`].
//! The writer halts meanwhile, because the session keeps only the latest ones.
//!
//! | | calls | a producer |
//! |---|---|---|
//! | replies | one each, which the session keeps | only that to the last command of a round |
//! | timeout | from each call | from the last acknowledgement |
//! | after a failure | later calls go on | nothing later is applied |

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_base::{LogIndex, NodeId, Payloads, Term};
use coracle_engine::CommittedBatch;
use coracle_engine::transport::wire::client::{Cause, Response};
use coracle_shard::limits::SESSION_REPLY_COST_BYTES;
use coracle_shard::machine::layers::session::{
    KnownIndexes, RequestId, SessionReply, into_answer, is_applied, strip_applied,
};
use coracle_shard::machine::layers::timers::TimerReply;
use futures_channel::mpsc;
use futures_util::FutureExt;
use futures_util::future::{Either, LocalBoxFuture, select};

use super::ClientError;
use super::backlog::Backlog;
use super::env::{Alarm, ClientEnv};
use super::link::Link;
use super::losses::{Losses, MAY_BE_FATAL};
use super::piece::{Cancel, Load, Piece, replies_to};
use super::producer::Sessions;
use super::requests::Call;
use super::round::Round;
use super::route::{Backoff, MISMATCH, Route};
use super::session::{EXPIRED, in_doubt};
use crate::limits::{
    CLIENT_BUSY_CALLS, CLIENT_HOLD_FACTOR, CLIENT_ORDERED_BYTES_MAX, CLIENT_REQUESTS_PER_LOG_MAX,
    CLIENT_REQUESTS_PER_SHARD_MAX, PRODUCER_BATCHES_MAX, PRODUCER_SMALL_BATCHES_MAX,
};

/// The estimate of a reply until the first ones arrive. A session admits calls whatever the size of their
/// replies, so the first window must be small enough for the shard to keep even the largest.
const FIRST_REPLY_COST_BYTES: u64 = 1024;

/// Runs until the sender of `rounds` is dropped and all proposals are finished. If they are those of
/// a `producer`, with this timeout, it also ends at the first failure.
pub(super) async fn run(
    route: &Route<impl ClientEnv>,
    rounds: mpsc::UnboundedReceiver<Round>,
    producer: Option<(Duration, Sessions)>,
) {
    let (producer, sessions) = producer.unzip();
    let now = route.env().instant();
    let mut writer = Writer {
        route,
        link: Link::new(route, sessions),
        backlog: Backlog::new(route, rounds),
        in_flight: VecDeque::new(),
        load: Load::default(),
        is_halted: true,
        expires_at: None,
        alarm: Alarm::new(route.env().clone()),
        producer,
        producer_deadline: now,
        refusal: None,
        unlocated_end: None,
        unlocated_calls: Vec::new(),
        doubt_end: 0,
        reply_cost: FIRST_REPLY_COST_BYTES,
        replied_bytes: 0,
        acknowledged_bytes: 0,
    };
    if let Err(error) = writer.run().await {
        writer.stop_producer(error);
    }
    drop(writer.backlog);
    if let Some(session) = writer.link.session
        && Box::pin(session.close(route)).await
    {
        route.abandoned.remove_producer(session);
    }
}

struct Writer<'a, E: ClientEnv> {
    route: &'a Route<E>,
    link: Link<'a, E>,
    backlog: Backlog<'a, E>,
    in_flight: VecDeque<Attempt>,
    load: Load,
    is_halted: bool,
    /// No attempt in flight expires earlier.
    expires_at: Option<Instant>,
    alarm: Alarm<E>,
    producer: Option<Duration>,
    producer_deadline: Instant,
    /// An error that fails a producer once nothing is in flight.
    refusal: Option<ClientError>,
    /// A producer's commands before this number are applied, but their indexes are not known yet.
    unlocated_end: Option<u64>,
    /// Calls that have their replies, and wait for their indexes.
    unlocated_calls: Vec<LocalBoxFuture<'a, (Vec<Answered>, Option<KnownIndexes>)>>,
    /// No attempt at or after this number has had an unknown outcome.
    doubt_end: u64,
    /// Estimate of the bytes that one stored reply counts towards the session's limit.
    reply_cost: u64,
    /// The total size of the replies that the shard has stored for finished calls.
    replied_bytes: u64,
    /// The part of `replied_bytes` that the shard has dropped again.
    acknowledged_bytes: u64,
}

struct Attempt {
    piece: Piece,
    call: Call,
    /// The value of [`Writer::replied_bytes`] when it was sent. It acknowledges those replies.
    replied_bytes: u64,
}

/// Calls with their replies.
type Answered = (Piece, Payloads);

/// `Ok(None)` means that an attempt had no effect, and should be repeated.
type Outcome = Result<Option<Response>, ClientError>;

impl<E: ClientEnv> Writer<'_, E> {
    /// Returns the error that stops a producer.
    async fn run(&mut self) -> Result<(), ClientError> {
        while self.idle().await {
            self.restart_timeout();
            self.link.losses = Losses::default();
            while !self.backlog.is_empty() {
                if self.link.losses.are_too_many() {
                    self.give_up_calls_in_doubt()?;
                    self.report_progress();
                    continue;
                }
                if self.is_halted {
                    Box::pin(self.resume()).await?;
                }
                poll_fn(|cx| {
                    let exchanged = self.poll_exchange(cx);
                    self.report_progress();
                    exchanged
                })
                .await;
                if let Some(end) = self.unlocated_end.take() {
                    Box::pin(self.locate_commands(end)).await;
                }
                // A lack of space does not settle the outcome of an earlier attempt.
                match self.refusal.take() {
                    Some(error) if !(self.is_in_doubt() && error.is_retryable()) => {
                        return Err(error);
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Waits for the next round. Meanwhile, acknowledges the last replies if they take room on the
    /// shard that other clients may need.
    async fn idle(&mut self) -> bool {
        let kept_bytes = self.replied_bytes - self.acknowledged_bytes;
        if let Some(session) = self.link.session.filter(|it| kept_bytes > it.idle_bytes_max()) {
            let acknowledged =
                Box::pin(session.acknowledge(self.route, RequestId(self.backlog.first())));
            match select(pin!(self.backlog.wait()), acknowledged).await {
                Either::Left((has_round, _)) => return has_round,
                Either::Right((true, _)) => self.acknowledged_bytes = self.replied_bytes,
                Either::Right((false, _)) => {}
            }
        }
        self.backlog.wait().await
    }

    fn restart_timeout(&mut self) {
        if let Some(timeout) = self.producer {
            self.producer_deadline = self.route.env().instant() + timeout;
        }
    }

    fn is_in_doubt(&self) -> bool {
        self.backlog.pieces.iter().any(|piece| piece.is_in_doubt)
    }

    fn fail_oldest(&mut self, error: ClientError) {
        if let Some(oldest) = self.backlog.pieces.pop_front() {
            self.backlog.fail(oldest, error);
        }
    }

    /// Fails the calls that the leaders have had, or returns the error that stops a producer.
    fn give_up_calls_in_doubt(&mut self) -> Result<(), ClientError> {
        if self.producer.is_some() {
            return Err(MAY_BE_FATAL);
        }
        self.link.losses = Losses::default();
        for piece in std::mem::take(&mut self.backlog.pieces) {
            if piece.is_in_doubt {
                self.backlog.fail(piece, MAY_BE_FATAL);
            } else {
                self.backlog.put_back(piece);
            }
        }
        Ok(())
    }

    fn stop_producer(&mut self, mut error: ClientError) {
        if self.is_in_doubt() {
            error = in_doubt(error);
            if let Some(session) = self.link.session {
                self.route.abandoned.add_producer(session, self.backlog.end());
            }
        }
        if let Some(oldest) = self.backlog.pieces.pop_front() {
            oldest.fail(error);
        }
    }

    /// Tells the reads that wait for abandoned calls which numbers they can revoke.
    #[inline]
    fn report_progress(&self) {
        let abandoned = &self.route.abandoned;
        if abandoned.has_calls()
            && self.producer.is_none()
            && self.unlocated_calls.is_empty()
            && let Some(session) = self.link.session
        {
            let in_flight = self.in_flight.iter().map(|attempt| attempt.piece.number);
            abandoned.note_progress(session, in_flight.fold(self.backlog.first(), u64::min));
        }
    }

    /// Tries to end a halt by the deadline of the oldest calls, which fail otherwise.
    async fn resume(&mut self) -> Result<(), ClientError> {
        let oldest = self.backlog.front().and_then(|piece| piece.deadline);
        let deadline = oldest.unwrap_or(self.producer_deadline);
        let resumed = {
            let mut resume = pin!(self.link.resume(deadline));
            poll_fn(|cx| {
                self.backlog.poll(cx, Some(deadline));
                resume.poll_unpin(cx)
            })
            .await
        };
        match resumed {
            Ok(true) => {
                // The oldest call is then not applied, so the session has accepted no later number.
                if self.doubt_end <= self.backlog.first() {
                    self.backlog.number_from(self.backlog.first());
                }
                self.is_halted = false;
            }
            Ok(false) if self.producer.is_some() && self.is_in_doubt() => return Err(EXPIRED),
            Ok(false) => {
                if self.producer.is_none() {
                    self.route.abandoned.clear_calls();
                }
                self.backlog.renumber(&EXPIRED);
                self.doubt_end = 0;
            }
            Err(error) if self.producer.is_some() => return Err(error),
            Err(error) => self.fail_oldest(error),
        }
        Ok(())
    }

    /// Sends and receives until nothing is in flight.
    fn poll_exchange(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            self.backlog.poll(cx, None);
            while self.send_next(cx).is_some() {}
            let located = self.poll_located(cx);
            let Some(oldest) = self.in_flight.front_mut() else { return located };
            if oldest.call.poll_unpin(cx).is_ready() {
                self.in_flight.pop_front().into_iter().for_each(|attempt| self.finish(attempt));
            } else if self.expires_at.is_some_and(|at| self.alarm.poll_until(cx, at).is_ready()) {
                self.expire();
            } else {
                return Poll::Pending;
            }
        }
    }

    /// Finishes the calls whose indexes have arrived. It is ready if no call waits for them.
    fn poll_located(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        for mut calls in std::mem::take(&mut self.unlocated_calls) {
            match calls.poll_unpin(cx) {
                Poll::Ready((calls, indexes)) => {
                    let indexes = indexes.unwrap_or_default();
                    calls.into_iter().for_each(|calls| self.succeed_at(calls, &indexes));
                }
                Poll::Pending => self.unlocated_calls.push(calls),
            }
        }
        if self.unlocated_calls.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Sends the oldest calls of the backlog, if the window has room and enough have gathered.
    fn send_next(&mut self, cx: &mut Context<'_>) -> Option<()> {
        let (attempts_max, enough) = match self.producer {
            None if self.link.session.is_some_and(|it| it.has_indexes) => {
                (CLIENT_REQUESTS_PER_LOG_MAX, self.load.calls / CLIENT_HOLD_FACTOR)
            }
            None => (CLIENT_REQUESTS_PER_SHARD_MAX, self.load.calls / CLIENT_HOLD_FACTOR),
            Some(_) if self.in_flight.len() < PRODUCER_SMALL_BATCHES_MAX => {
                (PRODUCER_BATCHES_MAX, self.load.calls)
            }
            Some(_) => (PRODUCER_BATCHES_MAX, usize::MAX),
        };
        self.is_halted = self.is_halted || self.link.are_indexes_due();
        if self.is_halted
            || self.in_flight.len() >= attempts_max
            || self.load.bytes >= CLIENT_ORDERED_BYTES_MAX
        {
            return None;
        }
        let (next, window) = (self.backlog.first(), self.link.window(self.reply_cost));
        let first = self.in_flight.front().map_or(next, |oldest| oldest.piece.number);
        let follows_gap = self.in_flight.back().is_some_and(|last| last.piece.end() != next);
        let room = window.saturating_sub(next - first);
        if room <= window / 8 || follows_gap {
            return None;
        }
        let is_busy = enough < CLIENT_BUSY_CALLS
            && self.producer.is_none()
            && !self.in_flight.is_empty()
            && self.link.connection.as_ref().is_some_and(|it| it.requests.is_busy());
        let enough = if is_busy { CLIENT_BUSY_CALLS } else { enough };
        let piece = match self.backlog.poll_front(cx, enough, is_busy)? {
            front if front.payloads.len() as u64 > room => front.split_to(room as usize),
            _ => self.backlog.pieces.pop_front()?,
        };
        let call = self.link.send(&piece, RequestId(first)).counted();
        self.is_halted |= call.is_refused();
        self.load.add(Load::of(&piece));
        self.watch(piece.deadline.unwrap_or(self.producer_deadline));
        self.in_flight.push_back(Attempt { piece, call, replied_bytes: self.replied_bytes });
        Some(())
    }

    fn watch(&mut self, deadline: Instant) {
        self.expires_at = Some(self.expires_at.map_or(deadline, |at| at.min(deadline)));
    }

    /// Ends the attempts whose time is up.
    fn expire(&mut self) {
        let now = self.route.env().instant();
        self.expires_at = None;
        for mut attempt in std::mem::take(&mut self.in_flight) {
            let deadline = attempt.piece.deadline.unwrap_or(self.producer_deadline);
            if let Some(later) =
                Some(deadline).filter(|it| *it > now).or_else(|| attempt.call.extend(now))
            {
                self.watch(later);
                self.in_flight.push_back(attempt);
            } else {
                self.finish(attempt);
            }
        }
    }

    fn finish(&mut self, Attempt { mut piece, call, replied_bytes }: Attempt) {
        self.load.subtract(Load::of(&piece));
        let node = self.link.connection.as_ref().map_or(NodeId(0), |it| it.peer.node);
        let deadline = piece.deadline.unwrap_or(self.producer_deadline);
        for (count, response) in call.finish() {
            let outcome = self.route.review_proposal(node, response);
            // The calls of the store have no tag, and run no code of the application.
            if piece.is_tagged
                && matches!(outcome, Err(ClientError::OutcomeUnknown(_)))
                && self.route.env().instant() < deadline
            {
                self.link.losses.note_loss();
            }
            match self.producer {
                Some(_) => self.settle_commands(piece.split_to(usize::MAX), outcome),
                None => self.settle_calls(piece.split_to(count), outcome, replied_bytes),
            }
        }
    }

    fn retry(&mut self, piece: Piece) {
        self.is_halted = true;
        self.backlog.put_back(piece);
    }

    fn settle_calls(&mut self, mut piece: Piece, outcome: Outcome, acknowledged_bytes: u64) {
        let (mut replies, end) =
            match outcome.map(|it| it.map(|response| replies_to(&piece, response))) {
                Ok(Some(Some(applied))) => {
                    (applied.replies, applied.first_index.0.wrapping_add(applied.count as u64))
                }
                Ok(Some(None)) => return self.backlog.fail(piece, mismatch()),
                Ok(None) => return self.retry(piece),
                Err(ClientError::OutcomeUnknown(_)) => {
                    if !std::mem::replace(&mut piece.is_in_doubt, true) {
                        self.replied_bytes += self.reply_cost * piece.payloads.len() as u64;
                    }
                    self.doubt_end = self.doubt_end.max(piece.end());
                    piece.cancel.iter_mut().for_each(|cancel| cancel.is_in_doubt = true);
                    return self.retry(piece);
                }
                // This attempt was rejected, but the earlier one may still be applied.
                Err(error) if error.is_retryable() && piece.is_in_doubt => {
                    use ClientError::{LogFull, NoSpace, OutOfMemory};
                    if matches!(error, NoSpace | OutOfMemory | LogFull) {
                        let token = self.route.env().random().to_le_bytes();
                        let cancel = Cancel { token, refusal: error, is_in_doubt: false };
                        piece.cancel.get_or_insert(Box::new(cancel));
                    }
                    return self.retry(piece);
                }
                Err(error) => {
                    self.link.backoff = Backoff::default();
                    return self.backlog.fail(piece, error);
                }
            };
        // Each cancellation has its own outcome.
        let together = if piece.cancel.is_some() { 1 } else { usize::MAX };
        let mut duplicates = Vec::new();
        let is_new = |reply: &[u8]| strip_applied(reply).is_some();
        while !replies.is_empty() {
            let are_new = replies.iter().next().is_some_and(is_new);
            let is_alike = |it: &&[u8]| is_applied(it) && is_new(it) == are_new;
            if let count @ 1.. = replies.iter().take(together).take_while(is_alike).count() {
                self.acknowledged_bytes = self.acknowledged_bytes.max(acknowledged_bytes);
                let index = LogIndex(end.wrapping_sub(replies.len() as u64));
                let (calls, replies) = (piece.split_to(count), replies.split_to(count));
                match are_new {
                    true => self.succeed(calls, index, replies),
                    false => duplicates.push((calls, replies)),
                }
                continue;
            }
            let reply = replies.iter_shared().next().unwrap_or_default();
            let count = replies.iter().take_while(|it| *it == reply).count();
            let (refused, _) = (piece.split_to(count), replies.split_to(count));
            match SessionReply::decode(&reply) {
                Ok(SessionReply::WindowFull) => self.retry(refused),
                Ok(SessionReply::RepliesFull) => {
                    self.link.crowded_at = Some(self.route.env().instant());
                    self.retry(refused);
                }
                Ok(SessionReply::UnknownSession) => {
                    self.link.is_expired = true;
                    self.retry(refused);
                }
                _ => self.backlog.fail(refused, mismatch()),
            }
        }
        if !duplicates.is_empty() {
            self.locate_calls(duplicates, piece.deadline);
        }
    }

    /// Finishes calls that an earlier attempt has applied, once their indexes are known.
    fn locate_calls(&mut self, calls: Vec<Answered>, deadline: Option<Instant>) {
        let session = self.link.session.filter(|it| it.has_indexes);
        let (Some(session), Some(deadline), route) = (session, deadline, self.route) else {
            return calls.into_iter().for_each(|it| self.succeed_at(it, &KnownIndexes::default()));
        };
        self.is_halted = true;
        let located = async move { (calls, session.locate(route, deadline).await) };
        self.unlocated_calls.push(located.boxed_local());
    }

    fn succeed_at(&mut self, (mut piece, mut replies): Answered, indexes: &KnownIndexes) {
        while !piece.payloads.is_empty() {
            let (index, count) = indexes.locate(piece.number);
            self.succeed(piece.split_to(count), index.unwrap_or_default(), replies.split_to(count));
        }
    }

    /// Finishes calls whose entries start at `index`, which is 0 if it is unknown.
    fn succeed(&mut self, mut piece: Piece, index: LogIndex, mut replies: Payloads) {
        let bytes_max = self.link.session.map_or(0, |session| session.limits.reply_bytes);
        let kept = replies.iter().map(|reply| reply.len() as u64 - 1).filter(|it| *it <= bytes_max);
        let count = replies.len() as u64;
        let bytes = kept.sum::<u64>() + count * SESSION_REPLY_COST_BYTES;
        // One byte more leaves room for replies that grow.
        self.reply_cost = (7 * self.reply_cost + bytes + count).div_ceil(7 + count);
        self.replied_bytes += bytes;
        (self.link.backoff, self.link.losses) = Default::default();
        if let Some(cancel) = piece.cancel.take() {
            let reply = replies.iter_shared().next().unwrap_or_default();
            let reply = into_answer(reply).reply;
            // Without its reply, the entry that took the number may have been a cancellation.
            piece.is_in_doubt = reply.is_none() && cancel.is_in_doubt;
            if piece.is_in_doubt || reply.is_some_and(|it| it == cancel.token[..]) {
                return piece.fail(cancel.refusal);
            }
        }
        // The store's calls have no tag, and remove this status themselves.
        if piece.is_tagged && self.link.session.is_some_and(|session| session.has_timers) {
            replies = replies.iter_shared().map(without_status_of_timers).collect();
        }
        let applied = CommittedBatch::new(Term(0), index, piece.payloads.len(), replies);
        piece.succeed(applied);
    }

    fn settle_commands(&mut self, mut piece: Piece, outcome: Outcome) {
        match outcome {
            Ok(Some(Response::BatchCommitted(applied))) => {
                match applied.replies.iter_shared().next().map(|it| SessionReply::decode(&it)) {
                    // A reply is missing only if it was too large to send. Only the state machine
                    // produces such replies, so the command was applied.
                    None | Some(Ok(SessionReply::Applied(_) | SessionReply::ReplyGone)) => {
                        return self.acknowledge(piece, applied.first_index);
                    }
                    Some(Ok(SessionReply::WindowFull)) => {}
                    Some(Ok(SessionReply::UnknownSession)) => self.link.is_expired = true,
                    Some(_) => self.refusal = Some(mismatch()),
                }
            }
            // The rest goes alone next time. It is not in doubt, so it can be refused for its own reason.
            Ok(Some(Response::BatchInterrupted(applied, Cause::Elsewhere, _)))
                if (1..piece.payloads.len()).contains(&applied.count) =>
            {
                let mut front = piece.split_to(applied.count);
                front.is_in_doubt = true;
                self.retry(front);
            }
            Ok(Some(Response::BatchInterrupted(..))) | Err(ClientError::OutcomeUnknown(_)) => {
                piece.is_in_doubt = true;
            }
            Ok(Some(Response::BatchDropped(_, reason))) => {
                self.refusal = Some(ClientError::Rejected(reason))
            }
            Ok(Some(_)) => self.refusal = Some(mismatch()),
            Ok(None) => {}
            Err(error) => drop(self.refusal.get_or_insert(error)),
        }
        self.retry(piece);
    }

    /// Handles a producer's commands that are applied, by the attempt at `index` or an earlier one. The
    /// session allows no gaps, so the commands before them are applied too.
    fn acknowledge(&mut self, piece: Piece, index: LogIndex) {
        // A round with a dropped command must not count as applied just because a later one was.
        if matches!(self.refusal, Some(ClientError::Rejected(_))) {
            return self.backlog.put_back(piece);
        }
        self.refusal = None;
        self.restart_timeout();
        if piece.is_in_doubt || self.backlog.first() < piece.number {
            self.unlocated_end = self.unlocated_end.max(Some(piece.end()));
            self.retry(piece);
        } else {
            self.succeed(piece, index, Payloads::default());
        }
    }

    /// Reports a producer's commands before `end` as applied, with the indexes that the session knows.
    async fn locate_commands(&mut self, end: u64) {
        let mut indexes = KnownIndexes::default();
        if let Some(session) = self.link.session
            && let Some(answer) = session.locate(self.route, self.producer_deadline).await
        {
            indexes = answer;
            self.restart_timeout();
        }
        while self.backlog.first() < end
            && let Some(piece) = self.backlog.pieces.pop_front()
        {
            self.succeed_at((piece, Payloads::default()), &indexes);
        }
    }
}

/// Removes the status of timers from a reply. It follows the status of the session.
fn without_status_of_timers(reply: Bytes) -> Bytes {
    match TimerReply::decode(&reply.slice(1..)) {
        Ok(TimerReply::Applied(own)) => [&reply[..1], &own].concat().into(),
        _ => reply,
    }
}

fn mismatch() -> ClientError {
    ClientError::OutcomeUnknown(MISMATCH.into())
}
