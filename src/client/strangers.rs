//! [`Strangers`]: decides whether another cluster has replaced that of a client.
//!
//! | nodes of another cluster answer in place of | the cluster counts as replaced |
//! |---|---|
//! | its only member, or several members that leave it no majority | at once |
//! | fewer members | once no member has answered for [`CLIENT_REPLACED_AFTER`] |
//!
//! The second case is a restore onto fewer nodes, or one misconfigured node during an outage. The
//! client keeps dialing in either case, so it works again if its cluster returns.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_base::NodeId;
use coracle_engine::identity::ClusterUuid;

use crate::limits::CLIENT_REPLACED_AFTER;

/// A node of another cluster.
type Stranger = (ClusterUuid, NodeId);

#[derive(Default)]
pub(super) struct Strangers {
    /// The stranger that has answered at a member's address, since that member last answered.
    by_member: BTreeMap<NodeId, Stranger>,
    /// The times of the first and the last answer of strangers, since any member answered.
    span: Option<(Duration, Duration)>,
}

impl Strangers {
    /// Records that `stranger` has answered in place of `member`.
    pub(super) fn note(&mut self, member: NodeId, stranger: Stranger, now: Duration) {
        self.by_member.insert(member, stranger);
        self.span.get_or_insert((now, now)).1 = now;
    }

    /// Records that `member` has answered.
    pub(super) fn note_member(&mut self, member: NodeId) {
        self.by_member.remove(&member);
        self.span = None;
    }

    /// Returns the cluster that has replaced the one with these `members`.
    pub(super) fn successor(&self, members: &[NodeId]) -> Option<ClusterUuid> {
        // Behind a load balancer, one stranger can answer for several members.
        let found = BTreeSet::from_iter(members.iter().filter_map(|it| self.by_member.get(it)));
        let are_many = found.len() >= members.len().div_ceil(2).max(2).min(members.len());
        let are_alone = self.span.is_some_and(|(from, to)| to >= from + CLIENT_REPLACED_AFTER);
        found.first().map(|it| it.0).filter(|_| are_many || are_alone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_stranger_replaces_a_cluster_only_after_all_members_were_silent_for_long() {
        let (members @ [one, two, three], other) =
            ([1, 2, 3].map(NodeId), ClusterUuid::from_bits(7));
        let mut strangers = Strangers::default();
        strangers.note(one, (other, one), Duration::ZERO);
        let by_size = [1, 2, 3].map(|size| strangers.successor(&members[..size]));
        assert_eq!(by_size, [Some(other), None, None]);

        strangers.note_member(three);
        strangers.note(two, (other, one), CLIENT_REPLACED_AFTER);
        assert_eq!(strangers.successor(&members), None);
        strangers.note(one, (other, one), 2 * CLIENT_REPLACED_AFTER);
        assert_eq!(strangers.successor(&members), Some(other));

        strangers.note(two, (other, two), 2 * CLIENT_REPLACED_AFTER);
        strangers.note_member(three);
        assert_eq!(strangers.successor(&members), Some(other), "one old node is no majority");
        strangers.note_member(two);
        assert_eq!(strangers.successor(&members), None);
    }
}
