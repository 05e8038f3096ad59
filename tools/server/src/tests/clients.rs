//! Tests of idle, muted and killed clients, and of the time that the server passes to shards.

use std::time::Duration;

use coracle::service::ClusterView;
use coracle::{NodeId, Term};
use coracle_engine::core::testing::change_view;

use super::world::{START_MS, World, command, view};

#[test]
fn idle_clients_are_closed_if_that_is_wanted() {
    let mut world = World::new(view(1, 1));
    let (idle, busy) = (world.connect(), world.connect());
    world.advance(Duration::from_secs(10_000));
    assert!(!idle.is_closed());
    assert_eq!(world.ask(&busy, &command("CONFIG SET timeout 60")), "+OK\r\n");
    for _ in 0..3 {
        assert_eq!(world.ask(&busy, &command("PING")), "+PONG\r\n");
        world.advance(Duration::from_secs(30));
    }
    assert!(idle.is_closed() && !busy.is_closed());
}

#[test]
fn a_client_that_wants_no_replies_gets_none() {
    let (mut world, client) = World::with_client(view(1, 1));
    let sent = "SET k 1|CLIENT REPLY SKIP|INCR k|INCR k|CLIENT REPLY OFF|INCR k|NOSUCH|GET k|CLIENT REPLY ON|GET k";
    let sent: Vec<u8> = sent.split('|').flat_map(command).collect();
    assert_eq!(world.ask(&client, &sent), "+OK\r\n:3\r\n+OK\r\n$1\r\n4\r\n");
}

#[test]
fn clients_end_others_and_themselves() {
    let mut world = World::new(view(1, 1));
    let (client, other) = (world.connect(), world.connect());
    assert_eq!(world.ask(&client, &command("CLIENT KILL ID 2")), ":1\r\n");
    assert!(other.is_closed());
    assert_eq!(world.ask(&client, &command("CLIENT KILL TYPE normal")), ":0\r\n");
    assert_eq!(world.ask(&client, &command("CLIENT KILL TYPE normal SKIPME no")), ":1\r\n");
    assert!(client.is_closed());
}

#[test]
fn numbers_tell_what_was_done() {
    let (mut world, client) = World::with_client(view(1, 1));
    for line in [
        "SET k v",
        "GET k",
        "GET missing",
        "MGET k k{k}",
        "INCR k",
        "GET",
        "CONFIG SET slowlog-log-slower-than 0",
        "GET k",
    ] {
        world.ask(&client, &command(line));
    }
    let info = world.ask(&client, &command("INFO everything"));
    for line in [
        "keyspace_hits:3\r\n",
        "keyspace_misses:2\r\n",
        "cmdstat_get:calls=3,usec=0,usec_per_call=0.00,rejected_calls=1,failed_calls=0\r\n",
        "cmdstat_incr:calls=1,usec=0,usec_per_call=0.00,rejected_calls=0,failed_calls=1\r\n",
        "used_cpu_user:",
        "run_id:",
    ] {
        assert!(info.contains(line), "{line:?} is missing in {info}");
    }
    assert!(!world.ask(&client, &command("INFO")).contains("cmdstat_"));
    let slow = world.ask(&client, &command("SLOWLOG GET 100"));
    assert!(slow.contains("$3\r\nget\r\n") && slow.contains("$6\r\ntest:1\r\n"), "{slow}");
    let list = world.ask(&client, &command("CLIENT LIST"));
    assert!(list.contains(" multi=-1 ") && list.contains(" cmd=client|list "), "{list}");
}

/// Keys must not live an hour longer because an earlier leader's clock was an hour ahead.
#[test]
fn keys_expire_although_a_clock_was_ahead() {
    let (mut world, client) = World::with_client(view(1, 1));
    world.clock.unix_ms.set(START_MS + 3_600_000);
    world.ask(&client, &command("SET k v"));
    world.clock.unix_ms.set(START_MS);
    world.advance(Duration::from_secs(31)); // the shard's log time is polled periodically
    let at = (START_MS + 33_000) / 1000;
    world.ask(&client, &command("SET lock 1 PX 500"));
    world.ask(&client, &command(&format!("SET until 1 EXAT {at}")));
    assert_eq!(world.ask(&client, &command("GET lock")), "$1\r\n1\r\n");
    assert_eq!(world.ask(&client, &command("GET until")), "$1\r\n1\r\n");
    world.advance(Duration::from_millis(600));
    assert_eq!(world.ask(&client, &command("GET lock")), "$-1\r\n");
    assert_eq!(world.ask(&client, &command("GET until")), "$1\r\n1\r\n");
    world.advance(Duration::from_millis(2000));
    assert_eq!(world.ask(&client, &command("GET until")), "$-1\r\n");
}

/// Clients see a planned leader change as a pause, not as an error.
#[test]
fn requests_wait_a_moment_for_a_leader() {
    let (mut world, client) = World::with_client(view(2, 1));
    assert_eq!(world.ask(&client, &command("SET k v")), "+OK\r\n");
    let leave = |view: &mut ClusterView| view.leaders = vec![(Term(2), None); 2];
    let back = |view: &mut ClusterView| view.leaders = vec![(Term(3), Some(NodeId(1))); 2];
    for request in ["GET k", "SET k v", "MULTI"] {
        change_view(&world.core, leave);
        let sent = [command(request), command("GET k")].concat();
        let begun = world.ask(&client, &sent);
        assert!(begun.is_empty() || begun == "+OK\r\n", "{begun}");
        world.advance(Duration::from_millis(20));
        change_view(&world.core, back);
        world.advance(Duration::from_millis(10));
        let reply = String::from_utf8(world.received_by(&client)).unwrap();
        assert!(!reply.is_empty() && !reply.contains('-'), "{request}: {reply}");
        world.advance(Duration::from_millis(200));
    }
    // If no leader is elected, the first request fails after a short wait, and later ones fail
    // immediately.
    world.ask(&client, &command("DISCARD"));
    change_view(&world.core, leave);
    assert_eq!(world.ask(&client, &command("GET k")), "");
    for _ in 0..60 {
        world.advance(Duration::from_millis(5));
    }
    let down = "-CLUSTERDOWN Hash slot not served\r\n";
    assert_eq!(String::from_utf8(world.received_by(&client)).unwrap(), down);
    assert_eq!(world.ask(&client, &command("GET k")), down);
}
