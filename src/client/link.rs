//! [`Link`]: the session and the connection through which ordered proposals reach a shard's leader.

use std::rc::Rc;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_engine::identified::Identified;
use coracle_engine::layers::session::{Cancellation, Entry, OrderedEntry, RequestId, RoundHeader};
use coracle_engine::layers::timers;
use coracle_engine::limits::{SESSION_CALLS_MAX, SESSION_WINDOW_MAX};
use coracle_engine::transport::wire::client::{AnyRequest, AnyResponse, Request, Response};
use coracle_engine::{Replies, SealedBatch};

use super::ClientError;
use super::connection::Connection;
use super::env::ClientEnv;
use super::piece::Piece;
use super::producer::Sessions;
use super::requests::Call;
use super::route::{Backoff, Route};
use super::session::Session;
use crate::limits::CLIENT_UPGRADE_CHECK_INTERVAL;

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
    /// `None` while ordered entries are in use. Otherwise, the time at which to check again whether
    /// the cluster supports them. Plain requests keep their order only if none is retried.
    pub(super) unordered_until: Option<Instant>,
    /// When the shard last had no room for more replies. The window then stays small for a while.
    pub(super) crowded_at: Option<Instant>,
    /// When the session should be asked to record indexes, provided that all nodes support that.
    indexes_due: Option<Instant>,
}

impl<'a, E: ClientEnv> Link<'a, E> {
    pub(super) fn new(route: &'a Route<E>, sessions: Option<Sessions>) -> Self {
        let (session, is_expired, connection, backoff, unordered_until, crowded_at) =
            Default::default();
        Self {
            route,
            is_producer: sessions.is_some(),
            sessions,
            session,
            is_expired,
            connection,
            backoff,
            unordered_until,
            crowded_at,
            indexes_due: None,
        }
    }

    /// Backs off, and connects to the presumed leader. Returns false if the session has ended; the
    /// next call opens another. `is_clean` says that nothing after the oldest unfinished request
    /// can have been applied.
    pub(super) async fn resume(
        &mut self,
        deadline: Instant,
        is_clean: bool,
        needs_ids: bool,
    ) -> Result<bool, ClientError> {
        let route = self.route;
        if self.session.is_none() {
            if self.is_producer {
                route.wait_for_batches(deadline).await?;
            }
            let session = self.session.insert(Session::open(route, deadline).await?);
            if let Some(all) = &self.sessions {
                all.lock().unwrap_or_else(PoisonError::into_inner).push(session.id);
            }
            self.unordered_until = (!self.is_producer).then(|| route.env().instant());
        }
        if self.unordered_until.is_some() {
            // Unordered entries can leave gaps in the request ids, and an ordered entry whose id is
            // in such a gap would be mistaken for a duplicate.
            let is_ordered = is_clean && route.has_batches(deadline).await? == Some(true);
            self.unordered_until =
                (!is_ordered).then(|| route.env().instant() + CLIENT_UPGRADE_CHECK_INTERVAL);
        }
        self.backoff.pause(route.env(), deadline).await;
        self.connection = Some(route.connect_to_leader(deadline).await?);
        self.start_indexes(deadline).await?;
        if needs_ids {
            self.ask_for_ids(deadline).await?;
        }
        let is_expired = std::mem::take(&mut self.is_expired);
        self.session.take_if(|session| is_expired || !session.is_valid(route));
        Ok(self.session.is_some())
    }

    /// Returns true if the node is known to understand request ids. It refuses them until all others do.
    pub(super) fn takes_ids(&self) -> bool {
        self.resumed().1.takes_ids.get()
    }

    /// Fails if the node would take a request id for a part of its command.
    async fn ask_for_ids(&self, deadline: Instant) -> Result<(), ClientError> {
        let connection = self.resumed().1;
        // The same release has introduced both.
        match connection.call(&AnyRequest::Application, deadline).await {
            AnyResponse::Basic(Response::Failed { .. }) => {}
            response if response.application().is_some() => connection.takes_ids.set(true),
            _ => {
                let text = "request ids need Coracle 0.4 on all nodes: finish the upgrade";
                return Err(ClientError::Unavailable(text.to_owned()));
            }
        }
        Ok(())
    }

    /// Makes the session record the indexes of its entries, if the callers need them.
    async fn start_indexes(&mut self, deadline: Instant) -> Result<(), ClientError> {
        let (&session, connection) = self.resumed();
        if session.has_indexes || !(self.is_producer || session.has_log) {
            self.indexes_due = None;
            return Ok(());
        }
        connection.requests.ask_for_rounds();
        let now = self.route.env().instant();
        self.indexes_due = Some(now);
        if self.has_rounds() {
            let has_indexes = match session.indexes(self.route, deadline).await {
                Err(error) if self.route.env().instant() >= deadline => return Err(error),
                // A refusal must not fail the writes, which get their own answer.
                answer => answer.is_ok_and(|indexes| indexes.is_some()),
            };
            self.session.iter_mut().for_each(|it| it.has_indexes = has_indexes);
            self.indexes_due =
                (!has_indexes).then(|| self.route.env().instant() + CLIENT_UPGRADE_CHECK_INTERVAL);
        }
        Ok(())
    }

    /// Returns true if the link should resume again, to use what the cluster may support by now.
    pub(super) fn is_outdated(&self) -> bool {
        self.unordered_until.is_some_and(|until| self.route.env().instant() > until)
            || self
                .indexes_due
                .is_some_and(|due| self.has_rounds() && self.route.env().instant() >= due)
    }

    fn resumed(&self) -> (&Session, &Connection<E>) {
        self.session.as_ref().zip(self.connection.as_deref()).expect("the link has resumed")
    }

    /// Returns true if the session is ordered, and all nodes read calls, rounds and cancellations.
    pub(super) fn has_rounds(&self) -> bool {
        self.unordered_until.is_none() && self.resumed().1.requests.has_rounds()
    }

    /// Returns how many requests may be unfinished, if the session counts `reply_cost` bytes for each.
    pub(super) fn window(&self, reply_cost: u64) -> u64 {
        let (Session { limits, .. }, connection) = self.resumed();
        let is_recent = |time| self.route.env().instant() < time + CROWDED_PAUSE;
        let window = match self.unordered_until {
            _ if self.is_producer => return u64::MAX,
            Some(_) => limits.window,
            None if self.crowded_at.is_some_and(is_recent) => SESSION_WINDOW_MAX,
            None if connection.requests.has_rounds() => SESSION_CALLS_MAX,
            None => SESSION_WINDOW_MAX,
        };
        window.min(limits.session_bytes / reply_cost).max(1)
    }

    /// Sends `piece` in the newest format that all nodes read. `first` is the oldest unfinished
    /// request.
    pub(super) fn send(&self, piece: &Piece, first: RequestId) -> Call {
        const FITS: &str = "a round leaves room for the headers";
        let (&Session { id: session, has_timers, .. }, Connection { requests, .. }) =
            self.resumed();
        let (shard, Piece { number, payloads, .. }) = (self.route.shard(), piece);
        if let Some(cancel) = &piece.cancel {
            let encode = |call| Cancellation::encode(session, RequestId(call), first, cancel.token);
            let entries = (*number..piece.end()).map(encode).collect();
            return requests.start_round(None, &Request::Propose(shard, Bytes::new()), &entries);
        }
        // At its memory limit, a leader admits a retry only if it can read each entry's number.
        let may_be_round = piece.is_tagged && !piece.is_in_doubt && !has_timers;
        if may_be_round && payloads.len() > 1 && self.has_rounds() {
            let (request, first) = match self.is_producer {
                true => (
                    AnyRequest::Batch(
                        shard,
                        SealedBatch::from_sealed(payloads.clone(), Replies::Last),
                    ),
                    RequestId(*number),
                ),
                false => (AnyRequest::Calls(shard, payloads.clone()), first),
            };
            let header = RoundHeader::new(payloads.len() as u32, session, *number, first);
            return requests.start_with_header(&header.encode(), &request);
        }
        let payloads = &match has_timers {
            true => piece.untagged().iter_shared().map(with_header_of_timers).collect(),
            false => piece.untagged(),
        };
        if self.is_producer {
            let commands = OrderedEntry::encode_commands(session, *number, payloads).expect(FITS);
            return requests.start(&AnyRequest::Batch(shard, commands));
        }
        let encode = |(payload, request)| match self.unordered_until {
            None => OrderedEntry::Request { session, request, first, payload }.encode(),
            Some(_) if self.route.is_upgraded() => {
                Entry::RequestInTurn { session, request, first, payload }.encode()
            }
            Some(_) => Entry::Request { session, request, first, payload }.encode(),
        };
        let entries = if self.has_rounds() {
            OrderedEntry::encode_calls(session, RequestId(*number), first, payloads).expect(FITS)
        } else {
            payloads.iter_shared().zip((*number..).map(RequestId)).map(encode).collect()
        };
        requests.start_round(None, &Request::Propose(shard, Bytes::new()), &entries)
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
