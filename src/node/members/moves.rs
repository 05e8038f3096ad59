//! Records across restarts that a node has a new address that not all members have accepted. Until
//! they have, the data directory may be a copy of a node that is still running.

use std::fs::{self, File};
use std::path::Path;

use crate::node::data_dir::{DataDirError, io_error};

/// An empty file that exists while the move is unconfirmed. Older releases ignore it.
const FILE: &str = "MOVING";

pub(super) fn is_marked(dir: &Path) -> bool {
    dir.join(FILE).exists()
}

/// Marks the directory durably. Blocking.
pub(super) fn mark(dir: &Path) -> Result<(), DataDirError> {
    let path = dir.join(FILE);
    let marked = File::create(&path).and_then(|_| File::open(dir)?.sync_all());
    marked.map_err(io_error(path, "create it"))
}

/// Removes the mark. If that fails, the members confirm the move again after the next start.
/// Blocking.
pub(super) fn unmark(dir: &Path) {
    if let Err(error) = fs::remove_file(dir.join(FILE)) {
        tracing::debug!(%error, "cannot remove {FILE}");
    }
}
