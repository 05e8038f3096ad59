//! The state machine of the benchmark. It counts the commands and reads each of them.

use bytes::{BufMut, Bytes, BytesMut};
use coracle::snapshot::{BufferedSnapshot, Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::{App, Apply, ApplyRun, Kind, StateMachine};

/// Size of the sequence number with which the commands of a producer start.
pub const SEQUENCE_BYTES: usize = 8;

/// The byte with which commands are filled. A command of only this byte has no sequence number.
pub const FILLER: u8 = b'v';

/// The name of the kind that [`plain_kind`] returns.
pub const KIND: &str = "reader";

/// Returns the kind for single proposals and batches.
pub fn plain_kind() -> Kind {
    Kind::bytes(|_| Reader::default()).without_sessions()
}

/// Defines an application with `shards` fixed shards of the [`plain_kind`].
pub fn plain(shards: u32) -> App {
    App::new().fixed(KIND, plain_kind(), shards)
}

/// Defines the application for producers. It has sessions, and checks the order of the commands.
pub fn ordered(shards: u32) -> App {
    // The data that `embedded serve` has stored in earlier releases has no name for the kind.
    App::new().fixed("", Kind::bytes(|_| Reader::ordered()), shards)
}

/// The state of a [`Reader`], which is also its answer to any query and its snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Applied commands.
    pub applied: u64,
    /// The sum of the first bytes of the applied commands.
    sum: u64,
    /// Commands whose sequence number did not match the order in which they were applied.
    pub misplaced: u64,
}

impl Tally {
    fn encode(self, out: &mut impl BufMut) {
        out.put_u64_le(self.applied);
        out.put_u64_le(self.sum);
        out.put_u64_le(self.misplaced);
    }

    /// Decodes the answer to a query.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[applied, sum, misplaced], []) = bytes.as_chunks() else { return None };
        let [applied, sum, misplaced] = [applied, sum, misplaced].map(u64::from_le_bytes);
        Some(Self { applied, sum, misplaced })
    }

    #[inline]
    fn read(&mut self, command: &[u8], checks_order: bool) {
        if checks_order && command.first_chunk() != Some(&self.applied.to_le_bytes()) {
            let has_number = command.iter().take(SEQUENCE_BYTES).any(|&byte| byte != FILLER);
            self.misplaced += u64::from(has_number);
        }
        self.sum += u64::from(command.first().copied().unwrap_or(0));
        self.applied += 1;
    }
}

/// A state machine that does the same work per command as the [floor](super::floor).
#[derive(Default)]
pub struct Reader {
    tally: Tally,
    checks_order: bool,
    restoring: SnapshotBuffer,
}

impl Reader {
    /// Creates a reader that also checks that the commands are numbered from 0, without gaps or
    /// repetitions.
    pub fn ordered() -> Self {
        Self { checks_order: true, ..Self::default() }
    }
}

impl StateMachine for Reader {
    fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
        self.tally.read(entry.payload, self.checks_order);
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, _: &mut BytesMut) {
        let mut tally = self.tally;
        run.for_each(|(_, command)| tally.read(command, self.checks_order));
        self.tally = tally;
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        self.tally.encode(reply);
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        let mut bytes = Vec::new();
        self.tally.encode(&mut bytes);
        Ok(Box::new(BufferedSnapshot::new(bytes)))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if let Some(bytes) = self.restoring.take(part)? {
            let damaged = || SnapshotError::Damaged("the tally has the wrong length".to_owned());
            self.tally = Tally::decode(&bytes).ok_or_else(damaged)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use coracle::batch::Payloads;
    use coracle::{LogIndex, ShardId, Term};

    use super::*;

    /// Applies `commands` to one machine with `apply_run` and to another one by one. Asserts that
    /// the tallies are equal, and returns the tally.
    fn tally(new: fn() -> Reader, commands: &Payloads) -> Tally {
        let (shard, term, index) = (ShardId(0), Term(1), LogIndex(1));
        let (mut whole, mut single, mut reply) = (new(), new(), BytesMut::new());
        whole.apply_run(&mut ApplyRun::new(shard, term, index, commands), &mut reply);
        for payload in commands.iter_shared() {
            single.apply(Apply { shard, index, term, payload: &payload }, &mut reply);
        }
        assert_eq!(whole.tally, single.tally);
        whole.query(&Bytes::new(), &mut reply);
        Tally::decode(&reply).unwrap()
    }

    #[test]
    fn repeated_missing_and_swapped_commands_are_noticed() {
        for (numbers, misplaced) in [([0, 1, 2], 0), ([0, 1, 1], 1), ([0, 1, 3], 1), ([0, 2, 1], 2)]
        {
            let commands = numbers.map(u64::to_le_bytes).into_iter().collect();
            assert_eq!(tally(Reader::ordered, &commands).misplaced, misplaced, "{numbers:?}");
        }
    }

    #[test]
    fn commands_without_a_number_are_not_misplaced() {
        let commands = [&[FILLER; 20][..], &[], &2_u64.to_le_bytes()].into_iter().collect();
        assert_eq!(tally(Reader::ordered, &commands).misplaced, 0);
    }

    #[test]
    fn every_command_is_read() {
        let commands = [&[3, 100][..], &[], &[4]].into_iter().collect();
        let Tally { applied, sum, .. } = tally(Reader::default, &commands);
        assert_eq!((applied, sum), (3, 7));
    }
}
