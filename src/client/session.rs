//! [`Session`], a client's session with one shard.

use std::time::Instant;

use coracle_base::limits::PAYLOAD_BYTES_MAX;
use coracle_engine::identity::ClusterUuid;
use coracle_shard::machine::identified::Identified;
use coracle_shard::machine::layers::Layer;
use coracle_shard::machine::layers::session::{
    Cancellation, Entry, KnownIndexes, RequestId, SessionId, SessionLimits, SessionReply,
    strip_applied,
};

use super::ClientError;
use super::env::ClientEnv;
use super::route::{Backoff, Route};
use crate::limits::{
    CLIENT_ACKNOWLEDGE_DELAY, CLIENT_ACKNOWLEDGE_TRIES, CLIENT_CLOSE_TIMEOUT, CLIENT_TIMEOUT,
};

/// The largest payload in a session. It leaves room for the entry's header: a tag and three
/// numbers.
pub(super) const SESSION_PAYLOAD_BYTES_MAX: usize = PAYLOAD_BYTES_MAX - 32;

/// Checks that a payload can be a command in a session.
#[inline]
pub(super) fn check_command(command: &[u8]) -> Result<(), ClientError> {
    match command.len() {
        ..=SESSION_PAYLOAD_BYTES_MAX if Identified::is_in(command) => Err(reserved_start()),
        ..=SESSION_PAYLOAD_BYTES_MAX => Ok(()),
        bytes => Err(ClientError::TooLarge { bytes, max: SESSION_PAYLOAD_BYTES_MAX }),
    }
}

#[cold]
pub(super) fn reserved_start() -> ClientError {
    let text = "the command starts with the 13 bytes that mark a request id: write it with an id";
    ClientError::Unencodable(text.to_owned())
}

/// Converts `error` to an unknown outcome, for a proposal whose earlier attempt may be applied.
pub(super) fn in_doubt(error: ClientError) -> ClientError {
    match error {
        ClientError::OutcomeUnknown(_) => error,
        _ => ClientError::OutcomeUnknown(error.to_string().into()),
    }
}

/// The error for a proposal that may have been applied and whose session is gone. Only the original
/// session can detect a duplicate.
pub(super) const EXPIRED: ClientError = ClientError::OutcomeUnknown(std::borrow::Cow::Borrowed(
    "the session expired between two attempts, or the cluster has a new identity",
));

#[derive(Clone, Copy)]
pub(super) struct Session {
    pub(super) id: SessionId,
    /// The limits at the time the session was opened.
    pub(super) limits: SessionLimits,
    /// Whether the shard has a layer of timers that drops commands without its header.
    pub(super) has_timers: bool,
    /// Whether the shard keeps its commands for readers.
    pub(super) has_log: bool,
    /// Whether the shard records where the session's commands are applied.
    pub(super) has_indexes: bool,
    /// The cluster that issued `id`. Another cluster may give the same ID to a different client.
    cluster: Option<ClusterUuid>,
}

impl PartialEq for Session {
    fn eq(&self, other: &Self) -> bool {
        (self.id, self.cluster) == (other.id, other.cluster)
    }
}

impl Session {
    pub(super) async fn open(
        route: &Route<impl ClientEnv>,
        deadline: Instant,
    ) -> Result<Self, ClientError> {
        loop {
            let layers = route.layers(deadline).await?;
            let has = |layer| layers.as_ref().is_some_and(|it| it.contains(&layer));
            let (has_timers, has_log) = (has(Layer::Timers), has(Layer::Log));
            if layers.is_some_and(|layers| !layers.iter().any(|layer| layer.is_sessions())) {
                return Err(ClientError::NoSessions(route.shard()));
            }
            let cluster = route.cluster();
            let reply = match route.propose(cluster, Entry::Open.encode(), deadline).await {
                Err(_) if cluster != route.cluster() => continue,
                // Retry. If the attempt did open a session, that session will expire.
                Err(error) if error.outcome_is_unknown() => continue,
                opened => opened?.reply,
            };
            return match SessionReply::decode(&reply) {
                Ok(SessionReply::Opened { session, limits }) => Ok(Self {
                    id: session,
                    limits,
                    has_timers,
                    has_log,
                    has_indexes: false,
                    cluster,
                }),
                _ => Err(ClientError::NoSessions(route.shard())),
            };
        }
    }

    /// Returns true if the session belongs to the cluster that `route` currently reaches.
    pub(super) fn is_valid(&self, route: &Route<impl ClientEnv>) -> bool {
        self.cluster == route.cluster()
    }

    /// Asks where the commands since the first such request were applied. Returns `None` if the session
    /// has ended.
    pub(super) async fn indexes(
        self,
        route: &Route<impl ClientEnv>,
        deadline: Instant,
    ) -> Result<Option<KnownIndexes>, ClientError> {
        loop {
            let entry = KnownIndexes::request(self.id);
            let reply = match route.propose(self.cluster, entry, deadline).await {
                Err(_) if !self.is_valid(route) => return Ok(None),
                Err(error) if error.outcome_is_unknown() => continue,
                answered => answered?.reply,
            };
            return Ok(strip_applied(&reply).and_then(KnownIndexes::decode));
        }
    }

    /// Tries to get the recorded [indexes](Self::indexes) until the deadline.
    pub(super) async fn locate(
        self,
        route: &Route<impl ClientEnv>,
        deadline: Instant,
    ) -> Option<KnownIndexes> {
        let mut backoff = Backoff::default();
        while self.has_indexes && route.env().instant() < deadline {
            match self.indexes(route, deadline).await {
                Err(error) if error.is_retryable() => backoff.pause(route.env(), deadline).await,
                answer => return answer.ok()?,
            }
        }
        None
    }

    /// Returns the size of the replies that an idle session may leave on the shard. All idle
    /// sessions together then take at most half of the shard's room.
    pub(super) fn idle_bytes_max(&self) -> u64 {
        self.limits.shard_bytes / 2 / self.limits.sessions.max(1)
    }

    /// Waits briefly, and then lets the shard drop the replies before `first`. Returns true once it
    /// has done so.
    pub(super) async fn acknowledge(self, route: &Route<impl ClientEnv>, first: RequestId) -> bool {
        let entry = Entry::KeepAlive { session: self.id, first }.encode();
        for attempt in 0..CLIENT_ACKNOWLEDGE_TRIES {
            route.env().sleep(CLIENT_ACKNOWLEDGE_DELAY * (1 << attempt)).await;
            let deadline = route.env().instant() + CLIENT_TIMEOUT;
            match route.propose(self.cluster, entry.clone(), deadline).await {
                Err(error) if error.is_retryable() || error.outcome_is_unknown() => {}
                result => return result.is_ok(),
            }
        }
        false
    }

    /// Returns true once a leader has committed an entry that changes nothing, or false if it refuses that.
    pub(super) async fn try_leader(self, route: &Route<impl ClientEnv>, deadline: Instant) -> bool {
        let entry = Entry::KeepAlive { session: self.id, first: RequestId(1) }.encode();
        loop {
            match route.propose(self.cluster, entry.clone(), deadline).await {
                Err(error) if error.outcome_is_unknown() && route.env().instant() < deadline => {}
                result => return result.is_ok(),
            }
        }
    }

    /// Makes sure that no call up to the number `last`, and no producer's command before it, is applied
    /// from now on. Their replies are lost, so none of them may have a caller.
    pub(super) async fn revoke(
        self,
        route: &Route<impl ClientEnv>,
        last: u64,
        deadline: Instant,
    ) -> Result<(), ClientError> {
        // Unlike a keep-alive, a cancellation is accepted by a log that is full.
        let entry = Cancellation::encode(self.id, RequestId(last), RequestId(last), [0; 8]);
        let mut backoff = Backoff::default();
        while self.is_valid(route) {
            let Err(error) = route.propose(self.cluster, entry.clone(), deadline).await else {
                break;
            };
            let may_succeed = error.is_retryable() || error.outcome_is_unknown();
            backoff.pause(route.env(), deadline).await;
            if !may_succeed || route.env().instant() >= deadline {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Closes the session on the shard. Returns false if that fails, and the session is left to expire.
    pub(super) async fn close(self, route: &Route<impl ClientEnv>) -> bool {
        let deadline = route.env().instant() + CLIENT_CLOSE_TIMEOUT;
        let entry = Entry::Close { session: self.id }.encode();
        route.propose(self.cluster, entry, deadline).await.is_ok()
    }
}
