//! Tests of `MULTI`, `EXEC` and `WATCH`: a transaction is one log entry and applies atomically.

use std::time::Duration;

use coracle::error::ProposeError;
use coracle::{NodeId, ShardId, Term};
use coracle_engine::core::testing::change_view;

use super::world::{TestClient, World, command, pipeline, view};
use crate::kv::op::{Encoder, Fence, Head, Op, Payload, Steps, Write};
use crate::limits::QUEUED_BYTES_PER_CORE_MAX;

fn ask(world: &mut World, client: &TestClient, lines: &[&str]) -> String {
    world.ask(client, &pipeline(lines))
}

#[test]
fn a_transaction_is_one_entry_with_all_its_replies() {
    let (mut world, client) = World::with_client(view(1, 1));
    let sent = [
        "MULTI",
        "SET k 1",
        "INCR k",
        "GET k",
        "PING",
        "INCR k",
        "ECHO x",
        "SET k v EX no",
        "GET k",
        "EXEC",
    ];
    let reply = ask(&mut world, &client, &sent);
    let queued = "+QUEUED\r\n".repeat(8);
    assert_eq!(
        reply,
        format!(
            "+OK\r\n{queued}*8\r\n+OK\r\n:2\r\n$1\r\n2\r\n+PONG\r\n:3\r\n$1\r\nx\r\n\
             -ERR value is not an integer or out of range\r\n$1\r\n3\r\n"
        )
    );
    assert_eq!(world.log.len(), 1);
    assert_eq!(ask(&mut world, &client, &["GET k"]), "$1\r\n3\r\n");
}

#[test]
fn a_transaction_that_only_reads_is_a_query() {
    let (mut world, client) = World::with_client(view(1, 1));
    let sent = ["SET {t}a 1", "MULTI", "GET {t}a", "MGET {t}a {t}b", "EXEC"];
    let reply = ask(&mut world, &client, &sent);
    assert!(reply.ends_with("*2\r\n$1\r\n1\r\n*2\r\n$1\r\n1\r\n$-1\r\n"), "{reply}");
    assert_eq!((world.log.len(), world.queries), (1, 1));
    assert_eq!(ask(&mut world, &client, &["MULTI", "EXEC"]), "+OK\r\n*0\r\n");
    assert_eq!(
        ask(&mut world, &client, &["MULTI", "PING", "EXEC"]),
        "+OK\r\n+QUEUED\r\n*1\r\n+PONG\r\n"
    );
    assert_eq!(world.log.len(), 1);
}

#[test]
fn what_is_refused_before_exec_has_nothing_done() {
    let (mut world, client) = World::with_client(view(2, 1));
    let abort = "-EXECABORT Transaction discarded because of previous errors.\r\n";
    for (line, error) in [
        ("NOSUCH a", "-ERR unknown command 'NOSUCH'"),
        ("GET", "-ERR wrong number of arguments for 'get' command"),
        ("MSET a 1 b 2", "-CROSSSLOT "),
        ("FLUSHALL", "-ERR 'flushall' can't be part of a transaction"),
        ("SESSION OPEN k", "-ERR 'session' can't be part of a transaction"),
        ("CONFIG NOSUCH k", "-ERR unknown subcommand 'NOSUCH'"),
    ] {
        let reply =
            ask(&mut world, &client, &["MULTI", "SET k v", line, "SET k w", "EXEC", "GET k"]);
        assert!(reply.starts_with(&format!("+OK\r\n+QUEUED\r\n{error}")), "{line}: {reply}");
        assert!(reply.ends_with(&format!("+QUEUED\r\n{abort}$-1\r\n")), "{line}: {reply}");
    }
    let reply = ask(&mut world, &client, &["MULTI", "SET a 1", "SET b 2", "EXEC", "GET a"]);
    assert!(reply.contains("+QUEUED\r\n-CROSSSLOT ") && reply.ends_with("$-1\r\n"), "{reply}");
    let large = format!("SET k {}", "v".repeat(600_000));
    let reply = ask(&mut world, &client, &["MULTI", &large, &large, "EXEC"]);
    assert!(reply.contains("-ERR the commands of the transaction take more than"), "{reply}");
    assert!(reply.ends_with(abort));
    assert!(world.log.is_empty());
}

#[test]
fn commands_about_transactions_in_the_wrong_place_get_the_errors_of_redis() {
    let (mut world, client) = World::with_client(view(1, 1));
    assert_eq!(ask(&mut world, &client, &["EXEC"]), "-ERR EXEC without MULTI\r\n");
    assert_eq!(ask(&mut world, &client, &["DISCARD"]), "-ERR DISCARD without MULTI\r\n");
    assert_eq!(
        ask(&mut world, &client, &["MULTI", "MULTI", "SET k v", "EXEC"]),
        "+OK\r\n-ERR MULTI calls can not be nested\r\n+QUEUED\r\n*1\r\n+OK\r\n"
    );
    assert_eq!(
        ask(&mut world, &client, &["MULTI", "WATCH k", "SET k w", "EXEC"]),
        "+OK\r\n-ERR WATCH inside MULTI is not allowed\r\n+QUEUED\r\n*-1\r\n"
    );
    assert_eq!(
        ask(&mut world, &client, &["MULTI", "SET k w", "DISCARD", "GET k"]),
        "+OK\r\n+QUEUED\r\n+OK\r\n$1\r\nv\r\n"
    );
    let reply = ask(&mut world, &client, &["MULTI", "SET k w", "RESET", "GET k"]);
    assert!(reply.ends_with("+RESET\r\n$1\r\nv\r\n"), "{reply}");
}

#[test]
fn a_watched_key_that_was_written_to_has_nothing_done() {
    let mut world = World::new(view(1, 1));
    let (client, other) = (world.connect(), world.connect());
    ask(&mut world, &client, &["SET k 1"]);
    let transaction = ["MULTI", "SET k mine", "EXEC"];
    let done = "+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n";
    let nothing = "+OK\r\n+QUEUED\r\n*-1\r\n";
    assert_eq!(ask(&mut world, &client, &["WATCH k"]), "+OK\r\n");
    assert_eq!(ask(&mut world, &client, &transaction), done);
    // Writes that leave the value unchanged also count, as do the connection's own writes.
    for change in ["INCR n{k}", "SET {k}x 1"] {
        assert_eq!(ask(&mut world, &client, &["WATCH k"]), "+OK\r\n");
        ask(&mut world, &other, &[change]);
        assert_eq!(ask(&mut world, &client, &transaction), done, "{change} is about another key");
    }
    for change in ["SET k mine", "DEL k", "EXPIRE k 100", "RENAME {k}x k", "FLUSHALL"] {
        for by_itself in [false, true] {
            ask(&mut world, &client, &["SET k mine", "SET {k}x 1", "WATCH {k}y k"]);
            ask(&mut world, if by_itself { &client } else { &other }, &[change]);
            assert_eq!(ask(&mut world, &client, &transaction), nothing, "{change}");
            assert_eq!(
                ask(&mut world, &client, &transaction),
                done,
                "only the next transaction is affected"
            );
        }
    }
    for ends in ["UNWATCH", "MULTI|DISCARD", "RESET"] {
        ask(&mut world, &client, &["WATCH k"]);
        ask(&mut world, &client, &ends.split('|').collect::<Vec<_>>());
        ask(&mut world, &other, &["SET k theirs"]);
        assert_eq!(ask(&mut world, &client, &transaction), done, "{ends}");
    }
    let reply = ask(&mut world, &client, &["WATCH k", "SET k 1", "MULTI", "PING", "EXEC"]);
    assert!(reply.ends_with("*-1\r\n"), "{reply}");
}

#[test]
fn a_write_that_was_under_way_when_a_key_was_watched_is_seen() {
    let mut world = World::new(view(1, 1));
    let (client, other) = (world.connect(), world.connect());
    world.holds = true;
    other.send(&command("SET k theirs"));
    world.run();
    client.send(&pipeline(&["WATCH k", "GET k"]));
    world.run();
    world.holds = false;
    world.run();
    assert_eq!(client.received(), "+OK\r\n$6\r\ntheirs\r\n");
}

#[test]
fn flushall_is_noticed_at_every_step_of_watch() {
    for steps in 0..3 {
        let mut world = World::new(view(1, 1));
        let (client, other) = (world.connect(), world.connect());
        ask(&mut world, &other, &["SET k there"]);
        world.holds = true;
        ask(&mut world, &client, &["WATCH k"]);
        for _ in 0..steps {
            assert!(world.serve_one());
            world.run();
        }
        ask(&mut world, &other, &["FLUSHALL"]);
        world.holds = false;
        let reply = ask(&mut world, &client, &["MULTI", "SET k mine", "EXEC"]);
        // If `steps` is 0, the key is deleted before `WATCH` sees it, so `EXEC` succeeds.
        assert_eq!(reply.ends_with("*-1\r\n"), steps > 0, "{steps}: {reply}");
    }
}

#[test]
fn exec_fails_after_a_watch_that_failed() {
    let (mut world, client) = World::with_client(view(2, 1));
    let transaction = ["MULTI", "SET a 1", "EXEC"];
    let check = |world: &mut World, why: &str| {
        assert_eq!(ask(world, &client, &["WATCH a"]), "+OK\r\n");
        assert!(ask(world, &client, &transaction).ends_with("*-1\r\n"), "{why}");
        assert!(ask(world, &client, &transaction).ends_with("*1\r\n+OK\r\n"), "{why}");
    };
    for lines in [&["WATCH"][..], &["WATCH a b"], &["WATCH a", "WATCH b"]] {
        assert!(ask(&mut world, &client, lines).contains('-'));
        check(&mut world, &lines.join(", "));
    }
    world.refuses_proposals = Some(ProposeError::Overloaded("x"));
    assert!(ask(&mut world, &client, &["WATCH a"]).starts_with("-TRYAGAIN"));
    world.refuses_proposals = None;
    check(&mut world, "overloaded");
    change_view(&world.core, |view| view.leaders[1] = (Term(2), Some(NodeId(2))));
    assert!(ask(&mut world, &client, &["WATCH a"]).starts_with("-MOVED"));
    change_view(&world.core, |view| view.leaders[1] = (Term(3), Some(NodeId(1))));
    check(&mut world, "moved");
    ask(&mut world, &client, &["WATCH", "UNWATCH"]);
    assert!(ask(&mut world, &client, &transaction).ends_with("*1\r\n+OK\r\n"));
}

/// This would take minutes if the cost were quadratic.
#[test]
fn many_keys_can_be_watched_up_to_the_limit_of_the_core() {
    let mut world = World::new(view(1, 1));
    let (client, other) = (world.connect(), world.connect());
    let watch = format!("WATCH{}", (0..250_000).map(|n| format!(" {n:07}")).collect::<String>());
    for _ in 0..2 {
        assert_eq!(ask(&mut world, &client, &[&watch]), "+OK\r\n");
    }
    assert!(ask(&mut world, &other, &[&watch]).starts_with("-TRYAGAIN"));
    ask(&mut world, &other, &["SET 0249999 v"]);
    assert!(ask(&mut world, &client, &["MULTI", "EXEC"]).ends_with("*-1\r\n"));
}

#[test]
fn queued_commands_are_limited_per_core_and_freed_when_one_is_refused() {
    let mut world = World::new(view(1, 1));
    let large = format!("SET k {}", "v".repeat(1 << 20));
    let clients: Vec<_> = (0..QUEUED_BYTES_PER_CORE_MAX >> 20).map(|_| world.connect()).collect();
    let (last, others) = clients.split_last().unwrap();
    let begin = pipeline(&["MULTI", &large]);
    for client in others {
        assert_eq!(world.ask(client, &begin), "+OK\r\n+QUEUED\r\n");
    }
    let mut queue = |client: &TestClient, lines: &[&str]| ask(&mut world, client, lines);
    assert!(queue(last, &["MULTI", &large, "DISCARD"]).contains("-TRYAGAIN"));
    assert!(queue(&others[0], &[&large]).starts_with("-ERR the commands of the transaction"));
    assert_eq!(queue(&others[0], &[&large, &large]), "+QUEUED\r\n+QUEUED\r\n");
    assert_eq!(queue(last, &["MULTI", &large]), "+OK\r\n+QUEUED\r\n");
    assert!(queue(&others[0], &["EXEC"]).starts_with("-EXECABORT"));
    assert!(queue(&others[0], &[&["MULTI"][..], &["COMMAND"; 9]].concat()).contains("at most 8"));
}

#[test]
fn commands_of_the_connection_run_only_if_the_transaction_is_applied() {
    let (mut world, client) = World::with_client(view(1, 1));
    let transaction = ["MULTI", "CLIENT SETNAME new", "SET k v", "EXEC", "CLIENT GETNAME"];
    ask(&mut world, &client, &["WATCH k"]);
    world.term = Term(2);
    assert!(ask(&mut world, &client, &transaction).ends_with("*-1\r\n$-1\r\n"));
    world.refuses_proposals = Some(ProposeError::Overloaded("x"));
    assert!(ask(&mut world, &client, &transaction).ends_with("try again later\r\n$-1\r\n"));
    world.refuses_proposals = None;
    let reply = ask(&mut world, &client, &transaction);
    assert!(reply.ends_with("*2\r\n+OK\r\n+OK\r\n$3\r\nnew\r\n"), "{reply}");
}

#[test]
fn with_one_shard_keys_may_have_different_slots() {
    let (mut world, client) = World::with_client(view(1, 1));
    let sent = ["MSET a 1 b 2", "RENAME b c", "WATCH a c", "MULTI", "INCR a", "MGET a b c", "EXEC"];
    let reply = ask(&mut world, &client, &sent);
    assert!(reply.ends_with("*2\r\n:2\r\n*3\r\n$1\r\n2\r\n$-1\r\n$1\r\n2\r\n"), "{reply}");
    for (key, count) in [("b", 0), ("c", 1)] {
        let line = format!("CLUSTER COUNTKEYSINSLOT {}", crate::cluster::slot_of(key.as_bytes()));
        assert_eq!(ask(&mut world, &client, &[&line]), format!(":{count}\r\n"));
    }
    assert_eq!(ask(&mut world, &client, &["DEL a b c"]), ":2\r\n");
}

#[test]
fn a_watched_key_that_expires_has_nothing_done() {
    let (mut world, client) = World::with_client(view(1, 1));
    for (key, expected) in [("k", "*-1\r\n"), ("{k}gone", "*1\r\n+OK\r\n")] {
        ask(&mut world, &client, &["SET k v PX 1000", &format!("WATCH {key}")]);
        world.advance(Duration::from_millis(1500));
        let reply = ask(&mut world, &client, &["MULTI", "SET {k}x 1", "EXEC"]);
        assert!(reply.ends_with(expected), "{key}: {reply}");
    }
}

#[test]
fn a_change_of_leaders_ends_what_was_watched() {
    let (mut world, client) = World::with_client(view(1, 1));
    ask(&mut world, &client, &["WATCH k"]);
    change_view(&world.core, |view| view.leaders[0] = (Term(3), Some(NodeId(2))));
    let reply = ask(&mut world, &client, &["MULTI", "SET k v", "EXEC"]);
    assert!(reply.starts_with("+OK\r\n-MOVED ") && reply.contains("-EXECABORT"), "{reply}");
    // This node becomes leader again, in a later term.
    change_view(&world.core, |view| view.leaders[0] = (Term(5), Some(NodeId(1))));
    ask(&mut world, &client, &["WATCH k"]);
    world.term = Term(5);
    assert!(ask(&mut world, &client, &["MULTI", "SET k v", "EXEC"]).ends_with("*-1\r\n"));
    assert!(ask(&mut world, &client, &["MULTI", "SET k v", "EXEC"]).ends_with("*1\r\n+OK\r\n"));
}

#[test]
fn a_transaction_whose_outcome_is_unknown_says_so() {
    let (mut world, client) = World::with_client(view(1, 1));
    world.refuses_proposals = Some(ProposeError::OutcomeUnknown { shard: ShardId(0) });
    let reply = ask(&mut world, &client, &["MULTI", "SET k v", "EXEC"]);
    assert!(reply.contains("+QUEUED\r\n-UNKNOWN "), "{reply}");
}

#[test]
fn the_format_of_transactions_stays() {
    let mut encoder = Encoder::default();
    encoder.set_head(Head { protocol: Default::default(), stale: false, now_ms: 5 });
    let mut steps = Steps::default();
    steps.push(&encoder.write(&Write::IncrBy { key: b"k", delta: 2 }));
    steps.push_reply(b"+PONG\r\n");
    let payload = encoder.exec(Fence { term: 7, until_ms: 300 }, &steps);
    let expected: &[&[u8]] = &[
        &[0x10, 5, 0, 0, 0, 0, 0, 0, 0, 16],          // head, opcode
        &[7, 0, 0, 0, 0, 0, 0, 0],                    // term
        &[0x2c, 1, 0, 0, 0, 0, 0, 0],                 // until
        &[2, 11, 8, 2, 0, 0, 0, 0, 0, 0, 0, 1, b'k'], // two steps, INCRBY
        &[8, 17],                                     // a reply
        b"+PONG\r\n",
    ];
    assert_eq!(payload, expected.concat());
    let decoded = Payload::decode(&payload).unwrap();
    assert!(matches!(decoded.op, Op::Write(Write::Exec { steps, .. }) if steps.len() == 2));
    for cut in 0..payload.len() {
        assert!(Payload::decode(&payload[..cut]).is_none(), "cut at {cut}");
    }
    // A transaction cannot contain another transaction or a flush.
    for inner in [payload, encoder.write(&Write::Flush)] {
        let mut steps = Steps::default();
        steps.push(&inner);
        assert!(Payload::decode(&encoder.exec(Fence::OPEN, &steps)).is_none());
    }
}
