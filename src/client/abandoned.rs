//! [`Abandoned`]: the writes to one shard whose callers were told that the outcome is unknown.
//!
//! Such a write may still be on its way or in the log, where a read would overtake it. The next
//! linearizable read therefore *settles* it first: the write is then applied, or never will be.
//!
//! | abandoned | is settled by |
//! |---|---|
//! | a call in a session | [revoking](Session::revoke) its number, once all earlier calls are finished |
//! | a producer's commands | closing its session, or else revoking all its numbers |
//! | a write whose session has ended | nothing, because only that session would apply it |
//! | a proposal without a session | revoking its [pass](coracle_engine::call::gate) |

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Instant;

use super::ClientError;
use super::env::ClientEnv;
use super::route::{Backoff, Route};
use super::session::Session;

#[derive(Default)]
pub(super) struct Abandoned {
    /// The number after the last abandoned call in the client's session, or 0 if all are settled.
    calls_end: Cell<u64>,
    /// That session, and the number of its oldest unfinished call. It is kept only while calls are unsettled.
    progress: RefCell<Option<Box<(Session, u64)>>>,
    /// The sessions of failed producers, each with a number that it has not used.
    producers: RefCell<VecDeque<(Session, u64)>>,
}

impl Abandoned {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        !self.has_calls() && self.producers.borrow().is_empty()
    }

    #[inline]
    pub(super) fn has_calls(&self) -> bool {
        self.calls_end.get() > 0
    }

    /// Adds calls of the client's session, whose numbers are below `end`.
    pub(super) fn add_calls(&self, end: u64) {
        self.calls_end.update(|known| known.max(end));
    }

    /// Records that all calls of `session` before the number `first` are finished.
    pub(super) fn note_progress(&self, session: Session, first: u64) {
        self.progress.replace(Some(Box::new((session, first))));
    }

    /// Forgets the calls, because they are settled or their session has ended.
    pub(super) fn clear_calls(&self) {
        self.calls_end.set(0);
        self.progress.take();
    }

    /// Adds the commands of a producer, whose numbers are below `end`.
    pub(super) fn add_producer(&self, session: Session, end: u64) {
        let mut producers = self.producers.borrow_mut();
        // The shard has evicted the oldest session to make room for that many others.
        if producers.len() as u64 >= session.limits.sessions {
            producers.pop_front();
        }
        producers.push_back((session, end));
    }

    pub(super) fn remove_producer(&self, session: Session) {
        self.producers.borrow_mut().retain(|(other, _)| *other != session);
    }

    /// Settles the writes that are abandoned now. Later ones are concurrent with the caller's read.
    pub(super) async fn settle(
        &self,
        route: &Route<impl ClientEnv>,
        deadline: Instant,
    ) -> Result<(), ClientError> {
        let calls_end = self.calls_end.get();
        let producers = self.producers.borrow().clone();
        let mut backoff = Backoff::default();
        while self.has_unfinished(calls_end) {
            if route.env().instant() >= deadline {
                return Err(unsettled("the shard has not answered the client's earlier writes"));
            }
            backoff.pause(route.env(), deadline).await;
        }
        if calls_end > 0 {
            self.revoke_calls(route, deadline).await?;
        }
        route.passes.revoke_lost(route, deadline).await.map_err(explain)?;
        for (session, end) in producers {
            session.revoke(route, end, deadline).await.map_err(explain)?;
            self.remove_producer(session);
        }
        Ok(())
    }

    /// Returns true if a call before `end` still has a caller. Revoking a later one would also revoke that call.
    fn has_unfinished(&self, end: u64) -> bool {
        let first = self.progress.borrow().as_deref().map_or(0, |(_, first)| *first);
        // Another read may have settled the calls meanwhile.
        first < end.min(self.calls_end.get())
    }

    /// Revokes all finished calls.
    async fn revoke_calls(
        &self,
        route: &Route<impl ClientEnv>,
        deadline: Instant,
    ) -> Result<(), ClientError> {
        let progress = || self.progress.borrow().as_deref().copied();
        let Some((session, first @ 2..)) = progress() else { return Ok(()) };
        session.revoke(route, first - 1, deadline).await.map_err(explain)?;
        let is_same_session = progress().is_some_and(|(current, _)| current == session);
        if is_same_session && self.calls_end.get() <= first {
            self.clear_calls();
        }
        Ok(())
    }
}

/// Converts the error of a revocation, which is a write, into that of a read.
fn explain(error: ClientError) -> ClientError {
    match error {
        ClientError::OutcomeUnknown(reason) => unsettled(&reason),
        error if error.is_retryable() => unsettled(&error.to_string()),
        error => error,
    }
}

fn unsettled(reason: &str) -> ClientError {
    ClientError::Unavailable(format!(
        "this read must wait until a write with an unknown outcome is applied or revoked: {reason}"
    ))
}
