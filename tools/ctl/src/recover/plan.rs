//! Chooses which surviving replica of a shard to recover from, and determines what may be lost.
//!
//! The newest replica is the one that Raft would elect: highest last term, then longest log. It
//! contains every committed entry that any survivor has. Its entries after the known commit index
//! may or may not have been acknowledged, and are kept.
//!
//! Entries that only the lost nodes had cannot be detected. A majority of a shard's voters can
//! acknowledge an entry, so if the missing voters form a majority, they may have acknowledged
//! entries after the newest surviving one.

use std::collections::BTreeSet;

use coracle::membership::Configuration;
use coracle::{LogIndex, NodeId, ShardId, Term};
use coracle_engine::limits::{REBUILT_TERM_STEP, TERM_MAX};
use coracle_engine::raft::VotingStatus;
use coracle_engine::stored::StoredShard;

/// A survivor's replica of a shard.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    /// The survivor.
    pub node: NodeId,
    /// The stored replica, or `None` if nothing is readable.
    pub stored: Option<&'a StoredShard>,
}

/// The recovery plan for a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardPlan {
    /// The shard.
    pub shard: ShardId,
    /// The node with the newest replica. If `None`, no survivor has a replica and the shard starts
    /// empty.
    pub from: Option<NodeId>,
    /// Whether the log is damaged, so that the shard is recovered from its newest snapshot.
    pub by_snapshot: bool,
    /// Highest index known to be committed.
    pub committed: LogIndex,
    /// Index of the last surviving entry.
    pub last: LogIndex,
    /// A term higher than any that the survivors have seen.
    pub term: Term,
    /// The voters according to the newest replica.
    pub voters: BTreeSet<NodeId>,
    /// Whether the missing voters could have acknowledged entries without the survivors.
    pub may_lack: bool,
    /// Whether the survivors can elect a leader.
    pub has_quorum: bool,
}

impl ShardPlan {
    /// Returns the range of entries that are kept but may never have been acknowledged.
    #[must_use]
    pub fn unconfirmed(&self) -> Option<(LogIndex, LogIndex)> {
        (self.last > self.committed).then(|| (self.committed.next(), self.last))
    }

    /// Returns the range of committed entries that no survivor has.
    #[must_use]
    pub fn surely_lost(&self) -> Option<(LogIndex, LogIndex)> {
        (self.committed > self.last).then(|| (self.last.next(), self.committed))
    }
}

/// Plans the recovery of one shard. `first_voters` are the voters if no configuration is stored.
///
/// # Errors
/// The shard's term is implausibly close to the end of its range.
pub fn choose(
    shard: ShardId,
    candidates: &[Candidate<'_>],
    first_voters: &[NodeId],
) -> Result<ShardPlan, String> {
    let found = || candidates.iter().filter_map(|it| Some((it.node, it.stored?)));
    let rank = |stored: &StoredShard| {
        let (index, term) = stored.last();
        (term, index, stored.replica.is_ok())
    };
    let some = found().filter(|(_, stored)| stored.last().0 > LogIndex(0));
    // Ties go to the first candidate, which is usually the node being recovered.
    let newest = some.rev().max_by_key(|(_, stored)| rank(stored));
    let known = found().map(|(_, stored)| stored.hard_state().commit.max(stored.committed()));
    let terms = found().map(|(_, stored)| stored.hard_state().term.max(stored.last().1));
    let term = terms.max().unwrap_or_default().0 + REBUILT_TERM_STEP;
    if term > TERM_MAX / 2 {
        return Err(format!("shard {shard} has an implausibly high term: {term}"));
    }
    let configuration = newest.and_then(|(_, stored)| stored.configuration().cloned());
    let configuration = configuration
        .or_else(|| Configuration::of_voters(first_voters.iter().copied()).ok())
        .unwrap_or_default();
    let parts = configuration.into_parts();
    // Nodes that can vote and still have every entry that they acknowledged.
    let counts: BTreeSet<NodeId> = found()
        .filter(|(_, stored)| {
            stored.replica.is_ok() && stored.hard_state().voting_status() == VotingStatus::Member
        })
        .map(|(node, _)| node)
        .collect();
    let halves = [&parts.incoming, &parts.outgoing];
    let halves = || halves.iter().filter(|half| !half.is_empty());
    let majority_of = |half: &coracle::membership::NodeSet, here: bool| {
        let count = half.iter().filter(|node| counts.contains(node) == here).count();
        count > half.len() / 2
    };
    Ok(ShardPlan {
        shard,
        from: newest.map(|(node, _)| node),
        by_snapshot: newest.is_some_and(|(_, stored)| stored.replica.is_err()),
        committed: known.max().unwrap_or_default(),
        last: newest.map_or(LogIndex(0), |(_, stored)| stored.last().0),
        term: Term(term),
        voters: halves().flat_map(|half| half.iter()).collect(),
        may_lack: halves().all(|half| majority_of(half, false)),
        has_quorum: halves().count() > 0 && halves().all(|half| majority_of(half, true)),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle_engine::raft::HardState;
    use coracle_engine::tier::{RecoveredShard, ShardError, Unusable};

    use super::*;

    const SHARD: ShardId = ShardId(3);

    fn stored(last: u64, term: u64, commit: u64) -> StoredShard {
        let hard_state =
            HardState { term: Term(term), commit: LogIndex(commit), ..HardState::default() };
        let replica = RecoveredShard {
            hard_state,
            recorded: hard_state,
            terms: vec![(LogIndex(1), Term(term))],
            last: LogIndex(last),
            ..RecoveredShard::default()
        };
        StoredShard { replica: Ok(replica), snapshot: None, problems: Vec::new() }
    }

    fn damaged(commit: u64) -> StoredShard {
        let hard_state = stored(0, 9, commit).hard_state();
        let error = ShardError::FoundBefore { shard: SHARD };
        StoredShard { replica: Err(Unusable { error, hard_state }), ..stored(0, 0, 0) }
    }

    fn plan(all: &[(u64, &StoredShard)], voters: u64) -> ShardPlan {
        let candidate =
            |(node, stored): &(u64, &'_ StoredShard)| (NodeId(*node), Some((*stored).clone()));
        let owned: Vec<_> = all.iter().map(candidate).collect();
        let candidates: Vec<_> =
            owned.iter().map(|(node, it)| Candidate { node: *node, stored: it.as_ref() }).collect();
        let first: Vec<NodeId> = (1..=voters).map(NodeId).collect();
        choose(SHARD, &candidates, &first).unwrap()
    }

    #[test]
    fn the_newest_is_the_one_that_would_be_elected() {
        let (long, late, same) = (stored(90, 3, 80), stored(70, 4, 60), stored(70, 4, 65));
        let found = plan(&[(1, &long), (2, &late), (3, &same)], 7);
        assert_eq!((found.from, found.last), (Some(NodeId(2)), LogIndex(70)));
        assert_eq!(found.term, Term(4 + REBUILT_TERM_STEP));
    }

    #[test]
    fn what_is_known_to_be_committed_may_come_from_another_node() {
        let found = plan(&[(1, &stored(90, 3, 50)), (2, &stored(80, 3, 75))], 5);
        assert_eq!((found.from, found.committed), (Some(NodeId(1)), LogIndex(75)));
        assert_eq!(found.unconfirmed(), Some((LogIndex(76), LogIndex(90))));
        assert_eq!(found.surely_lost(), None);
        let found = plan(&[(1, &stored(90, 3, 50)), (2, &damaged(95))], 5);
        assert_eq!(found.surely_lost(), Some((LogIndex(91), LogIndex(95))));
    }

    /// A missing minority of voters cannot have acknowledged anything on its own.
    #[test]
    fn what_may_be_lost_depends_on_how_many_voters_are_missing() {
        let one = stored(9, 1, 9);
        for (here, voters, may_lack, has_quorum) in
            [(1, 3, true, false), (2, 3, false, true), (2, 4, false, false), (2, 5, true, false)]
        {
            let all: Vec<_> = (1..=here).map(|node| (node, &one)).collect();
            let found = plan(&all, voters);
            assert_eq!(
                (found.may_lack, found.has_quorum),
                (may_lack, has_quorum),
                "{here}/{voters}"
            );
        }
        let found = plan(&[(1, &one), (2, &damaged(0))], 3);
        assert!(found.may_lack, "a damaged replica may lack what it acknowledged");
    }

    #[test]
    fn a_shard_that_nobody_has_begins_empty() {
        let found = plan(&[(1, &damaged(7))], 3);
        assert_eq!((found.from, found.last, found.committed), (None, LogIndex(0), LogIndex(7)));
    }
}
