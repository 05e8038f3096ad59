//! Tests how the commands that measure the machine end: after Ctrl-C, and when a run cannot have a
//! result. Signals and exit codes belong to a process, so the program runs as one.

use std::fs;
use std::net::TcpListener;
use std::process::ExitStatus;
use std::time::Duration;

use coracle_process::Process;
use coracle_resp::connection::Connection;
use coracle_resp::resp::Reply;
use serde_json::Value;
use tempfile::TempDir;

use crate::program::{self, TOOL};

/// Timeout of every wait. An uninterrupted run would take much longer.
const TIMEOUT: Duration = Duration::from_secs(90);

#[track_caller]
fn until<T>(what: &str, poll: impl FnMut() -> Option<T>) -> T {
    program::until(what, TIMEOUT, poll)
}

/// The program, running in a directory with an empty subdirectory `data`. With `--server /bin/sh`,
/// its nodes run the script `serve`, and never become ready.
struct Run {
    process: Process,
    dir: TempDir,
}

impl Run {
    fn start(line: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("data")).unwrap();
        fs::write(dir.path().join("serve"), ": >started; exec sleep 600").unwrap();
        Self { process: program::start(TOOL, dir.path(), line, "log"), dir }
    }

    fn wait_for_output(&self, text: &str) {
        until(text, || self.process.output().contains(text).then_some(()));
    }

    /// Waits for the exit, and checks that no data is left.
    fn end(&mut self) -> ExitStatus {
        let status = until("the exit", || self.process.ended());
        assert_eq!(fs::read_dir(self.dir.path().join("data")).unwrap().count(), 0);
        status
    }

    /// Interrupts the run, and returns the file `out`.
    fn interrupt(&mut self) -> Value {
        self.process.signal(libc::SIGINT);
        assert_eq!(self.end().code(), Some(130));
        serde_json::from_slice(&fs::read(self.dir.path().join("out")).unwrap()).unwrap()
    }
}

/// Interrupts `line` when it has printed `progress`. Its output must then have `table`, and its
/// JSON a positive number at `pointer`.
fn keeps_results(line: &str, progress: &str, table: &str, pointer: &str) {
    let mut run = Run::start(&format!("{line} --json out"));
    run.wait_for_output(progress);
    let found = run.interrupt();
    assert!(run.process.output().contains(table));
    assert!(found.pointer(pointer).and_then(Value::as_f64) > Some(0.0), "{found}");
}

const FIRST_STEP: &str = "    1  ";

#[test]
fn wal_keeps_its_rows_and_gives_no_verdict() {
    let verdict = "none, because the run ended early";
    keeps_results("scenario wal --dir data --quick", FIRST_STEP, verdict, "/rows/0/wal/per_s");
}

#[test]
fn recovery_keeps_its_rounds() {
    let line = "scenario recovery --dir data --mib 1 --rounds 1000000";
    keeps_results(line, FIRST_STEP, "reading a log", "/3/seconds/0");
}

#[test]
fn transfer_keeps_its_rounds() {
    let line = "scenario transfer --dir data --mib 1 --rounds 1000000";
    keeps_results(line, FIRST_STEP, "medians of", "/median/pull");
}

#[test]
fn reads_keeps_its_measurements() {
    let line = "scenario reads --dir data --nodes 1 --seconds 1 --rounds 100";
    keeps_results(line, FIRST_STEP, "in flight, way", "/0/reads_per_second");
}

#[test]
fn handover_keeps_its_transfers() {
    let line = "scenario handover --dir data --nodes 2 --in-flight 1 --transfers 10000";
    keeps_results(line, FIRST_STEP, "gap with a transfer", "/gap/count");
}

#[test]
fn heartbeat_keeps_its_measurements() {
    let line = "scenario heartbeat --count 100 --pause-us 60000000";
    keeps_results(line, "send, with others", "send, alone", "/sends/2/mean_us");
}

#[test]
fn commands_with_server_processes_stop_while_the_nodes_start() {
    for command in ["scenario idle", "scenario restart --log-mib 1"] {
        let mut run = Run::start(&format!("{command} --dir data --server /bin/sh --json out"));
        until("a node", || run.dir.path().join("started").exists().then_some(()));
        assert_eq!(run.interrupt()["interrupted"], true);
    }
}

#[test]
fn pauses_removes_its_keys() {
    let dir = tempfile::tempdir().unwrap();
    let (server, address) = program::start_server(dir.path());
    let call = |line| Connection::open(address, TIMEOUT).ok()?.command(line).ok();
    until("the server", || call("DEL key").filter(|reply| *reply == Reply::Integer(0)));
    let mut run = Run::start(&format!("scenario pauses --addr {address} --keys 1000 --json out"));
    until("the measurement", || call("EXISTS watched").filter(|reply| *reply == Reply::Integer(1)));
    run.interrupt();
    until("no keys", || call("EXISTS key:0000000000").filter(|reply| *reply == Reply::Integer(0)));
    server.stop();
}

#[test]
fn pauses_stops_while_the_server_is_frozen() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    server.set_nonblocking(true).unwrap();
    let mut run =
        Run::start(&format!("scenario pauses --addr {} --json out", server.local_addr().unwrap()));
    let _silent = until("a connection", || server.accept().ok());
    assert_eq!(run.interrupt()["interrupted"], true);
}

#[test]
fn output_paths_are_checked_before_the_run() {
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    for line in [
        "scenario wal --dir data",
        "scenario recovery --dir data --mib 1 --rounds 1000000",
        "scenario transfer --dir data --mib 1 --rounds 1000000",
        "scenario reads --dir data --rounds 100",
        "scenario handover --dir data --transfers 10000",
        "scenario heartbeat --pause-us 60000000",
        "scenario idle --dir data --server /bin/sh",
        "scenario restart --log-mib 1 --dir data --server /bin/sh",
        &format!("scenario pauses --addr {}", frozen.local_addr().unwrap()),
    ] {
        let mut run = Run::start(&format!("{line} --json missing/out"));
        assert_eq!(run.end().code(), Some(2));
        let output = run.process.output();
        assert!(output.contains("missing/out") && output.lines().count() == 1, "{output}");
    }
}

#[test]
fn options_that_leave_nothing_to_measure_are_refused() {
    for line in [
        "scenario wal --dir data --only nothing",
        "scenario recovery --dir data --rounds 0",
        "scenario recovery --dir data --mib 0",
        "scenario transfer --dir data --rounds 0",
        "scenario transfer --dir data --mib 0",
        "scenario transfer --dir data --window 0",
        "scenario heartbeat --count 0",
        "scenario idle --dir data --server /bin/sh --seconds 0",
    ] {
        assert_eq!(Run::start(line).end().code(), Some(2));
    }
}
