//! [`Batch`]: many commands that are proposed as one request, and its outcome.

use coracle_base::collections::buffer::Buffer;
use coracle_base::collections::payloads::{self, LENGTH_BYTES, from_packed};
use coracle_base::limits::{BATCH_BYTES_MAX, PAYLOAD_BYTES_MAX};
use coracle_base::{LogIndex, Payloads, Term};
use coracle_shard::limits::BATCH_COMMANDS_MAX;
use thiserror::Error;

use crate::error::ProposeError;

/// Commands for one shard that are proposed together: one buffer, one hand-over to the core, and
/// one future.
///
/// The commands get consecutive log indexes and are applied in order, each as an entry of its own.
/// A batch is accepted or refused as a whole, but it is **not atomic**: if the leader fails, only a
/// prefix may be committed. [`BatchError`] says what is known in that case.
///
/// ```
/// # mod coracle { pub use coracle_engine::{self as batch, Batch}; }
/// use coracle::Batch;
/// use coracle::batch::Replies;
///
/// let mut batch = Batch::new().with_replies(Replies::All);
/// batch.push(b"add 1");
/// batch.push(b"add 2");
/// assert_eq!(batch.len(), 2);
/// ```
#[derive(Clone, Debug, Default)]
pub struct Batch {
    packed: Buffer,
    count: usize,
    /// The size of all commands, including their length prefixes. Commands beyond the batch limits
    /// are counted, but not stored.
    bytes: usize,
    /// The position and length of the first command that is too large.
    oversized: Option<(usize, usize)>,
    replies: Replies,
}

/// The replies that a [`Batch`] asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Replies {
    /// No replies. This is fastest, because the leader can apply many commands in one call.
    #[default]
    None,
    /// The reply to the last command.
    Last,
    /// The reply to every command, up to
    /// [`BATCH_REPLY_BYTES_MAX`](crate::limits::BATCH_REPLY_BYTES_MAX) in total.
    All,
}

impl Batch {
    /// Creates an empty batch that asks for no replies.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty batch with room for `commands` commands of `bytes` bytes in total.
    #[must_use]
    pub fn with_capacity(commands: usize, bytes: usize) -> Self {
        let packed = commands.saturating_mul(LENGTH_BYTES).saturating_add(bytes);
        Self { packed: Buffer::with_capacity(packed.min(BATCH_BYTES_MAX)), ..Self::default() }
    }

    /// Sets which replies are returned.
    #[must_use]
    pub fn with_replies(mut self, replies: Replies) -> Self {
        self.replies = replies;
        self
    }

    /// Copies a command to the end of the batch.
    ///
    /// If the command exceeds a limit, proposing the batch fails with an error that names the
    /// limit. Use [`has_room_for`](Self::has_room_for) to fill batches up to their limits.
    #[inline]
    pub fn push(&mut self, command: impl AsRef<[u8]>) {
        push_tagged(self, None, command.as_ref());
    }

    /// Returns true if the batch stays within its limits after a command of `bytes` bytes is
    /// pushed.
    #[inline]
    #[must_use]
    pub fn has_room_for(&self, bytes: usize) -> bool {
        bytes <= PAYLOAD_BYTES_MAX
            && self.count < BATCH_COMMANDS_MAX
            && self.bytes.saturating_add(LENGTH_BYTES + bytes) <= BATCH_BYTES_MAX
    }

    /// Returns the number of commands.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns true if there are no commands.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the size that counts towards [`BATCH_BYTES_MAX`]: the commands, and 4 bytes for
    /// each.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Like [`Batch::push`], and puts `tag` before the command.
#[inline]
pub fn push_tagged(batch: &mut Batch, tag: Option<u8>, command: &[u8]) {
    let length = tag.iter().len() + command.len();
    if batch.has_room_for(length) {
        batch.packed.pack(tag, command);
    } else if length > PAYLOAD_BYTES_MAX {
        batch.oversized.get_or_insert((batch.count, length));
    }
    batch.count += 1;
    batch.bytes = batch.bytes.saturating_add(LENGTH_BYTES + length);
}

/// Checks the limits and converts the batch to its wire form.
pub fn seal(batch: Batch) -> Result<SealedBatch, BatchError> {
    if let Some((position, bytes)) = batch.oversized {
        return Err(BatchError::CommandTooLarge { position, bytes, max: PAYLOAD_BYTES_MAX });
    }
    check_size(batch.count, batch.bytes)?;
    let commands = payloads::from_valid(batch.count as u32, batch.packed.freeze());
    Ok(SealedBatch { commands, replies: batch.replies })
}

impl<C: AsRef<[u8]>> Extend<C> for Batch {
    fn extend<I: IntoIterator<Item = C>>(&mut self, commands: I) {
        commands.into_iter().for_each(|command| self.push(command));
    }
}

impl<C: AsRef<[u8]>> FromIterator<C> for Batch {
    fn from_iter<I: IntoIterator<Item = C>>(commands: I) -> Self {
        let mut batch = Self::new();
        batch.extend(commands);
        batch
    }
}

fn check_size(commands: usize, bytes: usize) -> Result<(), BatchError> {
    if commands == 0 {
        Err(BatchError::Empty)
    } else if commands > BATCH_COMMANDS_MAX || bytes > BATCH_BYTES_MAX {
        Err(BatchError::TooLarge { commands, bytes })
    } else {
        Ok(())
    }
}

/// A batch that is known to be within its limits. Cloning is cheap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedBatch {
    pub(crate) commands: Payloads,
    pub(crate) replies: Replies,
}

impl SealedBatch {
    /// Reads `count` commands, each prefixed with its length. Returns `None` if they are malformed
    /// or exceed a limit.
    #[must_use]
    pub fn from_packed(count: u32, packed: bytes::Bytes, replies: Replies) -> Option<Self> {
        check_size(count as usize, packed.len()).ok()?;
        Some(Self { commands: from_packed(count, packed, PAYLOAD_BYTES_MAX)?, replies })
    }

    /// Takes `commands` that come from a sealed batch.
    #[must_use]
    pub fn from_sealed(commands: Payloads, replies: Replies) -> Self {
        Self { commands, replies }
    }

    /// Returns the commands.
    #[must_use]
    pub fn commands(&self) -> &Payloads {
        &self.commands
    }

    /// Returns which replies are wanted.
    #[must_use]
    pub fn replies(&self) -> Replies {
        self.replies
    }
}

/// Commands of a [`Batch`] that are committed and applied.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CommittedBatch {
    /// The term of the commands' log entries.
    pub term: Term,
    /// The log index of the first command. The others follow without gaps.
    pub first_index: LogIndex,
    /// The number of commands.
    pub count: usize,
    /// The [replies](Replies) that were asked for, in order.
    ///
    /// Replies beyond [`BATCH_REPLY_BYTES_MAX`](crate::limits::BATCH_REPLY_BYTES_MAX) are dropped,
    /// so there can be fewer than were asked for. Their commands are applied all the same.
    pub replies: Payloads,
}

impl CommittedBatch {
    /// Creates the outcome of `count` commands from `first_index` on.
    #[must_use]
    pub fn new(term: Term, first_index: LogIndex, count: usize, replies: Payloads) -> Self {
        Self { term, first_index, count, replies }
    }

    /// Returns the log index of the last command.
    #[must_use]
    pub fn last_index(&self) -> LogIndex {
        LogIndex(self.first_index.0.saturating_add(self.count as u64).saturating_sub(1))
    }
}

/// Why a [`Batch`] was not applied as a whole. `E` is the error of a single proposal on the same
/// handle.
///
/// The log never holds a command of a batch without all commands before it. So whatever happens,
/// the commands that take effect are a prefix of the batch, and [`applied`](Self::applied) is a
/// lower bound on its length. The bound is exact unless the [cause](Self::cause) says that the
/// outcome is unknown.
///
/// [`Rejected`](Self::Rejected) is the exception: commands that the shard drops as malformed leave
/// gaps in that prefix.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum BatchError<E = ProposeError> {
    /// The batch has no commands.
    #[error("the batch is empty: push at least one command")]
    Empty,
    /// The batch exceeds [`BATCH_COMMANDS_MAX`] or [`BATCH_BYTES_MAX`]. Nothing was proposed.
    #[error(
        "the batch has {commands} commands in {bytes} bytes, at most {BATCH_COMMANDS_MAX} commands and \
         {BATCH_BYTES_MAX} bytes are allowed: split it"
    )]
    #[non_exhaustive]
    TooLarge {
        /// The number of commands.
        commands: usize,
        /// The size of the batch, as returned by [`Batch::bytes`].
        bytes: usize,
    },
    /// One command is too large. Nothing was proposed.
    #[error("command {position} of the batch has {bytes} bytes, at most {max} are allowed")]
    #[non_exhaustive]
    CommandTooLarge {
        /// The command's position in the batch, from 0.
        position: usize,
        /// The command's length in bytes.
        bytes: usize,
        /// The maximum length of a command in bytes.
        max: usize,
    },
    /// No command is known to be applied. If the cause says that the outcome is unknown, any prefix
    /// of the batch may be applied. Otherwise none of it is.
    #[error(transparent)]
    Failed(E),
    /// A prefix of the batch is applied. The remaining commands failed with `cause`, which has the
    /// same meaning as in [`Failed`](Self::Failed).
    #[error("only the first {} commands of the batch are known to have been applied: \
        {cause}", .applied.count)]
    Interrupted {
        /// The commands that are applied.
        applied: CommittedBatch,
        /// The error for the remaining commands.
        cause: E,
    },
    /// The shard's sessions or timers dropped a command that is not in their format. Other commands
    /// of the batch may have been applied, so do not send it again.
    #[error("command {position} of the batch was dropped: {reason}")]
    Rejected {
        /// The position of a dropped command, from 0. With [`Replies::Last`], only the last command
        /// is checked.
        position: usize,
        /// Why the command was dropped, and the suggested remedy.
        reason: String,
    },
}

impl<E> BatchError<E> {
    /// Returns how many commands at the start of the batch are known to be applied.
    #[must_use]
    pub fn applied(&self) -> usize {
        match self {
            Self::Interrupted { applied, .. } => applied.count,
            _ => 0,
        }
    }

    /// Returns the error for the commands after the applied prefix, if the batch was valid but not
    /// committed as a whole.
    #[must_use]
    pub fn cause(&self) -> Option<&E> {
        match self {
            Self::Failed(cause) | Self::Interrupted { cause, .. } => Some(cause),
            _ => None,
        }
    }

    /// Converts the underlying proposal error, if there is one, with `convert`.
    #[must_use]
    pub fn map_cause<F>(self, convert: impl FnOnce(E) -> F) -> BatchError<F> {
        match self {
            Self::Empty => BatchError::Empty,
            Self::TooLarge { commands, bytes } => BatchError::TooLarge { commands, bytes },
            Self::CommandTooLarge { position, bytes, max } => {
                BatchError::CommandTooLarge { position, bytes, max }
            }
            Self::Failed(cause) => BatchError::Failed(convert(cause)),
            Self::Interrupted { applied, cause } => {
                BatchError::Interrupted { applied, cause: convert(cause) }
            }
            Self::Rejected { position, reason } => BatchError::Rejected { position, reason },
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle_base::collections::payloads::packed_bytes;

    use super::*;

    #[test]
    fn a_batch_at_its_limits_is_valid() {
        let mut many: Batch = std::iter::repeat_n(b"", BATCH_COMMANDS_MAX).collect();
        assert_eq!(seal(many.clone()).unwrap().commands.len(), BATCH_COMMANDS_MAX);
        assert!(!many.has_room_for(0));
        many.push(b"");
        let (commands, bytes) = (BATCH_COMMANDS_MAX + 1, many.bytes());
        assert_eq!(seal(many), Err(BatchError::TooLarge { commands, bytes }));

        let mut large: Batch = std::iter::repeat_n(vec![0; (1 << 20) - LENGTH_BYTES], 4).collect();
        assert_eq!(packed_bytes(&seal(large.clone()).unwrap().commands), BATCH_BYTES_MAX);
        large.push(b"x");
        let stored = large.packed.as_ref().len();
        assert_eq!(stored, BATCH_BYTES_MAX, "commands beyond the limit take no memory");
        assert_eq!(
            seal(large),
            Err(BatchError::TooLarge { commands: 5, bytes: BATCH_BYTES_MAX + 5 })
        );
    }

    #[test]
    fn errors_name_the_cause() {
        assert_eq!(seal(Batch::new()), Err(BatchError::Empty));
        let (max, bytes) = (PAYLOAD_BYTES_MAX, PAYLOAD_BYTES_MAX + 1);
        let batch: Batch = [vec![1], vec![0; bytes], vec![2]].into_iter().collect();
        assert_eq!(seal(batch), Err(BatchError::CommandTooLarge { position: 1, bytes, max }));
    }
}
