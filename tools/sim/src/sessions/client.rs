//! [`Session`]: what a simulated client remembers of one session.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_shard::machine::layers::session::{Entry, RequestId, SessionId, SessionReply};

/// Numbers the requests of a session, and keeps those that may have to be sent again.
pub(super) struct Session {
    id: SessionId,
    /// The maximum distance between the oldest waiting request and the next one.
    window: u64,
    next: RequestId,
    /// The encoded entries of the requests that wait for a reply.
    waiting: BTreeMap<RequestId, Bytes>,
}

impl Session {
    /// Creates a session from the reply to [`Entry::Open`].
    pub(super) fn opened(reply: &Bytes) -> Result<Self, String> {
        match SessionReply::decode(reply) {
            Ok(SessionReply::Opened { session: id, limits }) => {
                Ok(Self { id, window: limits.window, next: RequestId(1), waiting: BTreeMap::new() })
            }
            other => Err(format!("the opening of a session is answered {other:?}")),
        }
    }

    /// Returns the oldest request that waits for a reply.
    pub(super) fn oldest(&self) -> Option<RequestId> {
        self.waiting.keys().next().copied()
    }

    /// Returns the first request that the session's next entry does not acknowledge.
    fn first(&self) -> RequestId {
        self.oldest().unwrap_or(self.next)
    }

    /// Starts a request, and returns its id and its entry. If the window is full, the oldest
    /// requests are abandoned.
    pub(super) fn begin(&mut self, command: Bytes) -> (RequestId, Bytes) {
        let request = self.next;
        self.waiting.retain(|older, _| request.0 - older.0 < self.window);
        let first = self.first();
        let entry = Entry::Request { session: self.id, request, first, payload: command }.encode();
        self.waiting.insert(request, entry.clone());
        self.next = RequestId(request.0 + 1);
        (request, entry)
    }

    /// Returns the entry of a waiting request.
    pub(super) fn entry(&self, request: RequestId) -> Option<Bytes> {
        self.waiting.get(&request).cloned()
    }

    /// Stops waiting for a request, so that a later entry acknowledges it.
    pub(super) fn forget(&mut self, request: RequestId) {
        self.waiting.remove(&request);
    }

    pub(super) fn keep_alive(&self) -> Bytes {
        Entry::KeepAlive { session: self.id, first: self.first() }.encode()
    }

    pub(super) fn close(&self) -> Bytes {
        Entry::Close { session: self.id }.encode()
    }
}
