//! Checks the parts of the tree's files that `lsm-tree` uses without verifying them first.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use coracle_io::directory::if_found;
use coracle_wal::is_unreadable;
use lsm_tree::TableId;
use lsm_tree::file::TABLES_FOLDER;

use super::error::StorageError;
use super::{files, table_list};

/// The size of the trailer that ends a table.
pub(super) const TRAILER_BYTES: u64 = 38;

/// Fails unless the tree in `path` is safe to open. Ignores the unlisted tables that a crash leaves.
pub(super) fn check(path: &Path) -> Result<(), StorageError> {
    let failed = |error: io::Error| diagnose(path, error.into());
    if let Some(file) = foreign_file(path).map_err(failed)? {
        let cause = format_args!("{} is not one of its files; move it elsewhere", file.display());
        return Err(StorageError::failed(path, cause));
    }
    let Some(tables) = table_list::read(path).map_err(failed)? else {
        return Err(StorageError::damaged(path, "its list of tables is missing or corrupt"));
    };
    for id in tables {
        if !has_plausible_end(&path.join(TABLES_FOLDER).join(id.to_string())).map_err(failed)? {
            return Err(StorageError::damaged(
                path,
                format_args!("table {id} is missing, truncated or corrupt"),
            ));
        }
    }
    Ok(())
}

/// Returns a file among the tables that `lsm-tree` would take for damage, such as one that NFS has left.
fn foreign_file(path: &Path) -> io::Result<Option<PathBuf>> {
    for entry in files::entries(&path.join(TABLES_FOLDER))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_skipped = name == ".DS_Store" || name.starts_with("._");
        if !is_skipped && name.parse::<TableId>().is_err() {
            return Ok(Some(entry.path()));
        }
    }
    Ok(None)
}

/// Like [`StorageError::of`], but reads the files to tell a bad sector from a failed write, which has
/// the same code and must not be retried.
pub(super) fn diagnose(path: &Path, error: lsm_tree::Error) -> StorageError {
    let read = |file: fs::DirEntry| io::copy(&mut File::open(file.path())?, &mut io::sink());
    let dirs = [path.to_owned(), path.join(TABLES_FOLDER)].into_iter().flat_map(fs::read_dir);
    let has_bad_sector = matches!(&error, lsm_tree::Error::Io(error) if is_unreadable(error))
        && dirs.flatten().flatten().any(|file| read(file).is_err_and(|it| is_unreadable(&it)));
    if has_bad_sector { StorageError::of_read(path, error) } else { StorageError::of(path, error) }
}

/// A table ends with a list of its sections, and a trailer that points to that list. `lsm-tree` reports
/// a bad pointer as an I/O error, and aborts the process if it cannot allocate all the sections.
pub(super) fn has_plausible_end(table: &Path) -> io::Result<bool> {
    const POINTER_OFFSET: u64 = 22;
    const SECTIONS_MAX: u32 = 1 << 10;
    let Some(table) = if_found(File::open(table))? else { return Ok(false) };
    let read = |offset| {
        let mut bytes = [0; 8];
        table.read_exact_at(&mut bytes, offset).map(|()| bytes)
    };
    let Some(trailer) = table.metadata()?.len().checked_sub(TRAILER_BYTES) else {
        return Ok(false);
    };
    let list = u64::from_le_bytes(read(trailer + POINTER_OFFSET)?);
    if list > trailer {
        return Ok(false);
    }
    let [b'T', b'O', b'C', b'!', sections @ ..] = read(list)? else { return Ok(false) };
    Ok(u32::from_le_bytes(sections) <= SECTIONS_MAX)
}
