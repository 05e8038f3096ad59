//! [`InMemory`]: runs an ordinary state machine as a durable one, by writing its snapshot at each
//! flush.
//!
//! The file `checkpoint` is a series of items, each a length, a checksum and bytes. They are a
//! header, Coracle's records, the chunks of the snapshot, and an empty item.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf, Bytes, BytesMut};
use coracle_base::LogIndex;
use coracle_io::uncached::Uncached;
use coracle_shard::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::durable::{
    Commit, DiskUse, DurableMachine, MachineError, StateView, cured_by_flush,
};
use coracle_shard::machine::extended::ExtendedMachine;
use coracle_shard::machine::sink::ChunkSink;
use coracle_shard::machine::stored_files::{Cursor, StoredFiles};
use coracle_shard::machine::versions::upgrade::{Answer, Request};
use coracle_shard::machine::versions::{Schema, scope, with_version};
use coracle_shard::on_disk::version_in;
use coracle_shard::{
    Apply, ApplyRun, Gauges, Restore, SnapshotError, StateMachine, snapshot_chunks,
};
use coracle_wal::AlignedBuf;

use super::files::{cannot, sync_name};

pub(super) const CHECKPOINT: &str = "checkpoint";
/// Starts the header, and is the first chunk of a transfer.
const MAGIC: &[u8] = b"CIM1";
/// An item is a chunk, or a record with its number.
const ITEM_BYTES_MAX: usize = 2 * SNAPSHOT_CHUNK_BYTES_MAX;

pub(super) struct InMemory<M> {
    make: Arc<dyn Fn() -> M + Send + Sync>,
    machine: M,
    path: PathBuf,
    records: BTreeMap<u64, Vec<u8>>,
    applied: LogIndex,
    flushed: LogIndex,
    file_bytes: u64,
    /// Set by a check, so that the next flush replaces the file.
    is_damaged: Arc<AtomicBool>,
    is_restoring: bool,
    runs_on_core: bool,
}

impl<M: StateMachine + Send> InMemory<M> {
    /// Creates an empty machine, without touching `dir`.
    pub(super) fn new(
        make: Arc<dyn Fn() -> M + Send + Sync>,
        dir: &Path,
    ) -> Result<Self, MachineError> {
        let mut machine = make();
        if machine.hook().is_some() {
            return Err(MachineError::failed(
                "`Durable::in_memory` calls no leader hooks; do not wrap the state machine: its \
                 `Kind` adds sessions, and `effects::after` sets timers",
            ));
        }
        if let Err(SnapshotError::Unsupported) = machine.snapshot() {
            return Err(MachineError::failed(
                "`Durable::in_memory` needs a state machine with snapshots",
            ));
        }
        let (path, (records, applied, flushed)) = (dir.join(CHECKPOINT), Default::default());
        Ok(Self {
            make,
            machine,
            path,
            records,
            applied,
            flushed,
            file_bytes: 0,
            is_damaged: Arc::default(),
            is_restoring: false,
            runs_on_core: false,
        })
    }

    pub(super) fn on_core(self, runs_on_core: bool) -> Self {
        Self { runs_on_core, ..self }
    }

    pub(super) fn open(
        make: Arc<dyn Fn() -> M + Send + Sync>,
        dir: &Path,
    ) -> Result<Self, MachineError> {
        let mut this = Self::new(make, dir)?;
        match File::open(&this.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            file => {
                this.read(file.map_err(cannot("open", &this.path))?)?;
                // The process may have ended between the rename and its sync.
                sync_name(&this.path).map_err(cannot("sync", dir))?;
            }
        }
        Ok(this)
    }

    fn read(&mut self, file: File) -> Result<(), MachineError> {
        self.file_bytes = file.metadata()?.len();
        let mut file = Checkpoint::new(file, &self.path);
        (self.applied, self.records) = file.head()?;
        self.flushed = self.applied;
        // The engine suspends a machine that lacks the version or refuses the state, and needs only
        // its records then.
        let (version, machine) = (version_in(&self.records), &mut self.machine);
        let is_supported = version <= machine.schema().version();
        let mut accepts =
            |part: Restore<'_>| with_version(version, || restore(machine, part)).is_ok();
        if is_supported && accepts(Restore::Begin) {
            while let Some(chunk) = Some(file.item()?).filter(|chunk| !chunk.is_empty()) {
                if !accepts(Restore::Chunk(&chunk)) {
                    return Ok(());
                }
            }
            accepts(Restore::End);
        }
        Ok(())
    }

    /// Writes a checkpoint to `path`, durably, and returns its size.
    fn write(&mut self, path: &Path) -> io::Result<u64> {
        let mut file = BufWriter::new(File::create(path)?);
        let numbers = [self.applied.0, self.records.len() as u64].map(u64::to_le_bytes);
        write_item(&mut file, &[MAGIC, numbers.as_flattened()].concat())?;
        for (number, record) in &self.records {
            write_item(&mut file, &[&number.to_le_bytes(), &record[..]].concat())?;
        }
        let mut stream = self.machine.snapshot().map_err(io::Error::other)?;
        let (mut buffer, mut has_more) = (AlignedBuf::arbitrary(SNAPSHOT_CHUNK_BYTES_MAX), true);
        while has_more {
            let mut chunk = ChunkSink::new(&mut buffer);
            has_more = stream.fill(&mut chunk).map_err(io::Error::other)?;
            if !chunk.is_empty() {
                write_item(&mut file, chunk.bytes())?;
            }
        }
        write_item(&mut file, &[])?;
        let file = file.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.sync_all()?;
        Ok(file.metadata()?.len())
    }
}

/// Reads a checkpoint from start to end.
pub(super) struct Checkpoint<'a> {
    file: BufReader<File>,
    path: &'a Path,
}

impl<'a> Checkpoint<'a> {
    pub(super) fn new(file: File, path: &'a Path) -> Self {
        Self { file: BufReader::new(file), path }
    }

    /// Returns true if `path` starts like a checkpoint. An application may use the same name.
    #[cfg(feature = "store")]
    pub(super) fn is_at(path: &Path) -> bool {
        let mut start = [0; 8 + MAGIC.len()];
        File::open(path).and_then(|mut it| it.read_exact(&mut start)).is_ok()
            && start.ends_with(MAGIC)
    }

    /// Reads the applied index and the records.
    pub(super) fn head(&mut self) -> Result<(LogIndex, BTreeMap<u64, Vec<u8>>), MachineError> {
        let (header, path) = (self.item()?, self.path.display());
        let newer = || MachineError::failed(format!("{path} is from a newer version of Coracle"));
        let mut header =
            header.strip_prefix(MAGIC).filter(|it| it.len() == 16).ok_or_else(newer)?;
        let (applied, mut records) = (LogIndex(header.get_u64_le()), BTreeMap::new());
        for _ in 0..header.get_u64_le() {
            let item = self.item()?;
            let (number, record) = item.split_first_chunk().ok_or_else(|| self.corrupt())?;
            records.insert(u64::from_le_bytes(*number), record.to_vec());
        }
        Ok((applied, records))
    }

    pub(super) fn item(&mut self) -> Result<Vec<u8>, MachineError> {
        match read_item(&mut self.file) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(self.corrupt()),
            item => item.map_err(cannot("read", self.path))?.ok_or_else(|| self.corrupt()),
        }
    }

    fn corrupt(&self) -> MachineError {
        corrupt(self.path)
    }
}

/// A checkpoint, which a flush may replace at any time.
struct StoredCheckpoint {
    path: PathBuf,
    is_damaged: Arc<AtomicBool>,
}

impl StoredFiles for StoredCheckpoint {
    fn check(&self, cursor: &mut Cursor) -> Result<bool, MachineError> {
        self.check_part(cursor).map_err(|error| {
            self.is_damaged.fetch_or(error.is_damage(), Ordering::SeqCst);
            if error.is_damage() { cured_by_flush(error) } else { error }
        })
    }
}

impl StoredCheckpoint {
    fn check_part(&self, cursor: &mut Cursor) -> Result<bool, MachineError> {
        let failed = |error: io::Error| match coracle_wal::is_unreadable(&error) {
            true => MachineError::damaged(cannot("read", &self.path)(error)),
            false => cannot("read", &self.path)(error),
        };
        let file = match Uncached::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            file => file.map_err(failed)?,
        };
        let changed = file.metadata.ctime() << 32 | file.metadata.ctime_nsec();
        let identity = file.metadata.ino() ^ changed.cast_unsigned();
        if std::mem::replace(&mut cursor.mark, identity) != identity && cursor.offset > 0 {
            return Ok(false);
        }
        let header = file.read(cursor.offset, size_of::<u32>()).map_err(failed)?;
        let first = header.first_chunk().map_or(0, |it| u32::from_le_bytes(*it) as usize);
        let length = first.min(ITEM_BYTES_MAX) + Cursor::STEP_BYTES;
        let bytes = file.read(cursor.offset, length).map_err(failed)?;
        cursor.bytes += bytes.len() as u64;
        let (mut rest, mut intact) = (&bytes[..], 0);
        while let Ok(Some(item)) = read_item(&mut rest) {
            if item.is_empty() {
                return Ok(false);
            }
            intact = bytes.len() - rest.len();
        }
        cursor.offset += intact as u64;
        if intact > 0 { Ok(true) } else { Err(corrupt(&self.path)) }
    }
}

fn corrupt(path: &Path) -> MachineError {
    MachineError::damaged(format!("{} is corrupt", path.display()))
}

/// Runs one step of a restore. A refusal suspends the replica.
fn restore(machine: &mut impl StateMachine, part: Restore<'_>) -> Result<(), MachineError> {
    let restored = machine.restore(part);
    restored
        .inspect_err(|it| scope::unreadable_state(&it.to_string()))
        .map_err(MachineError::failed)
}

fn write_item(file: &mut impl Write, item: &[u8]) -> io::Result<()> {
    // The checksum is inverted, so that zeros are not a valid item.
    let header = [item.len() as u32, !crc32fast::hash(item)].map(u32::to_le_bytes);
    file.write_all(header.as_flattened())?;
    file.write_all(item)
}

/// Returns the next item, or `None` if it is corrupt.
fn read_item(file: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut header = [[0; 4]; 2];
    file.read_exact(header.as_flattened_mut())?;
    let [length, checksum] = header.map(u32::from_le_bytes);
    if length as usize > ITEM_BYTES_MAX {
        return Ok(None);
    }
    let mut item = vec![0; length as usize];
    file.read_exact(&mut item)?;
    Ok((!crc32fast::hash(&item) == checksum).then_some(item))
}

/// Opens the directory of `path`. Call it before changing a name there, so that a lack of descriptors
/// cannot leave the change unsynced.
fn directory_of(path: &Path) -> Result<File, MachineError> {
    File::open(path.parent().unwrap_or(path)).map_err(cannot("open", path))
}

/// Syncs the name of `path`. Even a full disk stops the replica, because opening it again would repeat
/// the sync.
fn sync_once(dir: &File, path: &Path) -> Result<(), MachineError> {
    dir.sync_all().map_err(|error| MachineError::failed(cannot("sync", path)(error).to_string()))
}

impl<M: StateMachine + Send> DurableMachine for InMemory<M> {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        Ok(self.records.clone().into_iter().collect())
    }

    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.machine.apply(entry, reply);
        Ok(())
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), MachineError> {
        if std::mem::take(&mut self.is_restoring) {
            restore(&mut self.machine, Restore::End)?;
        }
        for (number, record) in &commit.records {
            match record {
                Some(record) => self.records.insert(*number, record.clone()),
                None => self.records.remove(number),
            };
        }
        self.applied = commit.applied;
        Ok(())
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.machine.query(request, reply);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        let is_damaged = self.is_damaged.swap(false, Ordering::SeqCst);
        if self.flushed < self.applied || is_damaged && self.applied > LogIndex(0) {
            let new = self.path.with_extension("new");
            let written = self.write(&new).map_err(cannot("write", &new));
            let dir;
            (self.file_bytes, dir) = written
                .and_then(|bytes| Ok((bytes, directory_of(&self.path)?)))
                .map_err(|error| {
                    // Any later attempt starts with a new file.
                    let _ = fs::remove_file(&new);
                    cured_by_flush(error)
                })?;
            fs::rename(&new, &self.path).map_err(cannot("rename", &new))?;
            sync_once(&dir, &self.path)?;
            self.flushed = self.applied;
        }
        Ok(())
    }

    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        let chunks =
            self.machine.snapshot().and_then(snapshot_chunks).map_err(MachineError::failed)?;
        let chunks = std::iter::once(MAGIC.to_vec()).chain(chunks).collect();
        Ok(Box::new(Chunks { chunks, digest: self.machine.digest() }))
    }

    fn clear(&mut self) -> Result<(), MachineError> {
        // A crash during a flush may have left a second copy of the state.
        for path in [&self.path.with_extension("new"), &self.path] {
            if path.try_exists().map_err(cannot("remove", path))? {
                let dir = directory_of(path)?;
                fs::remove_file(path).map_err(cannot("remove", path))?;
                sync_once(&dir, path)?;
            }
        }
        self.machine = (self.make)();
        (self.records, self.applied, self.flushed, self.file_bytes, self.is_restoring) =
            Default::default();
        Ok(())
    }

    fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError> {
        let part = match std::mem::replace(&mut self.is_restoring, true) {
            true => Restore::Chunk(chunk),
            false if chunk == MAGIC => Restore::Begin,
            false => {
                return Err(MachineError::failed("the sender runs another kind of state machine"));
            }
        };
        restore(&mut self.machine, part)
    }

    fn disk_use(&self) -> DiskUse {
        DiskUse::new(self.file_bytes, self.file_bytes)
    }

    fn schema(&self) -> Schema {
        self.machine.schema()
    }

    fn migrate(&mut self, version: u32) -> Result<(), MachineError> {
        self.machine.migrate(version);
        Ok(())
    }

    fn gauges(&self, gauges: &mut Gauges) {
        self.machine.gauges(gauges);
    }

    fn stores_unflushed_commits(&self) -> bool {
        false
    }

    fn durable_index(&self) -> LogIndex {
        self.flushed
    }
}

impl<M: StateMachine + Send> ExtendedMachine for InMemory<M> {
    fn apply_borrowed(
        &mut self,
        run: &ApplyRun<'_>,
        payload: &[u8],
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        self.machine.apply_borrowed(run, payload, reply);
        Ok(())
    }

    fn serve_upgrade(&mut self, request: Request<'_>) -> Result<Answer, MachineError> {
        Ok(self.machine.serve_upgrade(request))
    }

    fn runs_on_core(&self) -> bool {
        self.runs_on_core
    }

    fn stored_files(&self) -> Option<Arc<dyn StoredFiles>> {
        let (path, is_damaged) = (self.path.clone(), self.is_damaged.clone());
        Some(Arc::new(StoredCheckpoint { path, is_damaged }))
    }
}

/// A copy of the state. A position is the number of a chunk.
pub(crate) struct Chunks {
    pub(crate) chunks: Vec<Vec<u8>>,
    pub(crate) digest: Option<Digest>,
}

impl StateView for Chunks {
    fn digest(&self) -> Result<Option<Digest>, MachineError> {
        Ok(self.digest)
    }

    fn read(
        &self,
        from: &[u8],
        chunk: &mut ChunkSink<'_>,
    ) -> Result<Option<Vec<u8>>, MachineError> {
        let number = from.try_into().map_or(0, usize::from_le_bytes);
        chunk.put(&self.chunks[number]).map_err(MachineError::failed)?;
        Ok((number + 1 < self.chunks.len()).then(|| (number + 1).to_le_bytes().to_vec()))
    }
}
