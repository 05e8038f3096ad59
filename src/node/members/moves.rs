//! A marker file that exists while this node has a new address that some members have not accepted
//! yet. Until all have accepted it, the data directory may be a copy of a node that is still
//! running.

use std::fs::{self, File};
use std::path::Path;

use crate::node::data_dir::{DataDirError, io_error};

/// An empty file that exists until all members have accepted the new address. Older releases ignore
/// it.
const FILE: &str = "MOVING";

pub(super) fn is_marked(dir: &Path) -> bool {
    dir.join(FILE).exists()
}

/// Creates the marker file durably. Blocking.
pub(super) fn mark(dir: &Path) -> Result<(), DataDirError> {
    let path = dir.join(FILE);
    let marked = File::create(&path).and_then(|_| File::open(dir)?.sync_all());
    marked.map_err(io_error(path, "create it"))
}

/// Removes the marker file. If that fails, the members confirm the new address again after the next
/// start. Blocking.
pub(super) fn unmark(dir: &Path) {
    if let Err(error) = fs::remove_file(dir.join(FILE)) {
        tracing::debug!(%error, "cannot remove {FILE}");
    }
}
