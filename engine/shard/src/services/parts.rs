//! The start of an outcome that is larger than an entry.
//!
//! Its parts are reserved rows until the entry with its end arrives. A snapshot, a backup or a restart may
//! therefore fall between any two of them. Nothing reads the parts of an outcome that a deposed leader has
//! left unfinished: the next leader's first marker drops them, and so does the first part of another one.

use super::pages::Key;
use super::rows::{Rows, Table};
use crate::limits::PART_ROW_BYTES;

/// Stores the part with this `number`.
pub(super) fn add(rows: &mut Rows, number: u32, part: &[u8]) {
    if number == 0 {
        take(rows);
    }
    for (position, piece) in (0..).zip(part.chunks(PART_ROW_BYTES)) {
        rows.set(Table::Parts.at([number.into(), position]), Some(piece));
    }
}

/// Removes all parts, and returns their bytes in order.
pub(super) fn take(rows: &mut Rows) -> Vec<u8> {
    let (mut keys, mut bytes) = (Vec::<Key>::new(), Vec::new());
    rows.scan(&Table::Parts.key(&[]), |key, piece| {
        keys.push(key.into());
        bytes.extend_from_slice(piece);
        true
    });
    for key in keys {
        rows.set(key, None);
    }
    bytes
}
