//! Delivers a producer's batches through a [`Pipeline`], in a dedicated session.
//!
//! A batch requests only the reply to its last command. The session allows no gaps, so if that
//! command is applied or is a duplicate, all earlier commands are applied too, including those of
//! earlier batches.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use coracle_engine::Payloads;
use coracle_engine::session::{OrderedEntry, SessionReply};
use coracle_engine::wire::client::{AnyRequest, AnyResponse};

use super::Outlet;
use crate::client::ClientError;
use crate::client::env::ClientEnv;
use crate::client::pipeline::Pipeline;
use crate::client::router::{MISMATCH, Route};
use crate::client::session::{EXPIRED, Session, in_doubt};
use crate::limits::{PRODUCER_BATCHES_MAX, PRODUCER_SMALL_BATCHES_MAX};

/// Runs until the producer has failed, or is dropped and all its commands are applied.
pub(in crate::client) async fn deliver(
    route: &Route<impl ClientEnv>,
    outlet: Outlet,
    timeout: Duration,
) {
    let mut delivery = Delivery {
        route,
        outlet,
        pipeline: Pipeline::new(route),
        timeout,
        deadline: route.env().instant(),
        session: None,
        is_expired: false,
        refusal: None,
        batches: VecDeque::new(),
        sent: 0,
        first: 1,
        doubt_end: 0,
    };
    if let Err(error) = delivery.run().await {
        delivery.outlet.fail(if delivery.is_in_doubt() { in_doubt(error) } else { error });
    }
    if let Some(session) = delivery.session {
        session.close(route).await;
    }
}

struct Delivery<'a, E: ClientEnv> {
    route: &'a Route<E>,
    outlet: Outlet,
    /// Each batch is tagged with the sequence number after its last command.
    pipeline: Pipeline<'a, E, u64>,
    timeout: Duration,
    /// The time by which the next batch must be acknowledged.
    deadline: Instant,
    session: Option<Session>,
    /// Whether the shard has reported the session as unknown.
    is_expired: bool,
    /// An error that fails the producer once no batch is in flight.
    refusal: Option<ClientError>,
    /// Unacknowledged batches, oldest first.
    batches: VecDeque<Payloads>,
    /// Number of `batches` sent since the pipeline last resumed.
    sent: usize,
    /// Sequence number of the first unacknowledged command.
    first: u64,
    /// No command at or after this sequence number has had an attempt with an unknown outcome.
    doubt_end: u64,
}

impl<E: ClientEnv> Delivery<'_, E> {
    async fn run(&mut self) -> Result<(), ClientError> {
        while let Some(batch) = poll_fn(|cx| self.outlet.poll_take(cx, true)).await {
            self.batches.push_back(batch);
            self.deadline = self.route.env().instant() + self.timeout;
            while !self.batches.is_empty() {
                if self.pipeline.is_halted() {
                    self.resume().await?;
                }
                poll_fn(|cx| self.poll_exchange(cx)).await;
                // A rejection for lack of space does not settle the outcome of earlier attempts, so
                // keep retrying while an earlier attempt may have been applied.
                let is_in_doubt = self.is_in_doubt();
                match self.refusal.take() {
                    Some(error) if !(is_in_doubt && error.is_retryable()) => return Err(error),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn is_in_doubt(&self) -> bool {
        self.first < self.doubt_end
    }

    /// Prepares the pipeline to resend from the oldest batch, opening a new session if necessary.
    async fn resume(&mut self) -> Result<(), ClientError> {
        let (route, deadline) = (self.route, self.deadline);
        loop {
            if self.session.is_none() {
                route.wait_for_batches(deadline).await?;
                self.session = Some(Session::open(route, deadline).await?);
                (self.first, self.doubt_end, self.is_expired) = (1, 0, false);
            }
            self.pipeline.resume(deadline).await?;
            self.sent = 0;
            if !self.is_expired && self.session.is_some_and(|session| session.is_valid(route)) {
                return Ok(());
            }
            self.session = None;
            if self.is_in_doubt() {
                return Err(EXPIRED);
            }
        }
    }

    /// Sends and receives until nothing is in flight.
    fn poll_exchange(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            self.send(cx);
            if self.pipeline.in_flight() == 0 {
                return Poll::Ready(());
            }
            let (end, outcome) = std::task::ready!(self.pipeline.poll_outcome(cx, self.deadline));
            self.receive(end, outcome);
        }
    }

    fn send(&mut self, cx: &Context<'_>) {
        let Some(session) = self.session else { return };
        while !self.pipeline.is_halted() {
            if self.sent == self.batches.len() {
                let takes_any = self.sent < PRODUCER_SMALL_BATCHES_MAX;
                if self.sent >= PRODUCER_BATCHES_MAX {
                    return;
                }
                let Poll::Ready(Some(batch)) = self.outlet.poll_take(cx, takes_any) else { return };
                self.batches.push_back(batch);
            }
            let before: usize = self.batches.range(..self.sent).map(Payloads::len).sum();
            let (sequence, batch) = (self.first + before as u64, &self.batches[self.sent]);
            let commands = OrderedEntry::encode_commands(session.id, sequence, batch);
            let commands = commands.expect("a producer's batches leave room for the headers");
            let request = AnyRequest::Batch(self.route.shard(), commands);
            self.pipeline.send(sequence + batch.len() as u64, &request);
            self.sent += 1;
        }
    }

    fn receive(&mut self, end: u64, outcome: Result<Option<AnyResponse>, ClientError>) {
        let mismatch = || Some(ClientError::OutcomeUnknown(MISMATCH.into()));
        match outcome {
            Ok(Some(AnyResponse::Committed(applied))) => {
                match applied.replies.iter_shared().next().map(|it| SessionReply::decode(&it)) {
                    // A reply is missing only if it was too large to send. Only the state machine
                    // produces such replies, so the command was applied.
                    None | Some(Ok(SessionReply::Applied(_) | SessionReply::ReplyGone)) => {
                        return self.acknowledge(end);
                    }
                    Some(Ok(SessionReply::WindowFull)) => {}
                    Some(Ok(SessionReply::UnknownSession)) => self.is_expired = true,
                    Some(_) => self.refusal = mismatch(),
                }
            }
            Ok(Some(AnyResponse::Interrupted(..))) | Err(ClientError::OutcomeUnknown(_)) => {
                self.doubt_end = self.doubt_end.max(end);
            }
            Ok(Some(AnyResponse::Dropped(_, reason))) => {
                self.refusal = Some(ClientError::Rejected(reason));
            }
            Ok(Some(_)) => self.refusal = mismatch(),
            Ok(None) => {}
            Err(error) => drop(self.refusal.get_or_insert(error)),
        }
        self.pipeline.halt();
    }

    /// Acknowledges the commands before sequence number `end`.
    fn acknowledge(&mut self, end: u64) {
        // A batch with a dropped command must not count as applied just because a later batch was.
        if matches!(self.refusal, Some(ClientError::Rejected(_))) {
            return;
        }
        while self.first < end
            && let Some(batch) = self.batches.pop_front()
        {
            self.first += batch.len() as u64;
            self.sent -= 1;
            self.outlet.acknowledge(&batch);
        }
        self.deadline = self.route.env().instant() + self.timeout;
        self.pipeline.note_progress();
    }
}
