//! [`Pipeline`] sends proposals to a shard's leader in order, with many in flight.
//!
//! All proposals in flight share one connection. After a failure the pipeline *halts*: it sends
//! nothing until all outstanding responses have arrived. The caller then resumes it and resends all
//! unacknowledged proposals in order. The session on the shard detects duplicates and rejects gaps.

use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use coracle_engine::wire::client::{AnyRequest, AnyResponse};
use futures_util::FutureExt;

use super::ClientError;
use super::connection::{Call, Connection};
use super::env::{Alarm, ClientEnv};
use super::router::{Backoff, Route};

/// An ordered stream of proposals. `T` is the tag that matches a response to its proposal.
pub(super) struct Pipeline<'a, E: ClientEnv, T> {
    route: &'a Route<E>,
    connection: Option<Rc<Connection<E>>>,
    in_flight: VecDeque<(T, Call)>,
    is_halted: bool,
    backoff: Backoff,
    alarm: Alarm<E>,
}

impl<'a, E: ClientEnv, T> Pipeline<'a, E, T> {
    /// Creates a halted pipeline.
    pub(super) fn new(route: &'a Route<E>) -> Self {
        Self {
            route,
            connection: None,
            in_flight: VecDeque::new(),
            is_halted: true,
            backoff: Backoff::default(),
            alarm: Alarm::new(route.env().clone()),
        }
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    pub(super) fn is_halted(&self) -> bool {
        self.is_halted
    }

    pub(super) fn halt(&mut self) {
        self.is_halted = true;
    }

    /// Resets the backoff after a proposal finishes, so that the next retry starts without a delay.
    pub(super) fn note_progress(&mut self) {
        self.backoff = Backoff::default();
    }

    /// Backs off, then connects to the presumed leader. No proposal may be in flight.
    pub(super) async fn resume(&mut self, deadline: Instant) -> Result<(), ClientError> {
        self.backoff.pause(self.route.env(), deadline).await;
        self.connection = Some(self.route.connect_to_leader(deadline).await?);
        self.is_halted = false;
        Ok(())
    }

    /// Sends a proposal. The pipeline must not be halted.
    pub(super) fn send(&mut self, tag: T, request: &AnyRequest) {
        let call = self.connection.as_ref().expect("the request has resumed").start(request);
        self.is_halted |= matches!(call, Call::Refused(_));
        self.in_flight.push_back((tag, call));
    }

    /// Polls for the outcome of the oldest proposal in flight, reporting it as unknown once
    /// `deadline` passes. `Ok(None)` means that this attempt was not applied and should be retried.
    /// Both cases halt the pipeline.
    pub(super) fn poll_outcome(
        &mut self,
        cx: &mut Context<'_>,
        deadline: Instant,
    ) -> Poll<(T, Result<Option<AnyResponse>, ClientError>)> {
        let (Some((_, call)), Some(connection)) = (self.in_flight.front_mut(), &self.connection)
        else {
            return Poll::Pending;
        };
        let response = match call.poll_unpin(cx) {
            Poll::Ready(response) => response,
            Poll::Pending => {
                ready!(self.alarm.poll_until(cx, deadline));
                None
            }
        };
        let response = response.unwrap_or_else(|| connection.abandon(call));
        let outcome = self.route.review_proposal(connection.peer.node, response);
        self.is_halted |= matches!(outcome, Ok(None) | Err(ClientError::OutcomeUnknown(_)));
        let (tag, _) = self.in_flight.pop_front().expect("the request was polled");
        Poll::Ready((tag, outcome))
    }
}
