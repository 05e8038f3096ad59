//! An ordered key-value store on disk, for data that is larger than memory.
//!
//! Run a [`Store`] on each node, and use it through a [`StoreClient`] from any process:
//!
//! ```no_run
//! use coracle::store::{KeyRange, Store, StoreClient};
//! use coracle::{Config, Node, NodeId};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let member = "1=127.0.0.1:7001,127.0.0.1:8001".parse()?;
//! let config = Config::new(NodeId(1), "data", vec![member]);
//! let node = Node::durable_builder(config, Store::new()).start()?;
//! let store = StoreClient::new(node.handle().client().connect().await?);
//! store.put("fruit/apple", "red").await?;
//! for (key, value) in store.scan(KeyRange::prefix("fruit/"), 100).await? {
//!     println!("{key:?} is {value:?}");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! To run your own commands over the keys, implement [`Logic`].
//!
//! All shards of a node share one log-structured merge tree in `DATA_DIR/state/store`, and one
//! [memory budget](Store::memory_mib). The Raft log is its only write-ahead log.

mod batch;
mod buffer;
mod client;
mod codec;
mod commands;
mod database;
mod error;
mod files;
mod frozen;
mod keys;
pub mod limits;
mod logic;
mod machine;
mod scan;
mod shard;
#[cfg(test)]
mod tests;
mod tree;

use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};

pub use self::batch::WriteBatch;
pub use self::client::{Pending, StoreClient};
pub use self::commands::Commands;
use self::database::Database;
pub use self::error::{Error, LogicError, Refusal, StorageError};
pub use self::keys::KeyRange;
pub use self::logic::{Logic, Reader, Transaction};
use self::machine::Machine;
use self::tree::Options;
use crate::durable::Durable;
use crate::{Layer, ShardId};

/// The store of one node. Pass it to [`Node::durable_builder`](crate::Node::durable_builder).
#[derive(Clone)]
#[must_use]
pub struct Store {
    logic: Arc<dyn Logic>,
    memory_mib: u64,
    sessions: Option<Layer>,
    timers: Option<Layer>,
    frees_space: fn(&[u8]) -> bool,
}

impl Store {
    /// Creates a store with the built-in commands, which a [`StoreClient`] sends.
    pub fn new() -> Self {
        Self {
            sessions: Some(Layer::SessionsOverOldLog),
            frees_space: Commands::frees_space,
            ..Self::with_logic(Commands)
        }
    }

    /// Creates a store that runs `logic` instead of the built-in commands. Send it requests with a
    /// [`Client`](crate::Client) or a [`NodeHandle`](crate::NodeHandle).
    pub fn with_logic(logic: impl Logic) -> Self {
        Self {
            logic: Arc::new(logic),
            memory_mib: limits::MEMORY_MIB,
            sessions: None,
            timers: None,
            frees_space: |_| false,
        }
    }

    /// Sets the memory for the write buffers and the cache of all shards together. The default is
    /// 128 MiB. The value is clamped between 1 and [`limits::MEMORY_MIB_MAX`].
    pub fn memory_mib(self, mib: u64) -> Self {
        Self { memory_mib: mib.clamp(1, limits::MEMORY_MIB_MAX), ..self }
    }

    /// Adds [sessions](crate::sessions) to your own logic. The built-in commands always have them.
    pub fn with_sessions(self) -> Self {
        Self { sessions: self.sessions.or(Some(Layer::Sessions)), ..self }
    }

    /// Adds [timers](crate::timers) to your own logic.
    pub fn with_timers(self) -> Self {
        Self { timers: Some(Layer::Timers), ..self }
    }

    /// Tells which commands of your own logic are accepted when the disk is nearly full, like
    /// [`StateMachine::frees_space`](crate::StateMachine::frees_space).
    pub fn frees_space(self, frees_space: fn(&[u8]) -> bool) -> Self {
        Self { frees_space, ..self }
    }
}

impl Default for Store {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("memory_mib", &self.memory_mib).finish_non_exhaustive()
    }
}

impl From<Store> for Durable {
    fn from(store: Store) -> Self {
        let options = Options {
            memory_bytes: store.memory_mib << 20,
            free_bytes: files::free_bytes,
            wait_max: limits::WAIT_MAX,
        };
        // By path, because clones of a `Durable` may serve several nodes of one process.
        let databases = Mutex::new(HashMap::<PathBuf, Weak<Database>>::new());
        let open = move |shard: ShardId, path: &Path| {
            let mut databases = databases.lock().unwrap_or_else(PoisonError::into_inner);
            let database = match databases.get(path).and_then(Weak::upgrade) {
                Some(database) => database,
                None => Arc::new(Database::open(path, options)?),
            };
            databases.insert(path.into(), Arc::downgrade(&database));
            Ok(Machine::new(database, shard, Arc::clone(&store.logic)))
        };
        Self::new(open)
            .in_one_directory("store")
            .with_layers(store.sessions.into_iter().chain(store.timers).collect())
            .frees_space(store.frees_space)
    }
}
