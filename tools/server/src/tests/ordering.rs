//! Tests that a connection's commands take effect and are answered in the order sent, regardless of
//! the core's timing.

use std::time::Duration;

use bytes::Bytes;
use coracle::error::{ProposeError, QueryError};
use coracle::{Consistency, NodeId, ShardId, Term};
use coracle_engine::core::testing;

use super::world::{TestClient, World, command, pipeline, view};
use crate::cluster::slot_of;
use crate::commands;
use crate::kv::op::{Op, Payload};
use crate::limits::{LEADER_WAIT_MAX, REPLY_DELAY_MAX};

fn reads_in_log(log: &[(ShardId, Bytes)]) -> usize {
    let is_read = |payload: &Bytes| matches!(Payload::decode(payload).unwrap().op, Op::Read(_));
    log.iter().filter(|(_, payload)| is_read(payload)).count()
}

#[test]
fn a_read_sees_the_write_that_was_sent_before_it() {
    let (mut world, client) = World::with_client(view(1, 1));
    let sent = pipeline(&["SET k a", "GET k", "SET k b", "GET k", "INCR n", "GET n"]);
    assert_eq!(world.ask(&client, &sent), "+OK\r\n$1\r\na\r\n+OK\r\n$1\r\nb\r\n:1\r\n$1\r\n1\r\n");
    assert_eq!(reads_in_log(&world.log), 3, "reads after unfinished writes go through the log");
    assert_eq!(world.queries, 0);
}

#[test]
fn a_write_does_not_overtake_the_read_that_was_sent_before_it() {
    let (mut world, client) = World::with_client(view(1, 1));
    world.ask(&client, &command("SET k old"));
    world.holds = true;
    client.send(&pipeline(&["GET k", "GET k", "SET k new", "GET k"]));
    world.run();
    // Both reads have been submitted, but the write has not been proposed yet.
    assert!(world.serve_one());
    assert!(world.serve_one());
    assert!(!world.serve_one());
    world.run();
    assert_eq!(client.received(), "$3\r\nold\r\n$3\r\nold\r\n");
    world.holds = false;
    world.run();
    assert_eq!(client.received(), "+OK\r\n$3\r\nnew\r\n");
}

/// Serves one request at a time, with an `INCR n` of `other` after each. Returns the values of `n`
/// that `client` read.
fn counters_read(world: &mut World, client: &TestClient, other: &TestClient) -> Vec<u32> {
    let mut replies = Vec::new();
    for _ in 0..400 {
        other.send(&command("INCR n"));
        world.run();
        world.serve_one();
        world.serve_one();
        replies.extend_from_slice(&client.received());
    }
    let replies = String::from_utf8(replies).unwrap();
    replies.split("\r\n").filter_map(|line| line.parse().ok()).collect()
}

#[test]
fn reads_that_are_repeated_are_not_overtaken() {
    for repeated in ["MGET n long", "MGET n expired"] {
        let mut world = World::new(view(1, 1));
        let (client, other) = (world.connect(), world.connect());
        let long = format!("SET long {}", "x".repeat(20_000));
        world.ask(&other, &pipeline(&["SET n 0", &long, "SET expired x PX 1"]));
        world.clock.unix_ms.set(world.clock.unix_ms.get() + 5);
        world.holds = true;
        let sent = [&[repeated, "GET n", repeated][..], &["GET n"; 40]].concat();
        client.send(&pipeline(&sent));
        let read = counters_read(&mut world, &client, &other);
        assert!(read.len() == sent.len() && read.is_sorted(), "{repeated}: {read:?}");
    }
}

/// If the first read goes through the log, the second must not be a query, which the core could
/// answer sooner.
#[test]
fn a_query_does_not_follow_a_read_that_is_still_in_the_log() {
    let (mut world, client) = World::with_client(view(1, 1));
    world.ask(&client, &pipeline(&["GET other", "SET other 1"]));
    world.holds = true;
    let queries = world.queries;
    for sent in [&["GET k", "GET k"][..], &["GET k"]] {
        client.send(&pipeline(sent));
        world.run();
    }
    while world.serve_one() {}
    assert_eq!((reads_in_log(&world.log), world.queries), (2, queries));
    world.holds = false;
    assert_eq!(world.received_by(&client), b"$-1\r\n".repeat(3));
}

#[test]
fn reads_after_one_that_the_log_refused_are_repeated_too() {
    let mut world = World::new(view(1, 1));
    let (client, other) = (world.connect(), world.connect());
    world.holds = true;
    client.send(&pipeline(&["SET n 0", "GET n", "GET n"]));
    world.run();
    assert!(world.serve_one());
    world.refuses_proposals = Some(ProposeError::Overloaded("x"));
    assert!(world.serve_one());
    world.refuses_proposals = None;
    assert!(world.serve_one());
    other.send(&command("INCR n"));
    let read = counters_read(&mut world, &client, &other);
    assert!(read.len() == 2 && read.is_sorted() && read[1] > 0, "{read:?}");
}

#[test]
fn writes_of_a_pipeline_are_all_proposed_at_once() {
    let (mut world, client) = World::with_client(view(1, 1));
    world.holds = true;
    let lines: Vec<_> = (0..100).map(|n| format!("SET k{n} v")).collect();
    client.send(&pipeline(&lines.iter().map(String::as_str).collect::<Vec<_>>()));
    world.run();
    let mut proposed = 0;
    while world.serve_one() {
        proposed += 1;
    }
    assert_eq!(proposed, 100, "without a turn of the connection in between");
    world.run();
    assert_eq!(client.received(), "+OK\r\n".repeat(100));
}

#[test]
fn reads_of_other_shards_do_not_wait() {
    let (mut world, client) = World::with_client(view(16, 1));
    world.holds = true;
    client.send(&pipeline(&["SET a 1", "GET b"]));
    world.run();
    assert_ne!(slot_of(b"a") / 1024, slot_of(b"b") / 1024, "the test needs two shards");
    assert!(world.serve_one() && world.serve_one());
    assert_eq!((world.log.len(), world.queries), (1, 1));
    world.run();
    assert_eq!(client.received(), "+OK\r\n$-1\r\n");
}

#[test]
fn a_reply_that_is_ready_waits_for_the_one_before_it() {
    let (mut world, client) = World::with_client(view(1, 1));
    world.holds = true;
    client.send(&pipeline(&["PING", "SET k v", "PING", "NOSUCH"]));
    world.run();
    world.advance(REPLY_DELAY_MAX);
    assert_eq!(client.received(), "+PONG\r\n");
    world.holds = false;
    world.run();
    let rest = client.received();
    assert!(rest.starts_with(b"+OK\r\n+PONG\r\n-ERR unknown command 'NOSUCH'"), "{rest:?}");
}

#[test]
fn a_reply_waits_briefly_for_requests_that_came_with_it_and_not_for_later_ones() {
    let (mut world, client) = World::with_client(view(1, 1));
    world.holds = true;
    client.send(&pipeline(&["PING", "SET k v"]));
    world.run();
    world.advance(REPLY_DELAY_MAX / 2);
    client.send(&command("SET k later"));
    world.run();
    assert_eq!(client.received(), "");
    assert!(world.serve_one());
    world.run();
    assert_eq!(client.received(), "+PONG\r\n+OK\r\n");
}

#[test]
fn commands_about_all_keys_wait_for_everything_before_them() {
    let (mut world, client) = World::with_client(view(4, 1));
    let sent =
        pipeline(&["SET a 1", "SET b 2", "DBSIZE", "FLUSHALL", "DBSIZE", "SET c 3", "DBSIZE"]);
    assert_eq!(world.ask(&client, &sent), "+OK\r\n+OK\r\n:2\r\n+OK\r\n:0\r\n+OK\r\n:1\r\n");
}

#[test]
fn a_logged_read_that_is_refused_is_asked_again() {
    let (mut world, client) = World::with_client(view(1, 1));
    world.ask(&client, &command("SET k v"));
    world.refuses_proposals = Some(ProposeError::NoSpace);
    assert_eq!(
        world.ask(&client, &pipeline(&["SET k w", "GET k"])),
        "-NOSPACE disk full: writes are refused until space returns; reads are served\r\n$1\r\nv\r\n"
    );
}

/// A read that is too large for the log must not be retried forever while waiting for writes that
/// do not exist.
#[test]
fn a_read_that_is_too_large_for_the_log_is_a_query_between_reads_and_writes_too() {
    let (mut world, client) = World::with_client(view(1, 1));
    world.ask(&client, &command(&format!("SET long {}", "x".repeat(1_000_000))));
    world.ask(&client, &pipeline(&["GET k", "SET k v"]));
    let keys = 17; // this many values of that length exceed a connection's reply limit
    let large = format!("MGET{}", " k".repeat(keys));
    let replies = world.ask(&client, &pipeline(&[&large, "SET k w", "GET k"]));
    let expected = format!("*{keys}\r\n{}+OK\r\n$1\r\nw\r\n", "$1\r\nv\r\n".repeat(keys));
    assert!(replies == expected, "{} bytes", replies.len());
}

/// As in Redis, a number that was modified in place has a string encoding.
#[test]
fn a_number_that_was_edited_is_text() {
    let (mut world, client) = World::with_client(view(1, 1));
    let told = |world: &mut World, lines: &[&str]| {
        world.ask(&client, &pipeline(lines));
        let encoding = world.ask(&client, &command("OBJECT ENCODING n"));
        let references = world.ask(&client, &command("OBJECT REFCOUNT n"));
        encoding + &references
    };
    assert_eq!(told(&mut world, &["SET n 1234"]), "$3\r\nint\r\n:2147483647\r\n");
    assert_eq!(told(&mut world, &["SETRANGE n 0 2"]), "$3\r\nraw\r\n:1\r\n");
    assert_eq!(told(&mut world, &["EXPIRE n 100"]), "$3\r\nraw\r\n:1\r\n");
    assert_eq!(told(&mut world, &["SET n 10000"]), "$3\r\nint\r\n:1\r\n");
}

#[test]
fn every_refusal_has_its_own_reply() {
    let (mut world, client) = World::with_client(view(1, 1));
    let shard = ShardId(0);
    let stopped =
        |in_log| ProposeError::Stopped { shard, reason: "a\r\nsecret".to_owned(), in_log };
    let refusals = [
        (stopped(true), "UNKNOWN outcome unknown: the replica has stopped"),
        (
            stopped(false),
            "CLUSTERDOWN The replica of this slot has stopped, see the log of the node",
        ),
        (ProposeError::NotLeader { shard, leader: Some(NodeId(2)) }, "MOVED 12539 10.0.0.2:7000"),
        (ProposeError::NotLeader { shard, leader: None }, "CLUSTERDOWN "),
        (ProposeError::Overloaded("x"), "TRYAGAIN overloaded: x"),
        (ProposeError::TooLarge { bytes: 5, max: 4 }, "ERR request too large: it takes 5 bytes"),
        (ProposeError::OutcomeUnknown { shard }, "UNKNOWN outcome unknown: "),
        (ProposeError::NoSpace, "NOSPACE disk full: "),
        (ProposeError::StorageFailed("eio".to_owned()), "IOERR the log of this core failed: eio;"),
        (ProposeError::ShuttingDown, "CLUSTERDOWN The node is shutting down"),
        (ProposeError::UnknownShard(shard), "CLUSTERDOWN "),
    ];
    for (refusal, expected) in refusals {
        world.refuses_proposals = Some(refusal);
        let reply = world.ask(&client, &command("SET key v"));
        assert!(reply.starts_with(&format!("-{expected}")), "{reply:?} for {expected:?}");
        assert_eq!(reply.matches("\r\n").count(), 1);
    }
}

#[test]
fn a_key_of_another_leader_is_moved_and_of_none_is_down() {
    let mut cluster = view(4, 2);
    cluster.leaders[0] = (Term(3), Some(NodeId(2)));
    cluster.leaders[1] = (Term(3), None);
    // Shard 2 is led by this node, but hosted on its core 1.
    let (mut world, client) = World::with_client(cluster);
    assert_eq!(slot_of(b"{06S}"), 0, "the hash tag of slot 0");
    assert_eq!(world.ask(&client, &command("GET {06S}")), "-MOVED 0 10.0.0.2:7000\r\n");
    let key = (0..).map(|n| format!("key{n}")).find(|key| slot_of(key.as_bytes()) / 4096 == 1);
    let reply = world.ask(&client, &command(&format!("SET {} v", key.unwrap())));
    assert_eq!(reply, "", "it may have one in a moment");
    world.advance(LEADER_WAIT_MAX);
    let reply = String::from_utf8(world.received_by(&client)).unwrap();
    assert_eq!(reply, "-CLUSTERDOWN Hash slot not served\r\n");
    let key = (0..).map(|n| format!("key{n}")).find(|key| slot_of(key.as_bytes()) / 4096 == 2);
    let key = key.unwrap();
    let slot = slot_of(key.as_bytes());
    let reply = world.ask(&client, &command(&format!("SET {key} v")));
    assert_eq!(reply, format!("-MOVED {slot} 10.0.0.1:7001\r\n"));
}

/// An empty or partial slot list would make clients treat the missing slots as unserved.
#[test]
fn slots_are_shown_when_all_leaders_are_known_or_after_a_while() {
    let mut cluster = view(4, 1);
    cluster.leaders[1] = (Term(3), None);
    let (mut world, client) = World::with_client(cluster);
    for line in ["CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES"] {
        let reply = world.ask(&client, &command(line));
        assert!(reply.starts_with("-CLUSTERDOWN The node has just started"), "{reply}");
    }
    world.advance(Duration::from_secs(6));
    let reply = world.ask(&client, &command("CLUSTER SLOTS"));
    assert!(reply.starts_with("*2\r\n"), "one shard has no leader: {reply}");
}

#[test]
fn readonly_serves_old_states_of_local_replicas_only() {
    let mut cluster = view(1, 1);
    cluster.leaders[0] = (Term(3), Some(NodeId(2)));
    let (mut world, client) = World::with_client(cluster);
    let moved = "-MOVED 12539 10.0.0.2:7000\r\n";
    assert_eq!(world.ask(&client, &command("GET key")), moved);
    assert_eq!(world.ask(&client, &command("READONLY")), "+OK\r\n");
    assert_eq!(world.ask(&client, &command("GET key")), "$-1\r\n");
    assert_eq!(world.ask(&client, &command("SET key v")), moved);
    assert_eq!(world.ask(&client, &command("READWRITE")), "+OK\r\n");
    assert_eq!(world.ask(&client, &command("GET key")), moved);
}

#[test]
fn readonly_keeps_to_the_bound_of_the_operator_or_sends_to_the_leader() {
    let mut cluster = view(1, 1);
    cluster.leaders[0] = (Term(3), Some(NodeId(2)));
    let (mut world, client) = World::with_client(cluster);
    assert_eq!(world.ask(&client, &command("READONLY")), "+OK\r\n");
    assert_eq!(world.ask(&client, &command("GET key")), "$-1\r\n");
    assert_eq!(world.consistency, Some(Consistency::Stale));
    let staleness = Duration::from_millis(250);
    testing::set_replica_read_staleness(&world.core, Some(staleness));
    for line in ["GET key", "DBSIZE"] {
        world.ask(&client, &command(line));
        assert_eq!(world.consistency, Some(Consistency::Bounded { staleness }), "{line}");
    }
    let why = QueryError::TooStale { shard: ShardId(0), leader: Some(NodeId(2)) };
    world.refuses_queries = Some(why);
    let moved = "-MOVED 12539 10.0.0.2:7000\r\n";
    assert_eq!(world.ask(&client, &command("GET key")), moved);
    let why = QueryError::TooStale { shard: ShardId(0), leader: None };
    world.refuses_queries = Some(why);
    assert_eq!(world.ask(&client, &command("GET key")), moved, "the view still knows it");
}

#[test]
fn every_command_of_the_table_answers_something() {
    let (mut world, client) = World::with_client(view(2, 1));
    for spec in commands::all().iter().filter(|spec| spec.name != "quit") {
        for extra in 0..6 {
            let line = [spec.name].into_iter().chain(std::iter::repeat_n("1", extra));
            let reply = world.ask(&client, &command(&line.collect::<Vec<_>>().join(" ")));
            assert!(reply.ends_with("\r\n"), "{} with {extra}: {reply:?}", spec.name);
        }
    }
}

/// If the log rejected a read for its size, the retry would run after later commands.
#[test]
fn a_read_that_is_too_large_for_the_log_is_not_overtaken() {
    let (mut world, client) = World::with_client(view(1, 1));
    let keys: Vec<String> = (0..30_000).map(|n| format!("{{t}}{n:037}")).collect();
    world.ask(&client, &command(&format!("SET {} first", keys[0])));
    let many = format!("MGET {}", keys.join(" "));
    let delete = format!("DEL {}", keys[0]);
    client.send(&pipeline(&["SET {t}other 1", &many, &delete]));
    let replies = world.received_by(&client);
    assert!(replies.starts_with(b"+OK\r\n*30000\r\n$5\r\nfirst\r\n$-1\r\n"));
    assert!(replies.ends_with(b"$-1\r\n:1\r\n"));
}

#[test]
fn a_logged_read_that_is_refused_does_not_see_the_write_behind_it() {
    let (mut world, client) = World::with_client(view(1, 1));
    for (last, expected) in [
        ("SET k b", "+OK\r\n-TRYAGAIN nothing was read: "),
        ("GET k", "+OK\r\n$1\r\na\r\n$1\r\na\r\n"),
    ] {
        world.holds = true;
        client.send(&pipeline(&["SET k a", "GET k", last]));
        world.run();
        assert!(world.serve_one());
        world.refuses_proposals = Some(ProposeError::Overloaded("x"));
        assert!(world.serve_one());
        world.refuses_proposals = None;
        assert!(world.serve_one());
        world.holds = false;
        let replies = String::from_utf8(world.received_by(&client)).unwrap();
        assert!(replies.starts_with(expected), "{replies}");
    }
}

#[test]
fn readonly_sees_the_writes_of_its_connection() {
    let (mut world, client) = World::with_client(view(1, 1));
    world.ask(&client, &pipeline(&["READONLY", "SET k old"]));
    world.holds = true;
    client.send(&command("SET k new"));
    world.run();
    // The write is still in flight when this node learns of another leader.
    testing::change_view(&world.core, |view| view.leaders[0] = (Term(2), Some(NodeId(2))));
    client.send(&command("GET k"));
    world.run();
    assert!(world.serve_one());
    assert!(!world.serve_one(), "the read waits for the outcome of the write");
    world.holds = false;
    world.run();
    assert_eq!(client.received(), "+OK\r\n$3\r\nnew\r\n");
}

/// If the delete took several entries, a leader change could delete half of the keys while the
/// error says "not done".
#[test]
fn very_many_keys_are_deleted_atomically() {
    let (mut world, client) = World::with_client(view(1, 1));
    let keys: Vec<String> = (0..20_000).map(|at| format!("{{k}}{at}")).collect();
    for pairs in keys.chunks(5000) {
        let pairs: String = pairs.iter().map(|key| format!(" {key} v")).collect();
        assert_eq!(world.ask(&client, &command(&format!("MSET{pairs}"))), "+OK\r\n");
    }
    let before = world.log.len();
    let sent = [command(&format!("DEL {{k}} {}", keys.join(" "))), command("DBSIZE")].concat();
    assert_eq!(world.ask(&client, &sent), ":20000\r\n:0\r\n");
    assert_eq!(world.log.len() - before, 1);
}
