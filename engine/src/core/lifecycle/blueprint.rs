//! Makes the state machine of a replica, in memory or on disk, from the result of a factory.

use std::rc::Rc;
use std::sync::Arc;

use crate::apply::EntryFormat;
use crate::core::config::CoreConfig;
use crate::core::lifecycle::kind_check::run_factory;
use crate::durable::{DurableShards, ReadQueue, Worker};
use crate::feed::Retention;
use crate::host::HostedMachine;
use crate::legacy::stored_timers::StoredTimers;
use crate::machine::layers::Layer;
use crate::{ShardId, StateMachine};

/// The state machine of a replica.
#[non_exhaustive]
pub enum Blueprint {
    /// An empty state machine in memory.
    InMemory(Box<dyn StateMachine>),
    /// The description of a state machine on disk.
    Durable(DurableShards),
    /// Like `InMemory`, and clients can follow its events, which have this retention or the default.
    WithFeed(Box<dyn StateMachine>, Option<Retention>),
    /// Like `WithFeed`, with sessions from the machine version `since`, or from the first entry.
    WithSessions {
        machine: Box<dyn StateMachine>,
        since: Option<u32>,
        retention: Option<Retention>,
    },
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

opaque_debug!(Blueprint);

/// A [`Blueprint`] in the form that a replica uses.
pub(crate) struct Made {
    pub(crate) machine: HostedMachine,
    /// The worker of a durable state machine.
    pub(crate) worker: Option<Rc<Worker>>,
}

impl Made {
    /// Calls `factory`, and hosts its machine. The worker is not open yet.
    ///
    /// `stored` has the layers that wrote the shard's data, as far as they are known. The machine gets
    /// their timers. The caller compares the other layers.
    pub(crate) fn new(
        config: &CoreConfig,
        shard: ShardId,
        stored: &[Layer],
        factory: impl FnOnce() -> Result<Blueprint, String>,
    ) -> Result<Self, String> {
        let (blueprint, wrappers) = run_factory(factory)?;
        // The record does not show where timers go among the factory's own wrappers.
        let timers = StoredTimers::find(stored).filter(|_| wrappers.is_empty());
        let (machine, format, feed) = match blueprint {
            Blueprint::InMemory(machine) => (machine, EntryFormat::default(), None),
            Blueprint::WithFeed(machine, kept) => (machine, EntryFormat::default(), Some(kept)),
            Blueprint::WithSessions { machine, since, retention } => {
                (machine, EntryFormat::sessions(since), Some(retention))
            }
            Blueprint::Durable(mut host) => {
                host.layers.extend(timers.map(|timers| timers.layer));
                let worker = Worker::new(&Rc::new(host), shard, config.wal.log_id);
                return Ok(Self { machine: worker.machine().clone(), worker: Some(worker) });
            }
        };
        let machine = match timers {
            Some(timers) => {
                HostedMachine::wrapped(machine, timers.wrap(), format, &timers.layers())
            }
            None => HostedMachine::with_format(machine, format, &wrappers),
        };
        feed.into_iter().for_each(|retention| machine.offer_feed(retention));
        Ok(Self { machine, worker: None })
    }
}
