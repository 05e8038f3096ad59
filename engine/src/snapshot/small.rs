//! Stores small snapshots in groups that share their flushes.
//!
//! A snapshot waits for four flushes, which is most of the time that a small one takes. Small
//! snapshots therefore queue up in memory. The first task that may change the directory takes a
//! group from the queue and stores it concurrently. Each snapshot writes its two files at the same
//! time, and succeeds or fails on its own.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use coracle_wal::{AlignedBuf, Disk};
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use futures_util::{StreamExt, stream};

use crate::fifo_lock::Turn;
use crate::limits::{SNAPSHOT_GROUP_MAX, SNAPSHOT_GROUP_WRITES_MAX};
use crate::raft::membership::Configuration;
use crate::snapshot::{Manifest, SnapshotId, SnapshotStore, WriteError};

/// The snapshots that wait for the next group, oldest first.
pub(super) type Queue = RefCell<VecDeque<Waiting>>;

pub(super) struct Waiting {
    id: SnapshotId,
    configuration: Configuration,
    chunks: Vec<(AlignedBuf, usize)>,
    answer: oneshot::Sender<Result<Rc<Manifest>, WriteError>>,
}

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
        let claim = |waiting: Waiting| (self.claim(waiting.id, turn), waiting);
        let group: Vec<_> = self.0.small.borrow_mut().drain(..count).map(claim).collect();
        let swept = &self.0.sweep(turn).await;
        let writes = group.into_iter().enumerate().map(|(at, (claim, waiting))| async move {
            let Waiting { id, configuration, chunks, answer } = waiting;
            let result = match claim.and_then(|it| self.0.check_cleared(id, swept).map(|()| it)) {
                Ok(claim) => claim.write(chunks, configuration, at == 0, turn).await,
                Err(error) => Err(error),
            };
            (answer, result)
        });
        let results = stream::iter(writes).buffer_unordered(SNAPSHOT_GROUP_WRITES_MAX);
        let results: Vec<_> = results.collect().await;
        if results.iter().any(|(_, result)| result.is_err()) {
            // Ignore a failed removal: `sweep` logs it, and a later sweep retries.
            let _ = self.0.sweep(turn).await;
        }
        for (answer, result) in results {
            let _ = answer.send(result);
        }
    }
}

#[cfg(test)]
mod tests;
