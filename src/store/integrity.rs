//! Checks the parts of the tree's files that `lsm-tree` uses without verifying them first.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::{Buf, TryGetError};
use coracle_wal::is_unreadable;
use lsm_tree::Table;
use lsm_tree::checksum::ChecksummedWriter;
use lsm_tree::file::{CURRENT_VERSION_FILE, TABLES_FOLDER};

use super::error::StorageError;

/// The only type of checksum that `lsm-tree` has.
pub(super) const CHECKSUM_TYPE: u8 = 0;

/// Fails unless the tree in `path` is safe to open. Ignores the unlisted tables that a crash leaves.
pub(super) fn check(path: &Path) -> Result<(), StorageError> {
    let failed = |error: io::Error| diagnose(path, error.into());
    let Some(tables) = listed_tables(path).map_err(failed)? else {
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

/// Like [`StorageError::of`], but reads the files to tell a bad sector from a failed write, which has
/// the same code and must not be retried.
pub(super) fn diagnose(path: &Path, error: lsm_tree::Error) -> StorageError {
    let read = |file: fs::DirEntry| io::copy(&mut File::open(file.path())?, &mut io::sink());
    let dirs = [path.to_owned(), path.join(TABLES_FOLDER)].into_iter().flat_map(fs::read_dir);
    let has_bad_sector = matches!(&error, lsm_tree::Error::Io(error) if is_unreadable(error))
        && dirs.flatten().flatten().any(|file| read(file).is_err_and(|it| is_unreadable(&it)));
    if has_bad_sector { StorageError::of_read(path, error) } else { StorageError::of(path, error) }
}

/// Returns the tables in use, or `None` if their list is damaged. `lsm-tree` writes a checksum of the
/// list but does not check it, and would delete every table that the list omits.
fn listed_tables(path: &Path) -> io::Result<Option<Vec<u64>>> {
    let current = match fs::read(path.join(CURRENT_VERSION_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(super::files::is_empty(path)?.then(Vec::new));
        }
        current => current?,
    };
    let Some((version, checksum)) = current.split_first_chunk() else { return Ok(None) };
    let list = fs::read(path.join(format!("v{}", u64::from_le_bytes(*version))))?;
    if !checksum.starts_with(&checksum_of(&list)?) {
        return Ok(None);
    }
    // An intact list in another format is not damage. Opening the tree refuses it.
    Ok(Some(decode_list(&list).into_iter().flatten().map(|table| table.id).collect()))
}

pub(super) fn checksum_of(list: &[u8]) -> io::Result<[u8; 16]> {
    let mut hasher = ChecksummedWriter::new(io::sink());
    hasher.write_all(list)?;
    Ok(hasher.checksum().into_u128().to_le_bytes())
}

/// An entry in the list of tables.
#[derive(PartialEq, Eq)]
pub(super) struct Listed {
    id: u64,
    checksum_type: u8,
    checksum: u128,
    /// Added to the sequence number of each item.
    seqno: u64,
}

impl Listed {
    pub fn of(table: &Table) -> Self {
        let (checksum, seqno) = (table.checksum().into_u128(), table.global_seqno());
        Self { id: table.id(), checksum_type: CHECKSUM_TYPE, checksum, seqno }
    }
}

pub(super) fn decode_list(list: &[u8]) -> Option<Vec<Listed>> {
    let archive = sfa::Reader::from_reader(&mut io::Cursor::new(list)).ok()?;
    let section = |name: &[u8]| list.get(archive.toc().section(name)?.pos() as usize..);
    section(b"format_version").filter(|version| version.starts_with(&[3]))?;
    decode_levels(section(b"tables")?).ok()
}

pub(super) fn decode_levels(mut bytes: &[u8]) -> Result<Vec<Listed>, TryGetError> {
    let mut tables = Vec::new();
    for _level in 0..bytes.try_get_u8()? {
        for _run in 0..bytes.try_get_u8()? {
            for _table in 0..bytes.try_get_u32_le()? {
                tables.push(Listed {
                    id: bytes.try_get_u64_le()?,
                    checksum_type: bytes.try_get_u8()?,
                    checksum: bytes.try_get_u128_le()?,
                    seqno: bytes.try_get_u64_le()?,
                });
            }
        }
    }
    Ok(tables)
}

/// A table ends with a list of its sections, and a trailer that points to that list. `lsm-tree` reports
/// a bad pointer as an I/O error, and aborts the process if it cannot allocate all the sections.
pub(super) fn has_plausible_end(table: &Path) -> io::Result<bool> {
    const TRAILER_BYTES: u64 = 38;
    const POINTER_OFFSET: u64 = 22;
    const SECTIONS_MAX: u32 = 1 << 10;
    let table = match File::open(table) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        table => table?,
    };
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
