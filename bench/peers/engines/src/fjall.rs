//! fjall, with one synced write batch per commit.

use std::path::Path;

use fjall::config::PartitioningPolicy;
use fjall::{Database, Guard, Keyspace, KeyspaceCreateOptions, OwnedWriteBatch, PersistMode};

use crate::embedded::{Engine, Reader, count};
use crate::error::Result;
use crate::workload::Key;

/// The default on four or more cores. The first worker only flushes, and spins while a compaction
/// is queued and all other workers are busy.
const WORKER_THREADS: usize = 4;

pub struct Fjall {
    records: Keyspace,
    database: Database,
}

impl Engine for Fjall {
    fn open(dir: &Path, memory_bytes: u64) -> Result<Self> {
        let builder = Database::builder(dir).cache_size(memory_bytes / 2);
        let database = builder.worker_threads(WORKER_THREADS).open()?;
        let records = database.keyspace("records", || {
            KeyspaceCreateOptions::default()
                .max_memtable_size(memory_bytes / 4)
                .expect_point_read_hits(true)
                .index_block_partitioning_policy(PartitioningPolicy::new([false, true]))
                .filter_block_partitioning_policy(PartitioningPolicy::new([false, true]))
        })?;
        Ok(Self { records, database })
    }

    fn reader(&self) -> Result<impl Reader> {
        Ok(&self.records)
    }

    fn commit(&self, writes: &[(Key, &[u8])]) -> Result<()> {
        let mut batch = OwnedWriteBatch::with_capacity(self.database.clone(), writes.len());
        for (key, value) in writes {
            batch.insert(&self.records, &key[..], *value);
        }
        Ok(batch.durability(Some(PersistMode::SyncData)).commit()?)
    }

    fn flush(&self) -> Result<()> {
        Ok(self.database.persist(PersistMode::SyncData)?)
    }
}

impl Reader for &Keyspace {
    fn get(&self, key: &Key) -> Result<bool> {
        Ok(Keyspace::get(self, key)?.is_some())
    }

    fn scan(&self, from: &Key, limit: usize) -> Result<usize> {
        Ok(count(self.range(&from[..]..).take(limit).map(Guard::into_inner))?)
    }
}
