//! Checks the requests of a client that has limited rights.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::env::Env;
use coracle_base::task::race::within;
use coracle_base::{NodeId, ShardId};
use futures_util::future::LocalBoxFuture;

use super::refuse;
use super::responses::failed;
use crate::transport::wire::client::{Cause, Request};

/// After a lookup has timed out, a connection waits for no other for this many times as long.
const LOOKUP_PAUSES: u32 = 8;

/// The node's policy for such clients.
pub trait Guard: std::fmt::Debug {
    /// Decides on a request of a client with these `rights`, and may narrow the request.
    fn check(&self, rights: &[u8], request: &mut Request) -> Decision;

    /// Tries to learn the name of a shard.
    fn look_up(&self, shard: ShardId) -> LocalBoxFuture<'_, ()>;
}

/// The result of [`Guard::check`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The request is served.
    Allow,
    /// The request is rejected with this message.
    Deny(String),
    /// The decision depends on the name of this shard, which the guard does not know.
    LookUp(ShardId),
}

/// The checks of one connection.
pub(super) struct Checks {
    pub(super) guard: Rc<dyn Guard>,
    pub(super) rights: Bytes,
    pub(super) node: NodeId,
    /// The time for a lookup, during which the connection does nothing else.
    pub(super) lookup_timeout: Duration,
    pub(super) no_lookups_until: Duration,
}

impl Checks {
    /// Answers and removes the `requests` that are not allowed.
    pub(super) async fn filter(
        &mut self,
        env: &impl Env,
        requests: &mut VecDeque<(u64, Request)>,
        out: &mut BytesMut,
    ) {
        for (id, mut request) in std::mem::take(requests) {
            let mut decision = self.guard.check(&self.rights, &mut request);
            if let Decision::LookUp(shard) = decision
                && env.now() >= self.no_lookups_until
            {
                if within(env, self.lookup_timeout, self.guard.look_up(shard)).await.is_none() {
                    self.no_lookups_until = env.now() + LOOKUP_PAUSES * self.lookup_timeout;
                }
                decision = self.guard.check(&self.rights, &mut request);
            }
            // A node id encodes a rejection, which clients do not retry.
            let (node, text) = match decision {
                Decision::Allow => {
                    requests.push_back((id, request));
                    continue;
                }
                Decision::Deny(text) => (Some(self.node), text),
                Decision::LookUp(shard) => {
                    (None, format!("it cannot find the name of shard {shard}"))
                }
            };
            refuse(id, &request, &failed(Cause::Overloaded, node, &text), out);
        }
    }
}
