//! [`StoredFiles`]: reads the files of a durable machine in steps, in search of damage.

use std::collections::BTreeMap;

use crate::machine::durable::MachineError;

/// The files of one machine. They are read on any thread, while the machine keeps changing them.
pub trait StoredFiles: Send + Sync + 'static {
    /// Verifies about [`Cursor::STEP_BYTES`] from the disk, past all caches, and advances `cursor`.
    /// Returns false if nothing was left. Files that are newer than the first step may be left out.
    ///
    /// # Errors
    /// The files cannot be read. The next call repeats the step.
    fn check(&self, cursor: &mut Cursor) -> Result<bool, MachineError>;
}

/// The progress of a check. It keeps no file open or on the disk.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Cursor {
    /// Identifies the current file, or is `None` at the start. Only this field survives a restart.
    pub file: Option<u64>,
    /// The position in that file.
    pub offset: u64,
    /// Any other number that the next step in that file needs.
    pub mark: u64,
    /// The bytes that were read since the caller last took this count.
    pub bytes: u64,
    /// Present if all shards are checked in turn. Says of each shared file that has been read
    /// whether it is intact.
    pub shared: Option<BTreeMap<u128, bool>>,
}

impl Cursor {
    /// The usual size of a step.
    pub const STEP_BYTES: usize = crate::limits::CHECK_STEP_BYTES;

    /// Moves to the start of a file.
    pub fn seek(&mut self, file: Option<u64>) {
        (self.file, self.offset, self.mark) = (file, 0, 0);
    }

    /// Returns true if the file with this number is not finished, in a check that begins with the
    /// highest number. That order lets it end however fast new files appear.
    #[must_use]
    pub fn is_pending(&self, file: u64) -> bool {
        self.file.is_none_or(|end| file < end)
    }

    /// Continues in the pending file with the highest number.
    pub fn enter(&mut self, file: u64) {
        if self.file != Some(file + 1) {
            self.seek(Some(file + 1));
        }
    }

    /// Finishes the file that was entered.
    pub fn leave(&mut self, file: u64) {
        self.seek(Some(file));
    }
}
