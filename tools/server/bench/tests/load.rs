//! Tests that `coracle-bench load` keeps its results after Ctrl-C. Signals belong to a process, so
//! the program runs as one.

use std::time::Duration;

use coracle_resp::connection::Connection;

use crate::program::{self, TOOL, until};

/// Timeout of every wait. An uninterrupted run would take much longer.
const TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn an_interrupted_run_prints_and_writes_its_results() {
    let dir = tempfile::tempdir().unwrap();
    let (_server, address) = program::start_server(dir.path());
    let mut connection = Connection::open(address, TIMEOUT).unwrap();

    let line = format!(
        "load --single --addr {address} --rate 100 --clients 1 --keys 1 --seconds 1000 --check \
         --timeout-ms 90000 --retry-ms 90000 --json out --hdr-log latencies"
    );
    let mut process = program::start(TOOL, dir.path(), &line, "log");
    // The client sends its second write only after it has counted the first.
    let mut values = std::collections::BTreeSet::new();
    until("two writes", TIMEOUT, || {
        let reply = connection.command("GET load:00000000000").unwrap();
        values.extend(reply.text().filter(|value| value.starts_with("load:")));
        assert!(process.ended().is_none(), "{}", process.output());
        (values.len() >= 2).then_some(())
    });
    process.signal(libc::SIGINT);
    let status = until("the exit", TIMEOUT, || process.ended());

    let output = process.output();
    assert_eq!(status.code(), Some(130), "{output}");
    assert!(output.contains("requests/s") && output.contains("not verified: interrupted"));
    let read = |name| std::fs::read_to_string(dir.path().join(name)).unwrap();
    let json: serde_json::Value = serde_json::from_str(&read("out")).unwrap();
    assert!(json["ok"].as_u64() > Some(0) && json["interrupted"] == true, "{json}");
    assert!(read("latencies").contains(",HISTF"));
}
