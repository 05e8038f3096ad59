//! The [record file](record_file) `kinds`, which holds the [`Commitments`] of the application
//! that last ran, as JSON. All functions here block.

use std::path::Path;

use super::unless_full;
use crate::app::{App, Commitments};
use crate::node::data_dir::{DataDirError, io_error, record_file};

pub(crate) const FILE: &str = "kinds";
const MAGIC: &[u8] = b"CRCLKNDS";

/// Reads the record. It is empty if the file is missing or damaged.
pub(super) fn read(dir: &Path) -> Result<Commitments, DataDirError> {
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
