//! Stores small snapshots in groups that share their flushes.
//!
//! A snapshot waits for four flushes, which is most of the time that a small one takes. Small
//! snapshots therefore queue up in memory. The first task that may change the directory takes a
//! group from the queue and stores it. Each snapshot succeeds or fails on its own.
//!
//! Many files are written before the first is synced, and all are synced before the first rename.
//! The file system then flushes the blocks of metadata that they share only once.

use std::rc::Rc;

use coracle_base::join_all;
use coracle_base::task::fifo_lock::Turn;
use coracle_raft::membership::Configuration;
use coracle_wal::{AlignedBuf, Disk, sometimes};
use futures_channel::oneshot;
use futures_util::future::{Either, select};

use crate::limits::{SNAPSHOT_GROUP_MAX, SNAPSHOT_GROUP_WRITES_MAX};
use crate::snapshot::store::{Unsynced, Waiting};
use crate::snapshot::writer::Claim;
use crate::snapshot::{Manifest, SnapshotId, SnapshotStore, WriteError};

impl<D: Disk> SnapshotStore<D> {
    /// Stores a snapshot whose `chunks` are all in memory, each with its length. Like
    /// [`Writer::finish`](super::Writer::finish), it must be awaited to completion.
    pub(crate) async fn put_small(
        &self,
        id: SnapshotId,
        configuration: Configuration,
        chunks: Vec<(AlignedBuf, usize)>,
    ) -> Result<Rc<Manifest>, WriteError> {
        let (answer, mut result) = oneshot::channel();
        self.0.small.borrow_mut().push_back(Waiting { id, configuration, chunks, answer });
        loop {
            match select(&mut result, self.0.gate.enter()).await {
                Either::Left((Ok(result), _)) => return result,
                Either::Left((Err(oneshot::Canceled), _)) => {
                    return Err(self.0.latch(format!("the task that stored {id} was dropped")));
                }
                Either::Right((turn, _)) => self.store_group(&turn).await,
            }
        }
    }

    async fn store_group(&self, turn: &Turn<'_>) {
        let count = self.0.small.borrow().len().min(SNAPSHOT_GROUP_MAX);
        sometimes!(snapshots_grouped, count > 1);
        let claim = |Waiting { id, configuration, chunks, answer }| {
            (answer, (id, self.claim(id, turn), configuration, chunks))
        };
        let (answers, group): (Vec<_>, Vec<_>) =
            self.0.small.borrow_mut().drain(..count).map(claim).unzip();
        let swept = &self.0.sweep(turn).await;
        let mut writes = group.into_iter().enumerate().map(|(at, snapshot)| async move {
            let (id, claim, configuration, chunks) = snapshot;
            let claim = claim?;
            self.0.check_cleared(id, swept)?;
            let (manifest, files) = claim.write(chunks, configuration, at == 0, turn).await?;
            Ok::<_, WriteError>((claim, manifest, files))
        });
        let mut synced: Vec<Result<(Claim<D>, Manifest), WriteError>> = Vec::new();
        while synced.len() < count {
            let written = join_all(writes.by_ref().take(SNAPSHOT_GROUP_WRITES_MAX)).await;
            let syncs = written.into_iter().map(|written| async move {
                let (claim, manifest, files) = written?;
                let results = join_all(files.into_iter().map(Unsynced::sync)).await;
                results.into_iter().collect::<Result<(), _>>().map(|()| (claim, manifest))
            });
            synced.extend(join_all(syncs).await);
        }
        let renames = synced.into_iter().map(|synced| async move {
            let (mut claim, manifest) = synced?;
            claim.publish(manifest, turn).await
        });
        let results = join_all(renames).await;
        if results.iter().any(Result::is_err) {
            // Ignore a failed removal: `sweep` logs it, and a later sweep retries.
            let _ = self.0.sweep(turn).await;
        }
        for (answer, result) in answers.into_iter().zip(results) {
            let _ = answer.send(result);
        }
    }
}

#[cfg(test)]
mod tests;
