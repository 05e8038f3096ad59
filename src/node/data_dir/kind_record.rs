//! The [record file](super::record_file) `kinds`, which holds the [`Commitments`] of the application
//! that last ran, as JSON. All functions here block.

use std::io::{self, ErrorKind};
use std::path::Path;

use super::{DataDirError, io_error, record_file};
use crate::app::{App, Commitments};

pub(super) const FILE: &str = "kinds";
const MAGIC: &[u8] = b"CRCLKNDS";

/// Reads the record. It is empty if the file is missing or damaged.
fn read(dir: &Path) -> Result<Commitments, DataDirError> {
    let mut found = Commitments::default();
    let take = |body: &[u8]| serde_json::from_slice(body).ok().map(|record| found = record);
    record_file::read(&dir.join(FILE), MAGIC, take).map_err(io_error(dir, "read its kinds"))?;
    Ok(found)
}

/// Fails if `app` contradicts the record.
pub(crate) fn check(dir: &Path, app: &App) -> Result<(), DataDirError> {
    let Some((theirs, ours)) = read(dir)?.conflict(&Commitments::of(app)) else { return Ok(()) };
    Err(DataDirError::Foreign { path: dir.to_owned(), what: "an application with", theirs, ours })
}

/// Updates the record, durably, unless the disk is full.
pub(crate) fn write(dir: &Path, commitments: &Commitments) -> Result<(), DataDirError> {
    if [Commitments::default(), read(dir)?].contains(commitments) {
        return Ok(());
    }
    let body = serde_json::to_vec(commitments).expect("it has only strings");
    unless_full(dir, record_file::replace(&dir.join(FILE), MAGIC, &body).map(drop))
}

/// Converts the result of writing any record of kinds. A full disk is not an error: replicas must
/// run so that data can be deleted.
pub(super) fn unless_full(dir: &Path, written: io::Result<()>) -> Result<(), DataDirError> {
    match written {
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            coracle_wal::log_warn!(
                "the kinds of shards will be recorded at the next start: {error}"
            );
            Ok(())
        }
        written => written.map_err(io_error(dir, "record its kinds")),
    }
}

/// Copies the record in `from`, if it is readable, to the new directory `to`.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<(), DataDirError> {
    write(to, &read(from).unwrap_or_default())
}
