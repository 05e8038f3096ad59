//! A client's knowledge of the kinds of shards, against which its handles are checked.

use std::any::{Any, TypeId};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use coracle_base::ShardId;
use coracle_engine::transport::wire::client::{Request, Response};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::ClientError;
use super::connection::Connection;
use super::env::{ClientEnv, before};
use super::route::{Backoff, MISMATCH};
use super::router::Router;
use crate::catalog::messages::decode;
use crate::limits::CLIENT_CHECKED_HANDLES_MAX;
use crate::shards::AppReport;
#[cfg(feature = "store")]
use crate::shards::Calls;

/// The state that the clones of a client share.
#[derive(Debug)]
pub(crate) struct KnownKinds {
    /// The report of the node that the client connected to.
    pub(crate) app: AppReport,
    /// The types of handles that a request has shown to fit.
    checked: Mutex<BTreeSet<(ShardId, TypeId)>>,
    /// The state that the handles of one type to one shard share.
    shared: Mutex<BTreeMap<(ShardId, TypeId), Arc<dyn Any + Send + Sync>>>,
}

impl KnownKinds {
    /// Connects, and asks the first node that responds about its fixed shards.
    pub(super) async fn fetch(
        router: &Rc<Router<impl ClientEnv>>,
        deadline: Instant,
    ) -> Result<Self, ClientError> {
        let mut backoff = Backoff::default();
        loop {
            let connection = router.bootstrap(deadline).await?;
            let text = match application(&connection, deadline).await {
                Ok(app) => {
                    return Ok(Self { app, checked: Mutex::default(), shared: Mutex::default() });
                }
                Err(text) => text,
            };
            backoff.pause(router.env(), deadline).await;
            if router.env().instant() >= deadline {
                return Err(ClientError::Unavailable(text));
            }
        }
    }

    /// Fails if `shard` is fixed and known to take other `calls`. It is for writes without a handle.
    #[cfg(feature = "store")]
    pub(crate) fn check_fixed(&self, shard: ShardId, calls: Calls) -> Result<(), ClientError> {
        match self.app.fixed_kind(shard) {
            Some(kind) if ![calls, Calls::Unknown].contains(&kind.machine.calls) => {
                Err(ClientError::Rejected(kind.refusal(shard, &calls.into())))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn is_checked<K: 'static>(&self, shard: ShardId) -> bool {
        self.checked().contains(&(shard, TypeId::of::<K>()))
    }

    pub(crate) fn note_checked<K: 'static>(&self, shard: ShardId) {
        let mut checked = self.checked();
        if checked.len() >= CLIENT_CHECKED_HANDLES_MAX {
            checked.clear();
        }
        checked.insert((shard, TypeId::of::<K>()));
    }

    /// Returns the state of the handles of type `K` to `shard`, which `create` makes at first.
    pub(crate) fn shared<K: 'static, T: Any + Send + Sync>(
        &self,
        shard: ShardId,
        create: impl FnOnce() -> T,
    ) -> Arc<T> {
        let mut shared = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
        if shared.len() > CLIENT_CHECKED_HANDLES_MAX {
            shared.clear();
        }
        let state =
            shared.entry((shard, TypeId::of::<(K, T)>())).or_insert_with(|| Arc::new(create()));
        state.clone().downcast().expect("the key includes the type")
    }

    fn checked(&self) -> MutexGuard<'_, BTreeSet<(ShardId, TypeId)>> {
        self.checked.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Decides whether a member's application has something of a name.
pub(crate) type HasName = fn(&AppReport, &str) -> bool;

/// The result of searching the members' applications for a name. They differ during a rollout.
#[derive(Debug)]
pub(crate) struct FoundApp {
    /// An application that has the name, or else any.
    pub(crate) app: AppReport,
    /// Whether a member that has not answered may have the name.
    pub(super) is_in_doubt: bool,
}

impl FoundApp {
    /// Asks all members at once, so that a silent one delays only a search for a name that the others lack.
    pub(super) async fn search(
        router: &Rc<Router<impl ClientEnv>>,
        (name, has): (&str, HasName),
        deadline: Instant,
    ) -> Result<Self, ClientError> {
        let env = router.env();
        let ask = async |node| {
            let mut backoff = Backoff::default();
            while env.instant() < deadline {
                if let Some(connection) = router.reach_node(node, deadline).await
                    && let Ok(app) = application(&connection, deadline).await
                {
                    return Some(app);
                }
                backoff.pause(env, deadline).await;
            }
            None
        };
        let mut answers: FuturesUnordered<_> = router.members().into_iter().map(ask).collect();
        let (mut until, mut unanswered, mut other) = (deadline, answers.len(), None);
        while let Some(app) = before(env, until, answers.next()).await.flatten().flatten() {
            if has(&app, name) {
                return Ok(Self { app, is_in_doubt: false });
            }
            (other, unanswered) = (Some(app), unanswered - 1);
            let left = deadline.saturating_duration_since(env.instant());
            until = until.min(env.instant() + router.election_timeout().min(left / 2));
        }
        let silence = || router.unavailable("no node described its application in time".to_owned());
        Ok(Self { app: other.ok_or_else(silence)?, is_in_doubt: unanswered > 0 })
    }

    /// Returns the error for a name that was not found. It is final only if all members lack the name.
    pub(crate) fn missing(&self, explain: impl FnOnce(&AppReport) -> String) -> ClientError {
        let text = explain(&self.app);
        match self.is_in_doubt {
            true => ClientError::Unavailable(format!(
                "some nodes do not respond, and on the others {text}"
            )),
            false => ClientError::Rejected(text),
        }
    }
}

/// Asks a node about its application.
pub(super) async fn application(
    connection: &Connection<impl ClientEnv>,
    deadline: Instant,
) -> Result<AppReport, String> {
    match connection.call(&Request::Application, deadline).await {
        Response::Failed { text, .. } => Err(text),
        Response::Application(description) => Ok(decode(&description).unwrap_or_default()),
        _ => Err(MISMATCH.to_owned()),
    }
}
