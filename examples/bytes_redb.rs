//! A state machine on disk: counts words in a [redb](https://docs.rs/redb) database per shard.
//!
//! ```text
//! cargo run --example bytes_redb -- words-data tea coffee tea
//! ```
//! Run it again, and the counts continue.

use std::error::Error;
use std::path::{Path, PathBuf};

use coracle::bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::durable::{Commit, DiskUse, DurableMachine, MachineError, StateView};
use coracle::snapshot::ChunkSink;
use coracle::{App, Apply, Kind, LocalClusterConfig, Node, ShardId};
use redb::{
    Database, Durability, ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition,
    WriteTransaction,
};

const COUNTS: TableDefinition<&[u8], u64> = TableDefinition::new("counts");
const RECORDS: TableDefinition<u64, &[u8]> = TableDefinition::new("records");

/// redb's default of 1 GiB is too much for one of many shards.
const CACHE_BYTES: usize = 16 << 20;

/// How often each word was proposed.
struct Words {
    /// The changes since the last commit.
    batch: Option<WriteTransaction>,
    database: Database,
    path: PathBuf,
}

/// Converts an error of redb, and tells damage from other failures.
fn fault(error: impl Into<redb::Error>) -> MachineError {
    match error.into() {
        error @ redb::Error::Corrupted(_) => MachineError::damaged(error.to_string()),
        error => MachineError::failed(error.to_string()),
    }
}

impl Words {
    fn open(_shard: ShardId, dir: &Path) -> Result<Self, MachineError> {
        let path = dir.join("words.redb");
        let database = Database::builder().set_cache_size(CACHE_BYTES).create(&path);
        let mut words = Self { batch: None, database: database.map_err(fault)?, path };
        std::fs::File::open(dir)?.sync_all()?; // makes the name of a new file durable
        words.create_tables()?;
        Ok(words)
    }

    fn create_tables(&mut self) -> Result<(), MachineError> {
        self.batch()?.open_table(COUNTS).map_err(fault)?;
        self.batch()?.open_table(RECORDS).map_err(fault)?;
        self.end_batch()
    }

    /// Returns the transaction of the current batch, and begins it if necessary.
    fn batch(&mut self) -> Result<&WriteTransaction, MachineError> {
        let batch = self.batch.take().map_or_else(|| self.database.begin_write(), Ok);
        Ok(self.batch.insert(batch.map_err(fault)?))
    }

    /// Commits the transaction without a flush. The Raft log has made the entries durable.
    fn end_batch(&mut self) -> Result<(), MachineError> {
        let Some(mut batch) = self.batch.take() else { return Ok(()) };
        batch.set_durability(Durability::None).map_err(fault)?;
        batch.commit().map_err(fault)
    }

    fn counts(&self) -> Result<ReadOnlyTable<&'static [u8], u64>, MachineError> {
        self.database.begin_read().map_err(fault)?.open_table(COUNTS).map_err(fault)
    }
}

impl DurableMachine for Words {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        let records = self.database.begin_read().map_err(fault)?.open_table(RECORDS);
        let records = records.map_err(fault)?;
        let all = records.iter().map_err(fault)?;
        all.map(|row| row.map(|(key, value)| (key.value(), value.value().to_vec())).map_err(fault))
            .collect()
    }

    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError> {
        let word = &entry.payload[..];
        if word.len() > usize::from(u8::MAX) {
            return Ok(()); // invalid input gets an empty reply, never an error
        }
        let mut counts = self.batch()?.open_table(COUNTS).map_err(fault)?;
        let count = counts.get(word).map_err(fault)?.map_or(0, |count| count.value()) + 1;
        counts.insert(word, count).map_err(fault)?;
        reply.put_u64(count);
        Ok(())
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), MachineError> {
        let mut records = self.batch()?.open_table(RECORDS).map_err(fault)?;
        for (key, value) in &commit.records {
            match value {
                Some(value) => records.insert(key, &value[..]).map_err(fault)?,
                None => records.remove(key).map_err(fault)?,
            };
        }
        drop(records);
        self.end_batch()
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        let mut empty = self.database.begin_write().map_err(fault)?;
        empty.set_durability(Durability::Immediate).map_err(fault)?;
        empty.set_quick_repair(true); // a restart after a crash need not read the whole file
        empty.commit().map_err(fault)
    }

    fn query(&self, word: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        let counts = self.counts()?;
        reply.put_u64(counts.get(&word[..]).map_err(fault)?.map_or(0, |count| count.value()));
        Ok(())
    }

    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        Ok(Box::new(View(self.counts()?)))
    }

    fn clear(&mut self) -> Result<(), MachineError> {
        self.batch()?.delete_table(RECORDS).map_err(fault)?;
        self.batch()?.delete_table(COUNTS).map_err(fault)?;
        self.create_tables()
    }

    fn load(&mut self, mut chunk: &[u8]) -> Result<(), MachineError> {
        let mut counts = self.batch()?.open_table(COUNTS).map_err(fault)?;
        while let Ok(length) = chunk.try_get_u8() {
            let row = chunk.split_off(..usize::from(length)).zip(chunk.try_get_u64().ok());
            let (word, count) = row.ok_or_else(|| MachineError::failed("a malformed chunk"))?;
            counts.insert(word, count).map_err(fault)?;
        }
        Ok(())
    }

    fn disk_use(&self) -> DiskUse {
        DiskUse::new(self.path.metadata().map_or(0, |file| file.len()), 0)
    }
}

/// The counts as of one read transaction. A position is the next word.
struct View(ReadOnlyTable<&'static [u8], u64>);

impl StateView for View {
    fn read(
        &self,
        from: &[u8],
        chunk: &mut ChunkSink<'_>,
    ) -> Result<Option<Vec<u8>>, MachineError> {
        for row in self.0.range(from..).map_err(fault)? {
            let (word, count) = row.map_err(fault)?;
            let word = word.value();
            if chunk.is_full() {
                return Ok(Some(word.to_vec()));
            }
            let row = [&[word.len() as u8], word, &count.value().to_be_bytes()].concat();
            chunk.put(&row).map_err(MachineError::failed)?;
        }
        Ok(None)
    }
}

fn app() -> App {
    App::new().fixed("words", Kind::files(Words::open), 2)
}

/// Starts a node in `dir`, proposes `words`, and returns their counts.
fn count(dir: &Path, words: &[String]) -> Result<Vec<u64>, Box<dyn Error>> {
    let one = LocalClusterConfig { nodes: 1, ..LocalClusterConfig::on_free_ports(dir)? };
    let node = Node::for_app(one.nodes().remove(0), &app()).start()?;
    let client = node.handle().client().connect().wait()?;
    let mut counts = Vec::new();
    for word in words {
        let shard = client.shard::<Bytes>(client.shard_of(word.as_bytes())).wait()?;
        let count = shard.write(word).wait()?.try_get_u64().ok();
        counts.push(count.ok_or("a word has at most 255 bytes")?);
    }
    node.stop();
    Ok(counts)
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (dir, words) = arguments.split_first().ok_or("usage: bytes_redb DATA_DIR WORD...")?;
    for (word, count) in words.iter().zip(count(dir.as_ref(), words)?) {
        println!("{word}: {count}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use coracle::{LogIndex, Term};
    use coracle_wal::AlignedBuf;

    use super::*;

    #[test]
    fn counts_continue_after_a_restart() -> Result<(), Box<dyn Error>> {
        let dir = tempfile::tempdir()?;
        let words = ["tea", "coffee", "tea"].map(String::from);
        assert_eq!(count(dir.path(), &words)?, [1, 1, 2]);
        assert_eq!(count(dir.path(), &words)?, [3, 2, 4]);
        Ok(())
    }

    fn add(words: &mut Words, word: &'static str) -> Result<(), MachineError> {
        let (index, payload) = (LogIndex(1), &Bytes::from(word));
        let entry = Apply { shard: ShardId(0), index, term: Term(1), payload };
        words.apply(entry, &mut BytesMut::new())?;
        words.commit(&Commit::new(index, vec![(7, Some(word.into()))]))
    }

    #[test]
    fn a_view_replaces_the_state_of_another_replica() -> Result<(), Box<dyn Error>> {
        let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
        let mut sender = Words::open(ShardId(0), dirs[0].path())?;
        let mut receiver = Words::open(ShardId(0), dirs[1].path())?;
        ["tea", "coffee", "tea"].into_iter().try_for_each(|word| add(&mut sender, word))?;
        let view = sender.view()?;
        add(&mut sender, "later")?;
        sender.flush()?;
        assert_eq!(sender.records()?, [(7, b"later".to_vec())]);
        add(&mut receiver, "stale")?;

        receiver.clear()?;
        let (mut position, mut buffer) = (Some(Vec::new()), AlignedBuf::zeroed(4096));
        while let Some(from) = position {
            let mut chunk = ChunkSink::with_target(&mut buffer, 1);
            position = view.read(&from, &mut chunk)?;
            receiver.load(chunk.bytes())?;
        }
        receiver.commit(&Commit::new(LogIndex(1), Vec::new()))?;

        assert_eq!(receiver.records()?, []);
        for (word, count) in [("tea", 2), ("coffee", 1), ("later", 0), ("stale", 0)] {
            let mut reply = BytesMut::new();
            receiver.query(&word.into(), &mut reply)?;
            assert_eq!(reply.get_u64(), count, "{word}");
        }
        Ok(())
    }
}
