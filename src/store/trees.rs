//! [`Trees`]: the trees of a node, one for each core. All kinds of shards in the store share them.
//!
//! Core 0 has `state/store`, and core N has `state/store.N`. Older releases know only the first, so
//! all cores share it while the node can still go back to one of them.
//!
//! A shard that finds damage only marks its tree, which keeps serving the others. The tree fails when
//! that shard may be rebuilt.
//!
//! A tree that has failed is opened again once all its machines are closed. If it is damaged, it is
//! first replaced by a [copy](rescue) of its intact shards, provided that other nodes have the rest.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, TryLockError, Weak};
use std::time::Instant;

use super::database::Database;
use super::error::StorageError;
use super::limits::{CORE_MEMORY_MIB, FAILED_REPAIR_PAUSE, MEMORY_MIB, MEMORY_MIB_MAX, WAIT_MAX};
use super::options::Options;
use super::tree::{State, Totals, lock};
use super::{files, migration, rescue};
use crate::durable::{MachineError, NodeFacts, STATE_DIR, damage};
use crate::{CoreId, ShardId};

/// The stores of this process by their data directories, for the metrics.
static NODES: Mutex<BTreeMap<PathBuf, Weak<Trees>>> = Mutex::new(BTreeMap::new());

/// Its locks are only for opening and clearing shards. All methods block.
pub(crate) struct Trees {
    /// `DATA_DIR/state`.
    pub(super) root: PathBuf,
    node: NodeFacts,
    memory_mib: Option<u64>,
    layout: Mutex<Layout>,
    slots: Vec<Mutex<Option<Arc<Database>>>>,
    /// The shards that have asked for their tree. After damage, a shard asks again only when it may be
    /// rebuilt, or after [`can_resume`](Self::can_resume) has removed it.
    opened: Mutex<BTreeSet<ShardId>>,
    /// The shards that have no other replica.
    only_copies: Mutex<BTreeSet<ShardId>>,
    /// By the number of the tree.
    repairs: Mutex<BTreeMap<u16, Repair>>,
    totals: Arc<Totals>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Repair {
    /// The tree was stopped for a shard that may be rebuilt. Any of its shards can start the copy.
    Begun,
    /// The files had to stay in place at this time, for the sake of an only copy.
    Failed(Instant),
}

#[derive(Clone, Copy)]
enum Layout {
    /// The shards may not be in the trees of their cores yet.
    Unchecked,
    /// The store is empty. By its first write, the node knows whether it has older peers.
    Undecided,
    Trees(u16),
}

impl Trees {
    pub(crate) fn new(data_dir: &Path, node: NodeFacts, memory_mib: Option<u64>) -> Arc<Self> {
        let trees = Arc::new(Self {
            root: data_dir.join(STATE_DIR),
            layout: Mutex::new(Layout::Unchecked),
            slots: (0..node.cores).map(|_| Mutex::default()).collect(),
            opened: Mutex::default(),
            only_copies: Mutex::default(),
            repairs: Mutex::default(),
            totals: Arc::default(),
            node,
            memory_mib,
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
        let (mut layout, cores) = (lock(&self.layout), self.node.cores);
        if let Layout::Unchecked = *layout {
            let count = self.allowed();
            migration::run(self, count, memory_mib)?;
            if count < cores && files::is_empty(&self.path(0))? {
                // It may have been opened with the memory of all cores.
                *lock(&self.slots[0]) = None;
                *layout = Layout::Undecided;
            } else {
                *layout = Layout::Trees(count);
            }
        }
        let (number, count, is_final) = match *layout {
            Layout::Trees(count) => (self.home(shard, count), count, true),
            // The first tree stays closed until its share of the memory is known.
            _ => (self.home(shard, cores).max(1), cores, false),
        };
        drop(layout);
        let is_repeated = !lock(&self.opened).insert(shard);
        if is_repeated {
            self.close_to_heal(number, shard)?;
        }
        let tree = self.tree(number, count, memory_mib)?;
        if is_repeated
            && damage::marked(&tree.path).contains(&shard)
            && !lock(&self.only_copies).contains(&shard)
        {
            // The replica stays suspended, so that it does not count as healthy.
            let kept = self.only_copies(|shard| self.home(shard, count) == number);
            let cause = format_args!("a repair would lose {}", describe(&kept));
            return Err(StorageError::damaged(&tree.path, cause).into());
        }
        Ok(Found { tree, is_final })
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

    /// Closes a tree that can heal, unless a machine still uses it. If `shard` has marked the tree,
    /// it fails first, which closes those machines.
    fn close_to_heal(&self, number: u16, shard: ShardId) -> Result<(), MachineError> {
        let (slot, path) = (&self.slots[usize::from(number)], self.path(number));
        // Waiting for a large copy would occupy all of the core's threads.
        if matches!(slot.try_lock(), Err(TryLockError::WouldBlock)) && damage::is_marked(&path) {
            return Err(StorageError::damaged(&path, "its intact shards are being copied").into());
        }
        let (mut slot, marked) = (lock(slot), damage::marked(&path));
        if let Some(tree) = &*slot
            && marked.contains(&shard)
            && self.can_rebuild(|shard| marked.contains(&shard))
            && !self.has_repair_failed(number)
        {
            lock(&self.repairs).insert(number, Repair::Begun);
            tree.fail(StorageError::damaged(&path, format_args!("shard {shard} cannot be read")));
        }
        if let Some(tree) = slot.as_ref().filter(|tree| Arc::strong_count(tree) == 1)
            && let Some(error) = tree.check().err().filter(StorageError::can_heal)
        {
            if error.is_damage() {
                damage::mark(&tree.path);
            } else if !tree.is_list_synced() {
                return Err(StorageError::failed(
                    &tree.path,
                    "its list of tables could not be synced",
                )
                .into());
            } else if !marked.is_empty() {
                // A full disk permits no rebuild. The damage is found again.
                damage::unmark(&path)?;
            }
            lock(&self.repairs).remove(&number);
            *slot = None;
        }
        Ok(())
    }

    fn has_repair_failed(&self, number: u16) -> bool {
        let repair = lock(&self.repairs).get(&number).copied();
        matches!(repair, Some(Repair::Failed(time)) if time.elapsed() < FAILED_REPAIR_PAUSE)
    }

    /// Returns the tree of a shard that is being deleted, which is no reason to rebuild the others.
    pub(super) fn forget(&self, shard: ShardId) -> Result<Arc<Database>, MachineError> {
        self.set_only_copy(shard, false);
        lock(&self.opened).remove(&shard);
        let found = self.of(shard, None);
        lock(&self.opened).remove(&shard);
        Ok(found?.tree)
    }

    /// Returns one of `count` trees, and opens it if necessary.
    fn tree(
        &self,
        number: u16,
        count: u16,
        memory_mib: Option<u64>,
    ) -> Result<Arc<Database>, MachineError> {
        let mut slot = lock(&self.slots[usize::from(number)]);
        if let Some(tree) = &*slot {
            tree.check()?;
            return Ok(Arc::clone(tree));
        }
        let may_hold = |shard| self.home(shard, count) == number;
        let mut marked = damage::marked(&self.path(number));
        let tree =
            self.open_or_replace(number, true, may_hold, || self.start(number, count, memory_mib))?;
        if self.has_repair_failed(number) {
            // These still need it. An only copy may have been repaired by hand.
            marked.retain(|shard| !lock(&self.only_copies).contains(shard));
            marked.into_iter().for_each(|shard| damage::mark_shard(&tree.path, shard));
        }
        Ok(Arc::clone(slot.insert(Arc::new(tree))))
    }

    /// Like [`damage::open`], and keeps the intact shards of a damaged tree. It is replaced only if
    /// that keeps each only copy that it `may_hold`.
    pub(super) fn open_or_replace<T>(
        &self,
        number: u16,
        may_replace: bool,
        may_hold: impl Fn(ShardId) -> bool,
        open: impl Fn() -> Result<T, MachineError>,
    ) -> Result<T, MachineError> {
        let path = self.path(number);
        let required = LazyCell::new(|| self.only_copies(may_hold));
        let can_rebuild = || may_replace && (self.node.has_peers)();
        let copy = |to: &Path| {
            let (options, marked) = (self.options(self.node.cores, None), damage::marked(&path));
            Ok(rescue::copy(&path, to, options, &marked, &required)?)
        };
        let must_stay = || {
            if !required.is_empty() {
                lock(&self.repairs).insert(number, Repair::Failed(Instant::now()));
            }
            !required.is_empty()
        };
        damage::open_shared(&path, can_rebuild, must_stay, copy, open).map_err(|error| {
            if !(error.is_damage() && can_rebuild()) || required.is_empty() {
                return error;
            }
            let cause = format!(
                "a repair would lose {}; the log has the details. If you have changed the number of \
                 cores, go back to the old one. Otherwise, move that directory away to have its other \
                 shards rebuilt, and restore the lost ones with `coraclectl restore --shard`",
                describe(&required)
            );
            StorageError::damaged(&path, cause).into()
        })
    }

    fn only_copies(&self, is_wanted: impl Fn(ShardId) -> bool) -> BTreeSet<ShardId> {
        lock(&self.only_copies).iter().copied().filter(|shard| is_wanted(*shard)).collect()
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
        let mib = self.memory_mib.or(memory_mib).unwrap_or(MEMORY_MIB.max(trees * CORE_MEMORY_MIB));
        let memory_bytes = (mib.clamp(1, MEMORY_MIB_MAX) << 20) / trees;
        Options { memory_bytes, trees, free_bytes: files::free_bytes, wait_max: WAIT_MAX }
    }

    /// Closes the trees once no machine uses them. Until then, they free space even without one.
    pub(super) fn close(&self) {
        self.slots.iter().for_each(|slot| *lock(slot) = None);
    }

    /// Keeps a tree that the migration has opened.
    pub(super) fn keep(&self, number: u16, tree: Arc<Database>) {
        *lock(&self.slots[usize::from(number)]) = Some(tree);
    }

    /// Returns true if other nodes have all the shards that are `affected`.
    pub(super) fn can_rebuild(&self, affected: impl Fn(ShardId) -> bool) -> bool {
        self.only_copies(affected).is_empty() && (self.node.has_peers)()
    }

    /// Records whether this node holds the only replica of a shard.
    pub(super) fn set_only_copy(&self, shard: ShardId, is_only_copy: bool) {
        if is_only_copy {
            lock(&self.only_copies).insert(shard);
        } else if lock(&self.only_copies).remove(&shard) {
            lock(&self.repairs).retain(|_, repair| *repair == Repair::Begun);
        }
    }

    /// Records that `shard` has found damage. A tree that has failed reports damage to all its shards,
    /// so then only the copy can tell which are intact.
    pub(super) fn mark_damaged(&self, shard: ShardId) {
        let Layout::Trees(count) = *lock(&self.layout) else { return };
        let slot = lock(&self.slots[usize::from(self.home(shard, count))]);
        if let Some(tree) = slot.as_ref().filter(|tree| tree.check().is_ok()) {
            damage::mark_shard(&tree.path, shard);
        }
    }

    /// Returns true if `shard` has not marked its tree, and that runs or is ready for a repair that
    /// has begun. The shard's next request for the tree then starts no other repair.
    pub(super) fn can_resume(&self, shard: ShardId) -> bool {
        let Layout::Trees(count) = *lock(&self.layout) else { return false };
        let number = self.home(shard, count);
        let slot = self.slots[usize::from(number)].try_lock();
        let Ok(Some(tree)) = slot.as_deref() else { return false };
        if damage::marked(&tree.path).contains(&shard) {
            return false;
        }
        if tree.check().is_ok() {
            lock(&self.opened).remove(&shard);
            return true;
        }
        Arc::strong_count(tree) == 1 && lock(&self.repairs).get(&number) == Some(&Repair::Begun)
    }
}

fn describe(only_copies: &BTreeSet<ShardId>) -> String {
    match (only_copies.first(), only_copies.len()) {
        (None, _) => "data that no other node has".to_owned(),
        (Some(shard), 1) => format!("the only replica of shard {shard}"),
        (Some(shard), count) => {
            format!("the only replicas of up to {count} shards, such as {shard}")
        }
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
