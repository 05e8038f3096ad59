//! Exactly-once proposals: the sessions of a client with one shard.
//!
//! A session admits a window of requests, so the pool opens another one when all windows are full. A request stays in its
//! session once a copy of it may be in the log, because only that session can recognise the duplicate.
//!
//! A session belongs to the cluster in which it was opened. Another cluster may give the same id to another client.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use coracle_engine::identity::ClusterUuid;
use coracle_engine::limits::PAYLOAD_BYTES_MAX;
use coracle_engine::session::{Answer, ClientSession, RequestError, RequestId};
use futures_util::future::join_all;
use futures_util::lock::Mutex;

use super::ClientError;
use super::env::{ClientEnv, before};
use super::router::{Backoff, Route};

/// Room for the header of a request: a tag and three numbers.
const HEADER_BYTES_MAX: usize = 32;

type Session = Rc<RefCell<ClientSession>>;

#[derive(Default)]
pub(super) struct SessionPool {
    sessions: RefCell<Vec<(Option<ClusterUuid>, Session)>>,
    /// Held while a session is opened, so that a burst does not open one for each request.
    opening: Mutex<()>,
}

impl SessionPool {
    pub(super) async fn propose(
        &self,
        route: &Route<impl ClientEnv>,
        payload: &[u8],
        deadline: Instant,
    ) -> Result<Answer, ClientError> {
        let (bytes, max) = (payload.len(), PAYLOAD_BYTES_MAX - HEADER_BYTES_MAX);
        if bytes > max {
            return Err(ClientError::TooLarge { bytes, max });
        }
        loop {
            let request = self.begin(route, payload, deadline).await?;
            if let Some(answer) = request.finish(route, deadline).await? {
                return Ok(answer);
            }
        }
    }

    async fn begin(
        &self,
        route: &Route<impl ClientEnv>,
        payload: &[u8],
        deadline: Instant,
    ) -> Result<Request, ClientError> {
        if let Some(request) = self.try_begin(route, payload) {
            return Ok(request);
        }
        let opening = before(route.env(), deadline, self.opening.lock()).await;
        let _opening = opening.ok_or_else(|| route.unavailable())?;
        loop {
            if let Some(request) = self.try_begin(route, payload) {
                return Ok(request);
            }
            let layers = route.layers(deadline).await?;
            if layers.is_some_and(|layers| !layers.iter().any(|layer| layer.is_sessions())) {
                return Err(ClientError::NoSessions(route.shard()));
            }
            let cluster = route.cluster();
            let reply = match route.propose_to(cluster, ClientSession::open(), deadline).await {
                Err(_) if cluster != route.cluster() => continue,
                // If a session was opened all the same, it expires.
                Err(error) if error.outcome_is_unknown() => continue,
                opened => opened?.reply,
            };
            let session = ClientSession::opened(&reply)
                .map_err(|_| ClientError::NoSessions(route.shard()))?;
            self.sessions.borrow_mut().push((cluster, Rc::new(RefCell::new(session))));
        }
    }

    fn try_begin(&self, route: &Route<impl ClientEnv>, payload: &[u8]) -> Option<Request> {
        let mut sessions = self.sessions.borrow_mut();
        sessions.retain(|(cluster, session)| {
            *cluster == route.cluster() && !session.borrow().is_expired()
        });
        sessions.iter().find_map(|(cluster, session)| {
            let (id, entry) = session.borrow_mut().begin(payload).ok()?;
            Some(Request { cluster: *cluster, session: session.clone(), id, entry })
        })
    }

    /// Frees the sessions on the shard. Those that it misses expire.
    pub(super) async fn close(&self, route: &Route<impl ClientEnv>, deadline: Instant) {
        let close = |(cluster, session): (_, Session)| {
            route.propose_to(cluster, session.borrow().close(), deadline)
        };
        join_all(self.sessions.take().into_iter().map(close)).await;
    }
}

/// A request in a session. Dropping it frees its place in the window.
struct Request {
    cluster: Option<ClusterUuid>,
    session: Session,
    id: RequestId,
    entry: Bytes,
}

impl Request {
    /// Sends it until it is answered. `None` if its session is gone and it was certainly not applied.
    async fn finish(
        mut self,
        route: &Route<impl ClientEnv>,
        deadline: Instant,
    ) -> Result<Option<Answer>, ClientError> {
        let unknown = |error: &dyn ToString| ClientError::OutcomeUnknown(error.to_string().into());
        let (mut may_be_applied, mut backoff) = (false, Backoff::default());
        loop {
            match route.propose_to(self.cluster, self.entry.clone(), deadline).await {
                Ok(committed) => {
                    let mut session = self.session.borrow_mut();
                    match session.answered(self.id, &committed.reply) {
                        Ok(answer) => return Ok(Some(answer)),
                        Err(RequestError::NotApplied) => return Ok(None),
                        Err(RequestError::Full) if route.is_upgraded() => {
                            self.entry = session.in_turn(self.id).expect("it is still waited for");
                        }
                        Err(RequestError::Full) => {}
                        Err(error) => return Err(unknown(&error)),
                    }
                }
                Err(ClientError::OutcomeUnknown(_)) => {
                    may_be_applied = true;
                    self.session.borrow_mut().again(self.id);
                }
                Err(ClientError::NoSpace | ClientError::OutOfMemory) if may_be_applied => {}
                // This copy was refused, which says nothing about the earlier one.
                Err(error) if may_be_applied && error.is_retryable() => {
                    return Err(unknown(&error));
                }
                Err(ClientError::Unavailable(_)) if self.cluster != route.cluster() => {
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
            backoff.pause(route.env(), deadline).await;
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.session.borrow_mut().give_up(self.id);
    }
}
