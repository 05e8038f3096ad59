//! Runs `compare` and `suite` as processes, and checks their exit codes and files.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

const TOOL: &str = env!("CARGO_BIN_EXE_coracle-bench");

/// Runs a shell command in which `$0` is the tool. Returns the exit code and all output.
fn run(dir: &Path, line: &str) -> (Option<i32>, String) {
    let output = Command::new("sh").args(["-c", line, TOOL]).current_dir(dir).output().unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[track_caller]
fn expect(dir: &Path, arguments: &str, code: i32, text: &str) {
    let (found, output) = run(dir, &format!("\"$0\" {arguments}"));
    assert!(found == Some(code) && output.contains(text), "{found:?}: {output}");
}

fn read(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join(name)).unwrap()
}

#[test]
fn compare_fails_on_regressions_and_on_bad_files() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    fs::write(dir.join("fast"), r#"{"ok": 100, "per_second": 100}"#).unwrap();
    fs::write(dir.join("slow"), r#"{"ok": 80, "per_second": 80}"#).unwrap();
    fs::write(dir.join("page"), "<html>").unwrap();
    expect(dir, "compare slow fast", 0, "+25.0 %");
    expect(dir, "compare fast slow", 1, "regression of more than 10 % in: per_second");
    expect(dir, "compare fast slow --threshold 25 --json out", 0, "no regression");
    let out: Value = serde_json::from_str(&read(dir, "out")).unwrap();
    let change = out["changes"].as_array().unwrap().iter().find(|it| it["name"] == "per_second");
    assert_eq!(change.unwrap()["change_percent"], -20.0);
    expect(dir, "compare fast page", 2, "page is not JSON");
    expect(dir, "compare missing fast", 2, "missing cannot be read");
}

#[test]
fn the_page_of_a_failed_run_has_the_error_but_no_password() {
    let dir = tempfile::tempdir().unwrap();
    expect(dir.path(), "load --addr me:hunter2@a", 2, "me:***@a");
    let line = "log --rate 10 --warmup 0 --seconds 1.1 --fault 'run@1:false me:hunter2@a'";
    expect(dir.path(), &format!("{line} --html out"), 1, "@a");
    let page = read(dir.path(), "out");
    assert!(page.contains("Failed: ") && page.contains("me:***@a"), "{page}");
    assert!(!page.contains("hunter2"), "{page}");
}

#[test]
fn a_failed_run_replaces_earlier_results_but_a_wrong_path_does_not() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for name in ["coracle-suite.html", "coracle-suite.json"] {
        fs::write(dir.join(name), "earlier").unwrap();
    }
    expect(dir, "suite --dir coracle-suite.json/data", 2, "coracle-suite.json/data");
    assert_eq!(
        read(dir, "coracle-suite.html") + &read(dir, "coracle-suite.json"),
        "earlierearlier"
    );
    let line = "scenario idle --server /bin/false --json coracle-suite.json";
    expect(dir, line, 1, "node ");
    expect(dir, "compare coracle-suite.json coracle-suite.json", 2, "from a failed run");
}

#[test]
fn a_failed_load_replaces_earlier_results_but_wrong_options_do_not() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for name in ["json", "html"] {
        fs::write(dir.join(name), "earlier").unwrap();
    }
    let line = "embedded --json json --html html";
    expect(dir, &format!("{line} --batch 7"), 2, "multiple of --batch");
    expect(dir, &format!("{line} --hdr-log no/log"), 2, "no/log");
    expect(dir, &format!("{line} --dir json/data"), 2, "json/data");
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();
    for line in [line, "load --json json --html html"] {
        expect(dir, &format!("{line} --addr 127.0.0.1:port"), 2, "HOST:PORT");
        expect(dir, &format!("{line} --addr {address} --tls-ca no.pem"), 2, "no.pem");
    }
    assert_eq!(read(dir, "json") + &read(dir, "html"), "earlierearlier");
    expect(dir, &format!("{line} --addr {address} --timeout-ms 100"), 1, "cannot connect");
    assert!(read(dir, "json").contains("\"error\"") && read(dir, "html").contains("Failed: "));
}

#[test]
fn two_outputs_cannot_share_a_file_but_a_page_can_replace_the_one_beside_it() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    fs::write(dir.join("a"), r#"{"ok": 100, "per_second": 100}"#).unwrap();
    expect(dir, "compare a a --html same", 0, "no regression");
    let page = read(dir, "same");
    for other in ["--html", "--hdr-log", "--flamegraph"] {
        expect(dir, &format!("embedded --json same {other} ./same"), 2, "the same file");
    }
    assert_eq!(read(dir, "same"), page);
    expect(dir, "compare a a --beside same --html same", 0, "no regression");
}

#[test]
fn the_suite_writes_a_page_and_json_that_compare_reads() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    expect(dir, "suite --quick --only log", 0, "share of the floor");
    assert_eq!(fs::read_dir(dir).unwrap().count(), 2, "only the results are left");
    let page = read(dir, "coracle-suite.html");
    assert!(page.contains("<td>log: 4 KiB</td>") && page.contains(" MiB/s</td>"), "{page}");

    let mut results: Value = serde_json::from_str(&read(dir, "coracle-suite.json")).unwrap();
    assert!(results["environment"]["disk"].is_string(), "{results}");
    for row in results["summary"].as_array_mut().unwrap().iter_mut().take(2) {
        row["rounds"][0]["per_second"] = json!(1e-6);
    }
    fs::write(dir.join("slow"), results.to_string()).unwrap();
    expect(dir, "compare coracle-suite.json coracle-suite.json", 0, "no regression");
    expect(dir, "compare coracle-suite.json slow", 1, "% in: summary.log: 4 KiB.per_second\n");
}

#[test]
fn a_failed_part_fails_the_suite() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    // The limit on the size of files leaves room for the page, but not for a log.
    let (code, output) = run(dir, "ulimit -c 0; ulimit -f 512; \"$0\" suite --quick --only log");
    assert!(code == Some(1) && output.contains("2 part(s) of the suite have no"), "{output}");
    assert!(read(dir, "coracle-suite.html").contains(">FAILED</td>"));
    expect(dir, "compare coracle-suite.json coracle-suite.json", 2, "from a failed run");
}

#[test]
fn the_suite_checks_its_paths_first() {
    let dir = tempfile::tempdir().unwrap();
    expect(dir.path(), "suite --html no/page", 2, "no/page");
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    expect(dir.path(), "suite --json no/results", 2, "no/results");
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
}

#[test]
fn an_interrupted_suite_writes_its_files_and_removes_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut command = Command::new(TOOL);
    command.arg("suite").current_dir(dir).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut suite = command.spawn().unwrap();
    let mut progress = BufReader::new(suite.stderr.take().unwrap());
    progress.read_line(&mut String::new()).unwrap();
    kill_process(Pid::from_child(&suite), Signal::INT).unwrap();
    assert_eq!(suite.wait().unwrap().code(), Some(130));
    assert_eq!(fs::read_dir(dir).unwrap().count(), 2, "only the results are left");
    assert!(read(dir, "coracle-suite.html").contains(">not run</td>"));
    expect(dir, "compare coracle-suite.json coracle-suite.json", 2, "from an interrupted run");
}

#[test]
fn a_server_in_this_process_is_loaded_and_drawn() {
    let dir = tempfile::tempdir().unwrap();
    // This takes some dozens of samples, and most of a node's are in its event loop.
    let load = "load --requests 20000 --keys 10 --clients 2 --pipeline 100 --timeout-ms 60000";
    expect(dir.path(), &format!("{load} --seconds 120 --flamegraph out"), 0, "");
    let drawn = read(dir.path(), "out");
    for text in ["<svg", "coracle_server", "<title>&lt;coracle_engine::core::event_loop::Core"] {
        assert!(drawn.contains(text), "no {text} in {} bytes", drawn.len());
    }
}

#[test]
fn an_unwritable_flame_graph_fails_the_run_and_keeps_its_results() {
    let dir = tempfile::tempdir().unwrap();
    let line = "log --requests 10 --warmup 0 --seconds 600 --json out --flamegraph /dev/full";
    expect(dir.path(), line, 1, "cannot write the flame graph to /dev/full");
    let found: Value = serde_json::from_str(&read(dir.path(), "out")).unwrap();
    assert!(found["ok"] == 10 && found["error"].is_string(), "{found}");
}
