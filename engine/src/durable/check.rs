//! Runs the steps of a check of a durable replica's files, beside the jobs of its machine.

use std::mem;
use std::sync::Arc;

use super::worker::{Worker, panicked};
use crate::machine::durable::MachineError;
use crate::machine::panics::contain_panic;
use crate::machine::stored_files::{Cursor, StoredFiles};

#[derive(Clone, Copy)]
pub(crate) enum Files {
    Machine,
    Feed,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnDamage {
    /// Only returns the error.
    Report,
    /// Also marks the files and suspends the replica, as any other read does.
    Suspend,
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
        on_damage: OnDamage,
    ) -> Result<bool, MachineError> {
        let closed = || MachineError::failed("its state machine is closed");
        self.machine().check_running().map_err(|_| closed())?;
        let (machine, feed) = match files {
            Files::Machine => (self.stored.borrow().clone(), None),
            Files::Feed => (None, self.feed.retained()),
        };
        if machine.is_none() && feed.is_none() {
            return Ok(false);
        }
        let (mut lent, in_use) = (mem::take(cursor), self.use_files());
        let step = self.run(move || {
            let feed = feed.map(|it| Arc::new(it) as Arc<dyn StoredFiles>);
            let files = feed.or_else(|| machine?.upgrade());
            let check = || files.as_ref().ok_or_else(closed)?.check(&mut lent);
            let result = contain_panic(check).unwrap_or_else(panicked);
            if on_damage == OnDamage::Suspend {
                in_use.mark_if_damaged(&result);
            }
            Ok((lent, result))
        });
        let result;
        (*cursor, result) = step.await?;
        result.inspect_err(|error| {
            if on_damage == OnDamage::Suspend && error.is_damage() {
                self.stop(error);
            }
        })
    }

    /// Reads all files without a pause. Damage that a second attempt confirms suspends the replica.
    pub(super) async fn has_intact_files(&self) -> bool {
        for files in [Files::Machine, Files::Feed] {
            let (mut cursor, mut on_damage) = (Cursor::default(), OnDamage::Report);
            loop {
                on_damage = match self.check(files, &mut cursor, on_damage).await {
                    Ok(true) => OnDamage::Report,
                    Ok(false) => break,
                    // Only the scrub can tell whether the other shards in those files can be rebuilt.
                    Err(error) if on_damage == OnDamage::Report && !error.prevents_opening => {
                        OnDamage::Suspend
                    }
                    Err(error) => {
                        tracing::warn!(shard = %self.shard(), "cannot verify this replica: {error}");
                        return false;
                    }
                };
            }
        }
        true
    }
}
