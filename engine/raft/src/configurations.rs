//! The history of configurations in a log, and the encoding of configuration entries.
//!
//! An entry of kind [`EntryKind::Reconfiguration`](crate::message::EntryKind::Reconfiguration) holds the
//! complete resulting configuration rather than the change. The newest such entry therefore defines
//! the shard's members by itself, and a replica that starts from a snapshot or a blank disk needs
//! no history. A configuration takes effect as soon as it is appended (Raft thesis, 4.1), committed
//! or not, and is reverted if its entry is truncated. The log therefore keeps all earlier
//! configurations back to its base.
//!
//! ```text
//!   index           base ........ 17 ............ 23 ............ last
//!   in force        base's        17's            23's
//!                                                  ^ cut from 20 on: 17's again
//! ```
//! The configuration at the base comes from the snapshot that ends there. Without a snapshot it is
//! the replica's initial configuration, which is empty for a joining replica.
//!
//! The encoding is: a version `u8` (1); the counts of incoming voters, outgoing voters, learners
//! and next learners, one `u8` each; an auto-leave `u8` (0 or 1); and then the node ids of those
//! sets in the same order, each a little-endian `u64`, ascending within each set.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use coracle_base::collections::on_demand::OnDemand;
use coracle_base::{LogIndex, NodeId};
use coracle_wal::sometimes;

use crate::membership::{Configuration, NodeSet, Parts};
use crate::message::{Entry, EntryKind};

const VERSION: u8 = 1;
const HEAD_BYTES: usize = 6;

impl Configuration {
    /// Encodes this configuration as an entry payload of at most
    /// [`CONFIGURATION_BYTES_MAX`](crate::limits::CONFIGURATION_BYTES_MAX) bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let sets = [self.incoming(), self.outgoing(), self.learners(), self.learners_next()];
        let nodes: usize = sets.iter().map(|set| set.len()).sum();
        let mut bytes = Vec::with_capacity(HEAD_BYTES + 8 * nodes);
        bytes.push(VERSION);
        bytes.extend(sets.iter().map(|set| set.len() as u8)); // bounded at construction
        bytes.push(u8::from(self.auto_leave()));
        for node in sets.iter().flat_map(|set| set.iter()) {
            bytes.extend_from_slice(&node.0.to_le_bytes());
        }
        bytes.into()
    }

    /// Decodes an entry payload. Returns `None` unless it is exactly the encoding of a
    /// configuration with voters.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Self> {
        let (head, mut rest) = payload.split_first_chunk::<HEAD_BYTES>()?;
        let [version, incoming, outgoing, learners, learners_next, auto_leave] = *head;
        let counts = [incoming, outgoing, learners, learners_next];
        let nodes: usize = counts.iter().map(|count| usize::from(*count)).sum();
        if version != VERSION || auto_leave > 1 || rest.len() != 8 * nodes || incoming == 0 {
            return None;
        }
        let mut set = |count: u8| {
            let (own, others) = rest.split_at_checked(8 * usize::from(count))?;
            rest = others;
            let ids = own.as_chunks().0.iter().map(|id| NodeId(u64::from_le_bytes(*id)));
            ids.clone().is_sorted_by(|a, b| a < b).then(|| ids.collect::<NodeSet>())
        };
        let [incoming, outgoing, learners, learners_next] = counts;
        let parts = Parts {
            incoming: set(incoming)?,
            outgoing: set(outgoing)?,
            learners: set(learners)?,
            learners_next: set(learners_next)?,
            auto_leave: auto_leave == 1,
        };
        Self::from_parts(parts).ok()
    }
}

impl Entry {
    /// Returns the configuration in this entry, if it is a valid reconfiguration entry.
    #[must_use]
    pub fn configuration(&self) -> Option<Configuration> {
        let reconfigures = self.kind == EntryKind::Reconfiguration;
        reconfigures.then(|| Configuration::decode(&self.payload)).flatten()
    }
}

/// The membership configurations in one log, from the last compacted index (the base) on.
#[derive(Clone, Debug, Default)]
pub(super) struct Configurations {
    /// The configuration before the first of `changes`, and the index from which it is known to
    /// apply.
    base: (LogIndex, Arc<Configuration>),
    /// Each later configuration, with the index of its entry.
    changes: OnDemand<VecDeque<(LogIndex, Arc<Configuration>)>>,
    /// Incremented on every change.
    version: u64,
}

impl Configurations {
    /// Restores the history of a recovered log from the configuration at `index` and the later
    /// configuration entries.
    pub(super) fn restore(
        index: LogIndex,
        configuration: Configuration,
        later: impl IntoIterator<Item = (LogIndex, Configuration)>,
    ) -> Self {
        let later = later.into_iter().filter(|(at, _)| *at > index);
        let mut changes = OnDemand::<VecDeque<_>>::new();
        for (at, configuration) in later {
            changes.push_back((at, Arc::new(configuration)));
        }
        Self { base: (index, Arc::new(configuration)), changes, version: 0 }
    }

    /// Shares the current configuration's allocation with `other` if the two are equal.
    pub(super) fn share_with(&mut self, other: &Self) {
        let known = other.changes.back().map_or(&other.base.1, |(_, configuration)| configuration);
        let own = match self.changes.len().checked_sub(1) {
            Some(last) => &mut self.changes[last].1,
            None => &mut self.base.1,
        };
        if own == known {
            *own = known.clone();
        }
    }

    /// Frees unused memory.
    pub(super) fn rest(&mut self) {
        if self.changes.is_empty() {
            self.changes.free();
        } else {
            self.changes.shrink_to_fit();
        }
    }

    /// Returns true if the configuration at the base has not been set.
    pub(super) fn is_unknown(&self) -> bool {
        *self.base.1 == Configuration::default()
    }

    /// Returns true if the history goes back to the start of the shard.
    pub(super) fn is_whole(&self) -> bool {
        self.base.0 == LogIndex(0)
    }

    /// Sets the configuration at the base.
    pub(super) fn begin_with(&mut self, configuration: Configuration) {
        self.base.1 = Arc::new(configuration);
        self.version += 1;
    }

    /// Returns the configuration at the end of the log.
    pub(super) fn current(&self) -> &Configuration {
        self.changes.back().map_or(&self.base.1, |(_, configuration)| configuration)
    }

    /// Returns the index of the entry that holds the current configuration, or the log's base index
    /// if that entry has been compacted.
    pub(super) fn current_index(&self) -> LogIndex {
        self.changes.back().map_or(self.base.0, |(index, _)| *index)
    }

    /// Returns the configuration at `index`. Below the base, returns the base's configuration.
    pub(super) fn at(&self, index: LogIndex) -> &Configuration {
        let place = self.changes.partition_point(|(at, _)| *at <= index);
        place.checked_sub(1).map_or(&self.base.1, |place| &self.changes[place].1)
    }

    /// Returns the number of configuration changes that have not been compacted.
    pub(super) fn count(&self) -> usize {
        self.changes.len()
    }

    /// Returns a counter that changes whenever the current configuration may have changed.
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Records an appended entry, if it holds a configuration.
    pub(super) fn append(&mut self, entry: &Entry) {
        if let Some(configuration) = entry.configuration() {
            self.changes.push_back((entry.index, Arc::new(configuration)));
            self.version += 1;
        }
    }

    /// Reverts the configurations from `index` on.
    pub(super) fn truncate_from(&mut self, index: LogIndex) {
        while self.changes.back().is_some_and(|(at, _)| *at >= index) {
            sometimes!(configuration_undone);
            self.changes.pop_back();
            self.version += 1;
        }
    }

    /// Compacts the history up to `index`. The configuration at `index` becomes the oldest one
    /// kept.
    pub(super) fn compact_to(&mut self, index: LogIndex) {
        while self.changes.front().is_some_and(|(at, _)| *at <= index) {
            self.base = self.changes.pop_front().expect("the loop condition saw one");
        }
        self.base.0 = self.base.0.max(index);
    }

    /// Resets the history for an empty log based at `index`, keeping the configuration at that
    /// index.
    pub(super) fn begin_anew(&mut self, index: LogIndex) {
        let configuration = self.at(index).clone();
        self.version += u64::from(configuration != *self.current());
        self.base = (index, Arc::new(configuration));
        self.changes.free();
    }

    /// Resets the history for an empty log based at `index`, with a snapshot's configuration.
    pub(super) fn reset(&mut self, index: LogIndex, configuration: Configuration) {
        let differs = configuration != *self.current();
        sometimes!(configuration_from_snapshot, differs);
        self.version += u64::from(differs);
        self.base = (index, Arc::new(configuration));
        self.changes.free();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle_base::Term;
    use coracle_base::limits::VOTERS_MAX;

    use super::*;
    use crate::limits::{CONFIGURATION_BYTES_MAX, LEARNERS_MAX};
    use crate::membership::Change;

    fn voters(ids: &[u64]) -> Configuration {
        Configuration::of_voters(ids.iter().copied().map(NodeId)).unwrap()
    }

    fn entry(index: u64, configuration: &Configuration) -> Entry {
        let (term, index) = (Term(1), LogIndex(index));
        Entry { term, index, kind: EntryKind::Reconfiguration, payload: configuration.encode() }
    }

    fn joint() -> Configuration {
        let changes = [
            Change::Remove(NodeId(1)),
            Change::AddVoter(NodeId(4)),
            Change::AddLearner(NodeId(2)),
            Change::AddLearner(NodeId(9)),
        ];
        voters(&[1, 2, 3]).enter_joint(&changes, true).unwrap()
    }

    #[test]
    fn the_bytes_are_those_of_the_document() {
        let bytes = joint().encode();
        let ids = [3, 4, 1, 2, 3, 9, 2_u64].iter().flat_map(|id| id.to_le_bytes());
        assert_eq!(bytes, [1, 2, 3, 1, 1, 1].into_iter().chain(ids).collect::<Vec<u8>>());
        assert_eq!(Configuration::decode(&bytes), Some(joint()));
    }

    #[test]
    fn the_largest_one_is_as_large_as_the_limit_says() {
        let (voters, learners) = (VOTERS_MAX as u64, LEARNERS_MAX as u64);
        let full: Vec<u64> = (1..=voters).collect();
        let learners = (100..100 + learners).map(|id| Change::AddLearner(NodeId(id)));
        let others = (1..=voters)
            .flat_map(|id| [Change::Remove(NodeId(id)), Change::AddVoter(NodeId(50 + id))]);
        let changes: Vec<Change> = learners.chain(others).collect();
        let largest = self::voters(&full).enter_joint(&changes, true).unwrap();
        assert_eq!(largest.encode().len(), CONFIGURATION_BYTES_MAX);
        assert_eq!(Configuration::decode(&largest.encode()), Some(largest));
    }

    #[test]
    fn other_bytes_are_no_configuration() {
        let good = joint().encode();
        for len in 0..good.len() {
            assert_eq!(Configuration::decode(&good[..len]), None, "{len}");
        }
        assert_eq!(Configuration::decode(&[&good[..], &[0]].concat()), None);
        let spoiled = |at: usize, byte: u8| {
            let mut bytes = good.to_vec();
            bytes[at] = byte;
            Configuration::decode(&bytes)
        };
        assert_eq!(spoiled(0, 2), None, "version");
        assert_eq!(spoiled(5, 2), None, "auto leave");
        assert_eq!(spoiled(6, 4), None, "a node twice");
        assert_eq!(spoiled(6, 5), None, "out of order");
        assert_eq!(spoiled(6, 0), None, "node 0");
        assert_eq!(spoiled(6 + 5 * 8, 3), None, "a learner that votes");
        assert_eq!(Configuration::decode(&[1, 0, 0, 0, 0, 0]), None, "nobody");
        assert_eq!(Configuration::decode(&[0xff; 300]), None);
    }

    #[test]
    fn what_is_in_force_follows_the_log() {
        let mut log = Configurations::default();
        assert!(log.is_unknown());
        log.begin_with(voters(&[1]));
        log.append(&entry(5, &voters(&[1, 2])));
        log.append(&entry(9, &voters(&[1, 2, 3])));
        assert_eq!((log.current_index(), log.current()), (LogIndex(9), &voters(&[1, 2, 3])));
        assert_eq!(log.at(LogIndex(4)), &voters(&[1]));
        assert_eq!(log.at(LogIndex(8)), &voters(&[1, 2]));
        let before = log.version();
        log.truncate_from(LogIndex(9));
        assert_eq!((log.current_index(), log.current()), (LogIndex(5), &voters(&[1, 2])));
        assert_ne!(log.version(), before);
        log.compact_to(LogIndex(6));
        log.truncate_from(LogIndex(7));
        assert_eq!((log.count(), log.current()), (0, &voters(&[1, 2])));
        log.append(&entry(8, &voters(&[2])));
        log.begin_anew(LogIndex(7));
        assert_eq!(log.current(), &voters(&[1, 2]), "what was in force there");
        log.reset(LogIndex(20), voters(&[7]));
        assert_eq!((log.current_index(), log.current()), (LogIndex(20), &voters(&[7])));
    }

    #[test]
    fn a_recovered_log_believes_its_snapshot_up_to_where_that_ends() {
        let later = [(LogIndex(3), voters(&[3])), (LogIndex(8), voters(&[8]))];
        let log = Configurations::restore(LogIndex(5), voters(&[5]), later);
        assert_eq!(log.at(LogIndex(3)), &voters(&[5]));
        assert_eq!(log.current(), &voters(&[8]));
    }
}
