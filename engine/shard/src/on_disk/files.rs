//! [`MachineFiles`]: opens the durable state machines of a node.

use std::io;

use coracle_base::ShardId;

use crate::machine::durable::MachineError;
use crate::machine::extended::ExtendedMachine;

/// The files of a node's durable state machines. The methods are called from worker threads.
pub trait MachineFiles: Send + Sync + 'static {
    /// Opens the state machine of a shard, which is empty if it has no files. It is called
    /// again after damage or a full disk, once the previous machine and its views are dropped.
    ///
    /// # Errors
    /// The core then fails to start. To have damaged files rebuilt instead, set them aside and
    /// return an empty machine. A running core retries after damage or a full disk.
    fn open(&self, shard: ShardId) -> Result<Box<dyn ExtendedMachine>, MachineError>;

    /// Records that a shard's files are [damaged](MachineError::damaged), so that the next
    /// [`open`](Self::open) does not use them.
    fn mark_damaged(&self, shard: ShardId);

    /// Like [`mark_damaged`](Self::mark_damaged), for [shared files](crate::machine::durable::in_shared_files).
    fn mark_shared_damage(&self, shard: ShardId) {
        self.mark_damaged(shard);
    }

    /// Returns true if [`open`](Self::open) has left a damaged state in place, because it cannot be
    /// set aside alone. The machine then counts as empty.
    fn is_marked(&self, _shard: ShardId) -> bool {
        false
    }

    /// Records, durably, that a [marked](Self::is_marked) machine has been cleared.
    fn unmark(&self, _shard: ShardId) -> Result<(), MachineError> {
        Ok(())
    }

    /// Returns true if shared files work again, so that the next [`open`](Self::open) discards nothing.
    fn can_resume(&self, _shard: ShardId) -> bool {
        false
    }

    /// Records whether this replica is its shard's only voter. The call is repeated after an error.
    fn set_only_voter(&self, _shard: ShardId, _is_alone: bool) -> io::Result<()> {
        Ok(())
    }
}
