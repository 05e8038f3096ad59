//! Detects a node that runs on an old copy of its data directory.
//!
//! Such a node has forgotten votes and acknowledged entries, without knowing it. Raft cannot notice that
//! if the only other node with those entries is down, so the two remaining ones would drop them.
//!
//! Each start therefore gets a number and a random id, which the node stores before it greets any peer.
//! Its greetings list its recent starts, and each peer that talks Raft with it stores the latest one. A peer
//! refuses a greeting that lacks the start which it knows, and the refused node [fences](super::Fence) itself. Numbers
//! alone would not do, because a copy reuses them.
//!
//! | the peer knows | result |
//! |---|---|
//! | one of the listed starts, or none | accepted |
//! | a start with a higher number, or with a listed number and another id | refused |
//! | a start of another history, as after the node lost its disk | accepted; replicas without data do not vote |
//! | a start that is older than all listed ones | accepted, because nothing is known against it |
//!
//! A copy that was made after the last start that the peer has seen is not detected.

use std::collections::BTreeMap;

use coracle_base::NodeId;

use crate::limits::STARTS_KEPT;

/// The first protocol version whose greetings have a [`StartHistory`].
pub(crate) const STARTS_SINCE: u8 = 10;

/// One start of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KnownStart {
    /// The [origin](StartHistory::origin) of its history.
    pub origin: u64,
    /// Its position in that history, from 1.
    pub number: u64,
    /// Its random id.
    pub id: u64,
}

/// The starts of a node on one data directory. The default is empty, and says nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StartHistory {
    /// Identifies the history. Copies of a directory share it.
    pub origin: u64,
    /// The number of all starts.
    pub count: u64,
    /// The ids of the latest starts, newest first. There are at most [`STARTS_KEPT`].
    pub recent: Vec<u64>,
}

impl StartHistory {
    /// Adds a start with a random `id`.
    pub fn push(&mut self, id: u64) {
        self.count = self.count.saturating_add(1);
        self.recent.insert(0, id);
        self.recent.truncate(STARTS_KEPT);
    }

    pub(crate) fn latest(&self) -> Option<KnownStart> {
        let id = *self.recent.first()?;
        Some(KnownStart { origin: self.origin, number: self.count, id })
    }

    /// Returns true if this history has branched off before `start`.
    fn lacks(&self, start: KnownStart) -> bool {
        if self.recent.is_empty() || self.origin != start.origin {
            return false;
        }
        let Some(later_starts) = self.count.checked_sub(start.number) else { return true };
        let listed = usize::try_from(later_starts).ok().and_then(|at| self.recent.get(at));
        listed.is_some_and(|id| *id != start.id)
    }
}

/// A node's stored record of its own starts, and of those of its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Starts {
    /// This node's starts.
    pub own: StartHistory,
    /// The latest start of each peer.
    pub seen: BTreeMap<NodeId, KnownStart>,
}

impl Starts {
    /// Returns true if the `history` in a greeting shows that `node` runs on an old copy of its directory.
    pub(crate) fn is_old_copy(&self, node: NodeId, history: &StartHistory) -> bool {
        self.seen.get(&node).is_some_and(|start| history.lacks(*start))
    }

    /// Returns true if [`Self::record`] would change nothing.
    pub(crate) fn covers(&self, node: NodeId, history: &StartHistory) -> bool {
        // The greeting of an earlier process may be reported late.
        self.seen.get(&node).copied() == history.latest() || self.is_old_copy(node, history)
    }

    /// Records the `history` in an accepted greeting. A node that has gone back to an older release has
    /// none, and is forgotten.
    pub(super) fn record(&mut self, node: NodeId, history: &StartHistory) {
        if self.covers(node, history) {
            return;
        }
        match history.latest() {
            Some(start) => self.seen.insert(node, start),
            None => self.seen.remove(&node),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(2);

    fn history(origin: u64, ids: impl IntoIterator<Item = u64>) -> StartHistory {
        let mut history = StartHistory { origin, ..StartHistory::default() };
        for id in ids {
            history.push(id);
        }
        history
    }

    #[test]
    fn a_copy_is_detected_although_it_reuses_the_numbers_of_starts() {
        let mut starts = Starts::default();
        starts.record(NODE, &history(7, [10, 11, 12]));
        for copy in [&[10, 20][..], &[10, 11, 20], &[10, 11, 20, 21, 22]] {
            let copy = history(7, copy.iter().copied());
            assert!(starts.is_old_copy(NODE, &copy), "{copy:?}");
            starts.record(NODE, &copy);
            assert_eq!(starts.seen[&NODE].id, 12);
        }
    }

    #[test]
    fn unseen_starts_a_new_directory_and_an_older_release_are_accepted() {
        let many = 10..20 + STARTS_KEPT as u64;
        let new_directory = history(8, [20]);
        for later in [history(7, 10..12), history(7, 10..15), history(7, many), new_directory] {
            let mut starts = Starts::default();
            starts.record(NODE, &history(7, [10, 11]));
            assert!(!starts.is_old_copy(NODE, &later), "{later:?}");
            starts.record(NODE, &later);
            assert_eq!(starts.seen.get(&NODE).copied(), later.latest());

            assert!(!starts.is_old_copy(NODE, &StartHistory::default()));
            starts.record(NODE, &StartHistory::default());
            assert!(starts.seen.is_empty());
        }
    }
}
