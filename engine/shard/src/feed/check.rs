//! Reads the segments of a feed from the disk, in search of damage.

use std::sync::atomic::Ordering;

use super::format::{Place, SLOT_BYTES, TABLE_BYTES, intact_bytes};
use super::limits::READ_BYTES_MAX;
use super::retained::{Retained, Segment, corrupt, read_error};
use crate::machine::durable::MachineError;
use crate::machine::stored_files::{Cursor, StoredFiles};

impl StoredFiles for Retained {
    fn check(&self, cursor: &mut Cursor) -> Result<bool, MachineError> {
        let pending = self.segments.partition_point(|it| cursor.is_pending(it.file));
        let Some(at) = pending.checked_sub(1) else { return Ok(false) };
        let (file, size) = (self.segments[at].file, self.segment_bytes(at));
        cursor.enter(file);
        if cursor.offset < size {
            match self.check_part(at, cursor) {
                Err(_) if file < self.dropped_below.load(Ordering::SeqCst) => return Ok(false),
                checked => checked?,
            }
        }
        if cursor.offset >= size {
            cursor.leave(file);
        }
        Ok(true)
    }
}

impl Retained {
    /// Verifies the next records of the segment at `at`, and its table with the first of them.
    fn check_part(&self, at: usize, cursor: &mut Cursor) -> Result<(), MachineError> {
        let Segment { file, start } = self.segments[at];
        let mut read = |(offset, length): (u64, usize)| {
            let mut buffer = vec![0; length];
            cursor.bytes += length as u64;
            self.files.read_uncached(file, offset, &mut buffer).map(|()| buffer).map_err(read_error)
        };
        if start.offset + cursor.offset < self.first.offset || cursor.offset == 0 {
            let table = read((0, self.table_bytes(at)))?;
            for (number, mut slot) in table.chunks(SLOT_BYTES).enumerate() {
                let place = Place::take(&mut slot).filter(|it| number > 0 || *it == start);
                place.ok_or_else(|| corrupt(file, (number * SLOT_BYTES) as u64))?;
            }
            // No reader starts before this slot, so the trimmed records there do not matter.
            let (slot, _) = self.narrow(at, &table, |place| place.offset > self.first.offset)?;
            cursor.offset = cursor.offset.max(slot.offset - start.offset);
            if cursor.offset >= self.segment_bytes(at) {
                return Ok(());
            }
        }
        // One record may be larger than a step.
        for bytes in [Cursor::STEP_BYTES, READ_BYTES_MAX] {
            let intact = intact_bytes(&read(self.span(at, start.offset + cursor.offset, bytes))?);
            if intact > 0 {
                cursor.offset += intact as u64;
                return Ok(());
            }
        }
        Err(corrupt(file, TABLE_BYTES + cursor.offset))
    }
}
