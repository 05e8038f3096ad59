//! Output formatting: aligned tables and JSON documents.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use coracle::{NodeId, ShardId};
pub use coracle_health::text::{count_of, thousands};
use coracle_health::{
    Assessment, Health, MachineVersion, NameMap, Names, Problem, Status, assess, examine, text,
};
use serde_json::{Value, json};

use super::cluster::{Cluster, Node, Shard};
use super::observe;

/// Maximum number of created shards in a table, unless the user asks for more.
pub(super) const CREATED_ROWS_MAX: usize = 100;

/// Formats a table with two spaces between columns. The columns in `right` are right-aligned.
#[must_use]
pub fn table(heads: &[&str], right: &[usize], rows: &[Vec<String>]) -> String {
    let widths: Vec<usize> = (0..heads.len())
        .map(|at| {
            let cells = rows.iter().map(|row| row.get(at).map_or(0, |cell| cell.chars().count()));
            cells.max().unwrap_or(0).max(heads[at].len())
        })
        .collect();
    let heads: Vec<String> = heads.iter().map(|head| (*head).to_owned()).collect();
    let mut text = String::new();
    for row in std::iter::once(&heads).chain(rows) {
        let mut line = String::new();
        for (at, width) in widths.iter().enumerate() {
            let cell = row.get(at).map_or("", String::as_str);
            match right.contains(&at) {
                true => line += &format!("{cell:>width$}  "),
                false => line += &format!("{cell:<width$}  "),
            }
        }
        text += line.trim_end();
        text.push('\n');
    }
    text
}

/// Escapes unprintable characters, such as those that reverse the direction of a line.
pub(super) fn escape(name: &str) -> String {
    let part = |part: &str| {
        let text = part.trim_end_matches(['\\', '\'', '"']);
        format!("{}{}", text.escape_debug(), &part[text.len()..])
    };
    name.split_inclusive(['\\', '\'', '"']).map(part).collect()
}

pub(super) fn mib(bytes: u64) -> String {
    format!("{} MiB", bytes >> 20)
}

/// Formats ids in ascending order: `1 2 3`.
fn list(nodes: &BTreeSet<NodeId>) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

pub(super) fn or_dash(text: String) -> String {
    if text.is_empty() { "-".to_owned() } else { text }
}

/// Formats shard ids in command-line syntax: `0-3,7`.
#[must_use]
pub fn shard_list(shards: impl IntoIterator<Item = ShardId>) -> String {
    text::ranges(shards.into_iter().map(|shard| shard.0))
}

/// Formats the cluster status as text.
#[must_use]
pub fn status(cluster: &Cluster) -> String {
    status_with(cluster, &examine(&observe::from_status(cluster), |_| NameMap::new()))
}

pub(super) fn status_with(cluster: &Cluster, assessment: &Assessment) -> String {
    let health = &assessment.health;
    // The poll may have listed no replicas.
    let holds = |id: NodeId| match cluster.shards.is_empty() {
        true => assessment.count(|group| group.members.contains(&id.0)),
        false => cluster.shards.values().filter(|shard| shard.has(id)).count(),
    };
    let heads = [
        "node",
        "state",
        "cores",
        "leads",
        "holds",
        "priority",
        "log in memory",
        "disk",
        "version",
    ];
    let rows: Vec<Vec<String>> = cluster
        .nodes
        .iter()
        .map(|(id, node)| {
            let Ok(heard) = &node.heard else {
                return vec![id.to_string(), state(node).to_owned()];
            };
            let cores = &heard.status.cores;
            let setting = |name: &str| heard.status.settings.get(name).cloned();
            vec![
                id.to_string(),
                state(node).to_owned(),
                cores.len().to_string(),
                cores.iter().map(|core| core.led).sum::<u32>().to_string(),
                holds(*id).to_string(),
                setting("priority").unwrap_or_default(),
                mib(cores.iter().map(|core| core.log_memory_bytes).sum()),
                mib(cores.iter().map(|core| core.disk_bytes).sum()),
                heard.status.version.clone(),
            ]
        })
        .collect();
    let mut text = format!(
        "cluster {}: {}, {}\n{}\n",
        cluster.name,
        count_of(cluster.nodes.len(), "node"),
        count_of(assessment.count(|_| true), "shard"),
        uuid_line(cluster)
    );
    text += &table(&heads, &[0, 2, 3, 4, 5, 6, 7], &rows);
    text += &machine_versions(health);
    let lines = [all_problems(cluster, health, "\n  "), warnings(health, "\n  ")].concat();
    text + "\n" + &headline(health) + &paragraph(&lines)
}

/// Formats the machine versions of each node after an empty line, unless all are 1.
pub(super) fn machine_versions(health: &Health) -> String {
    if !health.has_machine_versions() {
        return String::new();
    }
    let mut all = health.nodes.iter().flat_map(|node| node.machines.iter().map(|it| (node.id, it)));
    let row = |(node, it): (u64, &MachineVersion)| {
        let numbers = [node, it.supported.into(), it.in_effect.into(), it.replicas as u64];
        numbers.iter().map(u64::to_string).chain([printable(&it.shards)]).collect()
    };
    let heads = ["node", "machine version", "in effect", "replicas", "shards"];
    let mut text =
        "\n".to_owned() + &table(&heads, &[0, 1, 2, 3], &Vec::from_iter(all.clone().map(row)));
    if all.any(|(_, it)| it.supported > it.in_effect) {
        text +=
            "A shard switches to a newer version once all nodes support it and have rehearsed.\n";
    }
    text.extend(health.upgrade.iter().map(|line| printable(line) + "\n"));
    text
}

/// Formats `lines` after an empty line. Returns an empty string if there are none.
pub(crate) fn paragraph(lines: &[String]) -> String {
    if lines.is_empty() { String::new() } else { format!("\n{}\n", lines.join("\n")) }
}

/// Formats the cluster UUID, which distinguishes clusters with the same name.
fn uuid_line(cluster: &Cluster) -> String {
    cluster.uuid().map(|uuid| format!("cluster uuid: {uuid}\n")).unwrap_or_default()
}

fn state(node: &Node) -> &'static str {
    match &node.heard {
        Ok(heard) if heard.status.drained => "drained",
        Ok(heard) if heard.status.stalled => "stalled",
        Ok(_) => "up",
        Err(_) if node.member.up => "connected",
        Err(_) => "down",
    }
}

/// Describes nodes that are unreachable, belong to another cluster, or have not found a cluster
/// yet.
fn absent(cluster: &Cluster) -> Vec<String> {
    let line = |(id, node): (&NodeId, &Node)| match &node.heard {
        Ok(heard) => {
            let waits = heard.status.waits_for.as_ref()?;
            Some(format!("node {id} HAS FOUND NO CLUSTER YET: {waits}"))
        }
        Err(reason) => Some(format!("node {id}: {reason}")),
    };
    cluster.nodes.iter().filter_map(line).collect()
}

/// Formats the status and the summary on one line.
pub(super) fn headline(health: &Health) -> String {
    format!("{}: {}\n", health.status.name(), health.summary)
}

/// Formats a problem, with `separator` before its advice.
pub(super) fn problem(problem: &Problem, separator: &str) -> String {
    let label = if is_warning(problem) { "Warning: " } else { "" };
    let separator = if problem.advice.is_empty() { "" } else { separator };
    format!("{label}{}{separator}{}", printable(&problem.text), printable(&problem.advice))
}

/// Returns whether the cluster is complete in spite of `problem`.
pub(super) fn is_warning(problem: &Problem) -> bool {
    problem.kind.impact() == Status::Warning
}

/// Replaces control characters, so that text from a node cannot control the terminal.
pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Returns the problems that need an operator's attention, one per line.
#[must_use]
pub fn problems(cluster: &Cluster) -> Vec<String> {
    all_problems(cluster, &assess(&observe::from_status(cluster)), " ")
}

/// Returns the problems of the cluster, and then the admin ports that cannot be used. Warnings are
/// left out, because scripts wait for this list to become empty.
fn all_problems(cluster: &Cluster, health: &Health, separator: &str) -> Vec<String> {
    let is_new = |reason: &&str| !health.problems.iter().any(|it| it.text.contains(reason));
    let line = |id: &NodeId| Some(format!("node {id}: {}", cluster.silence(*id).filter(is_new)?));
    let silent = cluster.nodes.keys().filter_map(line);
    let serious = health.problems.iter().filter(|it| !is_warning(it));
    serious.map(|it| problem(it, separator)).chain(silent).collect()
}

fn warnings(health: &Health, separator: &str) -> Vec<String> {
    health.problems.iter().filter(|it| is_warning(it)).map(|it| problem(it, separator)).collect()
}

/// Returns the cluster status as JSON.
#[must_use]
pub fn status_json(cluster: &Cluster) -> Value {
    status_json_with(cluster, &assess(&observe::from_status(cluster)))
}

pub(super) fn status_json_with(cluster: &Cluster, health: &Health) -> Value {
    let node = |(id, node): (&NodeId, &Node)| {
        let mut fields = match &node.heard {
            Ok(heard) => json!({"id": id.0, "state": state(node), "status": heard.status}),
            Err(error) => json!({"id": id.0, "state": state(node), "error": error}),
        };
        if let Some(it) = health.nodes.iter().find(|it| it.id == id.0 && !it.machines.is_empty()) {
            fields["machines"] = json!(it.machines);
        }
        fields
    };
    let nodes: Vec<Value> = cluster.nodes.iter().map(node).collect();
    json!({
        "cluster": cluster.name,
        "cluster_uuid": cluster.uuid(),
        "shards": cluster.shard_count,
        "nodes": nodes,
        "problems": all_problems(cluster, health, " "),
        "upgrade": health.upgrade,
        "warnings": warnings(health, " "),
        "health": health.status,
    })
}

/// Formats the members as text.
#[must_use]
pub fn members(cluster: &Cluster) -> String {
    let rows: Vec<Vec<String>> = cluster
        .nodes
        .values()
        .map(|node| {
            let member = &node.member;
            vec![
                member.id.to_string(),
                state(node).to_owned(),
                if member.client == member.peer { "-".to_owned() } else { member.client.clone() },
                member.peer.clone(),
                or_dash(member.admin.clone().unwrap_or_default()),
            ]
        })
        .collect();
    let mut text = table(&["node", "state", "clients", "peers", "admin"], &[0], &rows);
    let more = uuid_line(cluster) + &absent(cluster).join("\n");
    if !more.is_empty() {
        let _ = writeln!(text, "\n{}", more.trim_end()); // writing to a `String` cannot fail
    }
    text
}

/// Returns the members as JSON.
#[must_use]
pub fn members_json(cluster: &Cluster) -> Value {
    let all = cluster.nodes.values().map(|node| {
        let mut member = json!(node.member);
        // Omit `version`: it only orders member records, and could be mistaken for the software
        // version.
        member.as_object_mut().map(|fields| fields.remove("version"));
        member["state"] = json!(state(node));
        member
    });
    json!({"cluster_uuid": cluster.uuid(), "members": all.collect::<Vec<_>>()})
}

/// Formats the shards as text.
#[must_use]
pub fn shards(cluster: &Cluster, wanted: &dyn Fn(ShardId) -> bool) -> String {
    let ids = Vec::from_iter(cluster.shard_ids().filter(|id| wanted(*id)));
    shards_with(cluster, &ids, &Names::default())
}

pub(super) fn shards_with(cluster: &Cluster, ids: &[ShardId], names: &Names) -> String {
    let mut heads =
        vec!["shard", "leader", "term", "voters", "learners", "commit", "applied", "lag"];
    let named_row = |id: &ShardId| {
        let mut cells =
            cluster.shards.get(id).map_or_else(|| vec![id.to_string(), "?".into()], row);
        cells.resize(heads.len(), String::new());
        cells.extend(names.label(id.0));
        cells
    };
    let rows = Vec::from_iter(ids.iter().map(named_row));
    heads.extend(ids.iter().any(|id| !id.is_fixed()).then_some("name"));
    table(&heads, &[0, 1, 2, 5, 6], &rows)
}

fn row(shard: &Shard) -> Vec<String> {
    let leader = match (shard.leader, shard.hearsay) {
        (Some(leader), _) => leader.to_string(),
        (None, Some(leader)) => format!("{leader}?"),
        (None, None) => "?".to_owned(),
    };
    let mut voters = list(&shard.voters);
    if shard.is_joint() {
        let _ = write!(voters, " from {}", list(&shard.outgoing)); // writing to a `String` cannot fail
    } else if !shard.settled {
        voters += " soon";
    }
    let lags: Vec<String> = shard
        .followers
        .keys()
        .filter_map(|node| Some((node, shard.lag(*node)?)))
        .filter(|(_, lag)| *lag > 0)
        .map(|(node, lag)| format!("{node}:{lag}"))
        .collect();
    vec![
        shard.id.to_string(),
        leader,
        shard.term.to_string(),
        or_dash(voters),
        or_dash(list(&shard.learners)),
        shard.commit.to_string(),
        shard.applied.to_string(),
        or_dash(lags.join(" ")),
    ]
}

/// Returns the shards as JSON.
#[must_use]
pub fn shards_json(cluster: &Cluster, wanted: &dyn Fn(ShardId) -> bool) -> Value {
    let ids = Vec::from_iter(cluster.shard_ids().filter(|id| wanted(*id)));
    shards_json_with(cluster, &ids, &Names::default())
}

/// Adds the `name` of a shard to a JSON object, if the name is known.
pub(super) fn with_name(mut fields: Value, shard: u32, names: &Names) -> Value {
    if let Some(name) = names.get(shard) {
        fields["name"] = json!(name);
    }
    fields
}

pub(super) fn shards_json_with(cluster: &Cluster, ids: &[ShardId], names: &Names) -> Value {
    let raw = |nodes: &BTreeSet<NodeId>| nodes.iter().map(|node| node.0).collect::<Vec<_>>();
    let fields = |id: ShardId| {
        let Some(shard) = cluster.shards.get(&id) else { return json!({"shard": id.0}) };
        let follower = |(node, follower): (&NodeId, &super::cluster::Follower)| {
            let lag = shard.commit.saturating_sub(follower.matched);
            let value = json!({"matched": follower.matched, "lag": lag, "state": follower.state});
            (node.to_string(), value)
        };
        let followers: BTreeMap<String, Value> = shard.followers.iter().map(follower).collect();
        json!({
            "shard": id.0,
            "leader": shard.leader.map(|leader| leader.0),
            "term": shard.term,
            "voters": raw(&shard.voters),
            "outgoing": raw(&shard.outgoing),
            "learners": raw(&shard.learners),
            "learners_next": raw(&shard.learners_next),
            "settled": shard.settled,
            "commit": shard.commit,
            "applied": shard.applied,
            "followers": followers,
        })
    };
    let all = ids.iter().map(|id| with_name(fields(*id), id.0, names));
    Value::from_iter([("shards", Value::from_iter(all))])
}

#[cfg(test)]
mod tests;
