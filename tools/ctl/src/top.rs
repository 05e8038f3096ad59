//! `top`: a live view of the rates, latencies, leaders and problems of all nodes.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use coracle::NodeId;
use coracle::admin::protocol::{Answer, Request};
use serde_json::{Value, json};

use super::CtlError;
use super::session::Session;
use super::show::{mib, shard_list, table, thousands};

/// Number of points in the rate sparkline.
const HISTORY: usize = 60;
/// Maximum width of a shard list, in characters.
const SHARDS_WIDTH: usize = 48;
/// Moves the cursor home and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[J";

/// The arguments of `top`.
#[derive(Debug, clap::Args)]
pub struct TopArgs {
    /// Refresh interval.
    #[arg(long, default_value_t = 2, value_name = "S", value_parser = clap::value_parser!(u64).range(1..=60))]
    interval_s: u64,
    /// Exit after this many updates [default: never on a terminal, else 1].
    #[arg(long, short = 'n', value_name = "N")]
    count: Option<u64>,
}

/// The overview of each node, or the reason it is unavailable.
type Overviews = BTreeMap<NodeId, Result<Value, String>>;

pub(super) fn run(session: &mut Session, args: &TopArgs, as_json: bool) -> Result<(), CtlError> {
    let (interval, is_live) =
        (Duration::from_secs(args.interval_s), io::stdout().is_terminal() && !as_json);
    let (mut cluster, mut history) = (session.look_once()?, VecDeque::new());
    for screen in 0..args.count.unwrap_or(if is_live { u64::MAX } else { 1 }) {
        let began = Instant::now();
        if screen > 0 {
            // If no node responds, show the last known nodes as down.
            cluster = session.look_once().unwrap_or(cluster);
        }
        let answers = session.call_all(
            &cluster,
            &Request::Overview { ms: args.interval_s * 1000 },
            interval + Duration::from_secs(4),
        );
        let overview = |answer| match answer {
            Answer::Overview(overview) => Ok(overview),
            _ => Err("unexpected answer".to_owned()),
        };
        let nodes: Overviews =
            answers.into_iter().map(|(id, answer)| (id, answer.and_then(overview))).collect();
        history.push_back(
            nodes
                .values()
                .flatten()
                .flat_map(|node| list(&latest(node)["operations"]))
                .filter_map(Value::as_f64)
                .sum(),
        );
        history.drain(..history.len().saturating_sub(HISTORY));
        let text = match as_json {
            true => {
                let each = nodes.into_iter().map(|(id, node)| {
                    node.unwrap_or_else(|error| json!({"node": id.to_string(), "error": error}))
                });
                format!("{}\n", json!({"nodes": Value::from_iter(each)}))
            }
            false => format!(
                "{}cluster {}   {}\n\n{}",
                if is_live { CLEAR } else { "" },
                cluster.name,
                trend(&history),
                render(&nodes)
            ),
        };
        if io::stdout().write_all(text.as_bytes()).is_err() {
            break; // stdout was closed
        }
        std::thread::sleep(interval.saturating_sub(began.elapsed()));
    }
    Ok(())
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn latest(node: &Value) -> &Value {
    &node["history"][0][1]
}

fn trend(rates: &VecDeque<f64>) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let highest = rates.iter().copied().fold(1.0, f64::max);
    let bars: String =
        rates.iter().map(|rate| BARS[(rate / highest * 7.0).round() as usize]).collect();
    format!("{} operations/s\n{bars}", thousands(rates.back().map_or(0, |rate| *rate as u64)))
}

fn render(nodes: &Overviews) -> String {
    let (mut rates, mut cores, mut leaders, mut problems) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for (id, node) in nodes {
        let row = |cells: Vec<String>| [vec![id.to_string()], cells].concat();
        let node = match node {
            Ok(node) => node,
            Err(reason) => {
                problems.push(format!("! node {id} does not answer: {reason}\n"));
                rates.push(row(vec!["down".to_owned()]));
                continue;
            }
        };
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        problems.extend(list(&node["problems"]).iter().map(|problem| {
            format!("! node {id}: {}\n  {}\n", text(&problem["text"]), text(&problem["advice"]))
        }));
        rates.push(row(rates_of(latest(node))));
        cores.extend(list(&node["cores"]).iter().map(|core| row(sizes_of(core))));
        leaders.push(row(vec![led_by(node)]));
    }
    let heads = ["NODE", "WRITES/S", "READS/S", "LOG/S", "REQUEST", "COMMIT", "FLUSH", "APPLY"];
    [
        if problems.is_empty() { "no problems\n".to_owned() } else { problems.concat() },
        table(&heads, &[0, 1, 2, 3, 4, 5, 6, 7], &rates) + "latencies: p50/p99 in ms\n",
        table(
            &["NODE", "CORE", "LEADS", "IN FLIGHT", "LOG MEMORY", "DISK", "DISK LIMIT"],
            &[0, 1, 2, 3, 4, 5, 6],
            &cores,
        ),
        table(&["NODE", "LEADS SHARDS"], &[0], &leaders),
    ]
    .join("\n")
}

fn number(value: &Value) -> u64 {
    value.as_f64().unwrap_or(0.0).round() as u64
}

fn rates_of(point: &Value) -> Vec<String> {
    let ms = |seconds: f64| {
        format!(
            "{:.*}",
            if seconds < 0.001 { 2 } else { usize::from(seconds < 0.1) },
            seconds * 1e3
        )
    };
    let latency = |name| match (point[name][0].as_f64(), point[name][1].as_f64()) {
        (Some(p50), Some(p99)) => format!("{}/{}", ms(p50), ms(p99)),
        _ => "-".to_owned(),
    };
    let operations = [0, 1].map(|kind| thousands(number(&point["operations"][kind])));
    [
        &operations[..],
        &[mib(number(&point["written"][0]))],
        &["request", "commit", "flush", "apply"].map(latency),
    ]
    .concat()
}

fn sizes_of(core: &Value) -> Vec<String> {
    let counts = ["core", "leads", "in_flight"].map(|name| thousands(number(&core[name])));
    [
        counts,
        ["log_memory_bytes", "disk_bytes", "disk_limit_bytes"].map(|name| mib(number(&core[name]))),
    ]
    .concat()
}

fn led_by(node: &Value) -> String {
    let led = list(&node["shards"]).iter().filter(|shard| shard[1] == node["node"]);
    let text = shard_list(led.map(|shard| coracle::ShardId(number(&shard[0]) as u32)));
    match text.get(..SHARDS_WIDTH).and_then(|start| start.rsplit_once(',')) {
        Some((start, _)) => format!("{start},..."),
        None => text,
    }
}
