//! Resumes the scan of a log that is being written while it is read.
//!
//! The scan may reach a position without a batch and then find a later batch which records that
//! position as durable. In an idle log, this is damage. In a log that is in use, both batches may
//! have been written since the first read. The later batch was submitted after the earlier position
//! became durable, so a second read is conclusive: the position now holds a batch, or it is
//! permanently damaged.

use super::{Halt, Place, Scan, next_batch};
use crate::disk::Disk;
use crate::error::Fault;
use crate::reader::Reader;

impl<D: Disk> Scan<'_, D> {
    /// Rereads the place where the scan stopped, and `next`, the valid batch found after that
    /// place. Returns whichever of them now holds the successor of the last batch.
    pub(super) async fn come_since(
        &self,
        halt: &Halt,
        next: Option<Place>,
    ) -> Result<Option<Place>, Fault> {
        for place in [Some(halt.place), next].into_iter().flatten() {
            let segment = &self.segments[place.0];
            let Some(id) = &segment.id else { continue };
            let mut reader = Reader::new(self.disk, [segment.range(place.0, place.1, None)]);
            if reader.place().await? == Some(place)
                && let Ok((header, _)) = next_batch(&mut reader, id, place.1).await?
                && header.prev == self.chain()
            {
                return Ok(Some(place));
            }
        }
        Ok(None)
    }
}
