//! [`Pure`]: the state machine of a shard that is only a log.

use bytes::{Bytes, BytesMut};
use coracle_base::LogIndex;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::layers::session::Answer;
use coracle_shard::{
    Apply, ApplyRun, BufferedSnapshot, Restore, SnapshotError, SnapshotStream, StateMachine,
};

/// Starts a reply, to tell it from that of another state machine.
const TAG: &[u8] = b"CLI1";

/// Has no state. It replies with the entry's index, which a session then keeps for retries.
pub(crate) struct Pure;

impl Pure {
    /// Returns the index of an appended command, given that of its `entry` if the client knows it.
    /// Otherwise, only the reply of a pure log can tell.
    pub(crate) fn index_of(answer: &Answer, entry: Option<LogIndex>) -> Option<LogIndex> {
        entry.or_else(|| {
            let index = answer.reply.as_ref()?.strip_prefix(TAG)?;
            index.try_into().ok().map(u64::from_le_bytes).map(LogIndex)
        })
    }
}

fn put_index(index: LogIndex, reply: &mut BytesMut) {
    reply.extend_from_slice(TAG);
    reply.extend_from_slice(&index.0.to_le_bytes());
}

impl StateMachine for Pure {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        put_index(entry.index, reply);
    }

    fn apply_borrowed(&mut self, run: &ApplyRun<'_>, _: &[u8], reply: &mut BytesMut) {
        put_index(run.next_index().prev(), reply);
    }

    fn query(&self, _: &Bytes, _: &mut BytesMut) {}

    fn digest(&self) -> Option<Digest> {
        Some(Digest::default())
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        Ok(Box::new(BufferedSnapshot::new(Vec::new())))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        match part {
            Restore::Begin | Restore::End => Ok(()),
            Restore::Chunk(_) => Err(SnapshotError::Damaged(
                "it has the state of a state machine; use `Log::around` instead of `Log::new`"
                    .to_owned(),
            )),
        }
    }
}
