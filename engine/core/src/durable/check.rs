//! Runs the steps of a check of a durable replica's files, beside the jobs of its machine.
//!
//! A check only records damage. `core/lifecycle/findings.rs` decides when the machine stops for it.

use std::mem;
use std::ops::RangeInclusive;
use std::sync::Arc;

use coracle_base::ShardId;
use coracle_base::panics::contain_panic;
use coracle_shard::machine::durable::{
    MachineError, in_shared_files, is_cured_by_flush, is_in_shared_files, lost_shards,
};
use coracle_shard::machine::stored_files::{Cursor, StoredFiles};

use super::worker::{Worker, panicked};
use crate::limits::CHECK_TRIES;

#[derive(Clone, Copy)]
pub(crate) enum Files {
    Machine,
    Feed,
}

/// The files that a repair replaces.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Extent {
    /// Only this shard's files.
    Own,
    /// Shared files, from which this shard can still be copied.
    SharedFiles,
    /// Shared files, any repair of which drops this shard.
    SharedData,
}

/// Damage in the files of a machine that still works.
pub(super) struct Finding {
    reason: String,
    extent: Extent,
    /// The shards that need the same bytes, until they have been told.
    neighbours: Option<RangeInclusive<ShardId>>,
}

impl Worker {
    /// Returns true if the application keeps the machine's files, so that only a view can read them.
    pub(crate) fn has_opaque_files(&self) -> bool {
        self.stored.borrow().is_none()
    }

    /// Runs [`StoredFiles::check`] on another thread.
    pub(crate) async fn check(
        &self,
        files: Files,
        cursor: &mut Cursor,
    ) -> Result<bool, MachineError> {
        let closed = || MachineError::failed("its state machine is closed");
        self.machine().check_running().map_err(|_| closed())?;
        let (machine, feed) = match files {
            Files::Machine => (self.stored.borrow().clone(), None),
            Files::Feed => (None, self.machine().feed().retained()),
        };
        if machine.is_none() && feed.is_none() {
            return Ok(false);
        }
        let mut lent = mem::take(cursor);
        let step = self.run(move || {
            let feed = feed.map(|it| Arc::new(it) as Arc<dyn StoredFiles>);
            let files = feed.or_else(|| machine?.upgrade());
            let check = || files.as_ref().ok_or_else(closed)?.check(&mut lent);
            let result = contain_panic(check).unwrap_or_else(panicked);
            Ok((lent, result))
        });
        let result;
        (*cursor, result) = step.await?;
        result
    }

    /// Reads all files without a pause, and records the result.
    pub(super) async fn has_intact_files(&self) -> bool {
        let is_recheck = self.is_recheck();
        for files in [Files::Machine, Files::Feed] {
            let (mut cursor, mut failures) = (Cursor::default(), 0);
            loop {
                match self.check(files, &mut cursor).await {
                    Ok(true) => failures = 0,
                    Ok(false) => break,
                    Err(_) if failures + 1 < CHECK_TRIES => failures += 1,
                    Err(error) => {
                        coracle_wal::log_warn!(shard = %self.shard(), "cannot verify this replica: {error}");
                        self.note_damage(&error);
                        return false;
                    }
                }
            }
        }
        if is_recheck {
            self.forget_damage();
        }
        true
    }

    /// Returns true if there is known damage, which a whole check that starts now would find again.
    pub(crate) fn is_recheck(&self) -> bool {
        self.damage().is_some() && !self.has_opaque_files()
    }

    /// Records the `error` of a check, if it is damage. The replica's next visit acts on it.
    pub(crate) fn note_damage(&self, error: &MachineError) {
        let shard = self.shard();
        if is_cured_by_flush(error) {
            coracle_wal::log_error!(%shard, "replacing a damaged file from memory: {error}");
            self.wants_rewrite.set(true);
        } else if error.is_damage() {
            if self.damage().is_none() {
                coracle_wal::log_error!(%shard, "this replica has damage, and serves until it may be rebuilt: {error}");
            }
            let extent = match lost_shards(error) {
                Some(_) => Extent::SharedData,
                None if is_in_shared_files(error) => Extent::SharedFiles,
                None => Extent::Own,
            };
            if self.damage() <= Some(extent) {
                let (reason, neighbours) = (error.to_string(), lost_shards(error));
                self.finding.replace(Some(Box::new(Finding { reason, extent, neighbours })));
            }
        }
    }

    /// Records damage that another shard has found in bytes that this one needs too.
    pub(crate) fn share_damage(&self, reason: &str) {
        let (reason, extent) = (reason.to_owned(), Extent::SharedData);
        self.finding.replace(Some(Box::new(Finding { reason, extent, neighbours: None })));
    }

    /// Returns, once, the shards that share the damage, and its description.
    pub(crate) fn take_neighbours(&self) -> Option<(RangeInclusive<ShardId>, String)> {
        let mut finding = self.finding.borrow_mut();
        finding.as_mut().and_then(|it| Some((it.neighbours.take()?, it.reason.clone())))
    }

    #[inline]
    pub(crate) fn damage(&self) -> Option<Extent> {
        self.finding.borrow().as_ref().map(|it| it.extent)
    }

    pub(crate) fn damage_reason(&self) -> Option<String> {
        self.finding.borrow().as_ref().map(|it| it.reason.clone())
    }

    pub(crate) fn wants_rewrite(&self) -> bool {
        self.wants_rewrite.get()
    }

    pub(crate) fn forget_damage(&self) {
        self.finding.take();
    }

    /// Marks the files and suspends the machine, as if a job had met the known damage.
    pub(crate) fn give_up(&self) {
        let Some(finding) = self.finding.take() else { return };
        let [marked, cause] = [(); 2].map(|()| {
            let error = MachineError::damaged(finding.reason.clone());
            if finding.extent == Extent::Own { error } else { in_shared_files(error) }
        });
        drop(self.run(move || Err::<(), _>(marked)));
        self.stop(&cause);
    }
}
