//! [`Kind`]: how a node makes the state machines of the shards that are created at run time.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use coracle_engine::{ShardId, StateMachine};

use crate::durable::Durable;

type Made<T> = Result<T, Box<dyn Error + Send + Sync>>;

type InMemory = dyn Fn(ShardId, &[u8]) -> Made<Box<dyn StateMachine>> + Send + Sync;

type OnDisk = dyn Fn(&[u8]) -> Made<Durable> + Send + Sync;

#[derive(Clone)]
pub(crate) enum Make {
    InMemory(Arc<InMemory>),
    Durable(Arc<OnDisk>),
}

/// A kind of state machine, for [`NodeBuilder::kind`](crate::NodeBuilder::kind).
///
/// Its function runs on a core whenever a replica starts, so it must not block. If it fails or
/// panics for a new shard, [`create_shard`](crate::Client::create_shard) returns its message. If it
/// fails later, that replica does not run until the node restarts.
///
/// The same parameters must always give the same [layers](crate::status::Layer). A node does not
/// start if they differ from those of its replicas, unless they only add `over_old_log` forms.
#[derive(Clone)]
pub struct Kind(pub(crate) Make);

impl Kind {
    /// Describes state machines in memory. `make` gets the shard and its
    /// [parameters](super::ShardSpec::parameters), and returns an empty machine.
    pub fn in_memory(
        make: impl Fn(ShardId, &[u8]) -> Made<Box<dyn StateMachine>> + Send + Sync + 'static,
    ) -> Self {
        Self(Make::InMemory(Arc::new(make)))
    }

    /// Describes state machines [on disk](crate::durable), or [logs](crate::logs::Log). `describe`
    /// gets the shard's [parameters](super::ShardSpec::parameters).
    ///
    /// The built-in store is not supported, because its shards share their files.
    pub fn durable<D: Into<Durable>>(
        describe: impl Fn(&[u8]) -> Made<D> + Send + Sync + 'static,
    ) -> Self {
        Self(Make::Durable(Arc::new(move |parameters| describe(parameters).map(Into::into))))
    }
}

impl fmt::Debug for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kind").finish_non_exhaustive()
    }
}
