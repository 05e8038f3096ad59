//! Limits on what one command or transaction may cost, as clients see them.

use super::world::{World, command, request, view};
use crate::limits::{NAMES_MAX, PATTERN_BYTES_MAX};

/// Sends a transaction with `count` copies of `line` between two increments. Returns the reply to
/// `EXEC`.
fn exec(world: &mut World, line: &str, count: usize) -> String {
    let client = world.connect();
    let lines = [vec!["MULTI", "INCR {k}a"], vec![line; count], vec!["INCR {k}b", "EXEC"]];
    client.send(&lines.concat().into_iter().flat_map(command).collect::<Vec<_>>());
    let replies = String::from_utf8(world.received_by(&client)).unwrap();
    replies.rsplit_once("+QUEUED\r\n").unwrap().1.to_owned()
}

fn ask(world: &mut World, line: &str) -> String {
    let client = world.connect();
    client.send(&command(line));
    String::from_utf8(world.received_by(&client)).unwrap()
}

fn world_with_long_value() -> World {
    let mut world = World::new(view(1, 1));
    ask(&mut world, "SETRANGE k 999999 x");
    world
}

#[test]
fn a_transaction_is_never_cut_off() {
    let mut world = world_with_long_value();
    assert!(exec(&mut world, "APPEND k y", 300).ends_with(":1000300\r\n:1\r\n"));
    assert!(exec(&mut world, "GET k", 20).starts_with("-EXECABORT "));
    assert!(exec(&mut world, "COPY k {k}copy REPLACE", 4000).starts_with("-EXECABORT "));
    assert_eq!(ask(&mut world, "MGET {k}a {k}b"), "*2\r\n$1\r\n1\r\n$1\r\n1\r\n");
}

#[test]
fn long_patterns_and_lists_of_names_are_refused() {
    let mut world = World::new(view(1, 1));
    for start in ["KEYS", "SCAN 0 MATCH", "COMMAND LIST FILTERBY PATTERN"] {
        let longest = format!("{start} {}", "?".repeat(PATTERN_BYTES_MAX));
        assert!(ask(&mut world, &longest).ends_with("*0\r\n"), "{start}");
        let refusal = format!("-ERR the pattern is longer than {PATTERN_BYTES_MAX} bytes\r\n");
        assert_eq!(ask(&mut world, &(longest + "?")), refusal);
    }
    for start in ["COMMAND INFO", "COMMAND DOCS", "CONFIG GET"] {
        let most = format!("{start}{}", " get".repeat(NAMES_MAX));
        assert!(ask(&mut world, &most).starts_with('*'), "{start}");
        for line in [most + " get", format!("{start} {}", "*".repeat(20_000))] {
            assert!(ask(&mut world, &line).starts_with("-ERR too many names"), "{start}");
        }
    }
}

#[test]
fn a_scan_over_long_keys_takes_several_steps() {
    let (mut world, client) = World::with_client(view(1, 1));
    for byte in b'A'..b'G' {
        assert_eq!(world.ask(&client, &request(&[b"SET", &vec![byte; 600_000], b"v"])), "+OK\r\n");
    }
    let mut cursor = "0".to_owned();
    for step in 1..=3 {
        let reply = ask(&mut world, &format!("SCAN {cursor} COUNT 1000"));
        cursor = reply.lines().nth(2).unwrap().to_owned();
        assert_eq!((reply.lines().nth(3), cursor == "0"), (Some("*2"), step == 3));
    }
}
