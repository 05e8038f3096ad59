//! `--check`: compares the replicas of the shards under load.

use std::collections::BTreeSet;

use coracle::{NodeId, ShardId};

use super::site::Site;
use crate::driver::Injected;
use crate::frame::{self, Fallible};
use crate::wait::answer;

/// Returns the lowest number of equal replicas of a shard, and fails if any differ. `name` describes
/// the shard at a position in `shards`.
pub fn compare_replicas(
    site: &Site,
    shards: &[ShardId],
    faults: &[Injected],
    name: impl Fn(usize) -> String,
) -> Fallible<usize> {
    let (client, mut copies, mut missing) = (site.client()?, Vec::new(), BTreeSet::new());
    for shards in shards.chunks(64) {
        for call in Vec::from_iter(shards.iter().map(|&shard| client.verify(shard))) {
            let found = answer("compare the replicas", call)?;
            if !found.odd.is_empty() {
                Err(difference(&name(copies.len()), &found.equal, &found.odd))?;
            }
            copies.push(found.equal.len());
            missing.extend(found.missing);
        }
    }
    let is_down = |node: &u16| site.processes().is_some_and(|it| it.pid(*node).is_none());
    for node in faults.iter().filter_map(Injected::killed).filter(is_down) {
        missing.remove(&NodeId(node.into()));
    }
    let copies_min = copies.into_iter().min().unwrap_or(0);
    doubts(&Vec::from_iter(missing), copies_min).iter().for_each(|it| frame::warn(it));
    Ok(copies_min)
}

fn difference(shard: &str, equal: &[NodeId], odd: &[NodeId]) -> String {
    let place = match equal {
        [] => format!("between {}", nodes(odd)),
        _ => format!("on {} from that on {}", nodes(odd), nodes(equal)),
    };
    format!(
        "the check failed: the state of {shard} differs {place}; make sure that all nodes run the \
         same program, and that `apply` is deterministic"
    )
}

fn doubts(missing: &[NodeId], copies_min: usize) -> Vec<String> {
    let mut doubts = Vec::new();
    if !missing.is_empty() {
        doubts.push(format!(
            "the check could not compare {}, which may be down, suspended or too slow, or run \
             another version",
            nodes(missing)
        ));
    }
    if copies_min < 2 {
        doubts.push("a shard has no second replica that could be compared".to_owned());
    }
    doubts
}

fn nodes(ids: &[NodeId]) -> String {
    let list = Vec::from_iter(ids.iter().map(NodeId::to_string)).join(", ");
    format!("{} {list}", if ids.len() == 1 { "node" } else { "nodes" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_blamed_only_if_others_agree() {
        let all = [1, 2, 3].map(NodeId);
        assert!(difference("", &all[..2], &all[2..]).contains("on node 3 from that on nodes 1, 2"));
        assert!(difference("", &[], &all).contains("between nodes 1, 2, 3"));
    }

    #[test]
    fn replicas_that_were_not_compared_cause_warnings() {
        assert!(doubts(&[], 2).is_empty());
        assert!(doubts(&[NodeId(3)], 2)[0].contains("node 3"));
        assert!(doubts(&[], 1)[0].contains("no second replica"));
    }
}
