//! State machines that keep their state on disk, for data that is larger than memory.
//!
//! Implement [`DurableMachine`] over your storage engine, and describe it with
//! [`Kind::files`](crate::Kind::files) or a [`Durable`]. The machine runs on threads
//! beside the cores, so it may block and may fail. A restart replays only the entries that its
//! files do not have. The [guide](crate::guide::own_files) explains the steps.

pub(crate) mod damage;
#[cfg(feature = "store")]
mod feed_syncs;
mod files;
mod in_memory;
mod log_files;
mod log_ring;
mod pool;
#[cfg(feature = "store")]
pub(crate) mod salvage;
mod site;
pub(crate) mod stand_in;
mod voters;
mod wakeup;

use std::path::Path;
use std::sync::Arc;

use coracle_base::ShardId;
use coracle_shard::StateMachine;
use coracle_shard::feed::Retention;
pub use coracle_shard::machine::durable::{
    Commit, DiskUse, DurableMachine, MachineError, StateView,
};
use coracle_shard::machine::extended::Plain;
pub use coracle_shard::machine::feed_sync::FeedSync;
use coracle_shard::machine::layers::Layer;

#[cfg(feature = "store")]
pub(crate) use self::feed_syncs::sync_feeds;
use self::files::Opened;
pub(crate) use self::files::{STATE_DIR, copy_state, is_in_store, shards_with_files};
#[cfg(feature = "store")]
pub(crate) use self::files::{sync_name, unless_missing};
use self::in_memory::InMemory;
pub(crate) use self::log_ring::share_ring_with_feeds;
pub(crate) use self::pool::{Pool, Queue};
pub(crate) use self::site::{NodeFacts, OpenFiles, SharedFiles, Site};
pub(crate) use self::voters::Voters;
#[cfg(feature = "store")]
pub(crate) use self::{in_memory::Chunks, stand_in::StandIn};

/// Opens a shard's machine in a place of type `P`.
type OpenIn<P> = Arc<dyn Fn(ShardId, &P) -> Opened + Send + Sync>;

#[derive(Clone)]
enum Open {
    InDirectory(OpenIn<Path>),
    #[cfg_attr(not(feature = "store"), expect(dead_code))]
    InStore(OpenIn<Arc<dyn SharedFiles>>),
}

/// Describes how to open the durable state machines of a node.
#[derive(Clone)]
#[must_use]
pub struct Durable {
    open: Open,
    pub(crate) layers: Vec<Layer>,
    sessions_since: u32,
    frees_space: fn(&[u8]) -> bool,
    pub(crate) cleanup_timer: Option<&'static [u8]>,
    store_memory_mib: Option<u64>,
    /// Whether the feed holds the commands instead of events.
    keeps_commands: bool,
    retention: Retention,
    stand_in: Option<stand_in::StandIn>,
}

impl Durable {
    /// Describes the machines that `open` returns.
    ///
    /// `open` receives a shard and its directory, `DATA_DIR/state/shard-N`, which already exists.
    /// It must return an empty machine if the directory is empty. It may block, and is called for
    /// several shards at once.
    ///
    /// If it returns [`MachineError::damaged`], the node renames the directory to
    /// `shard-N.damaged`, calls `open` again, and rebuilds the state from the other replicas. Any
    /// other error fails the start, and so does damage to a shard's only replica.
    pub fn new<M: DurableMachine>(
        open: impl Fn(ShardId, &Path) -> Result<M, MachineError> + Send + Sync + 'static,
    ) -> Self {
        Self::opened_by(Open::InDirectory(Arc::new(move |shard, dir| {
            Ok(Box::new(Plain(open(shard, dir)?)))
        })))
    }

    fn opened_by(open: Open) -> Self {
        Self {
            open,
            layers: Vec::new(),
            sessions_since: 1,
            frees_space: |_| false,
            cleanup_timer: None,
            store_memory_mib: None,
            keeps_commands: false,
            retention: Retention::new(),
            stand_in: None,
        }
    }

    /// Describes ordinary state machines, which `make` creates empty. Use it to give them a
    /// [log](crate::logs::Log::around) for readers.
    ///
    /// They run beside the cores like any durable machine, and must have snapshots. A checkpoint
    /// writes a snapshot, and the shard applies nothing meanwhile. A transfer to a follower holds a
    /// second copy of the state in memory. Their [hooks](crate::hook) are not supported, and their
    /// memory does not count towards a [limit](crate::memory::MemoryLimit).
    pub fn in_memory<M: StateMachine + Send>(
        make: impl Fn(ShardId) -> M + Send + Sync + 'static,
    ) -> Self {
        Self::in_memory_with(make, false)
    }

    /// Like [`Durable::in_memory`]. See `ExtendedMachine::runs_on_core`.
    pub(crate) fn in_memory_with<M: StateMachine + Send>(
        make: impl Fn(ShardId) -> M + Send + Sync + 'static,
        runs_on_core: bool,
    ) -> Self {
        let make = Arc::new(make);
        let stand_in = stand_in::in_memory(make.clone(), runs_on_core);
        let open = move |shard, dir: &Path| -> Opened {
            let make = make.clone();
            Ok(Box::new(InMemory::open(Arc::new(move || make(shard)), dir)?.on_core(runs_on_core)))
        };
        Self::opened_by(Open::InDirectory(Arc::new(open))).with_stand_in(stand_in)
    }

    /// Sets the function that recognizes payloads that shrink the state, such as deletes. A node
    /// with a full disk accepts only those. The function runs on a core and must not block. By
    /// default no payload frees space.
    pub fn frees_space(mut self, frees_space: fn(&[u8]) -> bool) -> Self {
        self.frees_space = frees_space;
        self
    }

    /// Makes the shards keep their commands for readers.
    pub(crate) fn with_log(self, retention: Retention) -> Self {
        Self { keeps_commands: true, retention, ..self }
    }

    /// Replaces the retention of the feed, if one is given.
    pub(crate) fn with_retention(self, retention: Option<Retention>) -> Self {
        Self { retention: retention.unwrap_or(self.retention), ..self }
    }

    pub(crate) fn has_retention(&self) -> bool {
        self.retention != Retention::new()
    }

    pub(crate) fn has_sessions(&self) -> bool {
        self.layers.iter().any(|layer| layer.is_sessions())
    }

    /// Adds sessions that start with the first entry.
    pub(crate) fn with_sessions_from_start(mut self) -> Self {
        self.layers.retain(|layer| !layer.is_sessions());
        self.layers.insert(0, Layer::Sessions);
        self
    }

    /// Adds sessions that start with the machine version `sessions_since`.
    pub(crate) fn with_sessions_since(mut self, sessions_since: u32) -> Self {
        self.layers.insert(0, Layer::SessionsOverOldLog);
        Self { sessions_since, ..self }
    }

    /// Replaces the layers, outermost first.
    pub(crate) fn with_layers(mut self, layers: Vec<Layer>) -> Self {
        self.layers = layers;
        self
    }

    /// Describes machines whose keys are in the store.
    #[cfg(feature = "store")]
    pub(crate) fn in_store(
        open: OpenIn<Arc<dyn SharedFiles>>,
        store_memory_mib: Option<u64>,
    ) -> Self {
        Self { store_memory_mib, ..Self::opened_by(Open::InStore(open)) }
    }

    pub(crate) fn is_in_store(&self) -> bool {
        !matches!(self.open, Open::InDirectory(_))
    }

    pub(crate) fn store_memory_mib(&self) -> Option<u64> {
        self.store_memory_mib
    }
}

coracle_base::opaque_debug!(Durable);
