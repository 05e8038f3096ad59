//! The requests that reach the balancer of a node through its first core, and what the balancer
//! asks of each core.

use std::rc::Rc;

use bytes::Bytes;
use coracle_base::Term;
use futures_channel::oneshot;
use futures_util::future::LocalBoxFuture;

use crate::error::AdminError;
use crate::placement::{Activity, Change, NodeRole, Settings, Shard, Status};

/// A node's balancer, as its first core sees it.
pub(crate) trait BalancerPort {
    /// Starts to handle an operator's request.
    fn call(self: Rc<Self>, call: BalancerCall);

    /// Handles a request from another node. Resolves to `None` if it is refused.
    fn answer(self: Rc<Self>, request: Bytes) -> LocalBoxFuture<'static, Option<Bytes>>;

    fn activity(&self) -> Activity;

    /// Returns the settings, and the role of this node.
    fn settings_and_role(&self) -> (Settings, NodeRole);
}

/// An operator's request.
#[derive(Debug)]
pub(crate) enum BalancerCall {
    /// Makes a change, and returns the resulting settings.
    Change(Change, oneshot::Sender<Result<Settings, AdminError>>),
    /// Returns the status as it would be after a change.
    Preview(Change, oneshot::Sender<Result<Status, AdminError>>),
    /// Returns the status after a pause, and without a forecast.
    Poll(oneshot::Sender<Result<Status, AdminError>>),
}

impl BalancerCall {
    pub(crate) fn refuse(self, error: AdminError) {
        match self {
            Self::Change(_, answer) => drop(answer.send(Err(error))),
            Self::Preview(_, answer) | Self::Poll(answer) => drop(answer.send(Err(error))),
        }
    }
}

/// A core's report to the balancer.
#[derive(Debug)]
pub(crate) struct CorePlacement {
    /// The shards that the core leads, each with the leader's term.
    pub(crate) shards: Vec<(Term, Shard)>,
    /// See [`Node::has_room`](crate::placement::Node::has_room).
    pub(crate) has_room: bool,
    pub(crate) priority: i8,
    pub(crate) spreads_leaders: bool,
}
