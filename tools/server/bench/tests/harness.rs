//! Runs the example `word_count` and `coracle-bench embedded` as a user does: on child processes,
//! on a remote cluster, with faults, and with Ctrl-C.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle::LocalClusterConfig;
use coracle_process::Process;
use serde_json::Value;

use crate::program::{self, TOOL, until};

fn example() -> PathBuf {
    let path = Path::new(TOOL).with_file_name("examples").join("word_count");
    assert!(path.exists(), "run `cargo build -p coracle-bench --examples` first");
    path
}

/// A program that runs in a directory.
struct Run<'a> {
    process: Process,
    dir: &'a Path,
}

impl<'a> Run<'a> {
    fn start(program: impl AsRef<Path>, dir: &'a Path, line: &str) -> Self {
        let log = if line.contains("serve") { "server.log" } else { "log" };
        Self { process: program::start(program, dir, line, log), dir }
    }

    fn wait_until<T>(&mut self, mut found: impl FnMut(&mut Process) -> Option<T>) -> T {
        until("the condition", Duration::from_secs(180), || {
            let has_ended = self.process.ended().is_some();
            let found = found(&mut self.process);
            assert!(
                found.is_some() || !has_ended,
                "the program ended before the condition was met"
            );
            found
        })
    }

    /// Waits for a progress line that has commits, of `second` or a later one.
    fn wait_for_commits(&mut self, second: u64) {
        let has_commits = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [number, commits, "p50", ..] => {
                number.parse().is_ok_and(|number: u64| number >= second) && commits != "0/s"
            }
            _ => false,
        };
        self.wait_until(|process| process.output().lines().any(has_commits).then_some(()));
    }

    fn exit_code(&mut self) -> i32 {
        self.wait_until(Process::ended).code().unwrap()
    }

    /// Presses Ctrl-C, and returns the results.
    fn interrupt(&mut self) -> Value {
        self.process.signal(libc::SIGINT);
        assert_eq!(self.exit_code(), 130);
        let found = self.json();
        assert_eq!(found["interrupted"], true);
        let mut entries = fs::read_dir(self.dir).unwrap();
        assert!(entries.all(|entry| entry.unwrap().path().is_file()), "the data is removed");
        found
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.join(file)).unwrap()
    }

    fn json(&self) -> Value {
        serde_json::from_str(&self.read("out.json")).unwrap()
    }
}

/// Returns the state of each child of `parent`, as the letter that `ps` shows.
fn states_of_children(parent: &Process) -> String {
    let state = |entry: fs::DirEntry| {
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        let state = fields.next()?.to_owned();
        (fields.next()? == parent.id().to_string()).then_some(state)
    };
    fs::read_dir("/proc").unwrap().flatten().filter_map(state).collect()
}

#[test]
fn a_sweep_on_three_processes_has_a_chart_and_a_flame_graph_that_names_apply() {
    let dir = tempfile::tempdir().unwrap();
    // All 1,000 commands are sent even if they are late, so a slow machine samples `apply` too.
    let line = "--processes --sweep --sweep-steps 1 --sweep-max 1000 --seconds 1 --warmup 0 \
                --read-percent 10 --check --json out.json --html out.html --flamegraph out.svg";
    let mut run = Run::start(example(), dir.path(), line);
    let (code, found) = (run.exit_code(), run.json());
    // Whether a step is sustained depends on the machine.
    assert_eq!(code == 0, found["sweep"]["best_per_second"].is_u64(), "{found}");
    assert_eq!((&found["cluster"], &found["nodes"]), (&"processes".into(), &3.into()));
    assert!(found["sweep"]["steps"][0]["latency"]["count"].as_u64() > Some(0), "{found}");
    assert!(found["sweep"]["steps"][0]["read_latency"]["count"].as_u64() > Some(50), "{found}");
    assert!(found["copies_min"].as_u64() > Some(0), "{found}");
    assert!(run.read("out.html").contains("<svg"));
    let graph = run.read("out.svg");
    let mut titles = graph.split("<title>").filter_map(|rest| rest.split_once("</title>"));
    assert!(titles.any(|(title, _)| title.contains("WordCount") && title.contains("::apply ")));
}

#[test]
fn batches_of_a_typed_machine_are_refused_with_the_cause_and_the_alternatives() {
    let dir = tempfile::tempdir().unwrap();
    let mut run = Run::start(example(), dir.path(), "--batch 4");
    assert_eq!(run.exit_code(), 2);
    let output = run.process.output();
    for part in ["only single commands", "--in-flight", "coracle_bench::run"] {
        assert!(output.contains(part), "{output}");
    }
}

#[test]
fn a_killed_leader_is_marked_with_its_outage() {
    outage_is_marked("--fault kill-leader@1 --flamegraph out.svg", "killed", 'Z');
}

#[test]
fn a_paused_leader_is_marked_with_its_outage() {
    outage_is_marked("--fault pause-leader@1 --pause-seconds 600", "paused", 'T');
}

/// Runs a load whose `options` put the leader's process into `state`, until commits resume.
fn outage_is_marked(options: &str, action: &str, state: char) {
    let dir = tempfile::tempdir().unwrap();
    let line = format!(
        "--processes {options} --rate 10 --seconds 600 --warmup 0 --json out.json \
         --html out.html --hdr-log out.hlog"
    );
    let mut run = Run::start(example(), dir.path(), &line);
    run.wait_until(|process| states_of_children(process).contains(state).then_some(()));
    // The fault may come late, and the second after it may still count answers of the old leader.
    let passed = run.process.output().matches("/s  p50").count().max(1);
    run.wait_for_commits(passed as u64 + 2);
    let found = run.interrupt();
    let (fault, seconds) = (&found["faults"][0], found["progress"].as_array().unwrap());
    assert_eq!((&fault["leader"], &fault["recovered"]), (&action.into(), &true.into()));
    let outage = fault["outage_seconds"].as_f64().unwrap();
    assert!(outage > 0.0, "{found}");
    let longest = found["latency"]["max_us"].as_f64().unwrap() / 1e6;
    assert!(longest > outage / 2.0, "commands that were due have waited: {found}");
    let label = format!("{action} node {}", fault["node"]);
    assert!(seconds.iter().any(|second| second["fault"] == label), "{found}");
    assert!(run.read("out.html").contains(&format!("{label}: outage of")));
    assert_eq!(run.process.output().contains("the flame graph lacks node"), action == "killed");
    let log = run.read("out.hlog");
    assert_eq!(log.matches(",HIST").count(), seconds.len() + 1, "{log}");
}

#[test]
fn ctrl_c_reports_the_producers_results_so_far() {
    let dir = tempfile::tempdir().unwrap();
    let line =
        "embedded --via client --nodes 1 --rate 200 --seconds 600 --warmup 0 --json out.json";
    let mut run = Run::start(TOOL, dir.path(), line);
    run.wait_for_commits(1);
    let found = run.interrupt();
    let committed = found["ok"].as_f64().unwrap();
    assert!(committed > 0.0 && committed <= 201.0 * found["seconds"].as_f64().unwrap(), "{found}");
    assert!(run.process.output().contains("writes applied"));
}

#[test]
fn a_served_node_is_loaded_with_tls_and_its_death_fails_the_run() {
    let dir = tempfile::tempdir().unwrap();
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let pem = made.cert.pem() + &made.signing_key.serialize_pem();
    fs::write(dir.path().join("tls.pem"), pem).unwrap();
    let member = LocalClusterConfig::on_free_ports("").unwrap().members().remove(0);
    // Clients give up a connection after a few election timeouts of silence.
    let config = format!(
        "id = 1\ndata_dir = 'data'\nshards = 2\nsegment_mib = 16\nmembers = ['{member}']\n\
         election_timeout_ms = 10000\n[tls]\ncert = 'tls.pem'\nkey = 'tls.pem'\nca = 'tls.pem'\n"
    );
    fs::write(dir.path().join("node.toml"), config).unwrap();
    let mut server = Run::start(TOOL, dir.path(), "embedded serve node.toml");
    server.wait_until(|process| process.output().contains("is running").then_some(()));
    let load = |options: &str| {
        let line = format!("embedded --addr 127.0.0.1:{} --warmup 0 {options}", member.peer_port);
        Run::start(TOOL, dir.path(), &line)
    };
    let tls = "--tls-ca tls.pem --tls-cert tls.pem --json out.json --rate 40";

    let mut run = load("--timeout-ms 200");
    assert_eq!(run.exit_code(), 1);
    assert!(run.process.output().contains("cannot connect"));

    for options in ["--batch 4", ""] {
        let mut run = load(&format!("{tls} --seconds 1 {options}"));
        let (code, found) = (run.exit_code(), run.json());
        assert_eq!(code == 0, found["ok"] != 0, "{found}");
        assert_eq!((&found["shards"], &found["applied"]), (&2.into(), &found["committed_ever"]));
    }

    let mut run = load(&format!("{tls} --seconds 600 --timeout-ms 4000"));
    run.wait_for_commits(1);
    server.process.kill();
    assert_eq!(run.exit_code(), 1);
    let found = run.json();
    assert!(found["failed"].as_u64() > Some(0), "{found}");
    assert!(found["latency"]["max_us"].as_f64() > Some(1e6), "{found}");
}
