//! [`MemoryFiles`]: holds the feed of a shard whose state is in memory.

use std::collections::BTreeMap;
use std::io;

use atomic_refcell::AtomicRefCell;

use super::files::HistoryFiles;
use super::format::TABLE_BYTES;

/// Only the thread of the state machine may use these files. A file's table and its records are
/// separate buffers, because most of a table is never written.
#[derive(Default)]
pub struct MemoryFiles(AtomicRefCell<BTreeMap<u64, [Vec<u8>; 2]>>);

/// Returns the buffer that holds `offset`, and the position in it.
fn locate(offset: u64) -> (usize, usize) {
    offset.checked_sub(TABLE_BYTES).map_or((0, offset as usize), |at| (1, at as usize))
}

impl HistoryFiles for MemoryFiles {
    fn list(&self) -> io::Result<BTreeMap<u64, u64>> {
        let files = self.0.borrow();
        Ok(files.iter().map(|(file, [_, it])| (*file, TABLE_BYTES + it.len() as u64)).collect())
    }

    fn write(&self, file: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let (mut files, (part, at)) = (self.0.borrow_mut(), locate(offset));
        let (buffer, end) = (&mut files.entry(file).or_default()[part], at + bytes.len());
        buffer.resize(buffer.len().max(end), 0);
        buffer[at..end].copy_from_slice(bytes);
        Ok(())
    }

    fn sync(&self, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn read(&self, file: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let (files, (part, at)) = (self.0.borrow(), locate(offset));
        let bytes =
            files.get(&file).ok_or(io::ErrorKind::NotFound)?[part].get(at..at + buffer.len());
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn remove(&self, file: u64) -> io::Result<()> {
        self.0.borrow_mut().remove(&file);
        Ok(())
    }
}
