//! [`AnnouncedLeaders`]: the leaders and members of the shards that this node is not a member of,
//! as their leaders have announced them (`announcer.rs`).
//!
//! The announcement with the latest term takes precedence over the local replica, which may be
//! blank or may have missed its own removal. Its leader counts only while that core responds and
//! has not withdrawn it. Its members count until a leader contacts the local replica again, so that
//! an outdated replica stays out of service during an election.

use std::collections::{BTreeMap, BTreeSet};

use coracle_base::{NodeId, ShardId, Term};
use coracle_raft::membership::NodeSet;

use crate::transport::connection::PeerCore;
use crate::transport::wire::Leadership;

/// The latest announcement for each of a core's shards that has one.
#[derive(Debug, Default)]
pub(crate) struct AnnouncedLeaders {
    shards: BTreeMap<ShardId, Announced>,
    /// The peer cores that were connected and not suspected at the last tick.
    responsive: BTreeSet<PeerCore>,
}

#[derive(Debug)]
struct Announced {
    from: PeerCore,
    leadership: Leadership,
    is_withdrawn: bool,
}

impl AnnouncedLeaders {
    /// Returns the announced term of `shard`, and its leader if that can still be relied on.
    pub(crate) fn leadership(&self, shard: ShardId) -> Option<(Term, Option<NodeId>)> {
        let known = self.shards.get(&shard)?;
        let leads = !known.is_withdrawn && self.responsive.contains(&known.from);
        Some((known.leadership.term, leads.then_some(known.from.node)))
    }

    /// Returns the announced members of `shard`.
    pub(crate) fn members(&self, shard: ShardId) -> Option<&NodeSet> {
        self.shards.get(&shard).map(|known| &known.leadership.members)
    }

    /// Records an announcement, or a withdrawal if `leadership` is `None`. Returns false if it is
    /// outdated.
    pub(crate) fn receive(
        &mut self,
        from: PeerCore,
        shard: ShardId,
        leadership: Option<Leadership>,
    ) -> bool {
        match (self.shards.get_mut(&shard), leadership) {
            (Some(known), Some(new)) if new.term < known.leadership.term => return false,
            (_, Some(leadership)) => {
                self.shards.insert(shard, Announced { from, leadership, is_withdrawn: false });
            }
            (Some(known), None) if known.from == from => known.is_withdrawn = true,
            (_, None) => return false,
        }
        true
    }

    /// Withdraws the announcements of `peer`, which repeats the valid ones on a new connection.
    /// Returns the affected shards.
    pub(crate) fn withdraw_all(&mut self, peer: PeerCore) -> Vec<ShardId> {
        let mut shards = Vec::new();
        for (shard, known) in self.shards.iter_mut().filter(|(_, known)| known.from == peer) {
            known.is_withdrawn = true;
            shards.push(*shard);
        }
        shards
    }

    /// Sets the peer cores that respond, in ascending order. Returns the affected shards.
    pub(crate) fn set_responsive(
        &mut self,
        peers: impl Iterator<Item = PeerCore> + Clone,
    ) -> Vec<ShardId> {
        if peers.clone().eq(self.responsive.iter().copied()) {
            return Vec::new();
        }
        let before = std::mem::replace(&mut self.responsive, peers.collect());
        let has_changed = |peer| before.contains(peer) != self.responsive.contains(peer);
        let changed = self.shards.iter().filter(|(_, known)| has_changed(&known.from));
        changed.map(|(shard, _)| *shard).collect()
    }

    /// Forgets the announcement of `shard` if the local replica, which has this term and leader,
    /// is better informed. Returns true if so.
    pub(crate) fn forget_if_superseded(
        &mut self,
        shard: ShardId,
        (term, leader): (Term, Option<NodeId>),
    ) -> bool {
        // A later term alone proves nothing: a candidate may be removed after a failed election.
        let is_superseded = |known: &Announced| {
            let announced = known.leadership.term;
            leader.is_some() && (term > announced || term == announced && known.is_withdrawn)
        };
        self.shards.get(&shard).is_some_and(is_superseded) && self.shards.remove(&shard).is_some()
    }
}

#[cfg(test)]
mod tests {
    use coracle_base::CoreId;

    use super::*;

    const SHARD: ShardId = ShardId(3);

    fn peer(node: u64) -> PeerCore {
        PeerCore { node: NodeId(node), core: CoreId(0) }
    }

    fn state(term: u64, leader: Option<u64>) -> (Term, Option<NodeId>) {
        (Term(term), leader.map(NodeId))
    }

    fn in_term(term: u64) -> Option<Leadership> {
        Some(Leadership { term: Term(term), members: [1, 2].map(NodeId).into_iter().collect() })
    }

    /// Returns the state after node 1 has announced term 5.
    fn led_by_first() -> AnnouncedLeaders {
        let mut leaders = AnnouncedLeaders::default();
        assert_eq!(leaders.set_responsive([1, 2].map(peer).into_iter()), []);
        assert!(leaders.receive(peer(1), SHARD, in_term(5)));
        leaders
    }

    #[test]
    fn a_deposed_leader_can_neither_replace_nor_withdraw_its_successor() {
        let mut leaders = led_by_first();
        assert!(leaders.receive(peer(2), SHARD, in_term(6)));
        assert!(!leaders.receive(peer(1), SHARD, in_term(5)));
        assert!(!leaders.receive(peer(1), SHARD, None));
        assert_eq!(leaders.leadership(SHARD), Some(state(6, Some(2))));
        assert!(leaders.receive(peer(2), SHARD, None));
        assert_eq!(leaders.leadership(SHARD), Some(state(6, None)));
        assert!(leaders.members(SHARD).is_some(), "the members outlast the leader");
    }

    #[test]
    fn a_leader_counts_only_while_it_responds() {
        let mut leaders = led_by_first();
        assert_eq!(leaders.set_responsive([peer(1)].into_iter()), []);
        assert_eq!(leaders.set_responsive([].into_iter()), [SHARD]);
        assert_eq!(leaders.leadership(SHARD), Some(state(5, None)));
        assert_eq!(leaders.set_responsive([peer(1)].into_iter()), [SHARD]);
        assert_eq!(leaders.leadership(SHARD), Some(state(5, Some(1))));
    }

    #[test]
    fn a_leader_must_repeat_its_announcement_on_a_new_connection() {
        let mut leaders = led_by_first();
        assert_eq!(leaders.withdraw_all(peer(2)), []);
        assert_eq!(leaders.withdraw_all(peer(1)), [SHARD]);
        assert_eq!(leaders.leadership(SHARD), Some(state(5, None)));
        assert!(leaders.receive(peer(1), SHARD, in_term(5)));
        assert_eq!(leaders.leadership(SHARD), Some(state(5, Some(1))));
    }

    #[test]
    fn only_contact_with_a_leader_supersedes_an_announcement() {
        for (own, is_withdrawn, expected) in [
            (state(4, Some(2)), true, false),
            (state(5, Some(1)), false, false),
            (state(5, Some(1)), true, true),
            (state(6, Some(2)), false, true),
            (state(6, None), true, false),
        ] {
            let mut leaders = led_by_first();
            if is_withdrawn {
                leaders.withdraw_all(peer(1));
            }
            assert_eq!(leaders.forget_if_superseded(SHARD, own), expected, "{own:?}");
            assert_eq!(leaders.members(SHARD).is_none(), expected);
        }
    }
}
