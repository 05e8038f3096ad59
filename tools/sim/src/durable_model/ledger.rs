//! The state of a machine, and the one history of states that all replicas of a shard must follow.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use coracle_base::LogIndex;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::versions;

use crate::checks::hash_bytes;

/// Number of words in a state, which is enough for a view of many chunks.
const WORDS: usize = 24;

/// The unique number at the start of each write.
pub(crate) type WriteId = u64;

/// The name of a violated invariant, and a message.
pub(crate) type Wrong = (&'static str, String);

/// A count of entries, a hash chain of them, and earlier values of that chain. It has no words
/// before the first entry. Each migration adds the value that the chain had then.
#[derive(Clone, Debug, Default)]
pub(crate) struct State(pub(super) Vec<u64>);

impl State {
    pub(crate) fn apply(&mut self, index: LogIndex, payload: &[u8]) {
        self.0.resize(self.0.len().max(WORDS), 0);
        let meaning = hash_bytes(payload).rotate_left(versions::in_effect() - 1);
        let meaning = self.0[WORDS..].iter().copied().fold(meaning, u64::wrapping_add);
        let link = [self.0[1], index.0, meaning].map(u64::to_be_bytes);
        let chain = hash_bytes(link.as_flattened());
        self.0[0] += 1;
        self.0[1] = chain;
        self.0[2 + chain as usize % (WORDS - 2)] = chain;
    }

    pub(super) fn migrate(&mut self) {
        self.0.resize(self.0.len().max(WORDS), 0);
        self.0.push(self.0[1]);
    }

    pub(super) fn migrations(&self) -> usize {
        self.0.len().saturating_sub(WORDS)
    }

    pub(super) fn digest(&self) -> Digest {
        self.0.iter().fold(Digest::default(), |digest, word| digest.and(word.to_be_bytes()))
    }

    /// Returns the summary, in which a migration shows only after the next entry.
    pub(crate) fn summary(&self) -> Summary {
        let words = if self.0.first() == Some(&0) { 0 } else { WORDS };
        let bytes: Vec<u8> =
            self.0.iter().take(words).flat_map(|word| word.to_be_bytes()).collect();
        Summary { count: self.0.first().copied().unwrap_or(0), digest: hash_bytes(&bytes) }
    }
}

/// Identifies a state. It is the reply to every write and read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    count: u64,
    digest: u64,
}

impl Summary {
    pub(crate) fn put(self, reply: &mut impl BufMut) {
        reply.put_u64(self.count);
        reply.put_u64(self.digest);
    }

    fn decode(reply: &[u8]) -> Result<Self, String> {
        let ([count, digest], []) = reply.as_chunks() else {
            return Err(format!("the reply {reply:?} is not a state"));
        };
        Ok(Self { count: u64::from_be_bytes(*count), digest: u64::from_be_bytes(*digest) })
    }
}

/// The history of one shard.
pub(crate) struct Ledger {
    /// The empty state at index 0, and the state after each entry that reached a machine.
    states: Vec<(LogIndex, Summary)>,
    /// The index up to which `states` is complete.
    known: LogIndex,
    writes: BTreeMap<WriteId, (LogIndex, Summary)>,
    /// The payloads that reached a machine.
    pub(crate) commands: BTreeMap<LogIndex, Bytes>,
    /// The time at which a client first sent each write.
    pub(crate) sent: BTreeMap<WriteId, Duration>,
}

impl Ledger {
    pub(crate) fn new() -> Self {
        let states = vec![(LogIndex(0), State::default().summary())];
        let (writes, commands, sent) = Default::default();
        Self { states, known: LogIndex(0), writes, commands, sent }
    }

    /// Checks that a machine has `state` after all entries up to `index`.
    pub(crate) fn reached(&mut self, index: LogIndex, state: Summary) -> Result<(), Wrong> {
        self.known = self.known.max(index);
        let (_, expected) = self.states[self.states.partition_point(|(at, _)| *at <= index) - 1];
        if state == expected {
            return Ok(());
        }
        Err(("replicas", format!("the state at index {index} is {state:?}, not {expected:?}")))
    }

    /// Checks that the write at `index` takes a machine from the state `before` to `after`.
    pub(crate) fn applied(
        &mut self,
        index: LogIndex,
        id: WriteId,
        (before, after): (Summary, Summary),
    ) -> Result<(), Wrong> {
        let (first, _) = *self.writes.entry(id).or_insert((index, after));
        if first != index {
            return Err(("once", format!("write {id} is applied at index {first} and at {index}")));
        }
        self.reached(index.prev(), before)?;
        if index > self.known {
            self.states.push((index, after));
        }
        self.reached(index, after)
    }

    /// Returns the number of writes that any replica has applied.
    pub(crate) fn count(&self) -> u64 {
        self.states.len() as u64 - 1
    }

    pub(crate) fn has_applied(&self, id: WriteId) -> bool {
        self.writes.contains_key(&id)
    }

    /// Checks the reply to a read that began when `least` writes had been applied.
    pub(crate) fn check_read(&self, least: u64, reply: &[u8]) -> Result<(), String> {
        let state = Summary::decode(reply)?;
        if self.states.get(state.count as usize).is_none_or(|(_, known)| *known != state) {
            return Err(format!("a read returns {state:?}, which no replica had"));
        }
        if state.count < least {
            return Err(format!("a read sees {} writes, but began after {least}", state.count));
        }
        Ok(())
    }

    /// Checks that a write's reply is the one that its first application gave.
    pub(crate) fn check_write(&self, id: WriteId, reply: &[u8]) -> Result<(), String> {
        let state = Summary::decode(reply)?;
        match self.writes.get(&id) {
            Some((_, known)) if *known == state => Ok(()),
            known => Err(format!("write {id} is answered {state:?}, but was applied as {known:?}")),
        }
    }
}
