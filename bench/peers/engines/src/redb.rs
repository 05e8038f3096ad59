//! redb as it would run under a Raft log: only checkpoints are durable.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use redb::{Database, Durability, ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition};

use crate::embedded::{Engine, Reader, count};
use crate::error::Result;
use crate::workload::Key;

const RECORDS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("records");

/// Size of the writes between two durable commits.
const CHECKPOINT_BYTES: usize = 32 << 20;

pub struct Redb {
    database: Database,
    /// Only accessed inside a write transaction.
    unsynced_bytes: AtomicUsize,
}

impl Redb {
    fn write(&self, writes: &[(Key, &[u8])], force_sync: bool) -> Result<(), redb::Error> {
        let mut transaction = self.database.begin_write()?;
        let mut records = transaction.open_table(RECORDS)?;
        let mut bytes = self.unsynced_bytes.load(Ordering::Relaxed);
        for (key, value) in writes {
            records.insert(&key[..], value)?;
            bytes += key.len() + value.len();
        }
        drop(records);
        if force_sync || bytes >= CHECKPOINT_BYTES {
            transaction.set_durability(Durability::Immediate)?;
            // Otherwise, a restart after a crash would read the whole file.
            transaction.set_quick_repair(true);
            bytes = 0;
        } else {
            transaction.set_durability(Durability::None)?;
        }
        self.unsynced_bytes.store(bytes, Ordering::Relaxed);
        Ok(transaction.commit()?)
    }
}

impl Engine for Redb {
    fn open(dir: &Path, memory_bytes: u64) -> Result<Self> {
        let path = dir.join("records.redb");
        let database = Database::builder().set_cache_size(memory_bytes as usize).create(path);
        let redb =
            Self { database: database.map_err(redb::Error::from)?, unsynced_bytes: 0.into() };
        redb.flush()?; // creates the table
        Ok(redb)
    }

    fn reader(&self) -> Result<impl Reader> {
        let transaction = self.database.begin_read().map_err(redb::Error::from)?;
        Ok(transaction.open_table(RECORDS).map_err(redb::Error::from)?)
    }

    fn commit(&self, writes: &[(Key, &[u8])]) -> Result<()> {
        Ok(self.write(writes, false)?)
    }

    fn flush(&self) -> Result<()> {
        Ok(self.write(&[], true)?)
    }
}

impl Reader for ReadOnlyTable<&'static [u8], &'static [u8]> {
    fn get(&self, key: &Key) -> Result<bool> {
        Ok(ReadableTable::get(self, &key[..]).map_err(redb::Error::from)?.is_some())
    }

    fn scan(&self, from: &Key, limit: usize) -> Result<usize> {
        let records = self.range(&from[..]..).and_then(|records| count(records.take(limit)));
        Ok(records.map_err(redb::Error::from)?)
    }
}
