//! The steps by which an operator gives a shard other voters.

use coracle_base::NodeId;
use coracle_raft::membership::{Change, Configuration, Reconfiguration, Transition};

/// Returns the next change needed to make `voters` the voters, or `None` if they already are.
pub(crate) fn next_step(now: &Configuration, voters: &[NodeId]) -> Option<Reconfiguration> {
    if now.is_joint() {
        return Some(Reconfiguration::Leave);
    }
    let missing = voters.iter().copied().filter(|node| !now.is_member(*node));
    let mut changes: Vec<Change> = missing.map(Change::AddLearner).collect();
    if changes.is_empty() {
        let new = voters.iter().copied().filter(|node| !now.incoming().contains(*node));
        let old = now.incoming().iter().filter(|node| !voters.contains(node));
        changes = new.map(Change::AddVoter).chain(old.map(Change::Remove)).collect();
    }
    let transition = Transition::Auto;
    (!changes.is_empty()).then_some(Reconfiguration::Change { changes, transition })
}
