//! Exactly-once proposals to one shard, applied in call order.
//!
//! The proposals share one session and one [`Pipeline`]. Each is a separate request on the wire, so
//! that it has its own reply and can be rejected individually. The leader batches consecutive
//! proposals. Until all nodes support ordered session entries (`OrderedEntry`), plain session
//! requests are sent instead, which keep their order only as long as none has to be retried.
//!
//! Proposals with a [`Grouping`] are the exception: those that wait together become one request.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use coracle_engine::limits::{SESSION_REPLY_COST_BYTES, SESSION_WINDOW_MAX};
use coracle_engine::session::{Answer, Entry, OrderedEntry, RequestId, SessionReply};
use coracle_engine::wire::client::{AnyRequest, AnyResponse, Request, Response};
use futures_channel::mpsc;
use futures_util::StreamExt;
use futures_util::future::{Either, select};

use super::env::ClientEnv;
use super::group::{Group, Grouping, are_close};
use super::pipeline::Pipeline;
use super::router::{MISMATCH, Route};
use super::session::{EXPIRED, Session, check_size, in_doubt};
use super::{ClientError, Permit, Reply};
use crate::limits::{
    CLIENT_GROUP_HOLD_FACTOR, CLIENT_ORDERED_BYTES_MAX, CLIENT_UPGRADE_CHECK_INTERVAL,
};

/// A call of [`Client::propose_once`](super::Client::propose_once).
pub(super) struct Proposal {
    payload: Bytes,
    deadline: Instant,
    /// `None` once the caller has its result.
    answer: Option<Reply<Answer>>,
    /// Whether an earlier attempt may have been applied, or may still be.
    is_in_doubt: bool,
    /// The value of [`Once::replied_bytes`] at the last attempt, which acknowledges those replies.
    replied_bytes: u64,
    permit: Permit,
    grouping: Option<Grouping>,
    /// Present once the proposal is queued, if it has a grouping.
    group: Option<Box<Group>>,
}

impl Proposal {
    pub(super) fn new(
        payload: Bytes,
        grouping: Option<Grouping>,
        deadline: Instant,
        answer: Reply<Answer>,
        permit: Permit,
    ) -> Option<Self> {
        if let Err(error) = check_size(payload.len()) {
            drop(answer.send(Err(error)));
            return None;
        }
        let answer = Some(answer);
        Some(Self {
            payload,
            deadline,
            answer,
            is_in_doubt: false,
            replied_bytes: 0,
            permit,
            grouping,
            group: None,
        })
    }

    /// Adds `next` to this proposal's group, or else returns it.
    fn absorb(&mut self, next: Self) -> Option<Self> {
        let is_in_time = are_close(self.deadline, next.deadline);
        match (&mut self.group, next) {
            (
                Some(group),
                Self { payload, answer: Some(answer), permit, grouping: Some(how), .. },
            ) if group.accepts(how, &payload) && is_in_time => {
                group.add(payload, answer, permit);
                None
            }
            (_, next) => Some(next),
        }
    }

    fn finish(&mut self, mut result: Result<Answer, ClientError>) {
        if let Some(group) = &mut self.group {
            result = group.finish(&result);
        }
        // The caller may have dropped the receiver.
        drop(self.answer.take().map(|answer| answer.send(result)));
    }

    /// Fails the proposal with `error`, or with an unknown outcome if an earlier attempt may be
    /// applied.
    fn fail(&mut self, error: ClientError) {
        self.finish(Err(if self.is_in_doubt { in_doubt(error) } else { error }));
    }
}

/// Runs until the sender of `calls` is dropped and all proposals are finished.
pub(super) async fn run(
    route: &Route<impl ClientEnv>,
    mut calls: mpsc::UnboundedReceiver<Proposal>,
) {
    let mut once = Once {
        route,
        pipeline: Pipeline::new(route),
        bytes_in_flight: 0,
        calls_in_flight: 0,
        session: None,
        is_expired: false,
        queue: VecDeque::new(),
        first: 1,
        next: 1,
        unordered_until: None,
        reply_cost: SESSION_REPLY_COST_BYTES,
        replied_bytes: 0,
        acknowledged_bytes: 0,
    };
    while let Some(proposal) = once.idle(&mut calls).await {
        once.push(proposal);
        while let Some(deadline) = once.queue.front().map(|oldest| oldest.deadline) {
            if once.pipeline.in_flight() > 0 || once.can_send(deadline) {
                poll_fn(|cx| once.poll_exchange(cx, &mut calls)).await;
            } else if let Err(error) = once.resume(deadline).await {
                if once.queue[0].is_in_doubt {
                    once.replied_bytes += once.reply_cost;
                }
                once.queue[0].fail(error);
                once.pipeline.halt();
            }
            once.pop_finished();
        }
    }
    if let Some(session) = once.session {
        session.close(route).await;
    }
}

struct Once<'a, E: ClientEnv> {
    route: &'a Route<E>,
    /// Each proposal is tagged with its number, its payload length and its number of calls.
    pipeline: Pipeline<'a, E, (u64, usize, usize)>,
    bytes_in_flight: usize,
    calls_in_flight: usize,
    session: Option<Session>,
    /// Whether the shard has reported the session as unknown.
    is_expired: bool,
    /// Proposals, starting at the oldest unfinished one.
    queue: VecDeque<Proposal>,
    /// The number of `queue[0]`. Numbers serve as request IDs and continue across sessions.
    first: u64,
    /// The number of the proposal to send next.
    next: u64,
    /// `None` while ordered entries are in use. Otherwise, the time at which to check again whether
    /// the cluster supports them.
    unordered_until: Option<Instant>,
    /// Moving average of the bytes that one stored reply counts toward the session's size limit.
    reply_cost: u64,
    /// The total size of the replies that the shard has stored for finished proposals.
    replied_bytes: u64,
    /// The part of `replied_bytes` that the shard has dropped again.
    acknowledged_bytes: u64,
}

impl<E: ClientEnv> Once<'_, E> {
    /// Waits for the next call. Meanwhile, acknowledges the last replies if they take room on the
    /// shard that other clients may need.
    async fn idle(&mut self, calls: &mut mpsc::UnboundedReceiver<Proposal>) -> Option<Proposal> {
        let kept_bytes = self.replied_bytes - self.acknowledged_bytes;
        if let Some(session) = self.session.filter(|it| kept_bytes > it.idle_bytes_max()) {
            let acknowledged = pin!(session.acknowledge(self.route, RequestId(self.first)));
            match select(calls.next(), acknowledged).await {
                Either::Left((call, _)) => return call,
                Either::Right((true, _)) => self.acknowledged_bytes = self.replied_bytes,
                Either::Right((false, _)) => {}
            }
        }
        calls.next().await
    }

    fn push(&mut self, proposal: Proposal) {
        let rest = match self.queue.back_mut() {
            Some(last) => last.absorb(proposal),
            None => Some(proposal),
        };
        if let Some(mut new) = rest {
            new.group = new.grouping.map(|how| Box::new(Group::new(how, new.payload.clone())));
            self.queue.push_back(new);
        }
    }

    fn can_send(&self, deadline: Instant) -> bool {
        !self.pipeline.is_halted() && self.route.env().instant() < deadline
    }

    fn pop_finished(&mut self) {
        while self.queue.front().is_some_and(|oldest| oldest.answer.is_none()) {
            self.queue.pop_front();
            self.first += 1;
        }
        // Proposals can finish before they are resent, so `first` may have overtaken `next`.
        self.next = self.next.max(self.first);
    }

    /// Prepares the pipeline to resend from the oldest proposal, unless the session turns out to
    /// have expired.
    async fn resume(&mut self, deadline: Instant) -> Result<(), ClientError> {
        let route = self.route;
        if self.session.is_none() {
            self.session = Some(Session::open(route, deadline).await?);
            self.unordered_until = Some(route.env().instant());
        }
        if self.unordered_until.is_some() {
            // Unordered entries can leave gaps in the request IDs, and an ordered entry whose ID is
            // in such a gap would be mistaken for a duplicate.
            let is_clean = self.queue.iter().all(|it| it.answer.is_some() && !it.is_in_doubt);
            let is_ordered = is_clean && route.has_batches(deadline).await? == Some(true);
            self.unordered_until =
                (!is_ordered).then(|| route.env().instant() + CLIENT_UPGRADE_CHECK_INTERVAL);
        }
        self.pipeline.resume(deadline).await?;
        self.next = self.first;
        if self.is_expired || self.session.is_some_and(|session| !session.is_valid(route)) {
            (self.session, self.is_expired) = (None, false);
            self.pipeline.halt();
            self.queue.iter_mut().filter(|it| it.is_in_doubt).for_each(|it| it.fail(EXPIRED));
        }
        Ok(())
    }

    /// Sends as many proposals as the window allows and processes the outcomes that have arrived.
    fn poll_exchange(
        &mut self,
        cx: &mut Context<'_>,
        calls: &mut mpsc::UnboundedReceiver<Proposal>,
    ) -> Poll<()> {
        while self.queue.len() < SESSION_WINDOW_MAX as usize
            && let Poll::Ready(Some(proposal)) = calls.poll_next_unpin(cx)
        {
            self.push(proposal);
        }
        self.send();
        let mut has_outcomes = false;
        while let Some(deadline) = self.queue.front().map(|oldest| oldest.deadline)
            && let Poll::Ready(((number, bytes, count), outcome)) =
                self.pipeline.poll_outcome(cx, deadline)
        {
            self.bytes_in_flight -= bytes;
            self.calls_in_flight -= count;
            self.receive(number, outcome);
            self.pop_finished();
            has_outcomes = true;
        }
        if has_outcomes || self.pipeline.in_flight() == 0 { Poll::Ready(()) } else { Poll::Pending }
    }

    fn send(&mut self) {
        let Some(Session { id: session, limits, .. }) = self.session else { return };
        let window =
            if self.unordered_until.is_some() { limits.window } else { SESSION_WINDOW_MAX };
        let window = window.min(limits.session_bytes / self.reply_cost).max(1);
        if self.unordered_until.is_some_and(|until| self.route.env().instant() > until) {
            self.pipeline.halt();
        }
        let end = self.first + self.queue.len() as u64;
        while !self.pipeline.is_halted()
            && self.next - self.first < window
            && self.bytes_in_flight < CLIENT_ORDERED_BYTES_MAX
            && let Some(proposal) = self.queue.get_mut((self.next - self.first) as usize)
        {
            let (request, first) = (RequestId(self.next), RequestId(self.first));
            if proposal.answer.is_none() && self.unordered_until.is_none() {
                break; // it may have left a gap, so later ones wait until they can acknowledge it
            }
            let count = proposal.group.as_ref().map_or(1, |group| group.len());
            if let Some(group) = &mut proposal.group {
                let may_grow = group.is_open() && self.next + 1 == end;
                if may_grow && count * CLIENT_GROUP_HOLD_FACTOR < self.calls_in_flight {
                    break;
                }
                if let Some(joined) = group.close() {
                    proposal.payload = joined;
                }
            }
            self.next += 1;
            if proposal.answer.is_none() {
                continue;
            }
            proposal.replied_bytes = self.replied_bytes;
            let (payload, bytes) = (proposal.payload.clone(), proposal.payload.len());
            let entry = if self.unordered_until.is_none() {
                OrderedEntry::Request { session, request, first, payload }.encode()
            } else if self.route.is_upgraded() {
                Entry::RequestInTurn { session, request, first, payload }.encode()
            } else {
                Entry::Request { session, request, first, payload }.encode()
            };
            let proposal = AnyRequest::Basic(Request::Propose(self.route.shard(), entry));
            self.pipeline.send((request.0, bytes, count), &proposal);
            self.calls_in_flight += count;
            self.bytes_in_flight += bytes;
        }
    }

    fn receive(&mut self, number: u64, outcome: Result<Option<AnyResponse>, ClientError>) {
        let proposal = &mut self.queue[(number - self.first) as usize];
        let mismatch = Err(ClientError::OutcomeUnknown(MISMATCH.into()));
        let answer = |reply, is_duplicate| Ok(Answer { reply, is_duplicate });
        let result = match outcome {
            Ok(Some(AnyResponse::Basic(Response::Committed(.., reply)))) => {
                match SessionReply::decode(&reply) {
                    Ok(SessionReply::Applied(reply)) => answer(Some(reply), false),
                    Ok(SessionReply::Duplicate(reply)) => answer(Some(reply), true),
                    Ok(SessionReply::ReplyGone) => answer(None, true),
                    Ok(SessionReply::WindowFull | SessionReply::RepliesFull) => {
                        return self.pipeline.halt();
                    }
                    Ok(SessionReply::UnknownSession) => {
                        self.is_expired = true;
                        return self.pipeline.halt();
                    }
                    _ => mismatch,
                }
            }
            Ok(Some(_)) => mismatch,
            Ok(None) => return,
            Err(ClientError::OutcomeUnknown(_)) => return proposal.is_in_doubt = true,
            // This attempt was rejected, but the earlier one may still be applied.
            Err(ClientError::NoSpace | ClientError::OutOfMemory | ClientError::LogFull)
                if proposal.is_in_doubt =>
            {
                return self.pipeline.halt();
            }
            // The earlier attempt may have gone to a leader with another program.
            Err(error) if proposal.is_in_doubt => Err(in_doubt(error)),
            Err(error) => Err(error),
        };
        if let (Ok(answer), Some(session)) = (&result, &self.session) {
            let bytes = answer.reply.as_ref().map_or(0, |reply| reply.len() as u64);
            let kept = if bytes <= session.limits.reply_bytes { bytes } else { 0 };
            self.reply_cost = (7 * self.reply_cost + SESSION_REPLY_COST_BYTES + kept) / 8;
            self.replied_bytes += SESSION_REPLY_COST_BYTES + kept;
            self.acknowledged_bytes = proposal.replied_bytes;
        }
        proposal.finish(result);
        self.pipeline.note_progress();
    }
}
