//! `top`: a live view of the rates, latencies, leaders and problems of all nodes.

use std::collections::VecDeque;
use std::io::{self, IsTerminal as _, Write as _};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use coracle_health::{Assessment, Names, examine, text};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::keyboard::Keyboard;
use super::observe::{self, Overviews};
use super::session::{Listing, Session};
use super::show::{self, mib, table, thousands};
use super::{CtlError, names};

/// Number of points in the rate sparkline.
const HISTORY: usize = 60;
/// Maximum width of a shard list, in characters.
const SHARDS_WIDTH: usize = 48;
/// Moves the cursor home and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[J";

const QUIT: &str = "\nq quits\n";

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

pub(super) fn run(mut session: Session, args: &TopArgs, as_json: bool) -> Result<(), CtlError> {
    let (interval, is_live) =
        (Duration::from_secs(args.interval_s), io::stdout().is_terminal() && !as_json);
    let count = args.count.unwrap_or(if is_live { u64::MAX } else { 1 });
    let mut watch =
        Watch { cluster: session.poll_in_time(Listing::Nothing)?, session, rates: VecDeque::new() };
    // Screens are prepared on another thread, so that a key takes effect at once. `None` ends the
    // display.
    let (screens, next) = mpsc::sync_channel(0);
    let quit = screens.clone();
    let keyboard = is_live.then(|| Keyboard::on_quit(move || drop(quit.send(None)))).flatten();
    thread::spawn(move || {
        for screen in 0..count {
            let began = Instant::now();
            if screens.send(Some(watch.screen(interval, screen > 0, as_json))).is_err() {
                return;
            }
            thread::sleep(interval.saturating_sub(began.elapsed()));
        }
        let _ = screens.send(None);
    });
    let (clear, hint) = (if is_live { CLEAR } else { "" }, keyboard.as_ref().map_or("", |_| QUIT));
    while let Ok(Some(text)) = next.recv() {
        if write!(io::stdout(), "{clear}{text}{hint}").is_err() {
            break; // stdout was closed
        }
    }
    Ok(())
}

/// The state that is kept between screens.
struct Watch {
    session: Session,
    cluster: Cluster,
    /// Recent operations per second, of all nodes together.
    rates: VecDeque<f64>,
}

impl Watch {
    /// Measures the nodes for `interval` and formats the result.
    fn screen(&mut self, interval: Duration, looks_again: bool, as_json: bool) -> String {
        self.session.renew();
        // If no node responds, show the last known nodes as down.
        if looks_again && let Ok(cluster) = self.session.poll_in_time(Listing::Nothing) {
            self.cluster = cluster;
        }
        let (nodes, observation) =
            observe::during(&mut self.session, &self.cluster, interval, as_json);
        let look_up = names::look_up(&self.session, self.cluster.contact);
        let assessment = examine(&observation, look_up);
        if as_json {
            let each = nodes.into_iter().map(|(id, node)| {
                node.unwrap_or_else(|error| json!({"node": id.to_string(), "error": error}))
            });
            return format!(
                "{}\n",
                json!({"nodes": Value::from_iter(each), "health": assessment.health})
            );
        }
        let rates = nodes.values().flatten().flat_map(|node| list(&latest(node)["operations"]));
        self.rates.push_back(rates.filter_map(Value::as_f64).sum());
        self.rates.drain(..self.rates.len().saturating_sub(HISTORY));
        let (name, trend) = (&self.cluster.name, trend(&self.rates));
        let tables = Names::render(look_up, |names| render(&nodes, &assessment, names));
        format!("cluster {name}   {trend}\n\n{tables}")
    }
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

fn render(nodes: &Overviews, assessment: &Assessment, names: &Names) -> String {
    let health = &assessment.health;
    let (mut rates, mut cores, mut leaders) = (Vec::new(), Vec::new(), Vec::new());
    let line = |problem| format!("! {}\n", show::problem(problem, "\n  "));
    let (warnings, problems): (Vec<_>, Vec<_>) =
        health.problems.iter().partition(|it| show::is_warning(it));
    let mut problems: Vec<String> = problems.into_iter().map(line).collect();
    for (id, node) in nodes {
        let row = |cells: Vec<String>| [vec![id.to_string()], cells].concat();
        let node = match node {
            Ok(node) => node,
            Err(reason) => {
                problems.push(format!("! node {id} does not answer: {reason}\n"));
                let state = health.nodes.iter().find(|it| it.id == id.0).map(|it| it.state.name());
                rates.push(row(vec![state.unwrap_or_default().to_owned()]));
                continue;
            }
        };
        rates.push(row(rates_of(latest(node))));
        cores.extend(list(&node["cores"]).iter().map(|core| row(sizes_of(core))));
        leaders.push(row(vec![led_by(id.0, assessment, names)]));
    }
    let heads = ["NODE", "WRITES/S", "READS/S", "LOG/S", "REQUEST", "COMMIT", "FLUSH", "APPLY"];
    [
        show::headline(health)
            + &if problems.is_empty() { "no problems\n".to_owned() } else { problems.concat() }
            + &String::from_iter(warnings.into_iter().map(line)),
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

fn led_by(node: u64, assessment: &Assessment, names: &Names) -> String {
    let groups = assessment.groups.iter().filter(|group| group.health.leader == Some(node));
    let mut led = Vec::from_iter(groups.flat_map(|group| &group.shards).copied());
    led.sort_unstable();
    let (suffix, text) = (names.suffix(&led), text::ranges(led));
    match text.get(..SHARDS_WIDTH).and_then(|start| start.rsplit_once(',')) {
        Some((start, _)) => format!("{start},...{suffix}"),
        None => text + &suffix,
    }
}
