//! Tests of the examples, run as separate processes where they are designed to be.

#[path = "../../examples/bytes_snapshots.rs"]
#[allow(dead_code, reason = "its `main`")]
mod bytes_snapshots;
#[path = "../../examples/counter.rs"]
pub(super) mod counter;
#[path = "../../examples/failover.rs"]
#[allow(dead_code, reason = "its `main`")]
mod failover;
#[path = "../../examples/http_server.rs"]
#[allow(dead_code, reason = "its `main`")]
mod http_server;
#[path = "../../examples/stream.rs"]
#[allow(dead_code, reason = "its `main`")]
mod stream;

use std::collections::{BTreeSet, VecDeque};

use bytes::BytesMut;
use coracle::snapshot::snapshot_chunks;
use coracle::{
    App, Apply, Client, Config, Kind, Log, LogIndex, Node, NodeId, ShardId, StateMachine, Term,
};

use self::counter::Counter;
use crate::embedding::cluster::run_until_killed;
use crate::support::child;
use crate::support::harness::Harness;
use crate::support::http;
use crate::support::wait::{self, SOON};

/// Cargo does not rebuild examples for a single test program, so this program runs their code
/// itself.
fn example(arguments: String) {
    match &arguments.lines().collect::<Vec<_>>()[..] {
        ["counter", id, dir, members @ ..] => counter_node(id, dir, members),
        ["http_server", rest @ ..] => http_server::run(rest).unwrap(),
        ["stream", rest @ ..] => stream::run(rest).unwrap(),
        other => panic!("no such example: {other:?}"),
    }
}

/// Runs the machine of the example `counter` on a node that has this process to itself.
fn counter_node(id: &str, dir: &str, members: &[&str]) {
    let members = members.iter().map(|text| text.parse().unwrap()).collect();
    let config = Config::new(NodeId(id.parse().unwrap()), dir, members);
    let app = App::new().fixed("counter", Kind::of::<Counter>(), 16);
    run_until_killed(Node::for_app(config, &app));
}

/// Starts node `id` of three. `command` is the example and its first arguments, one per line.
fn start(nodes: &mut Harness, command: &str, id: u64) {
    let members = [1, 2, 3].map(|id| format!("{id}={}", nodes.peer_address(id))).join("\n");
    let arguments = format!("{command}\n{id}\n{}\n{members}", nodes.data_dir(id).display());
    nodes.start_child(id, &arguments);
}

/// Each node fails in turn, so the leader is killed and paused at least once each.
/// `CORACLE_COMMANDS` sets the number of commands.
#[test]
fn the_counter_is_exact_although_leaders_are_killed_and_paused() {
    child::main(example);
    const IN_FLIGHT: u64 = 700;
    let (mut nodes, command) = (Harness::new(), "counter");
    (1..=3).for_each(|id| start(&mut nodes, command, id));
    let connect = |nodes: &Harness, id| {
        let client = Client::builder([nodes.peer_address(id)]).timeout(4 * SOON).connect();
        client.wait().unwrap().shard::<Counter>(0).wait().unwrap()
    };
    let counter = connect(&nodes, 1);
    let (mut totals, per_round) = (BTreeSet::new(), wait::from_env("CORACLE_COMMANDS", 7000) / 7);
    for round in 0..7 {
        let id = round % 3 + 1;
        let mut batch = VecDeque::new();
        // The fault strikes with commands in flight, and more follow while it lasts.
        for number in 0..per_round + IN_FLIGHT {
            if number < per_round {
                batch.push_back(counter.write(&1));
            }
            if number >= IN_FLIGHT {
                let total = batch.pop_front().unwrap().wait().unwrap();
                assert!(totals.insert(total));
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
    assert_eq!(connect(&nodes, 2).write(&700).wait(), Ok(sent + 700));
    assert_eq!(counter.read(&()).wait(), Ok(sent + 700));
}

#[test]
fn the_failover_example_finds_every_command() {
    failover::run(10_000).unwrap();
}

/// The example stores its data in the working directory, so it needs a process of its own.
#[test]
fn the_counter_fits_30_lines_and_continues_where_it_stopped() {
    child::main(|()| counter::main().unwrap());
    assert!(include_str!("../../examples/counter.rs").lines().count() <= 30);
    let dir = tempfile::tempdir().unwrap();
    for expected in ["the counter is 5\n", "the counter is 10\n"] {
        let printed = child::output(child::command(&()).current_dir(&dir));
        assert!(printed.contains(expected), "{printed}");
    }
}

#[test]
fn every_process_serves_http_and_one_may_crash() {
    child::main(example);
    let mut nodes = Harness::new();
    let serve = |nodes: &mut Harness, id| {
        let command = format!("http_server\n127.0.0.1:{}", nodes.ports.client(id));
        start(nodes, &command, id);
    };
    (1..=3).for_each(|id| serve(&mut nodes, id));
    let ports = [1, 2, 3].map(|id| nodes.ports.client(id));
    let ask = |id: usize, request: &str| {
        wait::until(request, SOON, || match http::request(ports[id - 1], request, "")? {
            (503, text) => Err(text),
            response => Ok(response),
        })
    };
    for id in 1..=3 {
        assert_eq!(ask(id, "POST /docs"), (200, id.to_string()));
    }
    nodes.kill(1);
    serve(&mut nodes, 1);
    for (id, count) in [(2, "4"), (3, "5"), (1, "6")] {
        assert_eq!(ask(id, "POST /docs"), (200, count.to_owned()));
    }
    assert_eq!([ask(1, "GET /docs").1, ask(2, "GET /other").1], ["6", "0"]);
    let too_long_for_a_key = "x".repeat(8 << 10);
    assert_eq!(ask(3, &format!("POST /{too_long_for_a_key}")).0, 400);
}

#[test]
fn a_consumer_of_the_stream_sees_each_event_once_and_resumes_at_its_position() {
    child::main(example);
    const COUNT: usize = 1000;
    let (consumer, producers) = (4, [(5, "ann"), (6, "bob")]);
    let mut processes = Harness::new();
    (1..=3).for_each(|id| start(&mut processes, "stream\nnode", id));
    let peers = [1, 2, 3].map(|id| processes.peer_address(id).to_string());
    let client = Client::builder(&peers).timeout(4 * SOON).connect().wait().unwrap();
    let log = client.shard::<Log>(0).wait().unwrap();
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
            let info = log.feed_info().wait().map_err(|error| error.to_string())?;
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
    bytes_snapshots::run(8).unwrap();
}

#[test]
fn a_snapshot_of_the_large_state_ignores_later_writes() {
    let write = |volume: &mut bytes_snapshots::Volume, byte| {
        let payload = &bytes_snapshots::record(0, byte).into();
        let entry = Apply { shard: ShardId(0), index: LogIndex(1), term: Term(1), payload };
        volume.apply(entry, &mut BytesMut::new());
    };
    let mut volume = bytes_snapshots::Volume::default();
    write(&mut volume, 1);
    let stream = volume.snapshot().unwrap();
    write(&mut volume, 2);
    assert!(snapshot_chunks(stream).unwrap().concat() == bytes_snapshots::record(0, 1));
}
