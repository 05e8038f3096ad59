//! A temporary directory for a benchmark's files, on the disk to be measured.

use std::io;
use std::path::Path;

use tempfile::TempDir;
use thiserror::Error;

/// The directory cannot be created.
#[derive(Debug, Error)]
#[error("cannot make a directory in {dir}: {source}; choose another place with --dir")]
pub struct ScratchError {
    dir: String,
    source: io::Error,
}

/// Creates a temporary directory in `dir`.
///
/// # Errors
/// [`ScratchError`].
pub fn scratch(dir: &Path) -> Result<TempDir, ScratchError> {
    let failed = |source| ScratchError { dir: dir.display().to_string(), source };
    tempfile::Builder::new().prefix("coracle-bench-").tempdir_in(dir).map_err(failed)
}
