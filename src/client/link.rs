//! [`Link`]: the session and the connection through which ordered proposals reach a shard's leader.

use std::rc::Rc;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_engine::transport::wire::client::{Operation, Request};
use coracle_engine::{Replies, SealedBatch};
use coracle_shard::limits::{SESSION_CALLS_MAX, SESSION_WINDOW_MAX};
use coracle_shard::machine::identified::Identified;
use coracle_shard::machine::layers::session::{
    Cancellation, RequestId, RoundHeader, encode_calls, encode_commands,
};
use coracle_shard::machine::layers::timers;

use super::ClientError;
use super::connection::Connection;
use super::env::ClientEnv;
use super::losses::Losses;
use super::piece::Piece;
use super::producer::Sessions;
use super::requests::Call;
use super::route::{Backoff, Route};
use super::session::Session;
use crate::limits::CLIENT_INDEXES_RETRY_INTERVAL;

const CROWDED_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Link<'a, E: ClientEnv> {
    route: &'a Route<E>,
    is_producer: bool,
    /// The sessions that a producer has had.
    sessions: Option<Sessions>,
    pub(super) session: Option<Session>,
    /// Whether the shard has reported the session as unknown.
    pub(super) is_expired: bool,
    pub(super) connection: Option<Rc<Connection<E>>>,
    pub(super) backoff: Backoff,
    pub(super) losses: Losses,
    /// When the shard last had no room for more replies. The window then stays small for a while.
    pub(super) crowded_at: Option<Instant>,
    /// When to ask the session again to record indexes, after the shard has refused that.
    indexes_due: Option<Instant>,
}

impl<'a, E: ClientEnv> Link<'a, E> {
    pub(super) fn new(route: &'a Route<E>, sessions: Option<Sessions>) -> Self {
        let (session, is_expired, connection, backoff, crowded_at) = Default::default();
        Self {
            route,
            is_producer: sessions.is_some(),
            sessions,
            session,
            is_expired,
            connection,
            backoff,
            losses: Losses::default(),
            crowded_at,
            indexes_due: None,
        }
    }

    /// Backs off, and connects to the presumed leader. Returns false if the session has ended; the
    /// next call opens another.
    pub(super) async fn resume(&mut self, deadline: Instant) -> Result<bool, ClientError> {
        let route = self.route;
        if self.session.is_none() {
            let session = self.session.insert(Session::open(route, deadline).await?);
            if let Some(all) = &self.sessions {
                all.lock().unwrap_or_else(PoisonError::into_inner).push(session.id);
            }
        }
        self.backoff.pause(route.env(), deadline).await;
        if let Some(session) = self.session.filter(|_| self.losses.needs_proof()) {
            self.losses.note_proof(session.try_leader(route, deadline).await);
        }
        self.connection = Some(route.connect_to_leader(deadline).await?);
        self.start_indexes(deadline).await?;
        let is_expired = std::mem::take(&mut self.is_expired);
        self.session.take_if(|session| is_expired || !session.is_valid(route));
        Ok(self.session.is_some())
    }

    /// Makes the session record the indexes of its entries, if the callers need them.
    async fn start_indexes(&mut self, deadline: Instant) -> Result<(), ClientError> {
        self.indexes_due = None;
        let session = self.session.as_mut().expect("the session is open");
        if session.has_indexes || !(self.is_producer || session.has_log) {
            return Ok(());
        }
        let answer = session.indexes(self.route, deadline).await;
        let now = self.route.env().instant();
        match answer {
            Ok(Some(_)) => session.has_indexes = true,
            Err(error) if now >= deadline => return Err(error),
            // A refusal must not fail the writes, which get their own answer.
            Ok(None) | Err(_) => self.indexes_due = Some(now + CLIENT_INDEXES_RETRY_INTERVAL),
        }
        Ok(())
    }

    /// Returns true if the link should resume, to ask the session again to record indexes.
    pub(super) fn are_indexes_due(&self) -> bool {
        self.indexes_due.is_some_and(|due| self.route.env().instant() >= due)
    }

    fn resumed(&self) -> (&Session, &Connection<E>) {
        self.session.as_ref().zip(self.connection.as_deref()).expect("the link has resumed")
    }

    /// Returns how many requests may be unfinished, if the session counts `reply_cost` bytes for each.
    pub(super) fn window(&self, reply_cost: u64) -> u64 {
        if self.is_producer {
            return u64::MAX;
        }
        let (Session { limits, .. }, _) = self.resumed();
        let is_recent = |time| self.route.env().instant() < time + CROWDED_PAUSE;
        let is_crowded = self.crowded_at.is_some_and(is_recent);
        let window = if is_crowded { SESSION_WINDOW_MAX } else { SESSION_CALLS_MAX };
        window.min(limits.session_bytes / reply_cost).max(1)
    }

    /// Sends `piece`, under one header if possible. `first` is the oldest unfinished request.
    pub(super) fn send(&self, piece: &Piece, first: RequestId) -> Call {
        const FITS: &str = "a round leaves room for the headers";
        let (&Session { id: session, has_timers, .. }, Connection { requests, .. }) =
            self.resumed();
        let (shard, Piece { number, payloads, .. }) = (self.route.shard(), piece);
        if let Some(cancel) = &piece.cancel {
            let encode = |call| Cancellation::encode(session, RequestId(call), first, cancel.token);
            let entries = (*number..piece.end()).map(encode).collect();
            return requests.start_round(None, shard, Operation::Propose, &entries);
        }
        // At its memory limit, a leader admits a retry only if it can read each entry's number.
        let may_be_round = piece.is_tagged && !piece.is_in_doubt && !has_timers;
        if may_be_round && payloads.len() > 1 {
            let (request, first) = match self.is_producer {
                true => (
                    Request::Batch(
                        shard,
                        SealedBatch::from_sealed(payloads.clone(), Replies::Last),
                    ),
                    RequestId(*number),
                ),
                false => (Request::Calls(shard, payloads.clone()), first),
            };
            let header = RoundHeader::new(payloads.len() as u32, session, *number, first);
            return requests.start_with_header(&header.encode(), &request);
        }
        let payloads = &match has_timers {
            true => piece.untagged().iter_shared().map(with_header_of_timers).collect(),
            false => piece.untagged(),
        };
        if self.is_producer {
            let commands = encode_commands(session, *number, payloads).expect(FITS);
            let batch = SealedBatch::from_sealed(commands, Replies::Last);
            return requests.start(&Request::Batch(shard, batch));
        }
        let entries = encode_calls(session, RequestId(*number), first, payloads).expect(FITS);
        requests.start_round(None, shard, Operation::Propose, &entries)
    }
}

/// Makes `command` an entry of a shard whose clients could set timers.
fn with_header_of_timers(command: Bytes) -> Bytes {
    // Behind the header, a shard in memory would pass the id to its machine. Without the header, the
    // leader rejects the command.
    if Identified::is_in(&command) {
        return command;
    }
    timers::Entry::Plain(command).encode()
}
