//! Records durable changes, so that checks can track the durable state without rereading all of it.

use coracle_wal::limits::BLOCK_BYTES;

/// A change to a directory's durable state. Files are identified by number, because names change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DurableChange {
    /// Content was written, in whole blocks.
    Written {
        /// The file.
        file: u32,
        /// Offset in bytes.
        position: u64,
        /// Length in bytes.
        len: u64,
    },
    /// A file grew. Content beyond the old size may have been written earlier.
    Grown {
        /// The file.
        file: u32,
        /// The new durable size.
        size: u64,
    },
    /// Names changed. A file that gets its first durable name may already have content, so read all
    /// of it.
    Names,
    /// Anything may have changed, after a power cut or a wipe of the directory.
    Reset,
}

/// Counts durable changes, and records them after the first call to `drain`.
#[derive(Default)]
pub(super) struct Watch {
    pub(super) version: u64,
    kept: Option<Vec<DurableChange>>,
}

impl Watch {
    fn note(&mut self, change: DurableChange) {
        self.version += 1;
        if let Some(kept) = &mut self.kept {
            kept.push(change);
        }
    }

    pub(super) fn written(&mut self, file: u32, page: u32) {
        const BLOCK: u64 = BLOCK_BYTES as u64;
        let here = u64::from(page) * BLOCK;
        if let Some(DurableChange::Written { file: last, position, len }) =
            self.kept.as_mut().and_then(|kept| kept.last_mut())
            && *last == file
            && *position + *len == here
        {
            self.version += 1;
            *len += BLOCK;
            return;
        }
        self.note(DurableChange::Written { file, position: here, len: BLOCK });
    }

    pub(super) fn grown(&mut self, file: u32, size: u64) {
        self.note(DurableChange::Grown { file, size });
    }

    pub(super) fn names(&mut self) {
        self.note(DurableChange::Names);
    }

    pub(super) fn reset(&mut self) {
        if let Some(kept) = &mut self.kept {
            kept.clear();
        }
        self.note(DurableChange::Reset);
    }

    /// Moves the recorded changes to `into`. The first call yields a reset.
    pub(super) fn drain(&mut self, into: &mut Vec<DurableChange>) {
        match &mut self.kept {
            Some(kept) => into.append(kept),
            None => {
                self.kept = Some(Vec::new());
                into.push(DurableChange::Reset);
            }
        }
    }
}
