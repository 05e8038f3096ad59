//! A temporary directory for a benchmark's files, on the disk to be measured.

use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use tempfile::TempDir;
use thiserror::Error;

use crate::environment;

/// The option that says where a scenario puts its files.
#[derive(Args, Clone, Debug)]
pub struct FileArgs {
    /// Directory for the temporary data; choose one on the disk to measure
    #[arg(long, default_value = ".")]
    pub dir: PathBuf,
}

/// The directory cannot be created.
#[derive(Debug, Error)]
#[error("cannot make a directory in {dir}: {source}; choose another place with --dir")]
pub struct ScratchError {
    dir: String,
    source: io::Error,
}

/// Creates a temporary directory in `dir`, and notes its disk for the results.
///
/// # Errors
/// [`ScratchError`].
pub fn scratch(dir: &Path) -> Result<TempDir, ScratchError> {
    let failed = |source| ScratchError { dir: dir.display().to_string(), source };
    environment::note_disk(dir);
    tempfile::Builder::new().prefix("coracle-bench-").tempdir_in(dir).map_err(failed)
}
