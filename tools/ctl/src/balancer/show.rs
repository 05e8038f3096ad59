//! Formats the balancer's status.

use coracle::admin::balancer::{BalancerInfo, LoadInfo, StepInfo};

use crate::show::{count_of, mib, or_dash, printable, table};

/// The number of steps in the table. The JSON form has more.
const STEPS_SHOWN: usize = 20;

/// Returns the settings, the load of each node, and the plan.
pub(super) fn status(info: &BalancerInfo) -> String {
    let state = if info.enabled { "on" } else { "off" };
    let replicas = info.replicas.map_or("no replication factor".to_owned(), |replicas| {
        format!("{} per shard", count_of(replicas, "replica"))
    });
    let (dead_after, moves) = (info.dead_after_s, count_of(info.moves, "move"));
    let mut text = format!(
        "the balancer is {state}: {replicas}, nodes are dead after {dead_after} s, {moves} at a \
         time\n\n"
    );
    let heads = ["node", "zone", "role", "state", "votes in", "learns in", "leads", "data"];
    text += &table(&heads, &[0, 4, 5, 6, 7], &Vec::from_iter(info.nodes.iter().map(node_row)));
    text += &format!("\n{}\n", remaining(info));
    if !info.steps.is_empty() {
        let rows = Vec::from_iter(info.steps.iter().take(STEPS_SHOWN).map(step_row));
        text += &format!("\n{}", table(&["shard", "next step", "because"], &[0], &rows));
    }
    if info.steps.len() > STEPS_SHOWN {
        text += "--json lists more steps\n";
    }
    text
}

fn node_row(node: &LoadInfo) -> Vec<String> {
    let lacks_room = node.state == "up" && !node.has_room;
    vec![
        node.id.to_string(),
        or_dash(printable(node.zone.as_deref().unwrap_or(""))),
        printable(&node.role),
        if lacks_room { "takes no replicas".to_owned() } else { printable(&node.state) },
        node.voters.to_string(),
        node.learners.to_string(),
        node.leaders.to_string(),
        mib(node.bytes),
    ]
}

fn step_row(step: &StepInfo) -> Vec<String> {
    vec![step.shard.to_string(), printable(&step.action), printable(&step.reason)]
}

/// Describes in one line what is left to do.
pub(super) fn remaining(info: &BalancerInfo) -> String {
    if info.replicas.is_none() {
        return "to see a plan, run: coraclectl balancer on --replicas 3 --dry-run".to_owned();
    }
    let mut parts = Vec::new();
    if !info.copying.is_empty() {
        parts.push(format!("copying {}", count_of(info.copying.len(), "shard")));
    }
    if !info.steps.is_empty() {
        let bound = if info.steps_end_balanced { "" } else { "at least " };
        parts.push(format!("{bound}{} to go", count_of(info.steps.len(), "step")));
    }
    parts.extend(info.obstacles.iter().map(|obstacle| printable(obstacle)));
    if parts.is_empty() {
        parts.push(
            if info.balanced { "balanced" } else { "waiting for changes to commit" }.to_owned(),
        );
    }
    let down = info.nodes.iter().filter(|node| node.state != "up" && node.voters == 0);
    if info.leaderless.is_empty() {
        parts.extend(down.map(|node| format!("node {} is empty and does not respond", node.id)));
    } else {
        parts.push(format!("the shards without a leader include {:?}", info.leaderless));
        parts.extend(down.map(|node| format!("node {} is down and may hold their data", node.id)));
    }
    parts.join("; ")
}

/// Describes why a request has not finished in time. It waits for the `added` nodes.
pub(super) fn unfinished(info: &BalancerInfo, added: &[u64]) -> String {
    let up = info.nodes.iter().filter(|node| node.state == "up").count();
    if 2 * up <= info.nodes.len() {
        return format!(
            "only {up} of {} members respond, which is no majority; start the others, or use \
             coraclectl remove for those that are lost",
            info.nodes.len()
        );
    } else if !info.balanced {
        return remaining(info);
    }
    let down = info.nodes.iter().filter(|node| node.state != "up" && added.contains(&node.id));
    let down = Vec::from_iter(down.map(|node| format!("node {} does not respond", node.id)));
    if down.is_empty() {
        return "no moves are left, but the cluster has not confirmed the request".to_owned();
    }
    down.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_names_a_lost_majority_or_a_new_node_that_has_not_started() {
        let (mut info, mut node) = (BalancerInfo::default(), LoadInfo::default());
        (node.id, node.state) = (4, "down".to_owned());
        (info.replicas, info.balanced, info.nodes) = (Some(3), true, vec![node.clone()]);
        node.state = "up".to_owned();
        for id in [1, 2] {
            assert!(unfinished(&info, &[]).contains("coraclectl remove"));
            node.id = id;
            info.nodes.push(node.clone());
        }
        assert_eq!(unfinished(&info, &[4]), "node 4 does not respond");
        assert!(unfinished(&info, &[]).starts_with("no moves are left"));
    }

    #[test]
    fn a_node_is_not_called_empty_while_it_may_hold_a_shard_without_a_leader() {
        let (mut info, mut node) = (BalancerInfo::default(), LoadInfo::default());
        (node.id, node.state) = (5, "down".to_owned());
        (info.replicas, info.nodes) = (Some(3), vec![node]);
        assert!(remaining(&info).contains("node 5 is empty"));
        info.leaderless.push(1_000_007);
        let text = remaining(&info);
        assert!(text.contains("1000007") && !text.contains("empty"), "{text}");
    }
}
