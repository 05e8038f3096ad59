//! Files in a data directory that grow by appending records.
//!
//! ```text
//! file   = magic (8 bytes), format (u32), its bitwise complement (u32), record...
//! record = length (u32), CRC-32 of the body (u32), body
//! ```
//!
//! Numbers are little-endian. Reading stops at a torn or damaged record. All functions here block.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use bytes::{Buf, BufMut};
use coracle_io::directory::if_found;

const FORMAT: u32 = 1;

/// How the reading of a file has ended.
pub(super) enum End {
    /// All records were read, or there is no file.
    Whole,
    Damaged,
    /// The file has this later format.
    Newer(u32),
}

/// Passes the body of each record to `take`, which returns `None` if the body is malformed.
pub(super) fn read(
    path: &Path,
    magic: &[u8],
    mut take: impl FnMut(&[u8]) -> Option<()>,
) -> io::Result<End> {
    let Some(bytes) = if_found(fs::read(path))? else { return Ok(End::Whole) };
    let mut rest = bytes.strip_prefix(magic).unwrap_or_default();
    let format = rest.try_get_u32_le().ok();
    match format.filter(|format| rest.try_get_u32_le() == Ok(!format)) {
        Some(FORMAT) => {}
        Some(found @ 2..) => return Ok(End::Newer(found)),
        _ => return Ok(End::Damaged),
    }
    while !rest.is_empty() {
        if next_body(&mut rest).and_then(&mut take).is_none() {
            return Ok(End::Damaged);
        }
    }
    Ok(End::Whole)
}

fn next_body<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, checksum) = (rest.try_get_u32_le().ok()?, rest.try_get_u32_le().ok()?);
    rest.split_off(..length as usize).filter(|body| crc32fast::hash(body) == checksum)
}

fn put_record(body: &[u8], out: &mut Vec<u8>) {
    out.put_u32_le(body.len() as u32);
    out.put_u32_le(crc32fast::hash(body));
    out.put_slice(body);
}

/// Appends a record, durably.
pub(super) fn append(file: &mut File, body: &[u8]) -> io::Result<()> {
    let mut record = Vec::new();
    put_record(body, &mut record);
    file.write_all(&record)?;
    file.sync_data()
}

/// Replaces the file with one that has a single record, durably, and returns it for appending.
pub(super) fn replace(path: &Path, magic: &[u8], body: &[u8]) -> io::Result<File> {
    let mut bytes = magic.to_vec();
    bytes.put_u32_le(FORMAT);
    bytes.put_u32_le(!FORMAT);
    put_record(body, &mut bytes);
    let draft = path.with_extension("new");
    let mut file = coracle_io::private::file().truncate(true).open(&draft)?;
    file.write_all(&bytes)?;
    file.sync_all()?;
    fs::rename(&draft, path)?;
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())?;
    Ok(file)
}
