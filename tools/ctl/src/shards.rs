//! `shards`: lists the shards. If there are many, it reads only the ones that it shows.

use coracle::ShardId;
use coracle::admin::limits::LOOKUP_SHARDS_MAX;
use coracle_engine::limits::TOP_SHARDS_MAX;
use coracle_health::{NameMap, Names, ShardLoad, Top, examine};
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::args::Shards;
use super::cluster::Cluster;
use super::session::{Listing, Session};
use super::show::{self, CREATED_ROWS_MAX, count_of, escape, thousands};
use super::{CtlError, Done, names, observe};

/// Number of shards in each ranking below the list of shards.
const TOP_ROWS: usize = 5;

/// Runs the command. Only the requested form of the output is built, because it can be large.
pub(super) fn run(
    session: &mut Session,
    wanted: Option<&Shards>,
    lists_all: bool,
    as_json: bool,
) -> Result<Done, CtlError> {
    let (cluster, ids, footer) = match wanted {
        None if !lists_all && !as_json => summarize(session)?,
        _ => {
            let few = wanted.filter(|it| it.0.len() <= LOOKUP_SHARDS_MAX);
            let few = few.map(|it| Vec::from_iter(it.0.iter().map(|shard| shard.0)));
            let cluster =
                session.poll_in_time(few.as_deref().map_or(Listing::All, Listing::FixedAnd))?;
            check_shards(&cluster, wanted)?;
            let ids = cluster.shard_ids().filter(|id| wanted.is_none_or(|it| it.0.contains(id)));
            (cluster, ids.collect(), String::new())
        }
    };
    let names = Names::of(ids.iter().map(|id| id.0), names::look_up(session, cluster.contact));
    Ok(match as_json {
        true => Done { text: String::new(), json: show::shards_json_with(&cluster, &ids, &names) },
        false => {
            Done { text: show::shards_with(&cluster, &ids, &names) + &footer, json: Value::Null }
        }
    })
}

/// Returns the fixed shards and the worst of the others, and a note about the rest.
fn summarize(session: &mut Session) -> Result<(Cluster, Vec<ShardId>, String), CtlError> {
    let cluster = session.poll_in_time(Listing::FixedAnd(&[]))?;
    let mut ids = Vec::from_iter((0..cluster.shard_count).map(ShardId));
    let has_created = cluster.nodes.values().flat_map(|node| &node.heard).any(|heard| {
        let fixed = heard.replicas.iter().filter(|it| ShardId(it.shard).is_fixed()).count();
        heard.status.cores.iter().map(|core| core.shards as usize).sum::<usize>() > fixed
    });
    if !has_created {
        return Ok((cluster, ids, String::new()));
    }
    let observation = observe::of(session, &cluster)?;
    let assessment = examine(&observation, |_| NameMap::new());
    let worst = Vec::from_iter(assessment.worst_created(CREATED_ROWS_MAX).iter().map(|it| it.0));
    ids.extend(worst.iter().copied().map(ShardId));
    let footer = match assessment.count(|_| true).saturating_sub(ids.len()) {
        0 => String::new(),
        more => format!(
            "and {} more; shards with problems come first, and --all lists all\n\n{}",
            thousands(more as u64),
            show::headline(&assessment.health)
        ),
    };
    let (top, look_up) =
        (Top::of(&observation, TOP_ROWS), names::look_up(session, cluster.contact));
    let footer = footer + "\n" + &Names::render(look_up, |names| rankings(&top, names));
    Ok((session.poll_in_time(Listing::FixedAnd(&worst))?, ids, footer))
}

/// Runs `shards --top`.
pub(super) fn top(session: &mut Session) -> Result<Done, CtlError> {
    let (cluster, observation) = observe::now(session)?;
    let top = Top::of(&observation, TOP_SHARDS_MAX);
    let shown = top.shards().into_iter().map(|it| it.shard);
    let names = Names::of(shown, names::look_up(session, cluster.contact));
    Ok(Done { text: rankings(&top, &names), json: json!({"top": top.to_json(&names)}) })
}

fn rankings(top: &Top, names: &Names) -> String {
    let row = |it: &ShardLoad| {
        vec![
            it.shard.to_string(),
            show::or_dash(escape(names.get(it.shard).unwrap_or_default())),
            show::or_dash(escape(&it.kind)),
            format!("{:.1}", it.calls_per_s()),
            format!("{:.1}%", 100.0 * it.busy_share()),
            HumanBytes(it.bytes).to_string(),
        ]
    };
    let heads = ["shard", "name", "kind", "calls/s", "of a core", "size"];
    let lists =
        [("most calls", &top.calls), ("most processor time", &top.busy), ("largest", &top.size)];
    let lists = lists.map(|(title, shards)| match Vec::from_iter(shards.iter().map(row)) {
        rows if rows.is_empty() => format!("{title}: none\n"),
        rows => format!("{title}:\n{}", show::table(&heads, &[0, 3, 4, 5], &rows)),
    });
    lists.join("\n")
}

pub(super) fn check_shards(cluster: &Cluster, shards: Option<&Shards>) -> Result<(), CtlError> {
    let is_unknown =
        |it: &&ShardId| it.0 >= cluster.shard_count && !cluster.shards.contains_key(it);
    match shards.and_then(|shards| shards.0.iter().find(is_unknown)) {
        Some(shard) if !shard.is_fixed() || cluster.shard_count == 0 => {
            Err(CtlError::Unfit(format!(
                "there is no shard {shard} on the nodes that respond; see coraclectl catalog list"
            )))
        }
        Some(shard) => Err(CtlError::Unfit(format!(
            "there is no shard {shard}: the cluster has {}, numbered from 0",
            count_of(cluster.shard_count as usize, "shard")
        ))),
        None => Ok(()),
    }
}
