//! Tests of the examples, run as separate processes where they are designed to be.

use std::collections::{BTreeSet, VecDeque};

use bytes::{Buf, BytesMut};
use coracle::{Apply, Client, Consistency, LogIndex, ShardId, StateMachine, Term};
use serde_json::Value;

use crate::embedding::{counter, failover, job_queue, large_state, stream};
use crate::support::child;
use crate::support::harness::Harness;
use crate::support::http;
use crate::support::wait::{self, SOON};

/// Cargo does not rebuild examples for a single test program, so this program runs their code
/// itself.
fn example(arguments: String) {
    match &arguments.lines().collect::<Vec<_>>()[..] {
        ["counter", rest @ ..] => counter::run(rest).unwrap(),
        ["job_queue", rest @ ..] => job_queue::run(rest).unwrap(),
        ["stream", rest @ ..] => stream::run(rest).unwrap(),
        other => panic!("no such example: {other:?}"),
    }
}

/// Starts node `id` of three. `command` is the example and its first arguments, one per line.
fn start(nodes: &mut Harness, command: &str, id: u64) {
    let members = [1, 2, 3].map(|id| nodes.member(id)).join("\n");
    let arguments = format!("{command}\n{id}\n{}\n{members}", nodes.data_dir(id).display());
    nodes.start_child(id, &arguments);
}

/// Each node fails in turn, so the leader is killed and paused at least once each.
/// `CORACLE_COMMANDS` sets the number of commands.
#[test]
fn the_counter_is_exact_although_leaders_are_killed_and_paused() {
    child::main(example);
    const IN_FLIGHT: u64 = 700;
    let (mut nodes, command) = (Harness::new(), "counter\nnode");
    (1..=3).for_each(|id| start(&mut nodes, command, id));
    let client =
        Client::builder([nodes.peer_address(1)]).timeout(4 * SOON).connect().wait().unwrap();
    let (mut totals, per_round) = (BTreeSet::new(), wait::from_env("CORACLE_COMMANDS", 7000) / 7);
    for round in 0..7 {
        let id = round % 3 + 1;
        let mut batch = VecDeque::new();
        // The fault strikes with commands in flight, and more follow while it lasts.
        for number in 0..per_round + IN_FLIGHT {
            if number < per_round {
                batch.push_back(client.propose_once(ShardId(0), "+1"));
            }
            if number >= IN_FLIGHT {
                let answer = batch.pop_front().unwrap().wait().unwrap();
                assert!(totals.insert(answer.reply.unwrap().get_u64()));
            }
            match (round, number) {
                (1..=3, IN_FLIGHT) => nodes.kill(id),
                (4.., IN_FLIGHT) => nodes.node(id).pause(),
                _ => {}
            }
        }
        if !nodes.running.contains_key(&id) {
            start(&mut nodes, command, id);
        }
        nodes.node(id).resume();
    }
    let sent = 7 * per_round;
    assert_eq!((totals.len() as u64, totals.last()), (sent, Some(&sent)));
    counter::run(&["add", "700", &nodes.peer_address(2).to_string()]).unwrap();
    let total = client.query(ShardId(0), "", Consistency::Linearizable).wait();
    assert_eq!(total.unwrap().get_u64(), sent + 700);
}

#[test]
fn the_failover_example_finds_every_command() {
    failover::run(10_000).unwrap();
}

#[test]
fn the_counter_runs_in_one_process() {
    let dir = tempfile::tempdir().unwrap();
    counter::run(&["demo", dir.path().to_str().unwrap()]).unwrap();
    assert!(counter::run(&[]).unwrap_err().to_string().starts_with("usage"));
}

#[test]
fn every_process_serves_the_job_queue_and_one_may_crash() {
    child::main(example);
    let mut nodes = Harness::new();
    (1..=3).for_each(|id| start(&mut nodes, "job_queue", id));
    let ports = [1, 2, 3].map(|id| nodes.ports.client(id));
    let ask = |id: usize, request, body| {
        wait::until(request, SOON, || match http::request(ports[id - 1], request, body)? {
            (503, text) => Err(text),
            (status, text) => Ok((status, serde_json::from_str(&text).unwrap_or(Value::Null))),
        })
    };
    for (id, job) in [(1, "one"), (2, "\"two\""), (3, "three")] {
        assert_eq!(ask(id, "POST /mail", job).1["id"], id);
    }
    nodes.kill(1);
    start(&mut nodes, "job_queue", 1);
    for (id, job) in [(2, "one"), (3, "\"two\""), (2, "three")] {
        assert_eq!(ask(id, "POST /mail/claim", "").1["job"], job);
    }
    assert_eq!(ask(3, "POST /empty/claim", "").0, 404);
    assert_eq!([ask(3, "DELETE /mail/2", "").0, ask(2, "DELETE /mail/2", "").0], [200, 404]);
    assert_eq!(ask(1, "GET /mail", "").1["jobs"], 2);
}

#[test]
fn a_consumer_of_the_stream_sees_each_event_once_and_resumes_at_its_position() {
    child::main(example);
    const COUNT: usize = 1000;
    let (consumer, producers) = (4, [(5, "ann"), (6, "bob")]);
    let mut processes = Harness::new();
    (1..=3).for_each(|id| start(&mut processes, "stream\nnode", id));
    let peers = [1, 2, 3].map(|id| processes.peer_address(id).to_string());
    let log = Client::builder(&peers).timeout(4 * SOON).connect().wait().unwrap().log();
    let start_client = |processes: &mut Harness, id, command: &str| {
        let arguments = format!("stream {command} {}", peers.join(" ")).replace(' ', "\n");
        processes.start_child(id, &arguments);
    };

    // The second round has a new consumer process, and one node fewer.
    for round in 1..=2 {
        start_client(&mut processes, consumer, "consume billing");
        for (id, name) in producers {
            start_client(&mut processes, id, &format!("produce {name}{round} {COUNT}"));
        }
        for (id, _) in producers {
            let ended = processes.take(id).wait_end(SOON);
            assert!(ended.status.success(), "{}", ended.output);
        }
        wait::until("the consumer to store its position", SOON, || {
            let info = log.info(ShardId(0)).wait().map_err(|error| error.to_string())?;
            let is_done = info.positions.get("billing") == Some(&info.end);
            is_done.then_some(()).ok_or(format!("{info:?}"))
        });

        let output = processes.node(consumer).output();
        let events = Vec::from_iter(output.lines().filter_map(|line| line.split_once(": event ")));
        assert_eq!(events.len(), producers.len() * COUNT, "{output}");
        for (_, name) in producers {
            let suffix = format!(" from {name}{round}");
            let numbers = events.iter().filter_map(|(_, event)| event.strip_suffix(&suffix));
            assert!(numbers.map(|it| it.parse::<usize>().unwrap()).eq(1..=COUNT), "{output}");
        }
        processes.kill(consumer);
        processes.kill(round);
    }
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
