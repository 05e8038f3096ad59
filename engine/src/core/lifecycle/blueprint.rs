//! Makes the state machine of a replica, in memory or on disk, from the result of a factory.

use std::rc::Rc;
use std::sync::Arc;

use crate::core::config::CoreConfig;
use crate::durable::{DurableShards, ReadQueue, Worker};
use crate::feed::Retention;
use crate::host::Machine;
use crate::machine::layers::stack;
use crate::machine::panics::contain_panic;
use crate::{ShardId, StateMachine};

/// The state machine of a replica.
#[non_exhaustive]
pub enum Blueprint {
    /// An empty state machine in memory.
    InMemory(Box<dyn StateMachine>),
    /// The description of a state machine on disk.
    Durable(DurableShards),
    /// Like `InMemory`, and clients can follow its events, which have this retention or the default.
    #[doc(hidden)]
    WithFeed(Box<dyn StateMachine>, Option<Retention>),
}

impl Blueprint {
    /// Makes a durable machine count its reads together with those of the core's other shards.
    pub(super) fn sharing(mut self, reads: &Arc<ReadQueue>) -> Self {
        if let Self::Durable(host) = &mut self {
            host.reads = reads.clone();
        }
        self
    }
}

impl std::fmt::Debug for Blueprint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Blueprint").finish_non_exhaustive()
    }
}

/// A [`Blueprint`] in the form that a replica uses.
pub(crate) struct Made {
    pub(crate) machine: Machine,
    /// The worker of a durable state machine.
    pub(crate) worker: Option<Rc<Worker>>,
}

impl Made {
    /// Calls `factory`, and notes the layers that it constructs. The worker is not open yet.
    pub(crate) fn new(
        config: &CoreConfig,
        shard: ShardId,
        factory: impl FnOnce() -> Result<Blueprint, String>,
    ) -> Result<Self, String> {
        let (made, layers) = stack::observe(|| contain_panic(factory));
        Ok(match made.unwrap_or_else(|text| Err(format!("the factory panicked: {text}")))? {
            Blueprint::InMemory(machine) => {
                Self { machine: Machine::with_layers(machine, layers), worker: None }
            }
            Blueprint::WithFeed(machine, retention) => {
                let machine = Machine::with_layers(machine, layers);
                machine.offer_feed(retention);
                Self { machine, worker: None }
            }
            Blueprint::Durable(host) => {
                let worker = Worker::new(&Rc::new(host), shard, config.wal.log_id);
                Self { machine: worker.machine().clone(), worker: Some(worker) }
            }
        })
    }
}
