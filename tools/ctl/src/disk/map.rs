//! Reads part of a file through a memory map.

#![allow(unsafe_code, reason = "files that are read through memory maps")]

use std::fs::File;
use std::io;

use memmap2::{Advice, MmapOptions};

/// Fills `buf` from `file`, starting at the page-aligned `position`, and returns the number of
/// bytes read.
///
/// Only the requested range is mapped, and only during the copy, so memory use does not depend on
/// the file size.
pub(super) fn read(file: &File, position: u64, buf: &mut [u8]) -> io::Result<usize> {
    let len = file.metadata()?.len().saturating_sub(position).min(buf.len() as u64) as usize;
    if len == 0 {
        return Ok(0);
    }
    // SAFETY: the bytes are copied once and only the copy is inspected, so concurrent writes to the
    // file are harmless. Truncating the file would kill this process, but nodes never truncate
    // their files.
    let map = unsafe { MmapOptions::new().offset(position).len(len).map(file)? };
    match map.advise(Advice::PopulateRead) {
        // Kernels before Linux 5.14 cannot prefault the mapping. On them, an unreadable page kills
        // this process.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
        // An unreadable page is reported here instead of raising a signal on access.
        Err(_) => return Err(io::Error::other("the disk cannot read the file")),
        Ok(()) => {}
    }
    buf[..len].copy_from_slice(&map);
    Ok(len)
}
