//! [`Sizes`]: estimates each shard's part of a tree.
//!
//! The index of a table that has several shards is read once. Each block counts for the shard of its last
//! key, so a shard's part of a table is off by at most a block. Overwritten and deleted keys count until
//! a compaction has removed them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use coracle_base::ShardId;
use lsm_tree::{Slice, Table, TableId};

use super::blocks;
use super::keys::{contents, range_in_tree};
use super::tables::{self, Tables, first_key, last_key};

/// The bytes of each shard in one table, ordered by shard.
type Parts = Vec<(u32, u64)>;

#[derive(Default)]
pub(super) struct Sizes(Mutex<BTreeMap<TableId, Arc<OnceLock<Parts>>>>);

impl Sizes {
    /// Returns the bytes of `shard` in `tables`.
    pub fn of(&self, shard: ShardId, tables: &Tables) -> u64 {
        let own = tables.select(&range_in_tree(shard, &contents()), |_| true);
        let part = |table: &Table| {
            if shard_of(first_key(table)) == shard_of(last_key(table)) {
                return tables::bytes(table);
            }
            let parts = self.with(|all| all.entry(table.id()).or_default().clone());
            let parts = parts.get_or_init(|| read_parts(table));
            parts.binary_search_by_key(&shard.0, |it| it.0).map_or(0, |at| parts[at].1)
        };
        own.iter().map(part).sum()
    }

    /// Forgets the tables that are not among `current`.
    pub fn retain(&self, current: &Tables) {
        self.with(|all| {
            *all = current.iter().filter_map(|table| all.remove_entry(&table.id())).collect();
        });
    }

    fn with<T>(&self, work: impl FnOnce(&mut BTreeMap<TableId, Arc<OnceLock<Parts>>>) -> T) -> T {
        work(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

fn shard_of(key: &Slice) -> u32 {
    key.first_chunk().map_or(0, |id| u32::from_be_bytes(*id))
}

/// A table that cannot be read counts for no shard. The reads that need it report the error.
fn read_parts(table: &Table) -> Parts {
    let mut parts = Parts::new();
    for block in blocks::all(table).unwrap_or_default() {
        let (shard, bytes) = (shard_of(block.end_key()), u64::from(block.size()));
        match parts.last_mut() {
            Some(last) if last.0 == shard => last.1 += bytes,
            _ => parts.push((shard, bytes)),
        }
    }
    parts
}
