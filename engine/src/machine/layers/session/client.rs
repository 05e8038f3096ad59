//! [`ClientSession`]: the client side of a session, without I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use thiserror::Error;

use crate::machine::layers::session::codec::{Entry, Malformed, SessionReply, encode_request};
use crate::machine::layers::session::{RequestId, SessionId};

/// An error from opening a session.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum OpenError {
    /// The shard's state machine does not support sessions.
    #[error("not a session reply ({0}); does the shard's kind have sessions?")]
    Malformed(#[from] Malformed),
    /// The reply belongs to a different kind of entry.
    #[error("unexpected reply to opening a session: {0:?}")]
    Unexpected(SessionReply),
}

/// An error from starting a request.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum BeginError {
    /// The window of outstanding requests is full. Wait for the oldest request or abandon it.
    #[error("the session's window of {window} request ids is full; wait for the oldest request")]
    WindowFull {
        /// The window size, in request ids.
        window: u64,
    },
    /// The session has expired. Open a new one.
    #[error("the session has expired; open another one")]
    Expired,
}

/// The reason why a request has no result from the state machine.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum RequestError {
    /// The session has expired. The request was sent only once and was not applied.
    #[error("the session has expired; the request was not applied")]
    NotApplied,
    /// The session has expired. An earlier copy of the request may have been applied, but no copy
    /// will be applied from now on.
    #[error("the session has expired; whether the request was applied before is unknown")]
    Unknown,
    /// The session has reached its limit of requests or cached reply bytes on the shard. The
    /// request was not applied. Resend it once older requests have completed.
    #[error(
        "the session has too many unanswered requests; retry when older ones have been answered"
    )]
    Full,
    /// The request has already completed or been abandoned.
    #[error("request {0} was already answered or abandoned")]
    NotWaiting(RequestId),
    /// The reply is not a valid session reply to a request.
    #[error("invalid reply to a request: {0}")]
    Malformed(#[from] Malformed),
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The state machine's reply, or `None` if the request was applied earlier and its reply was
    /// too large to cache.
    pub reply: Option<Bytes>,
    /// Whether an earlier copy of the request was applied instead of this one.
    pub is_duplicate: bool,
}

#[derive(Clone, Debug)]
struct Waiting {
    /// The encoded entry.
    payload: Bytes,
    /// Whether the request was sent more than once.
    is_repeated: bool,
}

/// The client side of one session with one shard.
///
/// It assigns request ids, retains up to one window of outstanding requests, and acknowledges
/// received replies with each new request. It performs no I/O: propose the payloads that it returns
/// to the shard's leader, in any order and as often as necessary.
#[derive(Clone, Debug)]
pub struct ClientSession {
    id: SessionId,
    window: u64,
    idle_timeout_ms: u64,
    next: RequestId,
    waiting: BTreeMap<RequestId, Waiting>,
    is_expired: bool,
}

impl ClientSession {
    /// Returns the payload that opens a session. If the outcome is unknown, propose it again. A
    /// session opened by the first attempt will expire.
    #[must_use]
    pub fn open() -> Bytes {
        Entry::Open.encode()
    }

    /// Creates a session from the reply to [`ClientSession::open`].
    ///
    /// # Errors
    ///
    /// Returns an [`OpenError`] for any other reply.
    pub fn opened(reply: &Bytes) -> Result<Self, OpenError> {
        match SessionReply::decode(reply)? {
            SessionReply::Opened { session, limits } => Ok(Self {
                id: session,
                window: limits.window,
                idle_timeout_ms: limits.idle_timeout_ms,
                next: RequestId(1),
                waiting: BTreeMap::new(),
                is_expired: false,
            }),
            other => Err(OpenError::Unexpected(other)),
        }
    }

    /// Returns the session's id.
    #[must_use]
    pub fn id(&self) -> SessionId {
        self.id
    }

    /// Returns the idle time after which the shard drops the session, as configured when the
    /// session was opened.
    #[must_use]
    pub fn idle_timeout_ms(&self) -> u64 {
        self.idle_timeout_ms
    }

    /// Returns `true` if the shard has reported that the session no longer exists.
    #[must_use]
    pub fn is_expired(&self) -> bool {
        self.is_expired
    }

    /// Returns the lowest outstanding request id, or the next id if no request is outstanding.
    #[must_use]
    pub fn first(&self) -> RequestId {
        self.waiting.first_key_value().map_or(self.next, |(first, _)| *first)
    }

    /// Starts a request that carries `payload` to the state machine. Returns the request id and the
    /// payload to propose.
    ///
    /// # Errors
    ///
    /// Returns a [`BeginError`] without starting a request.
    pub fn begin(&mut self, payload: &[u8]) -> Result<(RequestId, Bytes), BeginError> {
        if self.is_expired {
            return Err(BeginError::Expired);
        }
        let (request, first) = (self.next, self.first());
        if request.0 - first.0 >= self.window {
            return Err(BeginError::WindowFull { window: self.window });
        }
        let payload = encode_request(self.id, request, first, payload);
        self.next = RequestId(request.0 + 1);
        let waiting = Waiting { payload: payload.clone(), is_repeated: false };
        self.waiting.insert(request, waiting);
        Ok((request, payload))
    }

    /// Returns the same payload again, for retrying a request whose outcome is unknown. Returns
    /// `None` if the request is not outstanding.
    pub fn again(&mut self, request: RequestId) -> Option<Bytes> {
        let waiting = self.waiting.get_mut(&request)?;
        waiting.is_repeated = true;
        Some(waiting.payload.clone())
    }

    /// Returns the payload for retrying a request that is known not to have reached the log (*not
    /// the leader*, *overloaded*).
    #[must_use]
    pub fn instead(&self, request: RequestId) -> Option<Bytes> {
        Some(self.waiting.get(&request)?.payload.clone())
    }

    /// Returns the entry to propose after [`RequestError::Full`]. The entry acknowledges all
    /// replies so far, and the shard admits it if the request is the oldest one. Use it only if no
    /// node in the cluster runs peer protocol 5, which rejects this entry.
    #[must_use]
    pub fn in_turn(&self, request: RequestId) -> Option<Bytes> {
        let Ok(Entry::Request { payload, .. }) =
            Entry::decode(&self.waiting.get(&request)?.payload)
        else {
            unreachable!("`begin` has encoded a request");
        };
        Some(
            Entry::RequestInTurn { session: self.id, request, first: self.first(), payload }
                .encode(),
        )
    }

    /// Returns the outstanding requests, oldest first.
    pub fn waiting(&self) -> impl Iterator<Item = RequestId> {
        self.waiting.keys().copied()
    }

    /// Processes the reply to a request.
    ///
    /// # Errors
    ///
    /// Returns a [`RequestError`]. The request remains outstanding after [`RequestError::Full`] and
    /// [`RequestError::Malformed`].
    pub fn answered(&mut self, request: RequestId, reply: &Bytes) -> Result<Answer, RequestError> {
        if !self.waiting.contains_key(&request) {
            return Err(RequestError::NotWaiting(request));
        }
        let answer = match SessionReply::decode(reply)? {
            SessionReply::Applied(reply) => Answer { reply: Some(reply), is_duplicate: false },
            SessionReply::Duplicate(reply) => Answer { reply: Some(reply), is_duplicate: true },
            SessionReply::ReplyGone => Answer { reply: None, is_duplicate: true },
            SessionReply::UnknownSession => {
                self.is_expired = true;
                let waiting = self.waiting.remove(&request);
                return Err(match waiting.is_some_and(|waiting| waiting.is_repeated) {
                    true => RequestError::Unknown,
                    false => RequestError::NotApplied,
                });
            }
            SessionReply::WindowFull | SessionReply::RepliesFull => return Err(RequestError::Full),
            SessionReply::Acknowledged => {
                self.waiting.remove(&request);
                return Err(RequestError::NotWaiting(request));
            }
            SessionReply::Opened { .. } | SessionReply::Done | SessionReply::Malformed => {
                return Err(Malformed(
                    "the reply is for another operation, or rejects the entry as malformed",
                )
                .into());
            }
        };
        self.waiting.remove(&request);
        Ok(answer)
    }

    /// Abandons a request. It may already have been applied, and may still be applied until the
    /// session's next entry is applied, but no later.
    pub fn give_up(&mut self, request: RequestId) {
        self.waiting.remove(&request);
    }

    /// Returns a payload that keeps an idle session from expiring. It also lets the shard discard
    /// acknowledged replies.
    #[must_use]
    pub fn keep_alive(&self) -> Bytes {
        Entry::KeepAlive { session: self.id, first: self.first() }.encode()
    }

    /// Returns the payload that closes the session.
    #[must_use]
    pub fn close(&self) -> Bytes {
        Entry::Close { session: self.id }.encode()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use bytes::BytesMut;

    use super::*;
    use crate::machine::layers::session::SessionLimits;

    fn bytes(reply: SessionReply) -> Bytes {
        let mut out = BytesMut::new();
        reply.encode(&mut out);
        out.freeze()
    }

    fn session() -> ClientSession {
        let limits = SessionLimits { window: 2, ..SessionLimits::default() };
        let opened = SessionReply::Opened { session: SessionId(7), limits };
        ClientSession::opened(&bytes(opened)).unwrap()
    }

    fn first_in(payload: &Bytes) -> RequestId {
        match Entry::decode(payload).unwrap() {
            Entry::Request { first, .. } | Entry::RequestInTurn { first, .. } => first,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn requests_acknowledge_what_was_answered() {
        let mut session = session();
        let (one, first) = session.begin(b"1").unwrap();
        let (two, _) = session.begin(b"2").unwrap();
        assert_eq!(first_in(&first), RequestId(1));
        assert_eq!(session.begin(b"3"), Err(BeginError::WindowFull { window: 2 }));
        let reply = Bytes::from_static(b"r");
        let answer = session.answered(two, &bytes(SessionReply::Applied(reply.clone()))).unwrap();
        assert_eq!(answer, Answer { reply: Some(reply.clone()), is_duplicate: false });
        assert_eq!(session.begin(b"3"), Err(BeginError::WindowFull { window: 2 }));
        assert_eq!(session.again(one), Some(first));
        let answer = session.answered(one, &bytes(SessionReply::Duplicate(reply))).unwrap();
        assert!(answer.is_duplicate);
        assert_eq!(session.again(one), None);
        let (_, third) = session.begin(b"3").unwrap();
        assert_eq!(first_in(&third), RequestId(3));
        assert_eq!(session.waiting().collect::<Vec<_>>(), [RequestId(3)]);
    }

    #[test]
    fn an_expired_session_tells_what_is_known() {
        let mut session = session();
        let (one, _) = session.begin(b"1").unwrap();
        let (two, _) = session.begin(b"2").unwrap();
        let gone = bytes(SessionReply::UnknownSession);
        session.again(one);
        assert_eq!(session.answered(one, &gone), Err(RequestError::Unknown));
        assert_eq!(session.answered(two, &gone), Err(RequestError::NotApplied));
        assert_eq!(session.begin(b"3"), Err(BeginError::Expired));
        assert!(session.is_expired());
    }

    #[test]
    fn what_was_refused_for_now_is_still_waited_for() {
        let mut session = session();
        let (one, payload) = session.begin(b"1").unwrap();
        for full in [SessionReply::WindowFull, SessionReply::RepliesFull] {
            assert_eq!(session.answered(one, &bytes(full)), Err(RequestError::Full));
        }
        assert!(session.answered(one, &Bytes::new()).is_err());
        assert!(session.answered(one, &bytes(SessionReply::Done)).is_err());
        assert_eq!(session.instead(one), Some(payload));
        session.give_up(one);
        let applied = bytes(SessionReply::Applied(Bytes::new()));
        assert_eq!(session.answered(one, &applied), Err(RequestError::NotWaiting(one)));
        assert_eq!(session.first(), RequestId(2));
        let done = bytes(SessionReply::Done);
        assert!(matches!(ClientSession::opened(&done), Err(OpenError::Unexpected(_))));
        assert!(matches!(ClientSession::opened(&Bytes::new()), Err(OpenError::Malformed(_))));
    }
}
