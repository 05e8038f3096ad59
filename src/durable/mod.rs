//! State machines that keep their state on disk, for data that is larger than memory.
//!
//! Implement [`DurableMachine`] over your storage engine, describe it with a [`Durable`], and pass
//! that to [`Node::durable_builder`](crate::Node::durable_builder). The machine runs on threads
//! beside the cores, so it may block and may fail. A restart replays only the entries that its
//! files do not have. The [guide](crate::guide#state-on-disk) has an example.

mod files;
mod in_memory;
mod log_files;
mod pool;

use std::fmt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use coracle_engine::durable::history::Retention;
pub use coracle_engine::durable::{Commit, DiskUse, DurableMachine, MachineError, StateView};
use coracle_engine::durable::{DurableShards, KeptLog};
use coracle_engine::layers::Layer;
use coracle_engine::{ShardId, StateMachine};

use self::files::{Files, Open};
pub(crate) use self::files::{STATE_DIR, copy_state, remove_shards, shards_with_files};
use self::in_memory::InMemory;
use self::log_files::LogFiles;
pub(crate) use self::pool::Pool;
use self::pool::Queue;

/// Describes the durable state machines of a node: how to open them, and their
/// [layers](crate::status::Layer).
///
/// All nodes of a cluster need the same layers, and a shard keeps those of its first entry.
#[derive(Clone)]
#[must_use]
pub struct Durable {
    open: Open,
    layers: Vec<Layer>,
    frees_space: fn(&[u8]) -> bool,
    shared_directory: Option<&'static str>,
    /// Set if the shards keep their commands for readers.
    retention: Option<Retention>,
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
    /// other error fails the start, and so does damage in a cluster with one member.
    pub fn new<M: DurableMachine>(
        open: impl Fn(ShardId, &Path) -> Result<M, MachineError> + Send + Sync + 'static,
    ) -> Self {
        Self {
            open: Arc::new(move |shard, dir| Ok(Box::new(open(shard, dir)?))),
            layers: Vec::new(),
            frees_space: |_| false,
            shared_directory: None,
            retention: None,
        }
    }

    /// Describes ordinary state machines, which `make` creates empty. Use it to give them a
    /// [log](crate::logs::Log::around) for readers.
    ///
    /// They run beside the cores like any durable machine, and must have snapshots. A checkpoint
    /// writes a snapshot, and the shard applies nothing meanwhile. A transfer to a follower holds a
    /// second copy of the state in memory. Their [hooks](crate::hook) are not supported, and their
    /// memory does not count towards a [limit](crate::MemoryLimit).
    pub fn in_memory<M: StateMachine + Send>(
        make: impl Fn(ShardId) -> M + Send + Sync + 'static,
    ) -> Self {
        let make = Arc::new(make);
        Self::new(move |shard, dir| {
            let make = make.clone();
            InMemory::open(Arc::new(move || make(shard)), dir)
        })
    }

    /// Adds [sessions](crate::sessions), which apply a request exactly once. They are stored with
    /// the machine's [records](Commit::records).
    pub fn with_sessions(mut self) -> Self {
        self.layers.retain(|layer| !layer.is_sessions());
        self.layers.insert(0, Layer::Sessions);
        self
    }

    /// Adds [timers](crate::timers), inside the sessions if there are any. They are stored with the
    /// machine's [records](Commit::records).
    pub fn with_timers(mut self) -> Self {
        self.layers.retain(|layer| layer.is_sessions());
        self.layers.push(Layer::Timers);
        self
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
        Self { retention: Some(retention), ..self }
    }

    /// Replaces the layers, outermost first.
    pub(crate) fn with_layers(mut self, layers: Vec<Layer>) -> Self {
        self.layers = layers;
        self
    }

    /// Gives all shards the directory `DATA_DIR/state/NAME`, which is set aside as a whole.
    #[cfg(feature = "store")]
    pub(crate) fn in_one_directory(mut self, name: &'static str) -> Self {
        self.shared_directory = Some(name);
        self
    }
}

/// The directory and the threads of a node's durable state machines.
#[derive(Clone)]
pub(crate) struct Site {
    data_dir: PathBuf,
    queue: Queue,
}

impl Site {
    pub(crate) fn new(data_dir: &Path, pool: &Pool) -> Self {
        Self { data_dir: data_dir.to_owned(), queue: pool.queue() }
    }

    /// Places the machines of `shards` fixed shards. Damaged files are set aside only if the node
    /// `has_peers` to rebuild them from.
    pub(crate) fn host(&self, durable: &Durable, shards: u32, has_peers: bool) -> Host {
        let Durable { open, layers, frees_space, shared_directory, retention } = durable.clone();
        let files = Files::new(open, &self.data_dir, shared_directory, shards, has_peers);
        let root = self.data_dir.join(STATE_DIR);
        let open_log = move |shard: ShardId| {
            Ok(Arc::new(LogFiles::open(root.join(format!("log-{}", shard.0)))?) as _)
        };
        Host {
            log: retention.map(|retention| KeptLog::new(open_log, retention)),
            files: Arc::new(files),
            queue: self.queue.clone(),
            layers,
            frees_space,
        }
    }

    /// Like [`Site::host`], for one shard that was created at run time.
    pub(crate) fn host_created(
        &self,
        durable: &Durable,
        has_peers: bool,
    ) -> Result<DurableShards, String> {
        match durable.shared_directory {
            Some(_) => Err("a store works only with fixed shards, which share its files".into()),
            None => Ok(self.host(durable, 0, has_peers).shards()),
        }
    }
}

impl fmt::Debug for Durable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Durable").field("layers", &self.layers).finish_non_exhaustive()
    }
}

/// The files and threads of one node's machines, in a form that can be sent to its cores.
pub(crate) struct Host {
    log: Option<KeptLog>,
    files: Arc<Files>,
    queue: Queue,
    layers: Vec<Layer>,
    frees_space: fn(&[u8]) -> bool,
}

impl Host {
    /// Returns the description for one core.
    pub(crate) fn shards(&self) -> DurableShards {
        let mut shards = DurableShards::new(self.files.clone(), Rc::new(self.queue.clone()));
        shards.layers.clone_from(&self.layers);
        shards.frees_space = self.frees_space;
        shards.log.clone_from(&self.log);
        shards
    }
}
