//! The files of an application's machines on disk, and of their feeds.
//!
//! A machine's files are a copy of its state and records. A flush renews the copy, and so do some
//! commits, like a store that flushes in the background. A restart continues from the copy.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use coracle::internals::{SimulatedFiles, StandIn};
use coracle_base::{LogIndex, ShardId};
use coracle_shard::Apply;
use coracle_shard::feed::HistoryFiles;
use coracle_shard::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use coracle_shard::machine::durable::{Commit, DiskUse, DurableMachine, MachineError, StateView};
use coracle_shard::machine::extended::ExtendedMachine;
use coracle_shard::machine::outcome;
use coracle_shard::machine::sink::ChunkSink;
use coracle_shard::machine::versions::upgrade::{Answer, Request};
use coracle_shard::machine::versions::{Schema, scope, with_version};
use coracle_shard::on_disk::{MachineFiles, version_in};
use coracle_wal::AlignedBuf;
use fastrand::Rng;

use super::log_directory::Directory;

/// One in this many commits becomes durable without a flush.
const STORED_ONE_IN: u8 = 8;

/// The files of one replica. Clones share them.
#[derive(Clone)]
pub(crate) struct AppFiles(Arc<Mutex<Files>>);

struct Files {
    chunks: Vec<Vec<u8>>,
    records: Records,
    feed: Directory,
    rng: Rng,
}

#[derive(Clone, Default)]
struct Records {
    applied: LogIndex,
    values: BTreeMap<u64, Vec<u8>>,
}

impl AppFiles {
    pub(crate) fn new(rng: Rng) -> Self {
        let (chunks, records, feed) = Default::default();
        Self(Arc::new(Mutex::new(Files { chunks, records, feed, rng })))
    }

    /// Returns the index from which a restart continues.
    #[cfg(feature = "server")]
    pub(crate) fn applied(&self) -> LogIndex {
        self.lock().records.applied
    }

    /// Removes all data. A machine that was made earlier may still open the empty files.
    #[cfg(feature = "server")]
    pub(crate) fn erase(&self) {
        let mut files = self.lock();
        (files.chunks, files.records, files.feed) = Default::default();
    }

    /// Loses some unsynced changes to the feed, and returns the names of the effects.
    #[cfg(feature = "server")]
    pub(crate) fn cut_power(&self) -> Vec<&'static str> {
        let Files { feed, rng, .. } = &mut *self.lock();
        feed.cut_power(rng)
    }

    fn lock(&self) -> MutexGuard<'_, Files> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SimulatedFiles for AppFiles {
    fn machine(&self, stand_in: StandIn) -> Arc<dyn MachineFiles> {
        Arc::new(Opener(self.clone(), stand_in))
    }

    fn feed(&self) -> Arc<dyn HistoryFiles> {
        Arc::new(self.clone())
    }
}

impl HistoryFiles for AppFiles {
    fn list(&self) -> io::Result<BTreeMap<u64, u64>> {
        Ok(self.lock().feed.sizes())
    }

    fn write(&self, file: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.lock().feed.write(file, offset, bytes);
        Ok(())
    }

    fn sync(&self, file: u64) -> io::Result<()> {
        self.lock().feed.sync(file);
        Ok(())
    }

    fn read(&self, file: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.lock().feed.read(file, offset, buffer)
    }

    fn remove(&self, file: u64) -> io::Result<()> {
        self.lock().feed.remove(file);
        Ok(())
    }
}

struct Opener(AppFiles, StandIn);

impl MachineFiles for Opener {
    fn open(&self, shard: ShardId) -> Result<Box<dyn ExtendedMachine>, MachineError> {
        let Files { chunks, records, .. } = &*self.0.lock();
        let (files, make, records) = (self.0.clone(), self.1.clone(), records.clone());
        let mut inner = make(shard)?;
        // Like a store, it opens a state that it cannot read. The engine then suspends the replica.
        let version = version_in(&records.values);
        if !chunks.is_empty() && version <= inner.schema().version() {
            with_version(version, || {
                chunks.iter().try_for_each(|chunk| inner.load(chunk))?;
                let loaded = inner.commit(&Commit::new(records.applied, Vec::new()));
                if scope::has_unreadable() { Ok(()) } else { loaded }
            })?;
        }
        Ok(Box::new(Machine { shard, files, make, inner, records, is_changed: false }))
    }

    fn mark_damaged(&self, shard: ShardId) {
        panic!("the files of shard {shard} count as damaged, although no fault has damaged them");
    }
}

struct Machine {
    shard: ShardId,
    files: AppFiles,
    make: StandIn,
    inner: Box<dyn ExtendedMachine>,
    records: Records,
    /// Whether it has had a commit since its last flush.
    is_changed: bool,
}

impl DurableMachine for Machine {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        Ok(self.records.values.clone().into_iter().collect())
    }

    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.inner.apply(entry, reply)
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), MachineError> {
        self.inner.commit(commit)?;
        (self.records.applied, self.is_changed) = (commit.applied, true);
        for (number, record) in &commit.records {
            match record {
                Some(record) => self.records.values.insert(*number, record.clone()),
                None => self.records.values.remove(number),
            };
        }
        let is_stored = self.files.lock().rng.u8(..STORED_ONE_IN) == 0;
        if is_stored && self.stores_unflushed_commits() { self.flush() } else { Ok(()) }
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.inner.query(request, reply)
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        if !std::mem::take(&mut self.is_changed) || self.records.values.is_empty() {
            return Ok(());
        }
        let (view, mut buffer) = (self.view()?, AlignedBuf::arbitrary(SNAPSHOT_CHUNK_BYTES_MAX));
        let (mut chunks, mut position) = (Vec::new(), Some(Vec::new()));
        while let Some(from) = position {
            let mut chunk = ChunkSink::new(&mut buffer);
            position = view.read(&from, &mut chunk)?;
            chunks.extend((!chunk.is_empty()).then(|| chunk.bytes().to_vec()));
        }
        let mut files = self.files.lock();
        (files.chunks, files.records) = (chunks, self.records.clone());
        Ok(())
    }

    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        self.inner.view()
    }

    fn clear(&mut self) -> Result<(), MachineError> {
        self.inner = (self.make)(self.shard)?;
        let mut files = self.files.lock();
        (files.chunks, files.records, self.records) = Default::default();
        Ok(())
    }

    fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError> {
        self.inner.load(chunk)
    }

    fn disk_use(&self) -> DiskUse {
        DiskUse::default()
    }

    fn schema(&self) -> Schema {
        self.inner.schema()
    }

    fn migrate(&mut self, version: u32) -> Result<(), MachineError> {
        self.inner.migrate(version)
    }

    fn stores_unflushed_commits(&self) -> bool {
        self.inner.stores_unflushed_commits()
    }
}

impl ExtendedMachine for Machine {
    fn serve_upgrade(&mut self, request: Request<'_>) -> Result<Answer, MachineError> {
        self.inner.serve_upgrade(request)
    }

    fn serve_outcomes(&mut self, request: outcome::Request<'_>) -> Result<(), MachineError> {
        self.inner.serve_outcomes(request)
    }

    fn runs_on_core(&self) -> bool {
        self.inner.runs_on_core()
    }
}
