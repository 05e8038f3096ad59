//! Makes the state machine of a replica, in memory or on disk, from the result of a factory.

use std::rc::Rc;
use std::sync::Arc;

use coracle_base::{ShardId, opaque_debug};
use coracle_shard::StateMachine;
use coracle_shard::apply::EntryFormat;
use coracle_shard::feed::Retention;
use coracle_shard::host::HostedMachine;
use coracle_shard::machine::layers::Layer;

use crate::core::config::CoreConfig;
use crate::core::lifecycle::kind_check::run_factory;
use crate::durable::{DurableShards, ReadQueue, Worker};
use crate::legacy::stored_timers::StoredTimers;

/// Makes the state machine of a fixed shard. The error is the reason why the core cannot start.
pub type Factory<'a> = dyn Fn(ShardId) -> Result<Blueprint, String> + 'a;

/// The state machine of a replica.
pub enum Blueprint {
    /// An empty state machine in memory, and what the core adds to it.
    InMemory(Box<dyn StateMachine>, MemoryOptions),
    /// The description of a state machine on disk.
    Durable(DurableShards),
}

/// The features that a core adds to a state machine in memory. The default has none.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryOptions {
    /// When its sessions start.
    pub sessions: SessionPlan,
    /// Whether clients can follow its feed before that has an event.
    pub offers_feed: bool,
    /// The retention of an offered feed, unless it is the default.
    pub retention: Option<Retention>,
}

/// When the sessions of a shard start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SessionPlan {
    /// The shard has no sessions.
    #[default]
    Never,
    /// With the first entry.
    Always,
    /// When this machine version takes effect.
    Since(u32),
}

impl SessionPlan {
    fn entry_format(self) -> EntryFormat {
        match self {
            Self::Never => EntryFormat::default(),
            Self::Always => EntryFormat::sessions(None),
            Self::Since(version) => EntryFormat::sessions(Some(version.max(1))),
        }
    }
}

impl Blueprint {
    /// Describes a state machine in memory that gets its entries as they are.
    #[must_use]
    pub fn bare(machine: Box<dyn StateMachine>) -> Self {
        Self::InMemory(machine, MemoryOptions::default())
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
    /// their timers. The caller compares the other layers. A machine on disk queues its `reads`
    /// together with those of the core's other shards.
    pub(crate) fn new(
        config: &CoreConfig,
        shard: ShardId,
        stored: &[Layer],
        reads: &Arc<ReadQueue>,
        factory: impl FnOnce() -> Result<Blueprint, String>,
    ) -> Result<Self, String> {
        let (blueprint, wrappers) = run_factory(factory)?;
        // The record does not show where timers go among the factory's own wrappers.
        let timers = StoredTimers::find(stored).filter(|_| wrappers.is_empty());
        let (machine, options) = match blueprint {
            Blueprint::InMemory(machine, options) => (machine, options),
            Blueprint::Durable(mut host) => {
                host.layers.extend(timers.map(|timers| timers.layer));
                host.reads = reads.clone();
                let worker = Worker::new(&Rc::new(host), shard, config.wal.log_id);
                return Ok(Self { machine: worker.machine().clone(), worker: Some(worker) });
            }
        };
        let format = options.sessions.entry_format();
        let machine = match timers {
            Some(timers) => {
                HostedMachine::wrapped(machine, timers.wrap(), format, &timers.layers())
            }
            None => HostedMachine::with_format(machine, format, &wrappers),
        };
        if options.offers_feed {
            machine.offer_feed(options.retention);
        }
        Ok(Self { machine, worker: None })
    }
}
