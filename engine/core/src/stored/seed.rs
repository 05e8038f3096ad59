//! Writes replicas that start from a backup into a new core.

use coracle_raft::Base;
use coracle_raft::membership::Configuration;
use coracle_wal::{AlignedBuf, Disk, Wal};

use super::{Rebuild, RebuildError};
use crate::intake::backup::Seed;
use crate::limits::SMALL_SNAPSHOT_BYTES_MAX;
use crate::log::{run_head, run_record};

impl<D: Disk> Rebuild<D> {
    /// Returns true if a state with chunks of these sizes shares its flushes with the other small
    /// states that are written at the same time.
    pub fn is_small(sizes: &[usize]) -> bool {
        let padded = sizes.iter().map(|it| it.next_multiple_of(coracle_wal::limits::BLOCK_BYTES));
        padded.sum::<usize>() <= SMALL_SNAPSHOT_BYTES_MAX
    }

    /// Writes a replica whose state has chunks of these `sizes`. `read` puts the chunk with the given
    /// number at the start of the buffer.
    pub async fn seed<E: From<RebuildError>>(
        &self,
        (seed, voters): (Seed, Configuration),
        sizes: &[usize],
        read: impl AsyncFn(usize, AlignedBuf) -> Result<AlignedBuf, E>,
    ) -> Result<(), E> {
        let (id, failed) = (seed.id, RebuildError::WriteSnapshot);
        if Self::is_small(sizes) {
            let mut chunks = Vec::new();
            for (number, &size) in sizes.iter().enumerate() {
                chunks.push((read(number, AlignedBuf::arbitrary(size)).await?, size));
            }
            self.store.put_small(id, voters, chunks).await.map_err(failed)?;
        } else {
            let mut writer = self.store.create(id).await.map_err(failed)?;
            for (number, &size) in sizes.iter().enumerate() {
                let buf = read(number, writer.buffer()).await?;
                writer.put(buf, size).await.map_err(failed)?;
            }
            writer.finish(voters).await.map_err(failed)?;
        }
        let base = Base { index: id.index, term: id.term, reset: true };
        self.begin_log(id.shard, &base, &seed.hard_state()).await?;
        let run = seed.entry().into();
        Ok(self.append(&[run_record(id.shard, &run_head(&run), &run, false)]).await?)
    }

    /// Returns the new log.
    pub fn log(&self) -> Wal<D> {
        self.wal.clone()
    }
}
