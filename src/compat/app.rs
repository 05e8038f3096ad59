//! The ways to give a node its state machines that [`App`] has superseded.
#![allow(clippy::missing_errors_doc, reason = "as the functions that they wrap")]

use std::error::Error;
use std::sync::{Arc, Mutex, PoisonError};

use crate::app::{App, Kind};
use crate::durable::Durable;
use crate::testing::{self, MemoryCluster, MemoryClusterBuilder};
use crate::{
    Config, LocalCluster, LocalClusterConfig, Node, NodeBuilder, NodeId, ShardId, StartError,
    StateMachine,
};

type Made<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// Creates the state machine of a shard. Superseded by [`Kind`].
pub type MachineFactory = Arc<dyn Fn(ShardId) -> Box<dyn StateMachine> + Send + Sync>;

#[doc(hidden)]
impl Kind {
    /// Superseded by [`Kind::bytes`]. It adds no sessions.
    pub fn in_memory(
        make: impl Fn(ShardId, &[u8]) -> Made<Box<dyn StateMachine>> + Send + Sync + 'static,
    ) -> Self {
        Self::try_bytes(make).without_sessions()
    }

    /// Superseded by [`Kind::with_parameters`]. It adds no sessions.
    pub fn durable<D: Into<Durable>>(
        describe: impl Fn(&[u8]) -> Made<D> + Send + Sync + 'static,
    ) -> Self {
        Self::chosen(move |it| Ok(describe(it)?.into().into()), false).without_sessions()
    }
}

#[doc(hidden)]
impl Node {
    /// Superseded by [`Node::for_app`]. All [`Config::shards`] are made by `machines`.
    pub fn builder(
        config: Config,
        machines: impl Fn(ShardId) -> Box<dyn StateMachine> + Send + Sync + 'static,
    ) -> NodeBuilder {
        Self::try_builder(config, move |shard| Ok(machines(shard)))
    }

    /// Like [`Node::builder`], but the factory can fail.
    pub fn try_builder(
        config: Config,
        machines: impl Fn(ShardId) -> Made<Box<dyn StateMachine>> + Send + Sync + 'static,
    ) -> NodeBuilder {
        let app = App::new().fixed("", Kind::in_memory(move |it, _| machines(it)), config.shards);
        Self::for_app(config, &app)
    }

    /// Like [`Node::builder`], for state machines on disk.
    pub fn durable_builder(config: Config, machines: impl Into<Durable>) -> NodeBuilder {
        let app =
            App::new().fixed("", Kind::from(machines.into()).without_sessions(), config.shards);
        Self::for_app(config, &app)
    }
}

#[doc(hidden)]
impl NodeBuilder {
    /// Superseded by [`App::kind`].
    pub fn kind(mut self, name: impl Into<String>, kind: Kind) -> Self {
        self.app = self.app.kind(name, kind);
        self
    }
}

#[doc(hidden)]
impl LocalCluster {
    /// Superseded by [`LocalCluster::for_app`].
    pub fn start(
        config: &LocalClusterConfig,
        machines: impl Fn(ShardId) -> Box<dyn StateMachine> + Clone + Send + Sync + 'static,
    ) -> Result<Self, StartError> {
        Self::start_with(config, |node| Node::builder(node, machines.clone()))
    }
}

/// Only the thread of a cluster in memory calls `machines`, so the lock is never contended.
fn app_of(
    machines: impl Fn(ShardId) -> Box<dyn StateMachine> + Send + 'static,
    shards: u32,
) -> App {
    let machines = Mutex::new(machines);
    let make = move |it, _: &[u8]| Ok(machines.lock().unwrap_or_else(PoisonError::into_inner)(it));
    App::new().fixed("", Kind::in_memory(make), shards)
}

#[doc(hidden)]
impl MemoryClusterBuilder {
    /// Sets the number of shards for [`start`](Self::start). The default is 1.
    pub fn shards(mut self, shards: u32) -> Self {
        self.shards = shards;
        self
    }

    /// Superseded by [`MemoryClusterBuilder::start_app`].
    pub fn start(
        self,
        machines: impl Fn(ShardId) -> Box<dyn StateMachine> + Send + 'static,
    ) -> Result<MemoryCluster, testing::Error> {
        let app = app_of(machines, self.shards);
        self.start_app(&app)
    }
}

#[doc(hidden)]
impl MemoryCluster {
    /// Superseded by [`MemoryCluster::for_app`]. It has one shard.
    pub fn start(
        machines: impl Fn(ShardId) -> Box<dyn StateMachine> + Send + 'static,
    ) -> Result<Self, testing::Error> {
        Self::builder().start(machines)
    }

    /// Superseded by [`MemoryCluster::upgrade`].
    pub fn restart_with(
        &self,
        node: NodeId,
        machines: impl Fn(ShardId) -> Box<dyn StateMachine> + Send + 'static,
    ) -> Result<(), testing::Error> {
        self.upgrade(node, &app_of(machines, self.client().shards()))
    }
}
