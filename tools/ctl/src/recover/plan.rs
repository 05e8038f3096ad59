//! Chooses which surviving replica of a shard to recover from, and determines what may be lost.
//!
//! The newest replica is the one that Raft would elect: highest last term, then longest log. It
//! contains every committed entry that any survivor has. Its entries after the known commit index
//! may or may not have been acknowledged, and are kept.
//!
//! Entries that only the lost nodes had cannot be detected. A majority of a shard's voters can
//! acknowledge an entry, so if the missing voters form a majority, they may have acknowledged
//! entries after the newest surviving one.
//!
//! A replica that was moved away stays on its disk for a while, and lacks all later writes. A shard is
//! *outdated* unless a survivor that was keeping up with it is a member according to the newest
//! replica. The same holds for a replica that was still arriving.

use std::collections::BTreeSet;

use coracle::internals::stored_node::Listing;
use coracle::logs::HistoryId;
use coracle::status::ClusterUuid;
use coracle::{LogIndex, NodeId, ShardId, Term};
use coracle_engine::limits::{REBUILT_TERM_STEP, TERM_MAX};

use super::survey::{Members, Replica, Survey};

/// The recovery of all shards. It depends only on the surveys and the names, in their order.
pub struct Plan {
    pub cluster: ClusterUuid,
    /// The history that the recovered shards begin, unless they are those of the key-value server.
    pub history: Option<HistoryId>,
    /// All shards except the catalog.
    pub shards: Vec<ShardPlan>,
    /// The surviving replicas of the catalog, if the cluster has one.
    pub catalog: Option<ShardPlan>,
    /// The contents of the new catalog.
    pub created: Listing,
    /// The shards that have lost their names, and were not given any.
    pub renamed: Vec<ShardId>,
    /// The shards that have data, but whose kind no survivor knows.
    pub undefined: BTreeSet<ShardId>,
}

impl Plan {
    /// Plans the recovery from at least one survey. `names` are for the shards that have lost theirs.
    pub fn new(surveys: &[Survey], names: &[(ShardId, String)]) -> Result<Self, String> {
        let nodes = || surveys.iter().map(|survey| &survey.contents);
        let choose = |shard: ShardId, first_voters| {
            let found = nodes().filter_map(|it| Some((it.node, it.replicas.get(&shard.0)?)));
            choose(shard, &Vec::from_iter(found), first_voters)
        };
        // A node that has joined does not know the initial voters.
        let first_voters = || nodes().flat_map(|it| it.first_voters.iter().copied()).collect();
        let fixed = (0..surveys[0].contents.cluster.shards).map(ShardId);
        let mut shards =
            fixed.map(|id| choose(id, first_voters())).collect::<Result<Vec<_>, _>>()?;

        // The member with the lowest id begins the catalog alone.
        let founder = nodes().filter_map(|it| it.members.first().copied()).min();
        let catalog = choose(ShardId::CATALOG, founder.into_iter().collect())?;
        let newest = nodes().find(|it| Some(NodeId(it.node)) == catalog.from);
        let mut created = newest.map(|it| it.catalog.clone()).unwrap_or_default();
        let stored = nodes().flat_map(|it| &it.replicas).filter(|(_, it)| it.last.1 > 0);
        let stored = BTreeSet::from_iter(stored.map(|(id, _)| ShardId(*id)));
        let is_doubtful = |id| catalog.may_lack && stored.contains(&id);
        created.catch_up(&Vec::from_iter(nodes().map(|it| &it.created)), is_doubtful);
        for (id, listed) in created.clone().iter() {
            let plan = choose(id, listed.founders().iter().map(|node| node.0).collect())?;
            // An unfinished shard has no data, but lost entries may have finished it.
            match listed.is_ready || plan.from.is_some() || catalog.may_lack {
                true => shards.push(plan),
                false => created.remove(id),
            }
        }
        let undefined = BTreeSet::from_iter(
            stored.into_iter().filter(|id| *id > ShardId::CATALOG && !created.knows(*id)),
        );
        if created.is_open() && catalog.may_lack || !undefined.is_empty() {
            created.skip_lost_ids(undefined.last().copied().unwrap_or_default());
        }
        let renamed = created.name(names)?;

        // Nodes that were given other surveys or names must refuse each other.
        let names = crc32fast::hash(format!("{:?}", BTreeSet::from_iter(names)).as_bytes());
        let random = surveys.iter().fold(names.into(), |bits: u128, it| bits ^ it.random);
        let history = surveys.iter().map(|survey| HistoryId(survey.history)).max();
        Ok(Self {
            cluster: ClusterUuid::from_random(random),
            history: history.filter(|_| nodes().all(|it| it.has_histories)),
            catalog: created.is_open().then_some(catalog),
            shards,
            created,
            renamed,
            undefined,
        })
    }

    /// Returns whether the survivors can elect a leader of every shard, so that no recovery is needed.
    pub fn has_quorum(&self) -> bool {
        self.shards.iter().chain(&self.catalog).all(|plan| plan.has_quorum)
    }

    /// Returns the shards whose plans are `wanted`.
    pub fn select(&self, wanted: impl Fn(&ShardPlan) -> bool) -> Vec<ShardId> {
        self.shards.iter().filter(|plan| wanted(plan)).map(|plan| plan.shard).collect()
    }
}

/// The recovery plan for a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardPlan {
    /// The shard.
    pub shard: ShardId,
    /// The node with the newest replica. If `None`, no survivor has a replica and the shard starts
    /// empty.
    pub from: Option<NodeId>,
    /// That replica.
    pub replica: Replica,
    /// Whether only the remains of a moved replica are left, or a part of a new one, or a replica
    /// that is behind an unusable one.
    pub is_outdated: bool,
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
    /// Returns true if nothing is left of a shard that may have had data.
    pub fn is_lost(&self) -> bool {
        self.from.is_none() && !self.has_quorum
    }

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
fn choose(
    shard: ShardId,
    found: &[(u64, &Replica)],
    first_voters: BTreeSet<u64>,
) -> Result<ShardPlan, String> {
    let initial = Members { voters: first_voters, ..Members::default() };
    let with_data = || found.iter().filter(|(_, it)| it.last.1 > 0);
    let is_voter =
        |node, it: &Replica| it.members.as_ref().unwrap_or(&initial).voters.contains(node);
    // Ties go to the first survivor.
    let newest = with_data()
        .rev()
        .max_by_key(|(node, it)| (!it.is_last_resort(), it.last, it.basis, is_voter(node, it)));
    let highest = |of: fn(&Replica) -> u64| found.iter().map(|(_, it)| of(it)).max().unwrap_or(0);
    let term = highest(|it| it.term).saturating_add(REBUILT_TERM_STEP);
    if term > TERM_MAX / 2 {
        return Err(format!("shard {shard} has an implausibly high term: {term}"));
    }
    let replica = newest.map(|(_, it)| Replica::clone(it)).unwrap_or_default();
    let members = replica.members.as_ref().unwrap_or(&initial);
    let voter = |id: u64| found.iter().find(|(node, it)| *node == id && it.votes()).map(|it| it.1);
    let has_quorum = found.iter().any(|(node, own)| {
        let members = own.members.as_ref().unwrap_or(&initial);
        own.votes()
            && (members.voters.contains(node) || members.outgoing.contains(node))
            && members.has_quorum(|id| voter(id).is_some_and(|it| it.last <= own.last))
    });
    let stays = |node| members.voters.contains(node) || members.learners.contains(node);
    // A damaged member does not show how much another replica lacks.
    let is_witness = |it: &Replica| it.is_intact() || *it == replica;
    let has_member =
        with_data().any(|(node, it)| stays(node) && !it.is_rebuilding && is_witness(it));
    let is_behind = with_data().any(|(_, it)| it.last > replica.last);
    let is_outdated = newest.is_some() && (!has_member || is_behind) && !has_quorum;
    // A change may have been completed since, so the outgoing voters prove nothing.
    let missing = members.voters.iter().filter(|id| voter(**id).is_none()).count();
    Ok(ShardPlan {
        shard,
        from: newest.map(|(node, _)| NodeId(*node)),
        is_outdated,
        committed: LogIndex(highest(|it| it.committed)),
        last: LogIndex(replica.last.1),
        term: Term(term),
        voters: members.voters.union(&members.outgoing).copied().map(NodeId).collect(),
        may_lack: !has_quorum && (!has_member || missing > members.voters.len() / 2),
        has_quorum,
        replica,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::recover::survey::Basis;

    fn stored(last: u64, term: u64, committed: u64) -> Replica {
        Replica { basis: Basis::Intact, last: (term, last), term, committed, ..Replica::default() }
    }

    fn damaged(committed: u64) -> Replica {
        Replica { term: 9, committed, ..Replica::default() }
    }

    fn among(last: u64, voters: [u64; 3], outgoing: &[u64]) -> Replica {
        let outgoing = outgoing.iter().copied().collect();
        let members = Some(Members { voters: voters.into(), outgoing, ..Members::default() });
        Replica { members, ..stored(last, 1, 1) }
    }

    fn plan(all: &[(u64, &Replica)], voters: u64) -> ShardPlan {
        choose(ShardId(3), all, (1..=voters).collect()).unwrap()
    }

    #[test]
    fn a_replica_with_a_damaged_feed_is_the_last_resort() {
        let damaged = Replica { has_damaged_feed: true, ..stored(9, 1, 9) };
        let found = plan(&[(1, &damaged), (2, &stored(8, 1, 8))], 3);
        assert_eq!((found.from, found.may_lack, found.is_outdated), (Some(NodeId(2)), true, true));
        assert_eq!(plan(&[(1, &damaged)], 3).from, Some(NodeId(1)));
    }

    #[test]
    fn a_replica_that_is_leaving_or_arriving_is_no_copy() {
        let (member, removed) = (among(5, [1, 2, 3], &[]), among(9, [2, 3, 4], &[]));
        let (leaving, rebuilding) =
            (among(8, [2, 3, 4], &[1, 2, 3]), Replica { is_rebuilding: true, ..member.clone() });
        for alone in [(1, &removed), (1, &leaving), (1, &rebuilding), (4, &member)] {
            assert!(plan(&[alone], 3).is_outdated, "{alone:?}");
        }
        assert!(plan(&[(1, &member), (5, &removed)], 3).is_outdated, "it has missed its removal");
        let damaged = Replica { basis: Basis::Snapshot, ..member.clone() };
        assert!(plan(&[(1, &removed), (2, &damaged)], 3).is_outdated);
        let found = plan(&[(1, &removed), (2, &member)], 3);
        assert_eq!((found.from, found.is_outdated), (Some(NodeId(1)), false));
    }

    #[test]
    fn a_shard_in_the_middle_of_a_move_needs_both_majorities() {
        let joint = among(8, [2, 3, 4], &[1, 2, 3]);
        for (nodes, has_quorum, may_lack) in
            [([2, 3], true, false), ([1, 2], false, true), ([3, 4], false, false)]
        {
            let found = plan(&nodes.map(|node| (node, &joint)), 3);
            assert_eq!((found.has_quorum, found.may_lack), (has_quorum, may_lack), "{nodes:?}");
        }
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
