//! File operations that also work on mounted buckets and network shares. Those may lack locks, syncs
//! of directories, hard links, and some or all forms of renaming.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use coracle_io::directory::sync_parents;
use coracle_io::fork::LockedFile;
use tempfile::NamedTempFile;

use super::BackupError;

/// Returns true for the errors with which file systems refuse an operation that they lack.
fn is_unsupported(error: &io::Error) -> bool {
    use libc::{EBADF, EINVAL, ENOLCK, ENOSYS, EOPNOTSUPP, EPERM};
    matches!(error.raw_os_error(), Some(ENOSYS | EOPNOTSUPP | EINVAL | EPERM | ENOLCK | EBADF))
}

fn if_supported(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if is_unsupported(&error) { Ok(()) } else { Err(error) })
}

/// Locks a directory. Returns `None` if its file system has no locks.
pub(crate) fn lock(
    dir: &Path,
    try_lock: fn(&File) -> Result<(), TryLockError>,
) -> Result<Option<LockedFile>, BackupError> {
    let file = File::open(dir).map_err(BackupError::io(dir))?;
    match try_lock(&file) {
        Ok(()) => Ok(Some(LockedFile::new(file))),
        Err(TryLockError::WouldBlock) => Err(BackupError::InUse(dir.to_owned())),
        Err(TryLockError::Error(error)) if is_unsupported(&error) => Ok(None),
        Err(TryLockError::Error(error)) => Err(BackupError::io(dir)(error)),
    }
}

/// Makes the contents of `file` durable, and then gives it a name that is not in use.
pub(super) fn publish(file: NamedTempFile, path: &Path) -> io::Result<()> {
    file.as_file().sync_all()?;
    let draft = match file.into_temp_path().persist_noclobber(path) {
        Ok(()) => return Ok(()),
        // A mount without hard links may give any error, even that of a failed disk.
        Err(failure) => failure.path,
    };
    if path.try_exists()? {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    let draft = match draft.persist(path) {
        Err(failure) if is_unsupported(&failure.error) => failure.path,
        done => return Ok(done?),
    };
    // A bucket shows an object only once it is complete.
    let mut copy = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    let copied = File::open(&draft).and_then(|mut draft| io::copy(&mut draft, &mut copy));
    copied.and_then(|_| copy.sync_all()).inspect_err(|_| drop(fs::remove_file(path)))
}

pub(crate) fn names(dir: &Path) -> Result<Vec<String>, BackupError> {
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into());
    fs::read_dir(dir).and_then(|entries| entries.map(name).collect()).map_err(BackupError::io(dir))
}

pub(super) fn remove(path: &Path) -> Result<(), BackupError> {
    fs::remove_file(path).map_err(BackupError::io(path))
}

/// Makes the names in `dir` durable, unless its file system has no such step.
pub(super) fn sync_names(dir: &Path) -> Result<(), BackupError> {
    File::open(dir).and_then(|dir| if_supported(dir.sync_all())).map_err(BackupError::io(dir))
}

/// Creates a directory and its parents, as durably as the file system allows.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    let dir = std::path::absolute(dir)?;
    fs::create_dir_all(&dir)?;
    if_supported(sync_parents(&dir))
}
