//! The record of the kinds that a node last ran, with which it refuses the wrong program.
//!
//! | file | holds | known | written |
//! |---|---|---|---|
//! | [`kinds`](commitments) | what the application declares | before any core starts | at a start |
//! | [`layers.toml`](fixed_layers) | the layers of the fixed shards | once their machines are made | at a start |
//! | [`created-layers`](created_layers) | the layers of the created shards | once their machines are made | also before a new replica runs |
//!
//! The last release reads all three files after a downgrade. `docs/architecture.md` lists the
//! comparisons. All functions here block.

pub(crate) mod commitments;
pub(crate) mod created_layers;
pub(crate) mod fixed_layers;

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use coracle_shard::machine::layers::LayerRecord;

use super::sealed::Identity;
use super::{DataDirError, io_error};

/// The layers in a data directory.
pub(crate) struct StoredLayers {
    pub(crate) record: Arc<LayerRecord>,
    /// Whether both copies of `layers.toml` are intact.
    pub(crate) is_whole: bool,
}

/// Reads the layers of all shards. Those that are missing or damaged are left out.
pub(crate) fn read_layers(dir: &Path) -> Result<StoredLayers, DataDirError> {
    let (listed, is_whole) = fixed_layers::read(dir)?;
    let created = created_layers::read(dir)?;
    Ok(StoredLayers { record: Arc::new(LayerRecord { listed, created }), is_whole })
}

/// Copies the record in `from` to the new directory `to`, except for the created shards. An unreadable
/// file is left out, because it must not prevent a recovery.
pub(crate) fn copy(from: &Path, to: &Path, owner: &Identity) -> Result<(), DataDirError> {
    if let Ok(commitments) = commitments::read(from) {
        commitments::write(to, &commitments)?;
    }
    if let Ok((layers, _)) = fixed_layers::read(from)
        && !layers.runs().is_empty()
    {
        fixed_layers::write(to, owner, &layers)?;
    }
    Ok(())
}

/// Converts the result of writing a file of the record. A full disk is not an error: replicas must
/// run so that data can be deleted.
fn unless_full(dir: &Path, written: io::Result<()>) -> Result<(), DataDirError> {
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
