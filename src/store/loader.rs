//! [`Loader`]: stores a large state from another replica as a [`Bulk`], so that it neither fills the
//! write buffers nor makes the other shards wait for compactions.

use std::mem;
use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender};
use std::thread::{self, JoinHandle};

use lsm_tree::{KvPair, Slice};

use super::buffer::{Item, Writes, cost};
use super::bulk::{Bulk, Placed};
use super::error::StorageError;
use super::keys::{from_tree, in_tree};
use super::limits::{LOAD_BATCH_BYTES, LOADERS_MAX};
use super::shard::ShardKeys;

/// Dropping it discards what it was given.
pub(super) struct Loader {
    shard: ShardKeys,
    /// A table's writer cannot move between threads as a shard's jobs do, so it has its own.
    writer: Option<(SyncSender<Vec<Item>>, Thread)>,
    last_key: Slice,
    _counted: Arc<()>,
}

type Thread = JoinHandle<lsm_tree::Result<Bulk>>;

impl Loader {
    /// Returns `None` if no thread is available. The shard must have been cleared.
    pub fn start(shard: &ShardKeys) -> Result<Option<Self>, StorageError> {
        let counted = Arc::clone(&shard.database.loaders);
        if Arc::strong_count(&counted) > 1 + LOADERS_MAX {
            return Ok(None);
        }
        // The new items must be newer than the shard's tombstones.
        shard.database.flush(shard.database.last_generation(shard.id))?;
        let (chunks, received) = mpsc::sync_channel::<Vec<Item>>(1);
        let (id, tree) = (shard.id, Arc::clone(&shard.database));
        let pair = move |(key, value): Item| Some(Ok((in_tree(id, &key), value?)));
        let write = move || Bulk::write(&tree, received.iter().flatten().filter_map(pair));
        let Ok(thread) = thread::Builder::new().name("store-load".into()).spawn(write) else {
            return Ok(None);
        };
        let (shard, last_key) = (shard.clone(), Slice::default());
        Ok(Some(Self { shard, writer: Some((chunks, thread)), last_key, _counted: counted }))
    }

    /// Adds the sorted items of a chunk.
    pub fn add(&mut self, items: Vec<Item>) -> Result<(), StorageError> {
        let Some(((first, _), (last, _))) = items.first().zip(items.last()) else { return Ok(()) };
        if mem::replace(&mut self.last_key, last.clone()) >= *first {
            let cause = "the keys from another replica are not in order";
            return Err(StorageError::failed(&self.shard.database.path, cause));
        }
        match &self.writer {
            Some((chunks, _)) if chunks.send(items).is_ok() => Ok(()),
            // Only an error ends the thread early.
            _ => self.join().map(drop),
        }
    }

    /// Adds all items to the shard. They are durable after its next flush.
    pub fn finish(mut self) -> Result<(), StorageError> {
        let (bulk, shard) = (self.join()?, &self.shard);
        let (tree, mut batch) =
            (&shard.database, Batch { shard, writes: Writes::default(), bytes: 0 });
        let error = |error| tree.error(error);
        match bulk.place(tree).map_err(error).inspect_err(|it| tree.fail(it.clone()))? {
            Placed::No(bulk) => bulk.drain(tree, error, |pair| batch.add(pair))?,
            Placed::Yes { keys, before, added } => {
                shard.forget_reads();
                for tombstone in before.items(&keys) {
                    let hidden = tombstone.and_then(|it| added.find(&it.key.user_key));
                    hidden
                        .map_err(error)?
                        .map_or(Ok(()), |it| batch.add((it.key.user_key, it.value)))?;
                }
            }
        }
        shard.write(batch.writes).map(drop)
    }

    fn join(&mut self) -> Result<Bulk, StorageError> {
        let (thread, tree) = (self.writer.take().map(|(_, thread)| thread), &self.shard.database);
        match thread.and_then(|thread| thread.join().ok()) {
            Some(written) => written.map_err(|error| tree.error(error)),
            None => Err(StorageError::failed(&tree.path, "a table could not be written")),
        }
    }
}

impl Drop for Loader {
    fn drop(&mut self) {
        drop(self.join());
    }
}

/// Pairs of the tree that go through the buffers after all.
struct Batch<'a> {
    shard: &'a ShardKeys,
    writes: Writes,
    bytes: usize,
}

impl Batch<'_> {
    fn add(&mut self, (key, value): KvPair) -> Result<(), StorageError> {
        self.bytes += cost(&key, Some(&value));
        self.writes.push(from_tree(&key), Some(&value));
        if self.bytes >= LOAD_BATCH_BYTES {
            self.bytes = 0;
            self.shard.write(mem::take(&mut self.writes))?;
        }
        Ok(())
    }
}
