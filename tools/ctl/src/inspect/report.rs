//! The `coraclectl inspect` report on a whole data directory, as tables or as a JSON document.

use coracle::membership::Configuration;
use coracle::status::ClusterUuid;
use coracle::{CoreId, LogIndex, NodeId, ShardId};
use coracle_engine::stored::{StoredError, StoredShard};
use coracle_raft::VotingStatus;
use coracle_wal::recovery::{Extent, Label};
use serde_json::{Value, json};

use super::super::show::{count_of, or_dash, paragraph, shard_list, table};
use super::super::stored::{Stored, StoredLogs};

/// Formats the reason why a core's directory cannot be read.
#[must_use]
pub fn core_error(core: CoreId, error: &StoredError) -> String {
    format!("core {core}: {error}")
}

/// Formats the full report as text.
#[must_use]
pub fn text(stored: &Stored) -> String {
    let node = &stored.node;
    let mut text = format!(
        "node {} of cluster {}: {}, {}, format {}\n",
        node.node(),
        node.cluster_id(),
        count_of(node.cores().into(), "core"),
        count_of(node.shards() as usize, "shard"),
        node.format()
    );
    text += &match node.cluster() {
        Some(cluster) if cluster.settled => format!("cluster uuid: {}\n", cluster.uuid),
        Some(cluster) => format!("cluster uuid: {} (not all members have it yet)\n", cluster.uuid),
        None => "cluster uuid: none yet\n".to_owned(),
    };
    if node.is_durable() {
        text += "durable shards: their state is in state/, which is not checked; their snapshots \
                 are checkpoints\n";
    }
    let members = node.member_table().records().map(|record| {
        let (client, peer) = (
            record.client_address().map_or("-".to_owned(), |(host, port)| format!("{host}:{port}")),
            format!("{}:{}", record.peer_host, record.peer_port),
        );
        let state = if record.removed { "removed" } else { "member" };
        vec![record.id.to_string(), state.to_owned(), client, peer]
    });
    let members: Vec<Vec<String>> = members.collect();
    text += "\n";
    text += &table(&["node", "state", "clients", "peers"], &[0], &members);
    let heads = [
        "shard", "core", "term", "vote", "commit", "entries", "voters", "learners", "snapshot",
        "size",
    ];
    let rows: Vec<Vec<String>> =
        stored.shards().map(|(shard, core, found)| row(stored, shard, core, found)).collect();
    text += "\n";
    text += &table(&heads, &[0, 1, 2, 3, 4, 9], &rows);
    text + &paragraph(&problems(stored))
}

fn row(stored: &Stored, shard: ShardId, core: CoreId, found: &StoredShard) -> Vec<String> {
    let state = found.hard_state();
    let configuration = configuration(stored, found);
    let voters = match configuration.is_joint() {
        true => format!("{} from {}", list(&configuration, 0), list(&configuration, 1)),
        false => list(&configuration, 0),
    };
    let entries = match &found.replica {
        Ok(replica) if replica.last > replica.base.0 => {
            format!("{}-{}", replica.base.0.next(), replica.last)
        }
        Ok(_) if found.is_freed() => "freed".to_owned(),
        Ok(_) => "-".to_owned(),
        Err(_) => "DAMAGED".to_owned(),
    };
    let (snapshot, size) = match &found.snapshot {
        Some(it) => (format!("{} (term {})", it.id.index, it.id.term), size(it.bytes)),
        None => ("-".to_owned(), String::new()),
    };
    vec![
        shard.to_string(),
        core.to_string(),
        state.term.to_string(),
        or_dash(state.vote.map(|vote| vote.to_string()).unwrap_or_default()),
        committed(found).to_string(),
        entries,
        or_dash(voters),
        or_dash([list(&configuration, 2), list(&configuration, 3)].join(" ").trim().to_owned()),
        snapshot,
        size,
    ]
}

/// Returns the last index that the stored data shows to be committed. Nodes persist the commit
/// index only along with other writes for the shard.
fn committed(found: &StoredShard) -> LogIndex {
    found.committed().max(found.hard_state().commit)
}

/// Formats a byte count in human-readable units.
fn size(bytes: u64) -> String {
    match bytes {
        0..1024 => format!("{bytes} B"),
        1024..1_048_576 => format!("{} KiB", bytes >> 10),
        _ => format!("{} MiB", bytes >> 20),
    }
}

/// Returns a shard's stored configuration, or the initial voters if it has none. A freed replica
/// knows no members.
#[must_use]
pub fn configuration(stored: &Stored, found: &StoredShard) -> Configuration {
    if found.is_freed() {
        return Configuration::default();
    }
    found.configuration().cloned().unwrap_or_else(|| {
        let first = stored.node.first_voters().iter().copied();
        Configuration::of_voters(first).unwrap_or_default()
    })
}

/// Returns the incoming voters, outgoing voters, learners and next learners.
fn sets(configuration: &Configuration) -> [Vec<u64>; 4] {
    let parts = configuration.clone().into_parts();
    [parts.incoming, parts.outgoing, parts.learners, parts.learners_next]
        .map(|set| set.iter().map(|node| node.0).collect())
}

fn list(configuration: &Configuration, set: usize) -> String {
    sets(configuration)[set].iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

/// Returns the problems that need an operator's attention, one per line.
#[must_use]
pub fn problems(stored: &Stored) -> Vec<String> {
    let mut lines = Vec::new();
    for logs in &stored.logs {
        let core = logs.core;
        match &logs.found {
            Err(error) => lines.push(core_error(core, error)),
            Ok(found) => {
                let recovery = found.log().recovery();
                let dir = stored.node.core_dir(core);
                let damage = recovery.damage.iter();
                lines.extend(
                    damage.map(|lost| format!("core {core}: DAMAGED: {}/{lost}", dir.display())),
                );
                if let Some(cut) = &recovery.cut {
                    lines.push(format!(
                        "core {core}: the last writes are incomplete, which is normal after a \
                         crash or while the node runs: {cut}; none of this data is known to have \
                         been durable"
                    ));
                }
            }
        }
        if logs.unsteady {
            lines.push(format!(
                "core {core}: the running node deleted files while they were being read, so \
                 reported damage may not be real; try again when the node is less busy"
            ));
        }
    }
    for (shard, _, found) in stored.shards() {
        lines.extend(found.problems.iter().map(|problem| format!("shard {shard}: {problem}")));
        if let Err(unusable) = &found.replica {
            lines.push(format!("shard {shard}: DAMAGED: {}", unusable.error));
        }
        if let Ok(replica) = &found.replica
            && replica.last_term() > replica.recorded.term
        {
            lines.push(format!(
                "shard {shard}: DAMAGED: its entries have term {}, but its latest vote has term {}",
                replica.last_term(),
                replica.recorded.term
            ));
        }
        let status = found.hard_state().voting_status();
        if ![VotingStatus::Member, VotingStatus::DAMAGED, VotingStatus::FREED].contains(&status) {
            lines.push(format!(
                "shard {shard}: this replica lost its data and does not vote until the other \
                 replicas readmit it"
            ));
        }
        let own = stored.node.cluster().filter(|own| own.settled).map(|own| own.uuid);
        let named = found.snapshot.as_ref().and_then(|snapshot| snapshot.cluster);
        if let Some((own, named)) = own.zip(named).filter(|(own, named)| own != named) {
            lines.push(format!(
                "shard {shard}: its snapshot belongs to cluster {named}, but the node belongs to \
                 cluster {own}"
            ));
        }
    }
    let known: Vec<ShardId> = stored.shards().map(|(shard, ..)| shard).collect();
    let readable = |shard: &ShardId| stored.core_of(*shard).is_some_and(|it| it.found.is_ok());
    let missing = (0..stored.node.shards()).map(ShardId);
    let missing: Vec<ShardId> = missing.filter(|id| !known.contains(id) && readable(id)).collect();
    if !missing.is_empty() {
        lines.push(format!("no data found for shards {}", shard_list(missing)));
    }
    lines
}

fn extent(lost: &Extent) -> Value {
    let bytes = lost.to.0.saturating_sub(lost.from.0);
    json!({"file": lost.segment, "offset": lost.offset, "bytes": bytes})
}

fn log(stored: &Stored, logs: &StoredLogs) -> Value {
    let mut value = json!({
        "core": logs.core.0,
        "directory": stored.node.core_dir(logs.core),
        "unsteady": logs.unsteady,
    });
    match &logs.found {
        Err(error) => value["error"] = json!(error.to_string()),
        Ok(found) => {
            let recovery = found.log().recovery();
            value["state"] = json!(match recovery.label {
                Label::Empty => "empty",
                Label::TornTail => "unfinished",
                Label::Damage => "damaged",
                Label::CleanEnd | Label::Foreign | Label::Newer => "whole",
            });
            value["segments"] = json!(recovery.segments);
            value["records"] = json!(recovery.records);
            value["bytes"] = json!(recovery.bytes);
            value["damage"] = recovery.damage.iter().map(extent).collect();
            value["unfinished"] = json!(recovery.cut.as_ref().map(extent));
        }
    }
    value
}

fn replica(stored: &Stored, (shard, core, found): (ShardId, CoreId, &StoredShard)) -> Value {
    let state = found.hard_state();
    let [voters, outgoing, learners, learners_next] = sets(&configuration(stored, found));
    let snapshot = found.snapshot.as_ref().map(|it| {
        let cluster = it.cluster.map(|uuid: ClusterUuid| uuid.to_string());
        json!({
            "index": it.id.index.0,
            "term": it.id.term.0,
            "bytes": it.bytes,
            "chunks": it.chunks.len(),
            "cluster_uuid": cluster,
        })
    });
    let log = found.replica.as_ref().ok();
    json!({
        "shard": shard.0,
        "core": core.0,
        "term": state.term.0,
        "vote": state.vote.map(|NodeId(vote)| vote),
        "commit": committed(found).0,
        "counts": state.voting_status() == VotingStatus::Member,
        "first": log.map(|it| it.base.0.next().0),
        "last": log.map(|it| it.last.0),
        "last_term": log.map(|it| it.last_term().0),
        "voters": voters,
        "outgoing": outgoing,
        "learners": learners,
        "learners_next": learners_next,
        "snapshot": snapshot,
        "damage": found.replica.as_ref().err().map(|it| it.error.to_string()),
        "problems": found.problems,
    })
}

/// Returns the full report as JSON.
#[must_use]
pub fn json(stored: &Stored) -> Value {
    let node = &stored.node;
    let members = node.member_table().records().map(|record| {
        json!({
            "id": record.id.0,
            "client": format!("{}:{}", record.client_host, record.client_port),
            "peer": format!("{}:{}", record.peer_host, record.peer_port),
            "admin": record.admin,
            "removed": record.removed,
        })
    });
    let first: Vec<u64> = node.first_voters().iter().map(|voter| voter.0).collect();
    json!({
        "directory": node.path(),
        "format": node.format(),
        "cluster": node.cluster_id(),
        "cluster_uuid": node.cluster().map(|own| own.uuid.to_string()),
        "cluster_uuid_settled": node.cluster().is_some_and(|own| own.settled),
        "node": node.node().0,
        "cores": node.cores(),
        "shards": node.shards(),
        "durable": node.is_durable(),
        "first_voters": first,
        "members": members.collect::<Vec<_>>(),
        "logs": stored.logs.iter().map(|logs| log(stored, logs)).collect::<Vec<_>>(),
        "replicas": stored.shards().map(|it| replica(stored, it)).collect::<Vec<_>>(),
        "problems": problems(stored),
    })
}
