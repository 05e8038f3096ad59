//! The list of a closed tree's tables: finds the last good one, or writes a new one.
//!
//! `lsm-tree` syncs each new list as the file `vN`, replaces the file `current` with one that has its
//! number and checksum, and then removes the previous list. If that one still exists, the update may
//! have failed:
//!
//! | the list that `current` names | cause | the good list |
//! |---|---|---|
//! | has the right checksum | | this one |
//! | has another checksum | Coracle 0.3 has overwritten it in its next update | this one |
//! | is empty | that overwrite has failed too | the previous one |
//!
//! A list without a checksum is good only if it matches the contents of all its tables.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, TryGetError};
use coracle_io::directory::if_found;
use lsm_tree::checksum::ChecksummedWriter;
use lsm_tree::file::{CURRENT_VERSION_FILE, TABLES_FOLDER, rewrite_atomic};

use super::tables::LAST_LEVEL;

/// The only type of checksum that `lsm-tree` has.
pub(super) const CHECKSUM_TYPE: u8 = 0;

/// The sections that are the same in all lists of the store.
const FIXED_SECTIONS: [(&str, &[u8]); 6] = [
    ("format_version", &[3]),
    ("tree_type", &[0]),
    ("level_count", &[LAST_LEVEL as u8 + 1]),
    ("filter_hash_type", &[CHECKSUM_TYPE]),
    ("blob_files", &[0; 4]),
    ("blob_gc_stats", &[0; 4]),
];

/// The runs of each level, with the id and the checksum of each table.
pub(super) type Levels = [Vec<Vec<(u64, u128)>>; LAST_LEVEL + 1];

/// Returns the tables in use, or `None` if their list is damaged. `lsm-tree` writes a checksum of the
/// list but does not check it, and would delete every table that the list omits.
pub(super) fn read(path: &Path) -> io::Result<Option<Vec<u64>>> {
    let Some(current) = if_found(fs::read(path.join(CURRENT_VERSION_FILE)))? else {
        return Ok(super::files::is_empty(path)?.then(Vec::new));
    };
    let Some((version, checksum)) = current.split_first_chunk() else { return Ok(None) };
    let list = fs::read(file(path, u64::from_le_bytes(*version)))?;
    if !checksum.starts_with(&checksum_of(&*list)?.to_le_bytes()) {
        return Ok(None);
    }
    // An intact list in another format is not damage. Opening the tree refuses it.
    Ok(Some(decode(&list).into_iter().flatten().map(|table| table.id).collect()))
}

/// Makes `current` name the good list durably, if there is one. Opening the tree deletes the others.
pub(super) fn settle(path: &Path) -> io::Result<()> {
    let current = if_found(fs::read(path.join(CURRENT_VERSION_FILE)))?.unwrap_or_default();
    let version = current.first_chunk().map_or(0, |it| u64::from_le_bytes(*it));
    if version > 0 && file(path, version - 1).try_exists()? {
        if read(path)?.is_some() {
            // After a failed sync, only a new change makes the kernel write the directory again. The
            // temporary file is such a change even on a full disk, which opening the tree may relieve.
            use io::ErrorKind::{QuotaExceeded, StorageFull};
            match rewrite_atomic(&path.join(CURRENT_VERSION_FILE), &current) {
                Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => {}
                rewritten => rewritten?,
            }
        } else if !file(path, version.wrapping_add(1)).try_exists()? {
            let is_empty = fs::metadata(file(path, version))?.len() == 0;
            adopt_if_good(path, version - u64::from(is_empty))?;
        }
    }
    File::open(path)?.sync_all()
}

fn adopt_if_good(path: &Path, version: u64) -> io::Result<()> {
    if !super::integrity::has_plausible_end(&file(path, version))? {
        return Ok(());
    }
    let list = fs::read(file(path, version))?;
    let Some(tables) = decode(&list) else { return Ok(()) };
    for Listed { id, checksum_type, checksum, seqno } in tables {
        let table = if_found(File::open(path.join(TABLES_FOLDER).join(id.to_string())))?;
        let found = table.map(checksum_of).transpose()?;
        if (checksum_type, Some(checksum), seqno) != (CHECKSUM_TYPE, found, 0) {
            return Ok(());
        }
    }
    coracle_wal::log_warn!(path = %path.display(), "recovering the list of tables after a failed update");
    // It may be only in the page cache.
    install(path, version, &list)
}

/// Writes the first list of a new tree, durably.
pub(super) fn create(path: &Path, levels: &Levels) -> lsm_tree::Result<()> {
    let mut tables = vec![levels.len() as u8];
    for runs in levels {
        tables.put_u8(runs.len() as u8);
        for run in runs {
            tables.put_u32_le(run.len() as u32);
            for (id, checksum) in run {
                tables.put_u64_le(*id);
                tables.put_u8(CHECKSUM_TYPE);
                tables.put_u128_le(*checksum);
                tables.put_u64_le(0);
            }
        }
    }
    let mut list = sfa::Writer::from_writer(io::Cursor::new(Vec::new()));
    for (name, content) in FIXED_SECTIONS.into_iter().chain([("tables", &*tables)]) {
        list.start(name)?;
        list.write_all(content)?;
    }
    Ok(install(path, 0, list.into_inner()?.get_ref())?)
}

fn install(path: &Path, version: u64, list: &[u8]) -> io::Result<()> {
    rewrite_atomic(&file(path, version), list)?;
    let checksum = checksum_of(list)?.to_le_bytes();
    let current = [&version.to_le_bytes()[..], &checksum, &[CHECKSUM_TYPE]].concat();
    rewrite_atomic(&path.join(CURRENT_VERSION_FILE), &current)
}

fn file(path: &Path, version: u64) -> PathBuf {
    path.join(format!("v{version}"))
}

pub(super) fn checksum_of(mut content: impl Read) -> io::Result<u128> {
    let mut hasher = ChecksummedWriter::new(io::sink());
    io::copy(&mut content, &mut hasher)?;
    Ok(hasher.checksum().into_u128())
}

/// An entry in the list of tables.
pub(super) struct Listed {
    id: u64,
    checksum_type: u8,
    checksum: u128,
    /// Added to the sequence number of each item. The store leaves it at 0.
    seqno: u64,
}

/// Returns `None` unless the sections around the tables are those that the store writes.
fn decode(list: &[u8]) -> Option<Vec<Listed>> {
    let archive = sfa::Reader::from_reader(&mut io::Cursor::new(list)).ok()?;
    let section = |name: &str| {
        let found = archive.toc().section(name.as_bytes())?;
        list.get(found.pos() as usize..)?.get(..found.len() as usize)
    };
    let is_known = FIXED_SECTIONS.into_iter().all(|(name, content)| section(name) == Some(content));
    let mut levels = section("tables")?;
    decode_levels(&mut levels).ok().filter(|_| is_known && levels.is_empty())
}

pub(super) fn decode_levels(bytes: &mut &[u8]) -> Result<Vec<Listed>, TryGetError> {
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
