//! Tests that `coracle-bench load` keeps its results after Ctrl-C. Signals belong to a process, so
//! the program runs as one.

use std::process::Command;
use std::time::{Duration, Instant};

use coracle::{LocalCluster, LocalClusterConfig};
use coracle_process::Process;
use coracle_resp::connection::Connection;

/// Timeout of the test. An uninterrupted run would take much longer.
const TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn an_interrupted_run_prints_and_writes_its_results() {
    let begun = Instant::now();
    let wait = |what: &str| {
        assert!(begun.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(10));
    };
    let dir = tempfile::tempdir().unwrap();
    let config = LocalClusterConfig::on_free_ports(dir.path()).unwrap();
    let config = LocalClusterConfig { nodes: 1, shards: 1, ..config };
    let _cluster = LocalCluster::start_with(&config, |mut node| {
        node.segment_mib = 16;
        coracle_server::builder(node)
    })
    .unwrap();
    let address = ([127, 0, 0, 1], config.port).into();
    let mut connection = Connection::open(address, TIMEOUT).unwrap();

    let line = format!(
        "load --single --addr {address} --rate 100 --clients 1 --keys 1 --seconds 1000 --check \
         --timeout-ms 90000 --retry-ms 90000 --json out --hdr-log latencies"
    );
    let mut command = Command::new(env!("CARGO_BIN_EXE_coracle-bench"));
    command.args(line.split(' ')).current_dir(&dir);
    let mut process = Process::start("load", command, &dir.path().join("log")).unwrap();
    // The client sends its second write only after it has counted the first.
    let mut values = std::collections::BTreeSet::new();
    while values.len() < 2 {
        let reply = connection.command("GET load:00000000000").unwrap();
        values.extend(reply.text().filter(|value| value.starts_with("load:")));
        assert!(process.ended().is_none(), "{}", process.output());
        wait("two writes");
    }
    process.signal(libc::SIGINT);
    while process.ended().is_none() {
        wait("the exit");
    }

    let output = process.output();
    assert_eq!(process.ended().unwrap().code(), Some(130), "{output}");
    assert!(output.contains("requests/s") && output.contains("not verified: interrupted"));
    let read = |name| std::fs::read_to_string(dir.path().join(name)).unwrap();
    let json: serde_json::Value = serde_json::from_str(&read("out")).unwrap();
    assert!(json["ok"].as_u64() > Some(0) && json["interrupted"] == true, "{json}");
    assert!(read("latencies").contains(",HISTF"));
}
