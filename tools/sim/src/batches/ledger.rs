//! The record of all batches that were proposed and all commands that were applied, and the checks
//! between the two.
//!
//! The first command of each batch starts with the number of the batch. The others need no mark and
//! may be empty: a leader appends a whole batch at once, so only an entry of a later term can
//! interrupt it.

use std::ops::RangeInclusive;

use bytes::Bytes;
use coracle_base::{LogIndex, ShardId, Term};
use coracle_engine::{BatchError, CommittedBatch, ProposeError, Replies};
use coracle_shard::machine::versions;

use crate::checks::hash_bytes;
use crate::releases::Feature;

/// The name of an invariant, and how it was violated.
pub(super) type Wrong = (&'static str, String);

/// The state of a shard: how many commands it has applied, and a hash of them in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    count: u64,
    hash: u64,
}

impl State {
    /// Returns the next state, which depends on the version in effect.
    pub(super) fn after(self, command: &[u8]) -> Self {
        let meaning = hash_bytes(command).rotate_left(versions::in_effect() - 1);
        let both = [self.hash.to_le_bytes(), meaning.to_le_bytes()];
        Self { count: self.count + 1, hash: hash_bytes(both.as_flattened()) }
    }

    /// Returns the reply to the command that led to this state. An empty command has an empty
    /// reply.
    pub(super) fn reply(self, command: &[u8]) -> Vec<u8> {
        self.hash.to_le_bytes()[..command.len().min(8)].to_vec()
    }

    pub(super) fn encode(self) -> Vec<u8> {
        [self.count.to_le_bytes(), self.hash.to_le_bytes()].concat()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let ([count, hash], []) = bytes.as_chunks() else { return None };
        Some(Self { count: u64::from_le_bytes(*count), hash: u64::from_le_bytes(*hash) })
    }
}

/// A command that some replica has applied.
#[derive(Clone, Copy)]
struct Applied {
    place: (Term, LogIndex),
    batch: usize,
    after: State,
}

/// One call of `propose_batch` or `propose`.
struct Proposal {
    shard: ShardId,
    commands: Vec<Bytes>,
    replies: Replies,
    /// The number of the proposal that the same caller sent to the same core just before this one.
    sent_after: Option<usize>,
    /// The position of the proposal's first command in the history of the shard.
    start: usize,
    applied: usize,
    /// Upper bound on how many of the proposal's commands may ever be applied.
    applied_max: usize,
    /// Whether a proposal that was sent after this one has been applied.
    is_overtaken: bool,
}

pub(super) struct Ledger {
    proposals: Vec<Proposal>,
    /// The applied commands of each shard.
    histories: Vec<Vec<Applied>>,
    wrong: Option<Wrong>,
}

impl Ledger {
    pub(super) fn new(shards: u32) -> Self {
        Self { proposals: Vec::new(), histories: vec![Vec::new(); shards as usize], wrong: None }
    }

    /// Takes the first violation.
    pub(super) fn take_wrong(&mut self) -> Option<Wrong> {
        self.wrong.take()
    }

    /// Keeps a violation if it is the first.
    pub(super) fn keep(&mut self, outcome: Result<(), Wrong>) {
        self.wrong = self.wrong.take().or(outcome.err());
    }

    /// Returns how many commands of a shard have been applied anywhere.
    pub(super) fn applied(&self, shard: ShardId) -> u64 {
        self.histories[shard.0 as usize].len() as u64
    }

    /// Records a proposal and returns its number. The number is put in front of the first command.
    pub(super) fn propose(
        &mut self,
        shard: ShardId,
        commands: &mut [Bytes],
        replies: Replies,
        sent_after: Option<usize>,
    ) -> usize {
        let number = self.proposals.len();
        if let Some(first) = commands.first_mut() {
            *first = [&(number as u32).to_le_bytes(), &first[..]].concat().into();
        }
        self.proposals.push(Proposal {
            shard,
            commands: commands.to_vec(),
            replies,
            sent_after,
            start: 0,
            applied: 0,
            applied_max: commands.len(),
            is_overtaken: false,
        });
        number
    }

    /// Checks a command that a replica in state `before` applies.
    pub(super) fn apply(
        &mut self,
        shard: ShardId,
        place: (Term, LogIndex),
        before: State,
        command: &[u8],
    ) {
        let (history, after) = (&self.histories[shard.0 as usize], before.after(command));
        let outcome = match history.get(before.count as usize) {
            Some(known) if (known.place, known.after) == (place, after) => Ok(()),
            None if history.last().map_or_else(State::default, |last| last.after) == before => {
                self.extend(shard, place, after, command)
            }
            known => {
                let first = known.map_or("none".to_owned(), |it| format!("entry {}", it.place.1));
                let number = after.count;
                Err((
                    "replicas",
                    format!(
                        "it is command {number} here, and elsewhere that was {first}, or had another result"
                    ),
                ))
            }
        };
        let context = |(name, text)| (name, format!("entry {} of shard {shard}: {text}", place.1));
        self.keep(outcome.map_err(context));
    }

    /// Adds a command that no replica has applied before.
    fn extend(
        &mut self,
        shard: ShardId,
        place: (Term, LogIndex),
        after: State,
        command: &[u8],
    ) -> Result<(), Wrong> {
        let history = &mut self.histories[shard.0 as usize];
        let continues = |last: &&Applied| {
            let proposal = &self.proposals[last.batch];
            last.place.0 == place.0 && proposal.applied < proposal.commands.len()
        };
        let batch = match history.last().filter(continues) {
            Some(last) if last.place.1.next() == place.1 => last.batch,
            Some(last) => {
                return Err((
                    "prefix",
                    format!("batch {} has a gap after entry {}", last.batch, last.place.1),
                ));
            }
            None => {
                let number = command.first_chunk().map(|bytes| u32::from_le_bytes(*bytes) as usize);
                let is_new = |number: &usize| {
                    self.proposals
                        .get(*number)
                        .is_some_and(|it| it.shard == shard && it.applied == 0)
                };
                let stray =
                    || ("prefix", "it neither continues a batch nor starts a new one".to_owned());
                let number = number.filter(is_new).ok_or_else(stray)?;
                self.proposals[number].start = history.len();
                number
            }
        };
        history.push(Applied { place, batch, after });
        let proposal = &mut self.proposals[batch];
        let position = proposal.applied;
        proposal.applied += 1;
        if proposal.commands.get(position).is_none_or(|expected| expected != command) {
            return Err(("prefix", format!("it is not command {position} of batch {batch}")));
        }
        if position >= proposal.applied_max {
            return Err((
                "outcome",
                format!("command {position} of batch {batch} was reported as not applied"),
            ));
        }
        if proposal.is_overtaken {
            return Err((
                "order",
                format!("batch {batch} is applied after one that was sent later"),
            ));
        }
        if let Some(earlier) = proposal.sent_after {
            self.proposals[earlier].is_overtaken = true;
        }
        Ok(())
    }

    /// Checks the outcome that a caller got for proposal `batch`.
    pub(super) fn resolve(&mut self, batch: usize, outcome: &Result<CommittedBatch, BatchError>) {
        let count = self.proposals[batch].commands.len();
        let checked = match outcome {
            Ok(committed) => self.check_committed(batch, committed, count..=count),
            Err(BatchError::Interrupted { applied, .. }) => {
                self.check_committed(batch, applied, 1..=count.saturating_sub(1))
            }
            Err(BatchError::Rejected { .. }) => Err("all its commands are well formed".to_owned()),
            Err(BatchError::Failed(cause)) if cause.refusal().is_some() => {
                let feature = self.proposals[batch].commands.iter().find_map(|it| Feature::of(it));
                feature.map(drop).ok_or_else(|| "every release reads its commands".to_owned())
            }
            Err(_) => Ok(()),
        };
        let checked = checked.and_then(|()| match outcome {
            Err(error) if !error.cause().is_some_and(ProposeError::outcome_is_unknown) => {
                let proposal = &mut self.proposals[batch];
                proposal.applied_max = error.applied();
                let exact = proposal.applied == error.applied();
                exact.then_some(()).ok_or(format!("{} commands are applied", proposal.applied))
            }
            _ => Ok(()),
        });
        let context = |text| {
            ("outcome", format!("batch {batch} of {count} ended as {}, but {text}", show(outcome)))
        };
        self.keep(checked.map_err(context));
    }

    fn check_committed(
        &self,
        batch: usize,
        committed: &CommittedBatch,
        counts: RangeInclusive<usize>,
    ) -> Result<(), String> {
        let Proposal { shard, commands, replies, start, applied, .. } = &self.proposals[batch];
        if !counts.contains(&committed.count) || committed.count > *applied {
            return Err(format!("{applied} commands are applied"));
        }
        let history = &self.histories[shard.0 as usize][*start..][..committed.count];
        let (term, index) = history[0].place;
        if (committed.term, committed.first_index) != (term, index) {
            return Err(format!("it starts at entry {index} of term {term}"));
        }
        let skipped = match replies {
            Replies::All => 0,
            Replies::Last => commands.len() - 1,
            _ => commands.len(),
        };
        let all = history.iter().zip(commands).map(|(it, command)| it.after.reply(command));
        if !all.skip(skipped).eq(committed.replies.iter().map(<[u8]>::to_vec)) {
            return Err(format!(
                "its {} replies are wrong for {replies:?}",
                committed.replies.len()
            ));
        }
        Ok(())
    }

    /// Checks the reply to a linearizable read that began when `least` commands were applied.
    pub(super) fn check_read(
        &self,
        shard: ShardId,
        least: u64,
        reply: &[u8],
    ) -> Result<(), String> {
        let history = &self.histories[shard.0 as usize];
        let existed = |state: &State| match state.count.checked_sub(1) {
            Some(last) => history.get(last as usize).is_some_and(|it| it.after == *state),
            None => true,
        };
        match State::decode(reply).filter(existed) {
            Some(state) if state.count >= least => Ok(()),
            Some(state) => {
                Err(format!("a read of shard {shard} saw {} of {least} commands", state.count))
            }
            None => Err(format!("a read of shard {shard} saw a state that it never had")),
        }
    }
}

/// Describes an outcome without its replies.
pub(super) fn show(outcome: &Result<CommittedBatch, BatchError>) -> String {
    match outcome {
        Ok(it) => format!("entries {} to {} of term {}", it.first_index, it.last_index(), it.term),
        Err(error) => format!("'{error}'"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(0);
    const UNKNOWN: ProposeError = ProposeError::OutcomeUnknown { shard: SHARD };

    /// A test fixture with one replica and two batches of three commands, both from the same
    /// caller.
    struct Rig {
        ledger: Ledger,
        commands: Vec<[Bytes; 3]>,
        states: Vec<State>,
    }

    impl Rig {
        /// Applies commands given as term, batch and position, at consecutive indexes.
        fn after(log: &[(u64, usize, usize)]) -> Self {
            let mut rig = Self {
                ledger: Ledger::new(1),
                commands: Vec::new(),
                states: vec![State::default()],
            };
            for sent_after in [None, Some(0)] {
                let mut commands = ["a", "", "c"].map(Bytes::from);
                rig.ledger.propose(SHARD, &mut commands, Replies::Last, sent_after);
                rig.commands.push(commands);
            }
            log.iter().for_each(|entry| rig.apply(*entry));
            rig
        }

        fn apply(&mut self, (term, batch, position): (u64, usize, usize)) {
            let (before, command) =
                (self.states[self.states.len() - 1], &self.commands[batch][position]);
            self.ledger.apply(SHARD, (Term(term), LogIndex(before.count + 1)), before, command);
            self.states.push(before.after(command));
        }

        fn violated(mut self) -> Option<&'static str> {
            self.ledger.take_wrong().map(|(name, _)| name)
        }

        fn resolved(mut self, outcome: Result<CommittedBatch, BatchError>) -> Self {
            self.ledger.resolve(0, &outcome);
            self
        }
    }

    fn committed(first: u64, count: usize, replies: &[Vec<u8>]) -> CommittedBatch {
        CommittedBatch::new(Term(1), LogIndex(first), count, replies.iter().collect())
    }

    #[test]
    fn only_prefixes_may_be_applied_and_in_the_order_sent() {
        let violated = |log| Rig::after(log).violated();
        assert_eq!(violated(&[(1, 0, 0), (1, 0, 1), (2, 1, 0)]), None);
        assert_eq!(violated(&[(1, 0, 0), (1, 0, 2)]), Some("prefix"));
        assert_eq!(violated(&[(1, 0, 0), (1, 1, 0)]), Some("prefix"));
        assert_eq!(violated(&[(1, 0, 0), (2, 0, 1)]), Some("prefix"));
        assert_eq!(violated(&[(1, 0, 0), (2, 0, 0)]), Some("prefix"));
        assert_eq!(violated(&[(1, 1, 0), (2, 0, 0)]), Some("order"));
        let mut rig = Rig::after(&[(1, 0, 0)]);
        rig.ledger.apply(SHARD, (Term(1), LogIndex(1)), State::default(), b"other");
        assert_eq!(rig.violated(), Some("replicas"));
    }

    #[test]
    fn an_outcome_must_match_the_log() {
        let whole = || Rig::after(&[(1, 0, 0), (1, 0, 1), (1, 0, 2)]);
        let reply = [whole().states[3].reply(b"c")];
        assert_eq!(whole().resolved(Ok(committed(1, 3, &reply))).violated(), None);
        for wrong in [committed(2, 3, &reply), committed(1, 2, &reply), committed(1, 3, &[])] {
            assert_eq!(whole().resolved(Ok(wrong)).violated(), Some("outcome"));
        }
        let begun = || Rig::after(&[(1, 0, 0)]);
        assert_eq!(begun().resolved(Ok(committed(1, 3, &reply))).violated(), Some("outcome"));
        assert_eq!(begun().resolved(Err(BatchError::Failed(UNKNOWN))).violated(), None);
        assert!(
            begun().resolved(Err(BatchError::Failed(ProposeError::NoSpace))).violated().is_some()
        );
        for (cause, violated) in [(UNKNOWN, None), (ProposeError::NoSpace, Some("outcome"))] {
            let applied = committed(1, 1, &[]);
            let mut rig = begun().resolved(Err(BatchError::Interrupted { applied, cause }));
            rig.apply((1, 0, 1));
            assert_eq!(rig.violated(), violated);
        }
    }
}
