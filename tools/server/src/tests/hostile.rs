//! Tests that bad input and misbehaving clients get a clear error without affecting other clients.

use std::time::Duration;

use proptest::prelude::*;

use super::world::{World, command, request, view};
use crate::limits::{
    BULK_BYTES_MAX, LINGER_MAX, LINGER_TIME_MAX, PIPELINE_MAX, REPLIES_WAITING_BYTES_MAX,
    REQUEST_BYTES_MAX, REQUESTS_AHEAD_BYTES_MAX, SLOW_READER_MAX, STALL_MIN, STALLED_MAX,
};
use crate::listen::ServerOptions;

#[test]
fn protocol_errors_are_answered_and_end_the_connection() {
    let oversized = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n", BULK_BYTES_MAX + 1);
    let long_inline = "x".repeat(70_000);
    let cases = [
        ("*1\r\n+PING\r\n", "expected '$', got '+'"),
        ("*x\r\n", "invalid multibulk length"),
        ("*2000000\r\n", "invalid multibulk length"),
        ("*1\r\n$x\r\n", "invalid bulk length"),
        ("*1\r\n$-1\r\n", "invalid bulk length"),
        (
            &oversized,
            "invalid bulk length: an argument takes 1048577 bytes, at most 1048576 are allowed (proto-max-bulk-len; \
             `coracle serve --value-mib` allows up to 16)",
        ),
        (&long_inline, "too big inline request"),
        ("GET \"a\r\n", "unbalanced quotes in request"),
        ("*1\r\n$4\r\nPINGxx", "expected CRLF"),
    ];
    for (sent, expected) in cases {
        let (mut world, client) = World::with_client(view(1, 1));
        let before = command("PING");
        let reply = world.ask(&client, &[before.as_slice(), sent.as_bytes()].concat());
        assert_eq!(reply, format!("+PONG\r\n-ERR Protocol error: {expected}\r\n"));
        // The connection lingers so that the client can read the error, and closes once it is idle.
        assert_eq!(world.ask(&client, &command("PING")), "");
        world.advance(LINGER_MAX);
        world.advance(LINGER_MAX);
        assert!(client.is_closed(), "{expected}");
    }
}

#[test]
fn a_client_that_never_stops_after_an_error_is_closed() {
    let (mut world, client) = World::with_client(view(1, 1));
    assert!(world.ask(&client, b"*x\r\n").starts_with("-ERR Protocol error"));
    for _ in 0..LINGER_TIME_MAX.as_millis() / 200 + 2 {
        world.ask(&client, b"more");
        world.advance(Duration::from_millis(200));
    }
    assert!(client.is_closed());
}

#[test]
fn a_request_with_too_many_bytes_is_refused_before_they_arrive() {
    let (mut world, client) = World::with_client(view(1, 1));
    let part = vec![b'v'; BULK_BYTES_MAX];
    let parts = REQUEST_BYTES_MAX / BULK_BYTES_MAX + 1;
    client.send(format!("*{}\r\n$4\r\nMGET\r\n", parts + 1).as_bytes());
    let mut received = String::new();
    for _ in 0..parts {
        received += &world.ask(&client, format!("${}\r\n", part.len()).as_bytes());
        received += &world.ask(&client, &part);
        received += &world.ask(&client, b"\r\n");
    }
    let error = "-ERR Protocol error: too big request: at most 4194304 bytes are allowed\r\n";
    assert_eq!(received, error);
}

#[test]
fn a_value_of_the_largest_size_arrives_in_pieces() {
    let (mut world, client) = World::with_client(view(1, 1));
    let value = vec![b'v'; BULK_BYTES_MAX - 100];
    let bytes = request(&[b"SET", b"k", &value]);
    for piece in bytes.chunks(10_000) {
        client.send(piece);
        world.run();
    }
    assert_eq!(client.received(), "+OK\r\n");
    assert_eq!(world.ask(&client, &command("STRLEN k")), format!(":{}\r\n", value.len()));
    client.send(&command("GET k"));
    world.run();
    let mut bytes = 0;
    for _ in 0..3 {
        bytes += client.received().len();
        world.run();
    }
    assert_eq!(bytes, value.len() + "$1048476\r\n".len() + 2);
}

#[test]
fn a_request_cut_at_any_byte_is_taken_when_the_rest_comes() {
    let mut world = World::new(view(1, 1));
    let bytes = [command("SET k value"), command("GET k"), b"PING \"a b\"\r\n".to_vec()].concat();
    for cut in 0..=bytes.len() {
        let client = world.connect();
        let mut reply = world.ask(&client, &bytes[..cut]);
        reply += &world.ask(&client, &bytes[cut..]);
        assert_eq!(reply, "+OK\r\n$5\r\nvalue\r\n$3\r\na b\r\n", "cut at {cut}");
    }
}

#[test]
fn too_many_clients_are_told_so() {
    let options = ServerOptions { clients_max: 2, ..ServerOptions::default() };
    let mut world = World::with_options(view(1, 1), options);
    let (first, _second) = (world.connect(), world.connect());
    let third = world.connect();
    assert_eq!(third.received(), "-ERR max number of clients reached\r\n");
    assert!(third.is_closed());
    first.hang_up();
    world.run();
    let fourth = world.connect();
    assert_eq!(world.ask(&fourth, &command("PING")), "+PONG\r\n");
}

#[test]
fn quit_ends_the_connection_after_all_replies() {
    let (mut world, client) = World::with_client(view(1, 1));
    let sent = [command("SET k v"), command("QUIT"), command("SET k w")].concat();
    assert_eq!(world.ask(&client, &sent), "+OK\r\n+OK\r\n");
    assert!(client.is_closed());
    let other = world.connect();
    assert_eq!(world.ask(&other, &command("GET k")), "$1\r\nv\r\n");
}

#[test]
fn a_client_that_sends_without_end_is_held_back() {
    let (mut world, client) = World::with_client(view(1, 1));
    world.holds = true;
    client.send(&command("INCR n").repeat(PIPELINE_MAX * 4));
    world.run();
    let mut proposed = 0;
    while world.serve_one() {
        proposed += 1;
    }
    assert!(proposed <= PIPELINE_MAX, "{proposed} taken in without a reply");
    world.holds = false;
    world.run();
    let received = client.received();
    assert!(received.ends_with(format!(":{}\r\n", PIPELINE_MAX * 4).as_bytes()));
}

#[test]
fn a_client_that_takes_no_replies_is_held_back_and_then_disconnected() {
    let (mut world, client) = World::with_client(view(1, 1));
    let value = vec![b'v'; 100_000];
    client.send(&request(&[b"SET", b"k", &value]));
    world.run();
    let asked = 1_000;
    client.send(&command("GET k").repeat(asked));
    world.run();
    let most = REPLIES_WAITING_BYTES_MAX;
    assert!(world.reply_bytes < most, "{} bytes of unread replies", world.reply_bytes);
    let other = world.connect();
    assert_eq!(world.ask(&other, &command("PING")), "+PONG\r\n");
    world.advance(SLOW_READER_MAX);
    world.advance(Duration::from_secs(1));
    assert!(client.is_closed());
    assert!(!other.is_closed());
}

#[test]
fn a_client_that_leaves_frees_what_it_held() {
    let (mut world, client) = World::with_client(view(1, 1));
    world.holds = true;
    client.send(&command("SET k v"));
    world.run();
    client.hang_up();
    drop(client);
    world.holds = false;
    world.run();
    let other = world.connect();
    assert_eq!(
        world.ask(&other, &command("GET k")),
        "$1\r\nv\r\n",
        "proposed commands are applied"
    );
    let info = world.ask(&other, &command("INFO clients memory"));
    assert!(info.contains("connected_clients:1\r\n"), "{info}");
    assert!(info.contains("requests_under_way_bytes:0\r\n"), "{info}");
}

#[test]
fn stopping_answers_what_was_taken_in() {
    let mut world = World::new(view(1, 1));
    let (busy, idle) = (world.connect(), world.connect());
    world.holds = true;
    busy.send(&command("SET k v"));
    world.run();
    world.stop();
    assert!(idle.is_closed());
    assert!(!busy.is_closed());
    assert!(!world.has_ended());
    world.holds = false;
    world.run();
    assert_eq!(busy.received(), "+OK\r\n");
    assert!(busy.is_closed());
    assert!(world.has_ended());
}

#[test]
fn stopping_does_not_wait_for_ever() {
    let (mut world, stuck) = World::with_client(view(1, 1));
    world.holds = true;
    stuck.send(&command("SET k v"));
    world.run();
    world.stop();
    assert!(!world.has_ended());
    world.advance(Duration::from_secs(3));
    assert!(world.has_ended());
    assert!(stuck.is_closed());
}

/// Stores three 1 MiB values and returns a request that reads them.
fn large_keys(world: &mut World) -> Vec<u8> {
    let setter = world.connect();
    let value = vec![b'v'; BULK_BYTES_MAX];
    for key in [b"{t}0", b"{t}1", b"{t}2"] {
        assert_eq!(world.ask(&setter, &request(&[b"SET", key, &value])), "+OK\r\n");
    }
    world.reply_bytes = 0;
    command("MGET {t}0 {t}1 {t}2")
}

/// Reply sizes must not be predicted from earlier replies: 600 short replies would then admit 1,024
/// long ones.
#[test]
fn long_replies_are_not_built_until_they_can_be_sent() {
    let mut world = World::new(view(1, 1));
    let get = large_keys(&mut world);
    let client = world.connect();
    assert_eq!(world.ask(&client, &command("PING").repeat(600)), "+PONG\r\n".repeat(600));
    client.send(&get.repeat(1024));
    world.run();
    assert!(world.reply_bytes <= REPLIES_WAITING_BYTES_MAX, "{} bytes", world.reply_bytes);
    let other = world.connect();
    assert_eq!(world.ask(&other, &command("PING")), "+PONG\r\n");
    let one = 3 * (BULK_BYTES_MAX + "$1048576\r\n\r\n".len()) + "*3\r\n".len();
    let mut bytes = 0;
    while bytes < 20 * one {
        world.run();
        bytes += client.received().len();
    }
}

#[test]
fn long_replies_behind_writes_are_not_built_until_they_can_be_sent() {
    let mut world = World::new(view(1, 1));
    let get = large_keys(&mut world);
    let client = world.connect();
    let pairs = 20;
    for what in [get, command("GETEX {t}0"), command("GET {t}0")] {
        world.reply_bytes = 0;
        client.send(&[command("SET {t}small 1"), what].concat().repeat(pairs));
        world.run();
        let most = REPLIES_WAITING_BYTES_MAX + 3 * BULK_BYTES_MAX;
        assert!(world.reply_bytes <= most, "{} bytes", world.reply_bytes);
        let received = world.received_by(&client);
        let replies = str::from_utf8(&received).unwrap().split('+').skip(1);
        assert_eq!(replies.filter(|reply| reply.starts_with("OK\r\n")).count(), pairs);
    }
}

/// The client blocks until it has sent everything. Without read-ahead, both sides would wait until
/// the one-minute timeout.
#[test]
fn a_client_that_sends_a_large_pipeline_before_it_reads_gets_all_replies() {
    let (mut world, client) = World::with_client(view(1, 1));
    world.ask(&client, &request(&[b"SET", b"k", &[b'v'; 10_000]]));
    let asked = 8_000;
    client.send(&command("GET k").repeat(asked));
    world.run();
    assert!(client.unread() > 0);
    for _ in 0..3 {
        world.advance(STALL_MIN);
    }
    assert_eq!(client.unread(), 0, "the server keeps reading");
    assert!(world.queries < asked);
    let one = "$10000\r\n\r\n".len() + 10_000;
    assert_eq!(world.received_by(&client).len(), asked * one);
    assert_eq!(world.ask(&client, &command("PING")), "+PONG\r\n");
}

#[test]
fn a_pipeline_beyond_the_bound_ends_with_an_error_behind_its_replies() {
    let (mut world, client) = World::with_client(view(1, 1));
    let part = vec![b'v'; BULK_BYTES_MAX];
    let echo = request(&[b"ECHO", &part]);
    let sent = (REQUESTS_AHEAD_BYTES_MAX + REPLIES_WAITING_BYTES_MAX) / BULK_BYTES_MAX + 20;
    (0..sent).for_each(|_| client.send(&echo));
    world.run();
    for _ in 0..3 {
        world.advance(STALL_MIN);
    }
    assert!(client.unread() > 0, "no more than the bound is kept");
    world.advance(STALLED_MAX);
    world.advance(STALL_MIN);
    assert_eq!(client.unread(), 0, "the rest is dropped, so that the client can read");
    let received = world.received_by(&client);
    let tail = String::from_utf8_lossy(&received[received.len() - 130..]).into_owned();
    assert!(tail.contains("-ERR 64 MiB of requests were sent while no reply was read"), "{tail}");
    assert!(received.len() > REQUESTS_AHEAD_BYTES_MAX);
    assert!(!client.is_closed());
    world.advance(LINGER_MAX);
    world.advance(LINGER_MAX);
    assert!(client.is_closed());
}

/// A web page can make a browser post to any address.
#[test]
fn what_comes_by_http_is_not_carried_out() {
    let body = "SET from-a-page 1\r\nFLUSHALL\r\n";
    for head in [
        "POST / HTTP/1.1\r\nHost: 127.0.0.1:7001\r\n\r\n",
        "post /\r\n\r\n",
        "Host: 127.0.0.1:7001\r\n\r\n",
        "PUT /x HTTP/1.1\r\nAccept: */*\r\n\r\n",
        "GET / HTTP/1.1\r\nAccept: */*\r\n\r\n",
    ] {
        let (mut world, client) = World::with_client(view(1, 1));
        assert_eq!(world.ask(&client, format!("PING\r\n{head}{body}").as_bytes()), "+PONG\r\n");
        assert!(client.is_closed(), "{head}");
        assert!(world.log.is_empty());
    }
}

proptest! {
    #[test]
    fn random_bytes_do_no_harm(chunks in proptest::collection::vec(
        proptest::collection::vec(prop_oneof![
            3 => prop::sample::select(b"*$\r\n0123456789 \"'GETSPINGk".to_vec()),
            1 => any::<u8>(),
        ], 0..40),
        1..20,
    )) {
        let mut world = World::new(view(2, 1));
        let (client, other) = (world.connect(), world.connect());
        for chunk in chunks {
            world.ask(&client, &chunk);
        }
        prop_assert_eq!(world.ask(&other, &command("PING")), "+PONG\r\n");
    }
}
