//! Tests of the monitoring port, and of the bundled alert rules and dashboard against a real
//! Prometheus.

use std::fs::{self, File};
use std::process::Command;

use coracle_testkit::process::Process;
use serde_json::{Value, json};

use crate::support::cluster::{Cluster, NODES, SHARDS};
use crate::support::http;
use crate::support::single::Single;
use crate::support::wait::{self, SOON};

const ALERTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../monitoring/alerts.yml");

pub fn port(cluster: &Cluster, id: u64) -> u16 {
    cluster.ports.metrics(id)
}

fn start_node(cluster: &mut Cluster, id: u64) {
    cluster.configure(&format!("--metrics 127.0.0.1:{}", port(cluster, id)));
    cluster.start_node(id);
}

fn start() -> Cluster {
    let mut cluster = Cluster::prepare();
    (1..=NODES).for_each(|id| start_node(&mut cluster, id));
    cluster.wait_ready();
    cluster
}

/// Waits until `path` responds with `status` and a body that contains `text`.
#[track_caller]
pub fn page(port: u16, path: &str, status: u16, text: &str) -> String {
    wait::until(&format!("{status} with {text:?} from {path}"), 2 * SOON, || {
        let (found, body) = http::request(port, &format!("GET {path}"), "")?;
        if found == status && body.contains(text) {
            Ok(body)
        } else {
            Err(format!("{found} {body}"))
        }
    })
}

#[test]
fn readiness_follows_the_cluster_and_health_does_not() {
    let mut cluster = Cluster::prepare();
    let first = port(&cluster, 1);
    start_node(&mut cluster, 1);
    page(first, "/readyz", 503, "No cluster yet");
    page(first, "/healthz", 200, "ok");
    (2..=NODES).for_each(|id| start_node(&mut cluster, id));
    (1..=NODES).for_each(|id| drop(page(port(&cluster, id), "/readyz?verbose", 200, "ok")));
    cluster.kill(2);
    page(first, "/overview.json", 200, "Node 2 is down");
    page(first, "/readyz", 200, "ok");
    cluster.kill(3);
    page(first, "/readyz", 503, &format!("No quorum: writes fail in shards 0-{}.", SHARDS - 1));
    page(first, "/healthz", 200, "ok");
    page(first, "/other", 404, "/metrics");
    assert_eq!(http::request(first, "POST /metrics", "").unwrap().0, 405);
    assert_eq!(http::request(first, "no request at all", "").unwrap().0, 400);
    assert_eq!(http::request(first, "HEAD /metrics", "").unwrap(), (200, String::new()));
}

/// Starts a single node and returns it with the metrics port from its JSON log.
fn single(data: &tempfile::TempDir) -> (Single, u16) {
    let mut node =
        Single::new(data.path(), " --metrics 127.0.0.1:0 --log-format json --cluster-id shop");
    node.start(0);
    let port = wait::until("the port in the log", SOON, || {
        let port_in = |line| {
            let line: Value = serde_json::from_str(line).ok()?;
            line["message"]
                .as_str()?
                .split_once("http://127.0.0.1:")?
                .1
                .strip_suffix('/')?
                .parse()
                .ok()
        };
        let log = node.output();
        log.lines().find_map(port_in).ok_or_else(|| log.clone())
    });
    page(port, "/readyz", 200, "ok");
    (node, port)
}

#[test]
fn metrics_count_what_was_done() {
    let data = tempfile::tempdir().unwrap();
    let (mut node, port) = single(&data);
    let mut client = node.recovers(0);
    for _ in 0..50 {
        assert_eq!(client.command(&format!("SET key {}", "v".repeat(1000))).unwrap().error(), None);
    }
    let text = page(port, "/metrics", 200, r#"cluster_name="shop""#)
        + &page(port, "/metrics/shards", 200, "");
    let sum = |name: &str| -> u64 {
        let lines = text.lines().filter(|line| line.starts_with(&format!("coracle_{name}{{")));
        lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()).sum()
    };
    assert_eq!([sum("proposals_total"), sum("commit_duration_seconds_count")], [50, 50]);
    assert_eq!([sum("leaders"), sum("elections_won_total"), sum("proposals_in_flight")], [4, 4, 0]);
    for name in ["request", "flush", "apply"] {
        assert!(sum(&format!("{name}_duration_seconds_count")) >= 50, "{text}");
    }
    assert!((50_000..100_000).contains(&sum("shard_log_bytes")), "{text}");
}

#[test]
#[ignore = "needs Chromium"]
fn a_browser_shows_the_page() {
    let (data, profile) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_node, port) = single(&data);
    let output = Command::new("chromium")
        .args(["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"])
        .args(["--disable-background-networking", "--disable-component-update"])
        .args(rustix::process::geteuid().is_root().then_some("--no-sandbox"))
        .arg(format!("--user-data-dir={}", profile.path().display()))
        .args(["--virtual-time-budget=1000", "--dump-dom", &format!("http://127.0.0.1:{port}/")])
        .output();
    let document = String::from_utf8(output.unwrap().stdout).unwrap();
    for part in
        ["shop</h1>", "The cluster is healthy.", "4 of 4", "shard 3: node 1", "Commit latency"]
    {
        assert!(document.contains(part), "no {part} in {document}");
    }
}

#[test]
#[ignore = "needs Prometheus"]
fn prometheus_fills_the_dashboard_and_notices_a_dead_node() {
    let mut cluster = start();
    let scraped =
        ["/metrics", "/metrics/shards"].map(|path| page(port(&cluster, 1), path, 200, "")).concat();
    fs::write(cluster.path("scraped"), &scraped).unwrap();
    let input = File::open(cluster.path("scraped")).unwrap();
    assert!(
        Command::new("promtool")
            .args(["check", "metrics"])
            .stdin(input)
            .status()
            .unwrap()
            .success()
    );
    // A rule with a misspelled metric would be valid but never fire.
    for word in
        fs::read_to_string(ALERTS).unwrap().split(|c: char| !c.is_alphanumeric() && c != '_')
    {
        assert!(!word.starts_with("coracle_") || scraped.contains(word), "{word}");
    }

    let targets = [1, 2, 3].map(|id| format!("127.0.0.1:{}", port(&cluster, id)));
    let config = json!({
        "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
        "rule_files": [ALERTS],
        "scrape_configs": [{ "job_name": "coracle", "static_configs": [{ "targets": targets }] }],
    });
    fs::write(cluster.path("prometheus.yml"), config.to_string()).unwrap();
    let (mut command, api) = (Command::new("prometheus"), port(&cluster, 1) + 1);
    command
        .current_dir(cluster.path(""))
        .args(["--config.file=prometheus.yml", "--storage.tsdb.path=series"]);
    command.arg(format!("--web.listen-address=127.0.0.1:{api}"));
    let _prometheus =
        Process::start("Prometheus", command, &cluster.path("prometheus.log")).unwrap();

    let dashboard: Value =
        serde_json::from_str(include_str!("../../monitoring/dashboard.json")).unwrap();
    let mut client = cluster.client();
    for target in dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|panel| panel["targets"].as_array().unwrap())
    {
        let query = target["expr"]
            .as_str()
            .unwrap()
            .replace("$__rate_interval", "1m")
            .replace("$job", "coracle");
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        wait::until(&query, 2 * SOON, || {
            let _ = client.set("key", "value", SOON);
            let (_, body) = http::request(api, &format!("GET /api/v1/query?query={encoded}"), "")?;
            let answer: Value = serde_json::from_str(&body).unwrap_or_default();
            let mut series = answer["data"]["result"].as_array().into_iter().flatten();
            series.any(|one| one["value"][1] != "NaN").then_some(()).ok_or(body)
        });
    }
    cluster.kill(3);
    page(api, "/api/v1/alerts", 200, "CoracleNodeDown");
    page(api, "/api/v1/alerts", 200, "cannot reach node 3");
}
