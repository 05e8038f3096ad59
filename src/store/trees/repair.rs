//! Opens the trees of a node, and repairs them after damage or a full disk.
//!
//! A shard that finds damage only marks its tree, which keeps serving the others. The tree fails when
//! that shard may be rebuilt, or is deleted.
//!
//! A tree that has failed is opened again once all its machines are closed. If it is damaged, it is
//! first replaced by a [copy](rescue) of its intact shards, provided that other nodes have the rest.

use std::cell::{Cell, LazyCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, TryLockError};
use std::time::Instant;

use coracle_base::ShardId;
use coracle_shard::machine::durable::MachineError;

use super::{Layout, Trees};
use crate::durable::damage;
use crate::store::database::Database;
use crate::store::error::StorageError;
use crate::store::limits::{FAILED_REPAIR_PAUSE, ROOM_MARGIN_BYTES};
use crate::store::rescue;
use crate::store::tables::Tables;
use crate::store::tree::lock;

/// The state that decides whether a tree may be repaired.
#[derive(Default)]
pub(super) struct Repairs {
    /// The shards that have asked for their tree. After damage, a shard asks again only when it may be
    /// rebuilt, or after [`Trees::can_resume`] has removed it.
    opened: Mutex<BTreeSet<ShardId>>,
    /// The shards that have no other replica.
    only_copies: Mutex<BTreeSet<ShardId>>,
    /// The trees that have been closed since the node started.
    reopened: Mutex<BTreeSet<u16>>,
    /// The tables of each tree that is closed, until it is opened or replaced.
    closed: Mutex<BTreeMap<u16, Arc<Tables>>>,
    /// By the number of the tree.
    trees: Mutex<BTreeMap<u16, Repair>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Repair {
    /// The tree was stopped for a shard that may be rebuilt. Any of its shards can start the copy.
    Begun,
    /// The files had to stay in place at this time, for the sake of an only copy.
    Failed(Instant),
    /// The disk had no room for the copy.
    NoRoom { time: Instant, free: u64, needed: u64 },
}

impl Trees {
    /// Returns one of `count` trees for `shard`. A repeated request repairs it, if that is needed.
    pub(super) fn open_for(
        &self,
        shard: ShardId,
        number: u16,
        count: u16,
        memory_mib: Option<u64>,
    ) -> Result<Arc<Database>, MachineError> {
        if lock(&self.repairs.opened).insert(shard) {
            return self.tree(number, count, memory_mib);
        }
        self.close_to_heal(number, shard)?;
        let tree = self.tree(number, count, memory_mib)?;
        if damage::marked(&tree.path).contains(&shard)
            && !lock(&self.repairs.only_copies).contains(&shard)
        {
            // The replica stays suspended, so that it does not count as healthy.
            let kept = self.only_copies(|shard| self.home(shard, count) == number);
            let cause = match self.repair(number) {
                Some(Repair::NoRoom { needed, .. }) => {
                    format!("a repair needs {} MiB of free disk space", needed.div_ceil(1 << 20))
                }
                _ => format!("a repair would lose {}", describe(&kept)),
            };
            return Err(StorageError::damaged(&tree.path, cause).into());
        }
        Ok(tree)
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
            && self.only_copies(|shard| marked.contains(&shard)).is_empty()
            && !self.would_fail_again(number, tree)
        {
            lock(&self.repairs.trees).insert(number, Repair::Begun);
            tree.fail(StorageError::damaged(&path, format_args!("shard {shard} cannot be read")));
        }
        if let Some(tree) = slot.as_mut().and_then(Arc::get_mut)
            && let Some(error) = tree.check().err().filter(StorageError::can_heal)
        {
            if error.is_damage() {
                damage::mark(&tree.path);
            } else if damage::is_marked(&path) {
                // A full disk permits no rebuild. The damage is found again.
                damage::unmark(&path)?;
            }
            lock(&self.repairs.trees).remove(&number);
            lock(&self.repairs.reopened).insert(number);
            let tables = slot.take().and_then(Arc::into_inner).and_then(Database::close);
            lock(&self.repairs.closed).extend(tables.map(|it| (number, Arc::new(it))));
        }
        Ok(())
    }

    fn repair(&self, number: u16) -> Option<Repair> {
        lock(&self.repairs.trees).get(&number).copied()
    }

    fn would_fail_again(&self, number: u16, tree: &Database) -> bool {
        match self.repair(number) {
            // Under a quota, the disk seems to have room all along.
            Some(Repair::NoRoom { free, needed, .. })
                if free < needed && tree.free_bytes().is_ok_and(|now| now >= needed) =>
            {
                false
            }
            Some(Repair::Failed(time) | Repair::NoRoom { time, .. }) => {
                time.elapsed() < FAILED_REPAIR_PAUSE
            }
            _ => false,
        }
    }

    /// Returns the tree of a shard that is being deleted. If the shard has marked it, its keys cannot
    /// be deleted one by one, so a repair leaves them behind.
    pub(in crate::store) fn forget(&self, shard: ShardId) -> Result<Arc<Database>, MachineError> {
        self.set_only_copy(shard, false);
        lock(&self.repairs.opened).remove(&shard);
        let (number, count, _) = self.locate(shard, None)?;
        if self.has_stopped_for_good(number, count) {
            damage::mark_shard(&self.path(number), shard);
        }
        // A repair would drop the other marked shards too, so it waits for their permits.
        let marked = damage::marked(&self.path(number));
        if marked.contains(&shard)
            && !marked.iter().any(|other| lock(&self.repairs.opened).contains(other))
        {
            self.close_to_heal(number, shard)?;
        }
        self.tree(number, count, None)
    }

    /// Returns true if a compaction has found damage, and none of the tree's shards can get a permit.
    fn has_stopped_for_good(&self, number: u16, count: u16) -> bool {
        let slot = self.slots[usize::from(number)].try_lock();
        let Ok(Some(tree)) = slot.as_deref() else { return false };
        if !tree.check().is_err_and(|it| it.is_damage()) || self.would_fail_again(number, tree) {
            return false;
        }
        let only_copies = self.only_copies(|_| true);
        lock(&self.repairs.opened)
            .difference(&only_copies)
            .all(|it| self.home(*it, count) != number)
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
        let tree =
            self.open_or_replace(number, true, may_hold, || self.start(number, count, memory_mib))?;
        Ok(Arc::clone(slot.insert(Arc::new(tree))))
    }

    /// Like [`damage::open`], and keeps the intact shards of a damaged tree. It is replaced only if
    /// that keeps each only copy that it `may_hold`.
    pub(in crate::store) fn open_or_replace<T>(
        &self,
        number: u16,
        may_replace: bool,
        may_hold: impl Fn(ShardId) -> bool,
        open: impl Fn() -> Result<T, MachineError>,
    ) -> Result<T, MachineError> {
        let path = self.path(number);
        let (marked, is_start) =
            (damage::marked(&path), !lock(&self.repairs.reopened).contains(&number));
        let required = LazyCell::new(|| self.only_copies(may_hold));
        let has_peers = LazyCell::new(&*self.node.has_peers);
        // Without peers, only a deleted shard is not required.
        let is_unwanted = |shard: &ShardId| !required.contains(shard);
        let can_rebuild =
            || may_replace && (*has_peers || !is_start && marked.iter().any(is_unwanted));
        let options = self.options(self.node.cores, None);
        let room = Cell::new(0);
        let (closed, is_copied) = (lock(&self.repairs.closed).remove(&number), Cell::new(false));
        let (has_met_damage, has_stayed) = (Cell::new(false), Cell::new(false));
        let copy = |to: &Path| {
            has_stayed.set(false);
            has_met_damage.set(false);
            let closed = closed.as_ref().filter(|_| !is_copied.get());
            rescue::copy((&path, closed), to, options, &marked, &required, &room)
                .inspect_err(|error| has_met_damage.set(error.is_damage()))?;
            is_copied.set(true);
            Ok(())
        };
        let must_stay = |lacks_room: bool| {
            // The intact shards have no permit for a rebuild. A start cannot wait for a copy.
            has_stayed.set(!required.is_empty() || !*has_peers || lacks_room && !is_start);
            if has_stayed.get() {
                let repair = match lacks_room {
                    true => Repair::NoRoom {
                        time: Instant::now(),
                        free: (options.free_bytes)(&path).unwrap_or(0),
                        needed: room.get() + ROOM_MARGIN_BYTES,
                    },
                    false => Repair::Failed(Instant::now()),
                };
                lock(&self.repairs.trees).insert(number, repair);
            }
            // The next copy leaves out the shards with damage that has appeared during this one.
            has_stayed.update(|has| has || closed.is_some() && has_met_damage.get());
            has_stayed.get()
        };
        let open = || {
            // Usually, nothing was set aside.
            let _ = rescue::unlink_shared(&path, &path.with_added_extension(damage::DAMAGED));
            open()
        };
        let opened = damage::open_shared(&path, can_rebuild, must_stay, copy, open);
        if opened.is_err() && (has_stayed.get() || !is_copied.get()) {
            lock(&self.repairs.closed).extend(closed.map(|it| (number, it)));
        }
        if has_stayed.get() && required.is_empty() {
            // For the next start, even if a compaction has found the damage.
            damage::mark(&path);
        }
        // These still need the repair. An only copy may have been repaired by hand.
        for shard in marked.iter().filter(|shard| has_stayed.get() && is_unwanted(shard)) {
            damage::mark_shard(&path, *shard);
        }
        opened.map_err(|error| {
            if !(error.is_damage() && can_rebuild()) || required.is_empty() {
                return error;
            }
            let cause = format!(
                "a repair would lose {}; the log has the details. If the files cannot be opened, \
                 move that directory away to have its other shards rebuilt, and restore the lost ones \
                 with `coraclectl restore --shard`",
                describe(&required)
            );
            StorageError::damaged(&path, cause).into()
        })
    }

    fn only_copies(&self, is_wanted: impl Fn(ShardId) -> bool) -> BTreeSet<ShardId> {
        let mut shards = lock(&self.repairs.only_copies).clone();
        if !(self.node.has_peers)() {
            shards.extend(&*lock(&self.repairs.opened));
        }
        shards.retain(|shard| is_wanted(*shard));
        shards
    }

    fn number_of(&self, shard: ShardId) -> Option<u16> {
        let Layout::Trees(count) = *lock(&self.layout) else { return None };
        Some(self.home(shard, count))
    }

    /// Returns true if other nodes have all the shards that are `affected`.
    pub(in crate::store) fn can_rebuild(&self, affected: impl Fn(ShardId) -> bool) -> bool {
        self.only_copies(affected).is_empty() && (self.node.has_peers)()
    }

    /// Records whether this node holds the only replica of a shard.
    pub(in crate::store) fn set_only_copy(&self, shard: ShardId, is_only_copy: bool) {
        if is_only_copy {
            lock(&self.repairs.only_copies).insert(shard);
        } else if lock(&self.repairs.only_copies).remove(&shard) {
            lock(&self.repairs.trees).retain(|_, repair| *repair == Repair::Begun);
        }
    }

    /// Records that `shard` has found damage. A tree that has failed reports damage to all its shards,
    /// so then only the copy can tell which are intact.
    pub(in crate::store) fn mark_damaged(&self, shard: ShardId) {
        let Some(number) = self.number_of(shard) else { return };
        let slot = lock(&self.slots[usize::from(number)]);
        if let Some(tree) = slot.as_ref().filter(|tree| tree.check().is_ok()) {
            damage::mark_shard(&tree.path, shard);
        }
    }

    /// Returns true if `shard` has not marked its tree, and that runs or is ready for a repair that
    /// has begun. The shard's next request for the tree then starts no other repair.
    pub(in crate::store) fn can_resume(&self, shard: ShardId) -> bool {
        let Some(number) = self.number_of(shard) else { return false };
        let slot = self.slots[usize::from(number)].try_lock();
        let Ok(Some(tree)) = slot.as_deref() else { return false };
        if damage::marked(&tree.path).contains(&shard) {
            return false;
        }
        if tree.check().is_ok() {
            lock(&self.repairs.opened).remove(&shard);
            return true;
        }
        Arc::strong_count(tree) == 1 && self.repair(number) == Some(Repair::Begun)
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
