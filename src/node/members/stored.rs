//! Reads and writes a data directory's cluster state without a running node.

use std::path::Path;

use coracle_engine::transport::members::Knowledge;

use super::file;
pub(crate) use super::file::write;
use crate::node::data_dir::DataDirError;
use crate::node::data_dir::sealed::Identity;

/// Reads both files in `dir`, which must belong to `owner`. Returns `None` if the node has never
/// run. The result has no identity if the files were written by a version without cluster
/// identities.
pub(crate) fn read(dir: &Path, owner: &Identity) -> Result<Option<Knowledge>, DataDirError> {
    let found = file::read(dir, owner)?;
    // Discard a newly generated identity, since it is not part of the stored state.
    Ok(found.map(|found| match found.is_drawn {
        false => found.knowledge,
        true => Knowledge { identity: None, ..found.knowledge },
    }))
}

/// Returns true if the node is known to have run without ever finding a cluster.
pub(crate) fn is_blank(dir: &Path, owner: &Identity) -> bool {
    matches!(file::read(dir, owner), Ok(Some(found)) if found.knowledge.identity.is_none())
}
