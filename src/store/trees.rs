//! [`Trees`]: the trees of a node, one for each core. All kinds of shards in the store share them.
//!
//! Core 0 has `state/store`, and core N has `state/store.N`. Older releases know only the first, so
//! all cores share it while the node can still go back to one of them.

mod repair;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Instant;

use coracle_base::{CoreId, ShardId};
use coracle_shard::machine::durable::MachineError;

use self::repair::Repairs;
use super::database::Database;
use super::error::StorageError;
use super::limits::{MEMORY_MIB_MAX, WAIT_MAX};
use super::options::Options;
use super::tree::{State, Totals, lock};
use super::{files, migration};
use crate::durable::{NodeFacts, STATE_DIR};
use crate::limits::CORES_MAX;

/// The stores of this process by their data directories, for the metrics.
static NODES: Mutex<BTreeMap<PathBuf, Weak<Trees>>> = Mutex::new(BTreeMap::new());

/// Its locks are only for opening and clearing shards. All methods block.
pub(crate) struct Trees {
    /// `DATA_DIR/state`.
    pub(super) root: PathBuf,
    node: NodeFacts,
    memory_mib: Option<u64>,
    /// The memory if neither the application nor a kind has chosen it.
    default_mib: u64,
    layout: Mutex<Layout>,
    slots: Vec<Mutex<Option<Arc<Database>>>>,
    repairs: Repairs,
    totals: Arc<Totals>,
    /// Tests replace it.
    pub(super) free_bytes: OnceLock<fn(&Path) -> io::Result<u64>>,
}

enum Layout {
    /// The shards may not be in the trees of their cores yet.
    Unchecked,
    /// Moving them has failed at this time. An attempt is too slow to be repeated for each shard.
    Failed(Instant, StorageError),
    /// The store is empty. By its first write, the node knows whether it has older peers.
    Undecided,
    Trees(u16),
}

impl Trees {
    pub(crate) fn new(
        data_dir: &Path,
        node: NodeFacts,
        memory_mib: Option<u64>,
        default_mib: u64,
    ) -> Arc<Self> {
        let trees = Arc::new(Self {
            root: data_dir.join(STATE_DIR),
            layout: Mutex::new(Layout::Unchecked),
            slots: (0..CORES_MAX).map(|_| Mutex::default()).collect(),
            repairs: Repairs::default(),
            totals: Arc::default(),
            free_bytes: OnceLock::new(),
            node,
            memory_mib,
            default_mib,
        });
        let mut nodes = lock(&NODES);
        nodes.retain(|_, trees| trees.strong_count() > 0);
        nodes.insert(data_dir.to_owned(), Arc::downgrade(&trees));
        trees
    }

    /// Returns the tree of `shard`. The first call moves all shards to the trees of their cores.
    pub(super) fn of(
        &self,
        shard: ShardId,
        memory_mib: Option<u64>,
    ) -> Result<Found, MachineError> {
        let (number, count, is_final) = self.locate(shard, memory_mib)?;
        Ok(Found { tree: self.open_for(shard, number, count, memory_mib)?, is_final })
    }

    /// Returns the number of the shard's tree, the number of trees, and whether those are final.
    fn locate(
        &self,
        shard: ShardId,
        memory_mib: Option<u64>,
    ) -> Result<(u16, u16, bool), MachineError> {
        let (mut layout, cores) = (lock(&self.layout), self.node.cores);
        if let Layout::Failed(time, error) = &*layout
            && time.elapsed() < WAIT_MAX
        {
            return Err(error.clone().into());
        }
        if let Layout::Unchecked | Layout::Failed(..) = *layout {
            let count = migration::run(self, self.allowed(), memory_mib).inspect_err(|error| {
                if error.is_damage() || error.is_disk_full() {
                    *layout = Layout::Failed(Instant::now(), StorageError::copy_of(error));
                }
            })?;
            if count == 1 && cores > 1 && files::is_empty(&self.path(0))? {
                // It may have been opened with the memory of all cores.
                *lock(&self.slots[0]) = None;
                *layout = Layout::Undecided;
            } else {
                *layout = Layout::Trees(count);
            }
        }
        Ok(match *layout {
            Layout::Trees(count) => (self.home(shard, count), count, true),
            // The first tree stays closed until its share of the memory is known.
            _ => (self.home(shard, cores).max(1), cores, false),
        })
    }

    /// Fixes the number of trees before the first write.
    fn decide(&self) {
        let mut layout = lock(&self.layout);
        if let Layout::Undecided = *layout {
            *layout = Layout::Trees(self.allowed());
        }
    }

    fn allowed(&self) -> u16 {
        let node = &self.node;
        if node.cores > 1 && (node.is_upgraded)() { node.cores } else { 1 }
    }

    /// Returns which of `count` trees holds `shard`.
    pub(super) fn home(&self, shard: ShardId, count: u16) -> u16 {
        let fixed = self.node.fixed_shards;
        if shard.is_fixed() && shard.0 >= fixed {
            0
        } else {
            CoreId::hosting(shard, fixed, count).0
        }
    }

    pub(super) fn path(&self, number: u16) -> PathBuf {
        self.root.join(files::name(number))
    }

    /// Opens the existing directory of a tree, with its share of the memory.
    pub(super) fn start(
        &self,
        number: u16,
        count: u16,
        memory_mib: Option<u64>,
    ) -> Result<Database, MachineError> {
        let options = self.options(count, memory_mib);
        Ok(Database::start(&self.path(number), options, Arc::clone(&self.totals))?)
    }

    fn options(&self, count: u16, memory_mib: Option<u64>) -> Options {
        let trees = u64::from(count);
        let mib = self.memory_mib.or(memory_mib).unwrap_or(self.default_mib);
        let memory_bytes = (mib.clamp(1, MEMORY_MIB_MAX) << 20) / trees;
        Options {
            memory_bytes,
            trees,
            free_bytes: *self.free_bytes.get_or_init(|| files::free_bytes),
            wait_max: WAIT_MAX,
        }
    }

    /// Closes the trees once no machine uses them. Until then, they free space even without one.
    pub(super) fn close(&self) {
        self.slots.iter().for_each(|slot| *lock(slot) = None);
    }

    /// Keeps a tree that the migration has opened.
    pub(super) fn keep(&self, number: u16, tree: Arc<Database>) {
        *lock(&self.slots[usize::from(number)]) = Some(tree);
    }
}

/// The tree of a shard.
pub(super) struct Found {
    pub tree: Arc<Database>,
    /// If false, `tree` only stands in for the [final one](Home::final_tree).
    pub is_final: bool,
}

/// Where a machine finds its tree.
pub(super) struct Home {
    pub trees: Arc<Trees>,
    pub memory_mib: Option<u64>,
}

impl Home {
    pub fn find(&self, shard: ShardId) -> Result<Found, MachineError> {
        self.trees.of(shard, self.memory_mib)
    }

    /// Returns the tree for the first write of a shard that was opened in an empty store.
    pub fn final_tree(&self, shard: ShardId) -> Result<Arc<Database>, MachineError> {
        self.trees.decide();
        Ok(self.find(shard)?.tree)
    }
}

/// Returns the name, help text and value of each metric of a node's store, if that is open.
#[rustfmt::skip]
pub(crate) fn metrics(data_dir: &Path) -> Option<[(&'static str, &'static str, u64); 6]> {
    let node = lock(&NODES).get(data_dir)?.upgrade()?;
    let trees = Vec::from_iter(node.slots.iter().filter_map(|slot| slot.try_lock().ok()?.clone()));
    let options = trees.first()?.options;
    let each = |of: fn(&State) -> u64| trees.iter().map(move |tree| of(&tree.state()));
    Some([
        ("coracle_store_disk_bytes", "Bytes of the store's files.", each(|it| it.disk_bytes).sum()),
        ("coracle_store_memory_limit_bytes", "Budget of the store's buffers and cache.", (options.memory_bytes * options.trees).next_multiple_of(1 << 20)),
        ("coracle_store_buffered_bytes", "Bytes of writes that wait for the next flush.", each(|it| it.active_bytes).sum()),
        ("coracle_store_flushes_total", "Flushes of the store's buffers.", each(|it| it.flushed).sum()),
        ("coracle_store_level0_runs", "Most flushed runs of a core that wait for a compaction.", each(|it| it.level_0_runs as u64).max()?),
        ("coracle_store_out_of_space", "1 while a flush or a compaction waits for disk space.", each(|it| (it.cannot_flush || it.cannot_compact).into()).max()?),
    ])
}
