//! [`Session`]: a session of a client with one shard.

use std::time::Instant;

use coracle_engine::identity::ClusterUuid;
use coracle_engine::limits::PAYLOAD_BYTES_MAX;
use coracle_engine::session::{Entry, SessionId, SessionLimits, SessionReply};

use super::ClientError;
use super::env::ClientEnv;
use super::router::Route;
use crate::limits::CLIENT_CLOSE_TIMEOUT;

/// The largest payload in a session, which leaves room for a tag and three numbers.
const SESSION_PAYLOAD_BYTES_MAX: usize = PAYLOAD_BYTES_MAX - 32;

/// Checks that a payload of this length fits into an entry of a session.
#[inline]
pub(super) fn check_size(bytes: usize) -> Result<(), ClientError> {
    match bytes {
        ..=SESSION_PAYLOAD_BYTES_MAX => Ok(()),
        _ => Err(ClientError::TooLarge { bytes, max: SESSION_PAYLOAD_BYTES_MAX }),
    }
}

/// Returns the error for a proposal of which a copy may be applied, when a later attempt has failed with `error`.
pub(super) fn in_doubt(error: ClientError) -> ClientError {
    match error {
        ClientError::OutcomeUnknown(_) => error,
        _ => ClientError::OutcomeUnknown(error.to_string().into()),
    }
}

/// Only the session that a proposal was sent in can recognise its duplicate.
pub(super) const EXPIRED: ClientError = ClientError::OutcomeUnknown(std::borrow::Cow::Borrowed(
    "the session has expired between two attempts, or the cluster has a new identity",
));

#[derive(Clone, Copy)]
pub(super) struct Session {
    pub(super) id: SessionId,
    /// The limits when it was opened.
    pub(super) limits: SessionLimits,
    /// Another cluster may give the same id to another client.
    cluster: Option<ClusterUuid>,
}

impl Session {
    pub(super) async fn open(
        route: &Route<impl ClientEnv>,
        deadline: Instant,
    ) -> Result<Self, ClientError> {
        loop {
            let layers = route.layers(deadline).await?;
            if layers.is_some_and(|layers| !layers.iter().any(|layer| layer.is_sessions())) {
                return Err(ClientError::NoSessions(route.shard()));
            }
            let cluster = route.cluster();
            let reply = match route.propose_to(cluster, Entry::Open.encode(), deadline).await {
                Err(_) if cluster != route.cluster() => continue,
                // If a session was opened all the same, it expires.
                Err(error) if error.outcome_is_unknown() => continue,
                opened => opened?.reply,
            };
            return match SessionReply::decode(&reply) {
                Ok(SessionReply::Opened { session, limits }) => {
                    Ok(Self { id: session, limits, cluster })
                }
                _ => Err(ClientError::NoSessions(route.shard())),
            };
        }
    }

    /// Returns true if the session belongs to the cluster that `route` leads to now.
    pub(super) fn is_valid(&self, route: &Route<impl ClientEnv>) -> bool {
        self.cluster == route.cluster()
    }

    /// Frees the session on the shard. If that fails, it expires.
    pub(super) async fn close(self, route: &Route<impl ClientEnv>) {
        let deadline = route.env().instant() + CLIENT_CLOSE_TIMEOUT;
        let entry = Entry::Close { session: self.id }.encode();
        drop(route.propose_to(self.cluster, entry, deadline).await);
    }
}
