//! `catalog` in a data directory: this node's copy of the list of created shards.
//!
//! Each record (`record_file.rs`) is a `Page` in CBOR, so every prefix of the file is an earlier
//! state of the catalog. Reading stops at a torn or damaged record, and the node copies the rest
//! from the catalog again. The file is replaced when most of it is obsolete, and after a failed
//! write. It exists only once the cluster has a catalog. All functions here block.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use coracle_shard::directory::{Directory, Update};

use super::record_file::{self, End};
use super::{DataDirError, io_error};
use crate::catalog::messages::{Page, decode, encode};
use crate::catalog::page::Recent;

pub(super) const FILE: &str = "catalog";
const MAGIC: &[u8] = b"CRCLCTLG";

/// The size of a record without shards, in units of the size of a shard.
const RECORD_WEIGHT: usize = 16;
/// The weight up to which the file is not worth replacing.
const WEIGHT_MIN: usize = 4096;

/// Returns true if the node in `dir` has ever known a catalog.
pub(crate) fn exists(dir: &Path) -> bool {
    dir.join(FILE).exists()
}

/// Reads the directory in `dir`. It is empty if there is no file.
pub(crate) fn read(dir: &Path) -> Result<Directory, DataDirError> {
    let path = dir.join(FILE);
    let (mut directory, mut recent) = (Directory::default(), Recent::default());
    let end = record_file::read(&path, MAGIC, |body| {
        directory.apply(&decode::<Page>(body)?.into_update(&mut recent)?);
        Some(())
    });
    match end.map_err(io_error(dir, "read its copy of the catalog"))? {
        End::Whole => {}
        End::Damaged => coracle_wal::log_warn!(
            "the end of {} is torn or damaged, and will be copied from the catalog again",
            path.display()
        ),
        End::Newer(found) => return Err(DataDirError::Newer { path: dir.to_owned(), found }),
    }
    Ok(directory)
}

/// The file, and the directory that it should contain.
pub(crate) struct CatalogCopy {
    path: PathBuf,
    directory: Directory,
    /// The open file with its approximate size, if this process has written all of it.
    file: Option<(File, usize)>,
}

impl CatalogCopy {
    /// Continues from the `stored` directory that was read from `dir`.
    pub(crate) fn new(dir: &Path, stored: Directory) -> Self {
        Self { path: dir.join(FILE), directory: stored, file: None }
    }

    pub(crate) fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Applies `update`, durably. After an error, the next update replaces it.
    pub(crate) fn store(&mut self, update: &Update) -> io::Result<()> {
        let shards = self.directory.iter().len();
        let added = RECORD_WEIGHT + update.created.len() + update.deleted.len();
        self.file = Some(match self.file.take() {
            Some((mut file, weight)) if weight + added <= WEIGHT_MIN + 2 * shards => {
                record_file::append(&mut file, &encode(&Page::from(update)))?;
                (file, weight + added)
            }
            _ => self.replace(update)?,
        });
        self.directory.apply(update);
        Ok(())
    }

    /// Writes a new file that includes `update`, and returns it with its weight.
    fn replace(&self, update: &Update) -> io::Result<(File, usize)> {
        let mut directory = self.directory.clone();
        directory.apply(update);
        let body = encode(&Page::from(&directory.to_update()));
        let file = record_file::replace(&self.path, MAGIC, &body)?;
        Ok((file, directory.iter().len()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;
    use std::sync::Arc;

    use coracle_base::ShardId;
    use coracle_shard::directory::FIRST_CREATED;

    use super::*;

    /// Returns the update that creates the `nth` shard, and deletes the third before it.
    fn update(nth: u32) -> Update {
        let (mut update, id) = (Update::default(), FIRST_CREATED.0 + nth);
        update.next = ShardId(id + 1);
        update.created.push((ShardId(id), Arc::default()));
        update.deleted.push(ShardId(id - 3));
        update
    }

    #[test]
    fn an_update_that_was_not_stored_leaves_no_trace() {
        let dir = tempfile::tempdir().unwrap();
        let mut copy = CatalogCopy::new(dir.path(), Directory::default());
        let obstacle = dir.path().join(FILE).with_extension("new");
        fs::create_dir(&obstacle).unwrap();
        copy.store(&update(0)).unwrap_err();
        fs::remove_dir(&obstacle).unwrap();
        copy.store(&update(1)).unwrap();
        assert_eq!(read(dir.path()).unwrap().iter().len(), 1);
    }

    #[test]
    fn a_cut_or_damaged_file_reads_as_an_earlier_state_and_is_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let mut copy = CatalogCopy::new(dir.path(), read(dir.path()).unwrap());
        let mut states = vec![Directory::default()];
        for nth in 0..5 {
            copy.store(&update(nth)).unwrap();
            states.push(copy.directory().clone());
        }
        assert_eq!(read(dir.path()).unwrap(), states[5]);
        let whole = fs::read(&copy.path).unwrap();
        for at in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 1;
            for bytes in [&whole[..at], &damaged] {
                fs::write(&copy.path, bytes).unwrap();
                assert!(states[..5].contains(&read(dir.path()).unwrap()), "byte {at}");
            }
        }
        let mut copy = CatalogCopy::new(dir.path(), read(dir.path()).unwrap());
        copy.store(&update(4)).unwrap();
        assert_eq!(read(dir.path()).unwrap(), states[5]);
    }

    #[test]
    fn the_file_does_not_grow_with_deleted_shards() {
        let dir = tempfile::tempdir().unwrap();
        let mut copy = CatalogCopy::new(dir.path(), Directory::default());
        let mut size_after = |nth| {
            copy.store(&update(nth)).unwrap();
            fs::metadata(&copy.path).unwrap().len()
        };
        let sizes: Vec<u64> = (0..300).map(&mut size_after).collect();
        assert!(!sizes.is_sorted());
        assert_eq!(&read(dir.path()).unwrap(), copy.directory());
    }

    #[test]
    fn a_later_format_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let header = [MAGIC, &2_u32.to_le_bytes(), &(!2_u32).to_le_bytes()].concat();
        fs::write(dir.path().join(FILE), header).unwrap();
        assert!(matches!(read(dir.path()), Err(DataDirError::Newer { found: 2, .. })));
    }
}
