//! A model of the files of one machine, which promises no more than the contract requires.

use std::collections::BTreeMap;

use coracle_base::LogIndex;
use fastrand::Rng;

use super::ledger::State;

/// Maximum number of old images to which files can be rolled back.
const OLD_MAX: usize = 32;

/// The content of the files at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Image {
    pub(crate) state: State,
    pub(crate) records: BTreeMap<u64, Vec<u8>>,
    /// The index of the last commit, or 0 if there are no records.
    pub(crate) applied: LogIndex,
}

/// How damaged files are replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// Opening the machine sets them aside.
    Own,
    /// They stay until the machine is cleared.
    InPlace,
    /// Opening the machine fails all others of the node. The files go once those are closed.
    Shared,
}

/// The files of one shard on one node.
#[derive(Debug, Default)]
pub(crate) struct Files {
    durable: Image,
    /// The images since `durable`, oldest first. A crash may leave any of them.
    unflushed: Vec<Image>,
    /// Some images that were durable earlier.
    old: Vec<Image>,
    /// The highest index ever committed.
    highest: LogIndex,
    /// The value of `highest` when the files last lost durable data.
    lost: Option<LogIndex>,
    /// Set if the files were reported as damaged, and have not been replaced yet.
    pub(crate) mark: Option<Mark>,
    /// Whether the shard's log has lost data, and the machine has not been flushed since.
    pub(crate) has_damaged_log: bool,
    /// Whether the running process has failed to flush commits that the files still show.
    pub(crate) has_failed_flush: bool,
}

impl Files {
    pub(crate) fn current(&self) -> &Image {
        self.unflushed.last().unwrap_or(&self.durable)
    }

    pub(crate) fn durable_index(&self) -> LogIndex {
        // The durable commit of a machine that is being replaced says nothing about the new state.
        let is_replaced = self.unflushed.iter().any(|image| image.records.is_empty());
        if is_replaced { LogIndex(0) } else { self.durable.applied }
    }

    /// Makes one atomic change, which is not durable yet.
    pub(crate) fn write(&mut self, change: impl FnOnce(&mut Image)) {
        let mut image = self.current().clone();
        change(&mut image);
        self.highest = self.highest.max(image.applied);
        self.unflushed.push(image);
    }

    pub(crate) fn flush(&mut self, rng: &mut Rng) {
        let Some(newest) = self.unflushed.pop() else { return };
        self.unflushed.clear();
        if self.old.len() == OLD_MAX {
            self.old.swap_remove(rng.usize(..OLD_MAX));
        }
        self.old.push(std::mem::replace(&mut self.durable, newest));
    }

    pub(crate) fn fail_flush(&mut self) {
        self.has_failed_flush = !self.unflushed.is_empty();
    }

    /// Loses some of the unflushed changes, and returns true if there were any. Without a power
    /// cut, the others stay in the system's cache and may be lost later.
    pub(crate) fn crash(&mut self, power_cut: bool, rng: &mut Rng) -> bool {
        self.has_failed_flush = false;
        let all = self.unflushed.len();
        let kept = [0, all, rng.usize(..=all), rng.usize(..=all)][rng.usize(..4)];
        self.unflushed.truncate(kept);
        if power_cut {
            self.flush(rng);
        }
        kept < all
    }

    /// Loses all unflushed changes, and returns true if there were any.
    pub(crate) fn return_to_flush(&mut self) -> bool {
        self.has_failed_flush = false;
        !std::mem::take(&mut self.unflushed).is_empty()
    }

    /// Records that the shard's log has lost data, which may make these files unusable.
    pub(crate) fn note_damaged_log(&mut self) {
        (self.lost, self.has_damaged_log) = (Some(self.highest), true);
    }

    pub(crate) fn remove(&mut self) {
        self.replace(Image::default());
    }

    /// Replaces the files with an old copy.
    pub(crate) fn roll_back(&mut self, rng: &mut Rng) {
        let image = rng.choice(&self.old).cloned().unwrap_or_default();
        self.replace(image);
    }

    fn replace(&mut self, image: Image) {
        self.durable = image;
        self.unflushed.clear();
        self.lost = Some(self.highest);
        (self.mark, self.has_failed_flush) = (None, false);
    }

    pub(crate) fn has_ever_lost_data(&self) -> bool {
        self.lost.is_some()
    }

    /// Returns true unless the files have lost data, or are about to, and have not made up for it.
    pub(crate) fn is_intact(&self) -> bool {
        self.mark.is_none()
            && !self.has_damaged_log
            && self.lost.is_none_or(|lost| self.durable.applied >= lost)
    }
}
