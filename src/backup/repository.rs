//! [`Repository`]: the files in a directory of backups.
//!
//! A file gets its name only when it is durable, and never changes afterwards. A manifest is written
//! after its packs and removed before them, so every manifest describes a whole backup. A read
//! that finds a pack damaged leaves a marker beside it, so that later backups do not build on it.
//!
//! | operation | lock on the directory | lock on `packs/` |
//! |---|---|---|
//! | backup | exclusive | |
//! | list, verify, restore | | shared |
//! | prune | exclusive | exclusive |

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use coracle_io::fork::LockedFile;
use coracle_shard::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use serde::de::DeserializeOwned;
use tempfile::NamedTempFile;

use super::files::{create_dir, lock, names, publish, remove, sync_names};
use super::format::{self, Chunk, Flaw, Index, Manifest, PackId, Piece, State, TRAILER_BYTES};
use super::limits::{PART_BYTES_MAX, PART_SHARDS_MAX, UNFINISHED_AGE_MAX};
use super::progress::Meter;
use super::{BackupError, BackupInfo, Backups, Pruned};

const PACKS: &str = "packs";
const UNFINISHED: &str = "unfinished-";
const DAMAGED: &str = ".damaged";

/// A locked directory of backups.
pub(crate) struct Repository {
    dir: PathBuf,
    packs: PathBuf,
    _lock: Option<LockedFile>,
}

/// A backup whose manifest and indexes are intact.
pub(crate) struct Backup {
    pub(crate) manifest: Manifest,
    /// Ordered by id.
    pub(crate) shards: Vec<State>,
    pub(super) places: BTreeMap<u32, Place>,
}

impl Backup {
    /// Splits the shards into parts of a bounded size, each of which can be restored as a cluster. The
    /// first part has all fixed shards.
    pub(crate) fn into_parts(self) -> impl Iterator<Item = Self> {
        let (mut parts, mut last, mut bytes) = (Vec::new(), Vec::new(), 0);
        for state in self.shards {
            let size: usize = state.chunks.iter().map(Chunk::len).sum();
            let fits = last.len() < PART_SHARDS_MAX && bytes + size <= PART_BYTES_MAX;
            if !fits && !last.is_empty() && state.created.is_some() {
                parts.push(std::mem::take(&mut last));
                bytes = 0;
            }
            last.push(state);
            bytes += size;
        }
        let mut next = self.manifest;
        parts.into_iter().chain([last]).map(move |shards| {
            let manifest = next.clone();
            (next.cluster.fixed_shards, next.missing) = Default::default();
            Self { manifest, shards, places: BTreeMap::new() }
        })
    }
}

/// The pack whose index has a state, and the state's position in it.
pub(super) type Place = (PackId, usize);

impl Repository {
    pub(super) fn read(dir: &Path) -> Result<Self, BackupError> {
        let packs = dir.join(PACKS);
        // Tools that copy files may leave out an empty directory.
        let lock = packs.exists().then(|| lock(&packs, File::try_lock_shared)).transpose()?;
        Ok(Self { dir: dir.to_owned(), packs, _lock: lock.flatten() })
    }

    /// Opens or creates the directory for changes, and removes the unfinished files in it.
    pub(super) fn write(dir: &Path) -> Result<Self, BackupError> {
        let packs = dir.join(PACKS);
        create_dir(&packs).map_err(BackupError::io(dir))?;
        let lock = lock(dir, File::try_lock)?;
        for name in names(&packs)?.iter().filter(|name| name.starts_with(UNFINISHED)) {
            remove(&packs.join(name))?;
        }
        Ok(Self { dir: dir.to_owned(), packs, _lock: lock })
    }

    /// Returns the numbers of the finished backups, in order.
    pub(super) fn numbers(&self) -> Result<Vec<u32>, BackupError> {
        let number = |name: &String| {
            let number = name.strip_suffix(".backup")?.parse().ok()?;
            self.manifest_path(number).ends_with(name).then_some(number)
        };
        let numbers: BTreeSet<u32> = names(&self.dir)?.iter().filter_map(number).collect();
        Ok(numbers.into_iter().collect())
    }

    /// Returns `number` if there is such a backup, or that of the newest for `None`.
    pub(super) fn select(&self, number: Option<u32>) -> Result<u32, BackupError> {
        let mut numbers = self.numbers()?.into_iter();
        numbers.rfind(|it| number.is_none_or(|number| number == *it)).ok_or_else(|| {
            let file = number.map_or(self.dir.join("*.backup"), |it| self.manifest_path(it));
            let file = if self.dir.exists() { &file } else { &self.dir };
            BackupError::Refused(format!(
                "{} does not exist: this is not a finished backup",
                file.display()
            ))
        })
    }

    pub(super) fn pack_ids(&self) -> Result<BTreeSet<PackId>, BackupError> {
        Ok(names(&self.packs)?.iter().filter_map(|name| PackId::parse(name)).collect())
    }

    /// Returns the packs in which damage was found.
    pub(super) fn damaged_packs(&self) -> Result<BTreeSet<PackId>, BackupError> {
        let pack = |name: &String| PackId::parse(name.strip_suffix(DAMAGED)?);
        Ok(names(&self.packs)?.iter().filter_map(pack).collect())
    }

    fn marker_path(&self, id: PackId) -> PathBuf {
        self.packs.join(id.file_name() + DAMAGED)
    }

    /// Leaves a marker for a pack that could not be read, and returns the error to report.
    fn mark(&self, id: PackId, error: BackupError) -> BackupError {
        let marker = self.marker_path(id);
        let is_damage = match &error {
            BackupError::Io { source, .. } => source.raw_os_error() == Some(libc::EIO),
            other => matches!(other, BackupError::Damaged { .. }),
        };
        if is_damage
            && !marker.exists()
            && let Err(cause) = File::create_new(&marker).and_then(|it| it.sync_all())
        {
            let advice = "the next backup must be a full one";
            coracle_wal::log_warn!("cannot create {} ({cause}): {advice}", marker.display());
        }
        error
    }

    fn manifest_path(&self, number: u32) -> PathBuf {
        self.dir.join(format!("{number:08}.backup"))
    }

    pub(super) fn pack_path(&self, id: PackId) -> PathBuf {
        self.packs.join(id.file_name())
    }

    pub(super) fn manifest(&self, number: u32) -> Result<Manifest, BackupError> {
        let path = self.manifest_path(number);
        match read_sealed::<Manifest>(&path)? {
            (manifest, 0) if manifest.number == number => Ok(manifest),
            _ => Err(BackupError::damaged(&path, "it has the contents of another file")),
        }
    }

    /// Returns the index of a pack, and the size of the data before it.
    pub(super) fn index(&self, id: PackId) -> Result<(Index, u64), BackupError> {
        let path = self.pack_path(id);
        match read_sealed::<Index>(&path)? {
            (index, _) if index.id != id => {
                Err(BackupError::damaged(&path, "it has the contents of another file"))
            }
            (index, _) if !index.is_valid() => Err(BackupError::damaged(&path, "it is malformed")),
            found => Ok(found),
        }
    }

    pub(super) fn pack_bytes(&self, id: PackId) -> Result<u64, BackupError> {
        let path = self.pack_path(id);
        Ok(fs::metadata(&path).map_err(BackupError::reading(&path))?.len())
    }

    /// Returns the time of a pack's file, or 0 if it has none.
    pub(super) fn written_unix_ms(&self, id: PackId) -> u64 {
        let time = self.pack_path(id).metadata().and_then(|it| it.modified()).ok();
        time.and_then(|it| it.duration_since(UNIX_EPOCH).ok()).map_or(0, |it| it.as_millis() as u64)
    }

    /// Reads and checks everything of a backup except its chunks.
    pub(super) fn load(&self, number: u32) -> Result<Backup, BackupError> {
        let manifest = self.manifest(number)?;
        let misfit = || BackupError::damaged(&self.manifest_path(number), "it is malformed");
        let (mut shards, mut places) = (Vec::new(), BTreeMap::new());
        for (&id, used) in &manifest.packs {
            let bytes = self.pack_bytes(id)?;
            if bytes != used.bytes {
                let reason = format!("it has {bytes} bytes instead of {}", used.bytes);
                return Err(BackupError::damaged(&self.pack_path(id), reason));
            }
            let mut states: Vec<_> = self.index(id)?.0.states.into_iter().map(Some).collect();
            for at in used.states.iter().flat_map(|&(start, end)| start..end) {
                let state = states.get_mut(at).and_then(Option::take).ok_or_else(misfit)?;
                places.insert(state.head.shard, (id, at));
                shards.push(state);
            }
        }
        shards.sort_by_key(|state| state.head.shard);
        let is_complete = manifest.is_complete_with(&shards);
        is_complete.then_some(Backup { manifest, shards, places }).ok_or_else(misfit)
    }

    /// Reads a chunk into the start of `buffer`, and checks it.
    pub(crate) fn read_chunk(
        &self,
        chunk: &Chunk,
        mut buffer: &mut [u8],
    ) -> Result<(), BackupError> {
        for piece in &chunk.1 {
            let bytes = buffer.split_off_mut(..piece.len as usize).expect("the chunk fits");
            self.read_piece(piece, bytes)?;
        }
        Ok(())
    }

    fn read_piece(&self, piece: &Piece, bytes: &mut [u8]) -> Result<(), BackupError> {
        let path = self.pack_path(piece.pack);
        let error = match File::open(&path).and_then(|it| it.read_exact_at(bytes, piece.at.into()))
        {
            Ok(()) if crc32fast::hash(bytes) == piece.crc => return Ok(()),
            Ok(()) => {
                let reason = format!("the checksum of the data at byte {} is wrong", piece.at);
                BackupError::damaged(&path, reason)
            }
            Err(error) => BackupError::reading(&path)(error),
        };
        Err(self.mark(piece.pack, error))
    }

    /// Reports the first damage, after it has marked all damaged packs.
    pub(crate) fn verify(&self, shards: &[State], meter: &Meter) -> Result<(), BackupError> {
        meter.expect(shards.len());
        let (mut buffer, mut first) = (vec![0; SNAPSHOT_CHUNK_BYTES_MAX], Ok(()));
        for shard in shards {
            for piece in shard.pieces() {
                first = first.and(self.read_piece(piece, &mut buffer[..piece.len as usize]));
                meter.add_bytes(piece.len as usize)?;
            }
            meter.add_shard();
        }
        first
    }

    /// Creates a file that only its owner can read, and that is removed unless it is [published](publish).
    pub(super) fn begin_file(&self) -> Result<NamedTempFile, BackupError> {
        NamedTempFile::with_prefix_in(UNFINISHED, &self.packs).map_err(BackupError::io(&self.packs))
    }

    /// Finishes a backup whose packs are published.
    pub(super) fn commit(&self, manifest: &Manifest) -> Result<(), BackupError> {
        sync_names(&self.packs)?;
        let (mut file, path) = (self.begin_file()?, self.manifest_path(manifest.number));
        file.as_file_mut()
            .write_all(&format::seal(manifest, manifest.format()))
            .map_err(BackupError::io(&path))?;
        publish(file, &path).map_err(BackupError::io(&path))?;
        sync_names(&self.dir)
    }

    pub(super) fn prune(dir: &Path, keep: usize, meter: &Meter) -> Result<Pruned, BackupError> {
        if keep == 0 {
            return Err(BackupError::Refused("a prune must keep at least one backup".to_owned()));
        }
        Self::read(dir)?.select(None)?;
        let repository = Self::write(dir)?;
        let _readers = lock(&repository.packs, File::try_lock)?;
        let (numbers, newest) = (repository.numbers()?, repository.select(None)?);
        let (old, kept) = numbers.split_at(numbers.len().saturating_sub(keep));
        // Later packs belong to a backup that can be resumed.
        let mut unused = repository.pack_ids()?;
        let age = |id| repository.pack_path(id).metadata().ok()?.modified().ok()?.elapsed().ok();
        unused.retain(|id| id.0 <= newest || age(*id) > Some(UNFINISHED_AGE_MAX));
        for &number in kept {
            let backup = repository.load(number)?;
            unused.retain(|id| !backup.manifest.packs.contains_key(id));
            if number == newest && !old.is_empty() {
                repository.verify(&backup.shards, meter)?;
            }
        }
        // A backup that was killed may have left the name of its manifest only in a cache.
        sync_names(dir)?;
        old.iter().try_for_each(|number| remove(&repository.manifest_path(*number)))?;
        sync_names(dir)?;
        let mut bytes = 0;
        for id in unused {
            bytes += repository.pack_bytes(id)?;
            remove(&repository.pack_path(id))?;
        }
        for id in repository.damaged_packs()?.difference(&repository.pack_ids()?) {
            remove(&repository.marker_path(*id))?;
        }
        Ok(Pruned { backups: old.len(), bytes })
    }
}

/// Decodes the value at the end of a file, and returns it with its offset.
fn read_sealed<T: DeserializeOwned>(path: &Path) -> Result<(T, u64), BackupError> {
    let failed = BackupError::reading(path);
    let flawed = |flaw| match flaw {
        Flaw::Damaged(reason) => BackupError::damaged(path, reason),
        Flaw::Version(version) => BackupError::Refused(format!(
            "{} has format {version}; use the newer version of Coracle that wrote it",
            path.display()
        )),
    };
    let file = File::open(path).map_err(failed)?;
    let size = file.metadata().map_err(failed)?.len();
    let start_of = |last: usize| {
        size.checked_sub(last as u64).ok_or_else(|| failed(io::ErrorKind::UnexpectedEof.into()))
    };
    let mut trailer = [0; TRAILER_BYTES];
    file.read_exact_at(&mut trailer, start_of(TRAILER_BYTES)?).map_err(failed)?;
    let start = start_of(format::sealed_bytes(&trailer).map_err(flawed)?)?;
    let mut bytes = vec![0; (size - start) as usize];
    file.read_exact_at(&mut bytes, start).map_err(failed)?;
    Ok((format::unseal(&bytes).map_err(flawed)?, start))
}

/// Describes the backup that `backups` selects.
pub fn describe(backups: &Backups) -> Result<BackupInfo, BackupError> {
    let repository = Repository::read(&backups.dir)?;
    Ok(repository.manifest(repository.select(backups.number)?)?.info())
}
