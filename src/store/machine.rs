//! One shard of the store, as a durable state machine.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::codec;
use super::database::Database;
use super::error::StorageError;
use super::keys::{KeyRange, Space};
use super::limits::CLEAR_KEYS_AT_ONCE;
use super::logic::{Logic, Reader, Transaction};
use super::tree::{Frozen, Write};
use crate::durable::{Commit, DiskUse, DurableMachine, MachineError, StateView};
use crate::{Apply, ChunkSink, LogIndex, ShardId};

pub(super) struct Machine {
    database: Arc<Database>,
    shard: ShardId,
    logic: Arc<dyn Logic>,
    transaction: Transaction,
    /// The generation of the last write.
    written: u64,
    /// The last commit of each generation, from the newest one that is known to be flushed. At
    /// most two generations are in memory, so this has at most three items.
    commits: VecDeque<(u64, LogIndex)>,
}

impl Machine {
    pub fn new(database: Arc<Database>, shard: ShardId, logic: Arc<dyn Logic>) -> Self {
        let transaction = Transaction::new(Reader::new(Arc::clone(&database), shard));
        Self { database, shard, logic, transaction, written: 0, commits: VecDeque::new() }
    }

    fn write(&mut self, writes: Vec<Write>) -> Result<(), StorageError> {
        self.written = self.database.write(writes)?;
        Ok(())
    }

    /// Returns deletions of the first `limit` keys in `range`.
    fn deletions(
        &self,
        space: Space,
        range: &KeyRange,
        limit: usize,
    ) -> Result<Vec<Write>, StorageError> {
        let pairs = self.database.range(space.range(range)).take(limit);
        pairs.map(|pair| Ok((pair?.0.to_vec(), None))).collect()
    }
}

impl DurableMachine for Machine {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        let pairs = self.database.range(Space::records(self.shard).range(&KeyRange::all()));
        let record = |pair: Result<lsm_tree::KvPair, StorageError>| {
            let (key, value) = pair?;
            let number = Space::strip(&key).try_into().map_err(|_| {
                StorageError::damaged(&self.database.path, "a record has an invalid key")
            })?;
            Ok((u64::from_be_bytes(number), value.to_vec()))
        };
        pairs.map(record).collect()
    }

    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.transaction.begin();
        let outcome = self.logic.apply(entry, &mut self.transaction, reply);
        if let Some(refusal) = self.transaction.settle(outcome)? {
            self.transaction.roll_back();
            reply.clear();
            self.logic.refuse(refusal, reply);
        }
        Ok(())
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), MachineError> {
        let mut writes = self.transaction.take_writes();
        writes.extend(commit.records.iter().map(|(number, value)| {
            let key = Space::records(self.shard).key(&number.to_be_bytes());
            (key, value.as_deref().map(Bytes::copy_from_slice))
        }));
        self.write(writes)?;
        self.commits.retain(|(generation, _)| *generation != self.written);
        self.commits.push_back((self.written, commit.applied));
        let flushed = self.database.state().flushed;
        while self.commits.get(1).is_some_and(|(generation, _)| *generation <= flushed) {
            self.commits.pop_front();
        }
        Ok(())
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        let reader = Reader::new(Arc::clone(&self.database), self.shard);
        if let Some(refusal) = reader.settle(self.logic.query(request, &reader, reply))? {
            reply.clear();
            self.logic.refuse(refusal, reply);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        Ok(self.database.flush(self.written)?)
    }

    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        self.flush()?;
        let (tables, database) = (self.database.freeze(), Arc::clone(&self.database));
        Ok(Box::new(View { tables, space: Space::data(self.shard), database }))
    }

    fn clear(&mut self) -> Result<(), MachineError> {
        self.database.check()?;
        self.transaction.take_writes();
        self.commits.clear();
        let (all, data) = (KeyRange::all(), Space::data(self.shard));
        let records = self.deletions(Space::records(self.shard), &all, usize::MAX)?;
        if !records.is_empty() {
            self.write(records)?;
            self.flush()?;
        }
        if self.deletions(data, &all, 1)?.is_empty() {
            return Ok(());
        }
        // Only the data: dropping the tombstones of the records could bring old records back.
        self.database.drop_tables(data.range(&all))?;
        let mut rest = all;
        loop {
            let deletions = self.deletions(data, &rest, CLEAR_KEYS_AT_ONCE)?;
            let Some((last, _)) = deletions.last() else { return Ok(()) };
            rest = rest.after(Space::strip(last));
            self.write(deletions)?;
        }
    }

    fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError> {
        let pairs = codec::decode_chunk(chunk).map_err(|_| {
            MachineError::failed("the state from another replica is not in this store's format")
        })?;
        let space = Space::data(self.shard);
        let write = |(key, value)| (space.key(key), Some(Bytes::copy_from_slice(value)));
        Ok(self.write(pairs.into_iter().map(write).collect())?)
    }

    fn disk_use(&self) -> DiskUse {
        self.database.disk_use()
    }

    fn is_batch_full(&self) -> bool {
        self.transaction.is_full()
    }

    fn durable_index(&self) -> LogIndex {
        let flushed = self.database.state().flushed;
        let durable = self.commits.iter().rfind(|(generation, _)| *generation <= flushed);
        durable.map_or(LogIndex(0), |(_, applied)| *applied)
    }
}

/// The flushed keys of a shard. A position is the first key of a chunk.
struct View {
    tables: Frozen,
    space: Space,
    /// Keeps the directory locked until `tables` has released its files.
    database: Arc<Database>,
}

impl StateView for View {
    fn read(
        &self,
        from: &[u8],
        chunk: &mut ChunkSink<'_>,
    ) -> Result<Option<Vec<u8>>, MachineError> {
        let mut encoded = BytesMut::new();
        for pair in (self.tables)(self.space.range(&KeyRange::all().at_or_after(from))) {
            let (key, value) = pair.map_err(|error| self.database.error(error))?;
            let key = Space::strip(&key);
            encoded.clear();
            codec::encode_chunk_pair(&mut encoded, chunk.is_empty(), key, &value);
            if !chunk.is_empty() && (chunk.is_full() || encoded.len() > chunk.remaining()) {
                return Ok(Some(key.to_vec()));
            }
            chunk.put(&encoded).map_err(MachineError::failed)?;
        }
        Ok(None)
    }
}
