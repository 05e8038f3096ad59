//! Classification of transient errors, and the retries that wait them out while a log is opened.
//!
//! | failed operation | what is in doubt | response |
//! |---|---|---|
//! | opening, creating, reading, listing, looking up, renaming, removing | nothing | retry |
//! | writing or syncing a file that is not a segment yet | that file | discard it and create another |
//! | a batch write that was rejected for lack of space or memory | nothing | resubmit the whole write |
//! | any other write or flush of a batch; syncing a segment | how much of it is durable | none: the log has failed |
//! | syncing the directory | which names are durable | none: the log has failed |
//!
//! While a log is open, its owner paces the retries
//! ([`Wal::retry_space`](crate::Wal::retry_space)). Opening and reading wait with
//! [`Disk::pause`](crate::Disk::pause).

use std::io;

use crate::disk::Disk;
use crate::error::{Fault, Trouble};
use crate::limits::OPENING_TRIES_MAX;

/// Returns whether an error may clear without any change to the log's files. Returns `false` for
/// errors which indicate that the files are in a bad state or that this process may not use them.
pub(crate) fn may_pass(error: &io::Error) -> bool {
    use io::ErrorKind as Kind;
    !matches!(
        error.kind(),
        Kind::NotFound
            | Kind::PermissionDenied
            | Kind::AlreadyExists
            | Kind::InvalidInput
            | Kind::InvalidData
            | Kind::InvalidFilename
            | Kind::IsADirectory
            | Kind::NotADirectory
            | Kind::ReadOnlyFilesystem
            | Kind::FileTooLarge
            | Kind::Unsupported
    )
}

/// Returns whether the disk, or this process's quota, is full.
pub(crate) fn is_no_room(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns whether a write was rejected outright, leaving no data in doubt.
pub(crate) fn is_refused(error: &io::Error) -> bool {
    is_no_room(error) || error.kind() == io::ErrorKind::OutOfMemory
}

/// Returns the OS error code, even if a disk has wrapped the error to add the file name.
#[must_use]
pub fn system_code(error: &io::Error) -> Option<i32> {
    let wrapped = std::error::Error::source(error).and_then(|source| source.downcast_ref());
    error.raw_os_error().or(wrapped.and_then(io::Error::raw_os_error))
}

/// Returns whether the error means that the disk cannot read the stored data, or has found it
/// corrupt. If such an error persists, the data is damaged. Other errors imply nothing about the
/// data.
#[must_use]
pub fn is_unreadable(error: &io::Error) -> bool {
    // EIO, ENODATA, EILSEQ, EBADMSG and EUCLEAN: block devices and file systems return these for a
    // bad sector, a checksum mismatch or inconsistent metadata.
    const CODES: [i32; 5] = [5, 61, 84, 74, 117];
    system_code(error).is_some_and(|code| CODES.contains(&code))
}

/// Retry state for an operation that has no side effects when it fails.
#[derive(Debug, Default)]
pub struct RetryState {
    tries: u32,
    /// Number of consecutive recent attempts that failed with an [`is_unreadable`] error. Only
    /// these count towards damage; earlier failures, such as a lack of descriptors, do not.
    unreadable: u32,
}

impl RetryState {
    /// Returns whether to retry after `error`, and waits briefly if so. Returns `false` if the
    /// error is permanent or has persisted too long.
    pub async fn again<D: Disk>(&mut self, disk: &D, error: &io::Error) -> bool {
        self.tries += 1;
        self.unreadable = if is_unreadable(error) { self.unreadable + 1 } else { 0 };
        let lasted = if self.unreadable > 0 { self.unreadable } else { self.tries };
        if lasted >= OPENING_TRIES_MAX || !may_pass(error) {
            return false;
        }
        sometimes!(waited_for_disk);
        disk.pause().await;
        true
    }

    /// Waits briefly, or returns the fault if it should not be retried.
    pub(crate) async fn wait<D: Disk>(&mut self, disk: &D, fault: Fault) -> Result<(), Fault> {
        let Fault { action, file, source } = &fault;
        if self.tries == 0 && may_pass(source) {
            crate::log_warn!(error = %source, "{action} {file} failed while opening the log, trying \
                again");
        }
        if self.again(disk, source).await { Ok(()) } else { Err(fault) }
    }
}

/// Runs an operation that has no side effects when it fails, retrying it after transient errors.
///
/// # Errors
/// Returns the last error.
pub async fn patiently<D: Disk, T>(
    disk: &D,
    mut operation: impl AsyncFnMut() -> io::Result<T>,
) -> io::Result<T> {
    let mut retry = RetryState::default();
    loop {
        match operation().await {
            Err(error) if retry.again(disk, &error).await => {}
            done => return done,
        }
    }
}

/// Like `patiently`, for use while opening the log. Logs a warning at the first retry.
pub(crate) async fn while_opening<D: Disk, T>(
    disk: &D,
    action: &'static str,
    file: &str,
    mut operation: impl AsyncFnMut() -> io::Result<T>,
) -> Result<T, Fault> {
    let mut retry = RetryState::default();
    loop {
        match operation().await {
            Ok(done) => return Ok(done),
            Err(error) => retry.wait(disk, Fault::new(action, file, error)).await?,
        }
    }
}

/// Like `while_opening`, for a step that itself reports which failures can be retried.
pub(crate) async fn step<D: Disk, T>(
    disk: &D,
    mut step: impl AsyncFnMut() -> Result<T, Trouble>,
) -> Result<T, Fault> {
    let mut retry = RetryState::default();
    loop {
        match step().await {
            Ok(done) => return Ok(done),
            Err(Trouble::Passing(fault)) => retry.wait(disk, fault).await?,
            Err(Trouble::Final(fault)) => return Err(fault),
            Err(Trouble::Stopped) => unreachable!("opening cannot be stopped"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mem::{MemDisk, run_to_end};

    /// Read errors count as damage only if they last for the full number of retries. Earlier
    /// failures for lack of file descriptors do not count towards that number.
    #[test]
    fn what_is_unreadable_at_the_end_of_another_trouble_has_not_lasted() {
        let (no_files, unreadable) =
            (io::Error::from_raw_os_error(24), io::Error::from_raw_os_error(5));
        let disk = MemDisk::new();
        let mut retry = RetryState::default();
        let mut again = |error| run_to_end(retry.again(&disk, error));
        for _ in 1..OPENING_TRIES_MAX {
            assert!(again(&no_files));
        }
        for _ in 1..OPENING_TRIES_MAX {
            assert!(again(&unreadable));
        }
        assert!(!again(&unreadable));
    }
}
