//! The `LOCK` file of a data directory, which the process that uses the directory keeps locked.
//!
//! A node writes the addresses that it listens on into the file, one `IP:PORT` per line, so that a
//! dry run can distinguish the node's ports from those of other programs. The list is only a hint:
//! older releases leave the file empty, and so does a node on a full disk.

use std::fs::{File, TryLockError};
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use coracle_io::fork::LockedFile;
use coracle_io::uring::LOCKS_NEEDED;

use super::{DataDirError, LOCK_FILE, access, io_error};

/// Maximum number of bytes to read, more than the addresses of the largest node take.
const BYTES_MAX: u64 = 64 << 10;

/// The process that holds the lock of a data directory.
pub(crate) struct Holder {
    /// The addresses that the process listens on. Empty if they are unknown.
    pub(crate) addresses: Vec<SocketAddr>,
}

/// Locks the data directory `dir` until the returned file is dropped.
pub(crate) fn lock(dir: &Path) -> Result<LockedFile, DataDirError> {
    // Keep the contents, since they may belong to a running node.
    let file = File::options().write(true).create(true).truncate(false).open(dir.join(LOCK_FILE));
    let file = file.map_err(cannot_create(dir))?;
    if !is_taken(dir, file.try_lock())? {
        return Err(DataDirError::InUse(dir.to_owned()));
    }
    Ok(LockedFile::new(file))
}

/// Writes the node's addresses into the file that [`lock`] returned.
pub(super) fn record_addresses(file: &File, addresses: impl Iterator<Item = SocketAddr>) {
    let text: String = addresses.map(|address| format!("{address}\n")).collect();
    if let Err(error) = file.set_len(0).and_then(|()| file.write_all_at(text.as_bytes(), 0)) {
        tracing::debug!(%error, "cannot write the node's addresses to {LOCK_FILE}");
    }
}

/// Returns the process that holds the lock of `dir`, if any, and changes nothing.
///
/// # Errors
/// Those of [`lock`], except for [`DataDirError::InUse`].
pub(super) fn holder(dir: &Path) -> Result<Option<Holder>, DataDirError> {
    let file = match File::options().read(true).write(true).open(dir.join(LOCK_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return access::may_write_in(dir).map(|()| None).map_err(cannot_create(dir));
        }
        file => file.map_err(cannot_create(dir))?,
    };
    // Use a shared lock, so that two dry runs do not mistake each other for the node.
    if is_taken(dir, file.try_lock_shared())? {
        drop(LockedFile::new(file));
        return Ok(None);
    }
    let mut text = String::new();
    let addresses = match file.take(BYTES_MAX).read_to_string(&mut text) {
        Ok(_) => text.lines().filter_map(|line| line.parse().ok()).collect(),
        Err(_) => Vec::new(),
    };
    Ok(Some(Holder { addresses }))
}

fn cannot_create(dir: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    io_error(dir, "create its lock")
}

/// Returns true if an attempt took the lock, and false if another process holds it.
fn is_taken(dir: &Path, attempt: Result<(), TryLockError>) -> Result<bool, DataDirError> {
    match attempt {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => {
            Err(io_error(dir, "lock it")(io::Error::other(format!("{error}: {LOCKS_NEEDED}"))))
        }
    }
}
