//! Tests of the examples, run as separate processes where they are designed to be.

use std::collections::BTreeSet;
use std::process::Command;

use bytes::{Buf, BytesMut};
use coracle::{Apply, Client, Consistency, LogIndex, ShardId, StateMachine, Term};
use coracle_testkit::process::Process;
use serde_json::Value;

use crate::support::http;
use crate::support::ports::Ports;
use crate::support::wait::{self, SOON};
use crate::{counter, job_queue, large_state};

const ARGUMENTS: &str = "CORACLE_EXAMPLE_ARGUMENTS";

/// Cargo does not rebuild examples for a single test program, so this program runs their code
/// itself.
#[test]
#[ignore = "the entry point of the processes that the other tests start"]
fn child() {
    let Ok(arguments) = std::env::var(ARGUMENTS) else { return };
    match &arguments.lines().collect::<Vec<_>>()[..] {
        ["counter", rest @ ..] => counter::run(rest).unwrap(),
        ["job_queue", rest @ ..] => job_queue::run(rest).unwrap(),
        other => panic!("no such example: {other:?}"),
    }
}

/// The ports and directories of three processes.
struct Three {
    command: &'static str,
    ports: Ports,
    dir: tempfile::TempDir,
}

impl Three {
    fn new(command: &'static str) -> Self {
        Self { command, ports: Ports::reserve(), dir: tempfile::tempdir().unwrap() }
    }

    fn peer(&self, id: u64) -> String {
        format!("127.0.0.1:{}", self.ports.peer(id))
    }

    fn start(&self, id: u64) -> Process {
        let dir = self.dir.path().join(id.to_string());
        let members = [1, 2, 3]
            .map(|id| format!("{id}=127.0.0.1:{},{}", self.ports.client(id), self.peer(id)));
        let arguments =
            format!("{}\n{id}\n{}\n{}", self.command, dir.display(), members.join("\n"));
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["--exact", "examples::child", "--ignored", "--nocapture"])
            .env(ARGUMENTS, arguments);
        Process::start(&format!("node {id}"), command, &dir.with_extension("log")).unwrap()
    }
}

/// Each node fails in turn, so the leader is killed and paused at least once each.
#[test]
fn the_counter_is_exact_although_leaders_are_killed_and_paused() {
    let three = Three::new("counter\nnode");
    let mut nodes = [1, 2, 3].map(|id| Some(three.start(id)));
    let client = Client::builder([three.peer(1)]).timeout(4 * SOON).connect().wait().unwrap();
    let mut totals = BTreeSet::new();
    for round in 0..10 {
        let at = round % 3;
        let batch: Vec<_> = (0..10_000).map(|_| client.propose_once(ShardId(0), "+1")).collect();
        for (number, pending) in batch.into_iter().enumerate() {
            assert!(totals.insert(pending.wait().unwrap().reply.unwrap().get_u64()));
            match (round, number) {
                (1..=6, 1000) => nodes[at] = None,
                (7.., 1000) => nodes[at].as_ref().unwrap().pause(),
                _ => {}
            }
        }
        nodes[at].get_or_insert_with(|| three.start(at as u64 + 1)).resume();
    }
    assert_eq!((totals.len(), totals.last()), (100_000, Some(&100_000)));
    counter::run(&["add", "700", &three.peer(2)]).unwrap();
    let total = client.query(ShardId(0), "", Consistency::Linearizable).wait();
    assert_eq!(total.unwrap().get_u64(), 100_700);
}

#[test]
fn the_counter_runs_in_one_process() {
    let dir = tempfile::tempdir().unwrap();
    counter::run(&["demo", dir.path().to_str().unwrap()]).unwrap();
    assert!(counter::run(&[]).unwrap_err().to_string().starts_with("usage"));
}

#[test]
fn every_process_serves_the_job_queue_and_one_may_crash() {
    let three = Three::new("job_queue");
    let [first, _second, _third] = [1, 2, 3].map(|id| three.start(id));
    let ask = |id, request, body| {
        wait::until(request, SOON, || match http::request(three.ports.client(id), request, body)? {
            (503, text) => Err(text),
            (status, text) => Ok((status, serde_json::from_str(&text).unwrap_or(Value::Null))),
        })
    };
    for (id, job) in [(1, "one"), (2, "\"two\""), (3, "three")] {
        assert_eq!(ask(id, "POST /mail", job).1["id"], id);
    }
    first.kill();
    let _first = three.start(1);
    for (id, job) in [(2, "one"), (3, "\"two\""), (2, "three")] {
        assert_eq!(ask(id, "POST /mail/claim", "").1["job"], job);
    }
    assert_eq!(ask(3, "POST /empty/claim", "").0, 404);
    assert_eq!([ask(3, "DELETE /mail/2", "").0, ask(2, "DELETE /mail/2", "").0], [200, 404]);
    assert_eq!(ask(1, "GET /mail", "").1["jobs"], 2);
}

#[test]
fn the_large_state_comes_back_from_its_snapshot() {
    large_state::run(8).unwrap();
}

#[test]
fn a_snapshot_of_the_large_state_ignores_later_writes() {
    let write = |volume: &mut large_state::Volume, byte| {
        let payload = &large_state::record(0, byte).into();
        let entry = Apply { shard: ShardId(0), index: LogIndex(1), term: Term(1), payload };
        volume.apply(entry, &mut BytesMut::new());
    };
    let mut volume = large_state::Volume::default();
    write(&mut volume, 1);
    let stream = volume.snapshot().unwrap();
    write(&mut volume, 2);
    assert!(coracle::snapshot_chunks(stream).unwrap().concat() == large_state::record(0, 1));
}
