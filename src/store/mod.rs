//! An ordered key-value store on disk, for data that is larger than memory.
//!
//! A [`Store`] is a [kind](crate::Kind) of shard:
//!
//! ```no_run
//! use coracle::store::KeyRange;
//! use coracle::{App, LocalCluster, Store};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = LocalCluster::for_app("data", &App::new().kind("store", Store::new()))?;
//! let store = cluster.client().connect().await?.create::<Store>("shop", "store").await?;
//! store.put("fruit/apple", "red").await?;
//! for (key, value) in store.scan(KeyRange::prefix("fruit/"), 100).await? {
//!     println!("{key:?} is {value:?}");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! To spread keys over many fixed shards, by their hash or by range, use a [`StoreClient`].
//!
//! The shards of a core share one log-structured merge tree in `DATA_DIR/state`. A node has one
//! [memory budget](Store::memory_mib). The Raft log is its only write-ahead log.
//!
//! # Your own logic
//! To run your own commands over the keys, implement [`Logic`], and call it through a `Shard<Bytes>`.
//!
//! ```
//! use coracle::Apply;
//! use coracle::bytes::{Bytes, BytesMut};
//! use coracle::store::{Logic, LogicError, Reader, Store, Transaction};
//!
//! /// Remembers the log index at which each name was first seen.
//! struct FirstSeen;
//!
//! impl Logic for FirstSeen {
//!     fn apply(
//!         &self,
//!         entry: Apply<'_>,
//!         keys: &mut Transaction,
//!         reply: &mut BytesMut,
//!     ) -> Result<(), LogicError> {
//!         if keys.get(entry.payload)?.is_none() {
//!             keys.put(entry.payload, entry.index.0.to_be_bytes())?;
//!         }
//!         self.query(entry.payload, keys, reply)
//!     }
//!
//!     fn query(&self, name: &Bytes, keys: &Reader, reply: &mut BytesMut) -> Result<(), LogicError> {
//!         reply.extend_from_slice(&keys.get(name)?.unwrap_or_default());
//!         Ok(())
//!     }
//! }
//!
//! let store = Store::with_logic(FirstSeen);
//! ```
//!
//! Your logic replaces the built-in commands. To keep those as well, let `apply`, `query` and `refuse`
//! pass the requests that start with the byte 1 on to [`Commands`]. Such a request may hold many calls,
//! and if you refuse it, they all fail.
//!
//! If `apply` returns the error for an exceeded limit, the entry's writes are undone and the reply is
//! `ERR` followed by the reason. Override `Logic::refuse` to use your own format. An error from the
//! disk stops the replica, even if your logic ignores it.

mod applied;
mod batch;
mod blocks;
mod buffer;
mod bulk;
mod calls;
pub(crate) mod changes;
mod check;
mod client;
mod codec;
mod commands;
mod database;
mod error;
mod expiry;
mod features;
mod files;
#[cfg(test)]
mod format_tests;
pub(crate) mod fuzzing;
mod gaps;
mod garbage;
mod gate;
mod handle;
mod integrity;
mod keys;
mod levels;
pub mod limits;
mod loader;
mod logic;
mod lookup;
mod machine;
mod metadata;
mod migration;
mod obsolete;
mod options;
mod placement;
mod plan;
mod reads;
mod recent_ids;
mod removal;
mod rescue;
mod reserved;
mod rules;
pub(crate) mod salvage;
mod scan;
mod seen;
mod shard;
mod sizes;
pub(crate) mod stand_in;
mod survey;
mod table_list;
mod tables;
#[cfg(test)]
mod tests;
mod tree;
mod trees;
mod typed;
mod values;
mod watch;
mod write_back;
mod write_buffer;

use std::sync::Arc;

use coracle_base::ShardId;
use coracle_shard::feed::{Retention, implicit_retention};
use coracle_shard::machine::durable::{DurableMachine, MachineError};
use coracle_shard::machine::layers::Layer;

pub use self::applied::Applied;
pub use self::batch::WriteBatch;
pub use self::calls::Item;
pub use self::changes::Change;
pub use self::client::StoreClient;
pub use self::commands::Commands;
pub use self::error::{Error, LogicError, Refusal, StorageError};
pub use self::keys::KeyRange;
pub use self::logic::{Logic, Reader, Transaction};
use self::machine::StoreMachine;
use self::rules::Rules;
pub use self::scan::Scan;
use self::trees::Home;
pub(crate) use self::trees::{Trees, metrics};
use self::typed::StoredFields;
pub use self::watch::{Watch, WatchPosition};
use crate::durable::{Durable, SharedFiles};
use crate::typed::{Descriptions, Runner};

/// The [kind](crate::Kind) of shard that holds ordered keys and values on disk.
#[derive(Clone)]
#[must_use]
pub struct Store {
    logic: Arc<dyn Logic>,
    /// Whether `logic` is the built-in one.
    pub(crate) is_built_in: bool,
    memory_mib: Option<u64>,
    pub(crate) sessions: Option<Layer>,
    frees_space: fn(&[u8]) -> bool,
    retention: Option<Retention>,
}

impl Store {
    /// Creates a store with the built-in commands, which a `Shard<Store>` sends.
    pub fn new() -> Self {
        Self {
            is_built_in: true,
            sessions: Some(Layer::SessionsOverOldLog),
            frees_space: Commands::frees_space,
            retention: Some(implicit_retention(limits::WATCH_HISTORY_BYTES)),
            ..Self::with_logic(Commands)
        }
    }

    /// Creates a store that runs `logic` instead of the built-in commands. Send it requests with a
    /// `Shard<Bytes>`.
    pub fn with_logic(logic: impl Logic) -> Self {
        Self {
            logic: Arc::new(logic),
            is_built_in: false,
            memory_mib: None,
            sessions: None,
            frees_space: |_| false,
            retention: None,
        }
    }

    /// Sets the memory for the write buffers and the cache of all shards together. The default is
    /// 128 MiB, or 32 MiB for each core if that is more, but at most an eighth of the node's memory.
    /// The value is clamped between 1 and [`limits::MEMORY_MIB_MAX`].
    pub fn memory_mib(self, mib: u64) -> Self {
        Self { memory_mib: Some(mib), ..self }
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

coracle_base::opaque_debug!(Store, memory_mib);

impl From<Store> for Durable {
    fn from(store: Store) -> Self {
        let mut machines = with_rules(move || store.logic.clone(), store.memory_mib);
        machines.cleanup_timer = Some(codec::EXPIRE);
        machines
            .with_layers(store.sessions.into_iter().collect())
            .frees_space(store.frees_space)
            .with_retention(store.retention)
    }
}

/// Describes typed machines whose tables are in the store.
pub(crate) fn typed<M: crate::typed::machine::Machine + Send>(
    descriptions: Descriptions,
    choices: crate::typed::Choices,
) -> Durable {
    with_rules(move || Runner::<M, StoredFields<M>>::new(descriptions.clone(), choices), None)
        .frees_space(choices.hints.map_or(|_| false, |hints| hints.frees_space))
}

impl SharedFiles for Trees {
    fn set_only_copy(&self, shard: ShardId, is_only_copy: bool) {
        Self::set_only_copy(self, shard, is_only_copy);
    }

    fn mark_damaged(&self, shard: ShardId) {
        Self::mark_damaged(self, shard);
    }

    fn can_resume(&self, shard: ShardId) -> bool {
        Self::can_resume(self, shard)
    }

    fn remove(&self, shards: &[ShardId]) -> Result<(), MachineError> {
        let mut cleared = Vec::new();
        for &shard in shards {
            let mut machine = <StoreMachine>::new(self.forget(shard)?, shard, Arc::new(Commands));
            machine.clear().inspect_err(|error| {
                if error.is_damage() {
                    // The next attempt then repairs the tree.
                    self.mark_damaged(shard);
                }
            })?;
            cleared.push(machine);
        }
        cleared.iter_mut().try_for_each(|machine| machine.flush())
    }

    fn close(&self) {
        Self::close(self);
    }
}

fn with_rules<R: Rules>(
    rules: impl Fn() -> R + Send + Sync + 'static,
    memory_mib: Option<u64>,
) -> Durable {
    let rules = Arc::new(rules);
    let stand_in = stand_in::of(rules.clone());
    Durable::in_store(
        Arc::new(move |shard, files| {
            let trees =
                Arc::downcast(files.clone()).expect("only `Trees` implements `SharedFiles`");
            Ok(Box::new(StoreMachine::open(Home { trees, memory_mib }, shard, rules())?))
        }),
        memory_mib,
    )
    .with_stand_in(stand_in)
}
