//! Gives the fuzz targets access to private parsers. This may change in any release.

use std::io;
use std::path::Path;

use bytes::Bytes;

use super::changes::Event;
use super::{codec, integrity, scan, table_list};

/// Returns true if `reply` is a valid reply to a scan.
#[must_use]
pub fn is_page(reply: Bytes) -> bool {
    codec::decode_reply(reply).is_ok_and(|(_, mut page)| {
        std::iter::from_fn(|| scan::take_pair(&mut page).transpose()).all(|pair| pair.is_ok())
    })
}

/// Returns true if `event` is a valid change of a watched key.
#[must_use]
pub fn is_change(event: &Bytes) -> bool {
    matches!(Event::decode(event), Ok(Event::Change(_)))
}

/// Returns true if `file` passes the check for a tree's levels, or that for a table.
///
/// # Errors
/// The file cannot be read.
pub fn is_part_of_tree(file: &Path) -> io::Result<bool> {
    Ok(table_list::decode_levels(&mut &*std::fs::read(file)?).is_ok()
        | integrity::has_plausible_end(file)?)
}
