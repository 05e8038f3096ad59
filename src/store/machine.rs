//! One shard of the store, as a durable state machine.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, ShardId};
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::durable::{
    Commit, DiskUse, DurableMachine, MachineError, StateView, StoredRows, rows_of,
};
use coracle_shard::machine::extended::ExtendedMachine;
use coracle_shard::machine::feed_sync::FeedSync;
use coracle_shard::machine::outcome;
use coracle_shard::machine::sink::ChunkSink;
use coracle_shard::machine::stored_files::StoredFiles;
use coracle_shard::machine::versions::upgrade::{Answer, Request};
use coracle_shard::machine::versions::{Schema, scope, with_version};
use coracle_shard::on_disk::{applied_in, version_in};
use coracle_shard::{Apply, Gauges};
use coracle_tables::row_map::Order;
use lsm_tree::Slice;

use super::buffer::Writes;
use super::check::ShardTables;
use super::database::Database;
use super::error::StorageError;
use super::keys::{KeyRange, Space, contents, from_tree, join, range_in_tree};
use super::limits::{CLEAR_KEYS_AT_ONCE, LOAD_BATCH_BYTES, PREFETCH_SAMPLE_ONE_IN};
use super::loader::Loader;
use super::logic::{Logic, Reader, Transaction};
use super::reserved::ReservedRows;
use super::rules::{Compared, Rules};
use super::shard::ShardKeys;
use super::tables::Tables;
use super::trees::{Found, Home};
use super::{codec, expiry};

pub(super) struct StoreMachine<R = Arc<dyn Logic>> {
    shard: ShardKeys,
    /// Present while the tree is not final. A `clear` precedes the first write of an empty shard.
    home: Option<Home>,
    rules: R,
    /// Whether chunks of another replica were loaded since the last commit.
    is_loading: bool,
    /// Has those chunks if they are large.
    loader: Option<Loader>,
    transaction: Transaction,
    /// The generation of the last write.
    written: u64,
    /// The last commit of each generation, from the newest one that is known to be flushed. At
    /// most two generations are in memory, so this has at most three items.
    commits: VecDeque<(u64, LogIndex)>,
    /// A version of the tree, and the size of this shard in its tables.
    stored_bytes: Cell<Option<(u64, u64)>>,
}

impl<R: Rules> StoreMachine<R> {
    pub fn new(database: Arc<Database>, shard: ShardId, rules: R) -> Self {
        // An earlier machine of the shard may have left writes in the buffers.
        let written = database.last_generation(shard);
        let shard = ShardKeys::new(database, shard);
        let transaction = Transaction::new(Reader::new(shard.clone()).with_layout(R::LAYOUT));
        Self {
            shard,
            home: None,
            rules,
            is_loading: false,
            loader: None,
            transaction,
            written,
            commits: VecDeque::new(),
            stored_bytes: Cell::new(None),
        }
    }

    pub fn open(home: Home, shard: ShardId, rules: R) -> Result<Self, MachineError> {
        let Found { tree, is_final } = home.find(shard)?;
        Ok(Self { home: (!is_final).then_some(home), ..Self::new(tree, shard, rules) })
    }

    fn write(&mut self, writes: Writes) -> Result<(), StorageError> {
        self.written = self.shard.write(writes)?;
        Ok(())
    }

    /// Returns deletions of the first `limit` keys in `range`.
    fn deletions(&self, range: &Range<Slice>, limit: usize) -> Result<Writes, StorageError> {
        let pairs = self.shard.range(range).take(limit);
        pairs.map(|pair| Ok((pair?.0, None))).collect()
    }
}

impl<R: Rules> DurableMachine for StoreMachine<R> {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        let pairs = self.shard.range(&Space::Records.range(&KeyRange::all()));
        let record = |pair: Result<lsm_tree::KvPair, StorageError>| {
            let (key, value) = pair?;
            let number = Space::strip(&key).try_into().map_err(|_| {
                StorageError::damaged(&self.shard.database.path, "a record has an invalid key")
            })?;
            Ok((u64::from_be_bytes(number), value.to_vec()))
        };
        let records: BTreeMap<_, _> = pairs.map(record).collect::<Result<_, MachineError>>()?;
        if !records.is_empty() {
            self.flush()?;
            self.commits.push_front((0, applied_in(&records)));
        }
        // The engine suspends a machine that lacks the version, and needs only its records then.
        let version = version_in(&records);
        if !records.is_empty() && version <= self.rules.schema().version() {
            self.transaction.load_metadata()?;
            with_version(version, || self.rules.load_fields(&self.transaction))?;
        }
        Ok(records.into_iter().collect())
    }

    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.transaction.begin();
        self.rules.apply(entry, &mut self.transaction, reply)
    }

    fn schema(&self) -> Schema {
        self.rules.schema()
    }

    fn migrate(&mut self, version: u32) -> Result<(), MachineError> {
        self.transaction.begin();
        self.rules.migrate(version, &mut self.transaction)
    }

    fn gauges(&self, gauges: &mut Gauges) {
        self.rules.gauges(gauges);
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), MachineError> {
        if std::mem::take(&mut self.is_loading) {
            self.loader.take().map_or(Ok(()), Loader::finish)?;
            self.transaction.clear();
            self.transaction.load_metadata()?;
            self.rules.load_fields(&self.transaction)?;
            if scope::has_unreadable() {
                return Err(MachineError::failed("it cannot read the state that it received"));
            }
        }
        self.rules.save_fields(&mut self.transaction)?;
        for (number, value) in &commit.records {
            self.transaction.store(&Space::Records.key(&number.to_be_bytes()), value.as_deref());
        }
        self.transaction.store_reserved(rows_of(commit));
        self.written = self.transaction.commit()?;
        self.commits.retain(|(generation, _)| *generation != self.written);
        self.commits.push_back((self.written, commit.applied));
        let flushed = self.shard.database.state().flushed;
        while self.commits.get(1).is_some_and(|(generation, _)| *generation <= flushed) {
            self.commits.pop_front();
        }
        Ok(())
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.rules.query(request, &self.transaction, reply)
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        Ok(self.shard.database.flush(self.written)?)
    }

    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        self.flush()?;
        let data = range_in_tree(self.shard.id, &contents());
        let reserved = Space::Reserved.range(&KeyRange::all());
        let has_reserved = self.shard.items(&reserved, Order::Ascending).next().is_some();
        Ok(Box::new(View {
            tables: self.shard.database.freeze(&data),
            shard: self.shard.clone(),
            compared: self.rules.compared(),
            has_spaces: self.transaction.has_metadata() || has_reserved,
        }))
    }

    fn clear(&mut self) -> Result<(), MachineError> {
        if let Some(home) = self.home.take() {
            self.shard = ShardKeys::new(home.final_tree(self.shard.id)?, self.shard.id);
            self.written = self.shard.database.last_generation(self.shard.id);
            self.transaction =
                Transaction::new(Reader::new(self.shard.clone()).with_layout(R::LAYOUT));
        }
        self.shard.database.check()?;
        self.transaction.clear();
        self.commits.clear();
        self.rules.clear_fields();
        (self.is_loading, self.loader) = (false, None);
        let mut rest = contents();
        let records = self.deletions(&Space::Records.range(&KeyRange::all()), usize::MAX)?;
        if !records.is_empty() {
            self.write(records)?;
            self.flush()?;
        }
        if self.deletions(&rest, 1)?.is_empty() {
            return Ok(());
        }
        // An earlier machine may have deleted the records without flushing that.
        self.flush()?;
        // Only the data: dropping the tombstones of the records could bring old records back.
        self.shard.drop_tables(&rest)?;
        loop {
            let deletions = self.deletions(&rest, CLEAR_KEYS_AT_ONCE)?;
            let Some((last, _)) = deletions.iter().next_back() else { return Ok(()) };
            rest.start = join(last, &[0]);
            self.write(deletions)?;
        }
    }

    fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError> {
        let items = codec::decode_chunk(chunk).map_err(|_| {
            MachineError::failed("the state from another replica is not in this store's format")
        })?;
        self.is_loading = true;
        if self.loader.is_none() && chunk.len() >= LOAD_BATCH_BYTES {
            self.loader = Loader::start(&self.shard)?;
        }
        match &mut self.loader {
            Some(loader) => Ok(loader.add(items)?),
            None => Ok(self.write(Writes::from_iter(items))?),
        }
    }

    fn feed_sync(&self) -> Option<FeedSync> {
        Some(self.shard.database.feeds.clone())
    }

    fn disk_use(&self) -> DiskUse {
        let (tree, tables) = (&self.shard.database, self.shard.database.tables());
        let known = self.stored_bytes.get().filter(|(version, _)| *version == tables.version);
        let stored = known.map_or_else(|| tree.sizes.of(self.shard.id, &tables), |it| it.1);
        self.stored_bytes.set(Some((tables.version, stored)));
        let mut disk = tree.disk_use();
        disk.part_bytes = stored + self.shard.unflushed_bytes();
        disk
    }

    fn is_batch_full(&self) -> bool {
        self.transaction.is_full()
    }

    fn durable_index(&self) -> LogIndex {
        let flushed = self.shard.database.state().flushed;
        let durable = self.commits.iter().rfind(|(generation, _)| *generation <= flushed);
        durable.map_or(LogIndex(0), |(_, applied)| *applied)
    }
}

impl<R: Rules> ExtendedMachine for StoreMachine<R> {
    fn serve_upgrade(&mut self, request: Request<'_>) -> Result<Answer, MachineError> {
        self.transaction.begin();
        self.rules.serve_upgrade(request, &mut self.transaction)
    }

    fn serve_outcomes(&mut self, request: outcome::Request<'_>) -> Result<(), MachineError> {
        self.rules.serve_outcomes(request, &self.transaction)
    }

    fn wants_prefetch(&self) -> bool {
        R::HAS_PREFETCH
    }

    fn prefetch(&self, commands: &mut dyn Iterator<Item = &[u8]>) {
        let (takes_all, mut random) =
            (self.shard.database.lookup.needs_device(), fastrand::Rng::new());
        let mut chosen =
            commands.filter(|_| takes_all || random.u32(..PREFETCH_SAMPLE_ONE_IN) == 0);
        self.rules.prefetch(&mut chosen, &self.transaction);
    }

    fn deadline_ms(&self) -> Option<u64> {
        self.rules.has_expiry().then(|| expiry::next_ms(&self.transaction))
    }

    fn expire(&mut self) -> Result<(), MachineError> {
        expiry::hide_due(&mut self.transaction)
    }

    fn is_feed_paused(&self) -> bool {
        !self.rules.emits() && self.transaction.metadata().watched.is_empty()
    }

    fn start_flush(&mut self, index: LogIndex) -> bool {
        let covering = self.commits.iter().find(|(_, applied)| *applied >= index);
        covering.is_some_and(|(generation, _)| self.shard.database.start_flush(*generation))
    }

    fn stored_files(&self) -> Option<Arc<dyn StoredFiles>> {
        Some(Arc::new(ShardTables(self.shard.clone())))
    }

    fn reserved_rows(&self) -> Option<Box<dyn StoredRows>> {
        Some(Box::new(ReservedRows::new(self.shard.clone())))
    }

    fn check(&self) -> Result<(), MachineError> {
        Ok(self.shard.database.check()?)
    }
}

/// The flushed keys of a shard. A position is the first key of a chunk.
struct View {
    tables: Arc<Tables>,
    /// Keeps the directory locked until `tables` has released its files.
    shard: ShardKeys,
    compared: Compared,
    /// Whether it may have other keys than the application's.
    has_spaces: bool,
}

impl Drop for View {
    fn drop(&mut self) {
        self.tables = Arc::default();
        self.shard.database.note_tables();
    }
}

impl StateView for View {
    fn digest(&self) -> Result<Option<Digest>, MachineError> {
        let Compared { fields: mut digest, ref keys, ref add } = self.compared;
        let range = range_in_tree(self.shard.id, keys);
        for pair in self.tables.range(&range) {
            let (key, value) = pair.map_err(|error| self.shard.database.read_error(error))?;
            digest = add(digest, Space::strip(from_tree(&key)), &value);
        }
        Ok(Some(digest))
    }

    fn read(
        &self,
        from: &[u8],
        chunk: &mut ChunkSink<'_>,
    ) -> Result<Option<Vec<u8>>, MachineError> {
        let mut encoded = BytesMut::new();
        let Range { start, end } = contents();
        let range = Slice::from(from).clamp(start, end.clone())..end;
        for pair in self.tables.range(&range_in_tree(self.shard.id, &range)) {
            let (key, value) = pair.map_err(|error| self.shard.database.read_error(error))?;
            let key = from_tree(&key);
            encoded.clear();
            codec::encode_chunk_pair(
                &mut encoded,
                chunk.is_empty(),
                self.has_spaces,
                (key, &value),
            );
            if !chunk.is_empty() && (chunk.is_full() || encoded.len() > chunk.remaining()) {
                return Ok(Some(key.to_vec()));
            }
            chunk.put(&encoded).map_err(MachineError::failed)?;
        }
        Ok(None)
    }
}
