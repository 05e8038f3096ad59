//! Tests of values longer than a log entry, on servers that allow them.

use coracle::wrappers::long;
use proptest::prelude::*;

use super::world::{TestClient, World, command, request, view};
use crate::limits::{BULK_BYTES_MAX, LONG_VALUE_BYTES_MAX};

fn world_with(bytes: usize) -> World {
    let (mut world, client) = World::with_client(view(1, 1));
    let set = command(&format!("CONFIG SET proto-max-bulk-len {bytes}"));
    assert_eq!(world.ask(&client, &set), "+OK\r\n");
    world
}

fn ask(world: &mut World, client: &TestClient, args: &[&[u8]]) -> Vec<u8> {
    client.send(&request(args));
    world.received_by(client)
}

fn bulk(value: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat()
}

#[test]
fn values_of_up_to_16_mib_are_stored_and_read() {
    let mut world = world_with(LONG_VALUE_BYTES_MAX);
    let client = world.connect();
    let value: Vec<u8> = (0..LONG_VALUE_BYTES_MAX).map(|at| (at / 4096) as u8).collect();
    assert_eq!(ask(&mut world, &client, &[b"SET", b"k", &value]), b"+OK\r\n");
    assert!(ask(&mut world, &client, &[b"GET", b"k"]) == bulk(&value));
    assert_eq!(
        ask(&mut world, &client, &[b"GETRANGE", b"k", b"4095", b"4096"]),
        b"$2\r\n\0\x01\r\n"
    );
    let too_long = b"-ERR string exceeds maximum allowed size (proto-max-bulk-len)\r\n";
    assert_eq!(ask(&mut world, &client, &[b"APPEND", b"k", b"x"]), too_long);
    assert!(ask(&mut world, &client, &[b"GETSET", b"k", b"short"]) == bulk(&value));
    let at = (LONG_VALUE_BYTES_MAX - 1).to_string();
    let length = format!(":{LONG_VALUE_BYTES_MAX}\r\n").into_bytes();
    assert_eq!(ask(&mut world, &client, &[b"SETRANGE", b"k", at.as_bytes(), b"x"]), length);
    assert_eq!(ask(&mut world, &client, &[b"SETRANGE", b"k", at.as_bytes(), b"xy"]), too_long);
    let opened = world.ask(&client, &command("SESSION OPEN k"));
    let id = opened.lines().nth(4).unwrap().to_owned();
    let once: [&[u8]; 7] = [b"ONCE", id.as_bytes(), b"1", b"1", b"SET", b"k", &value];
    assert_eq!(ask(&mut world, &client, &once), b"*2\r\n+OK\r\n:0\r\n");
    assert_eq!(ask(&mut world, &client, &once), b"*2\r\n+OK\r\n:1\r\n");
}

#[test]
fn transactions_take_long_values() {
    let mut world = world_with(4 << 20);
    let client = world.connect();
    let value = vec![b'v'; 4 << 20];
    ask(&mut world, &client, &[b"MULTI"]);
    assert_eq!(ask(&mut world, &client, &[b"SET", b"k", &value]), b"+QUEUED\r\n");
    assert_eq!(ask(&mut world, &client, &[b"APPEND", b"{k}2", b"x"]), b"+QUEUED\r\n");
    assert_eq!(ask(&mut world, &client, &[b"EXEC"]), b"*2\r\n+OK\r\n:1\r\n");
    assert!(ask(&mut world, &client, &[b"GET", b"k"]) == bulk(&value));
    ask(&mut world, &client, &[b"MULTI"]);
    assert_eq!(ask(&mut world, &client, &[b"SET", b"k", &value]), b"+QUEUED\r\n");
    let refused = ask(&mut world, &client, &[b"SET", b"{k}2", &value]);
    let refused = String::from_utf8(refused).unwrap();
    assert!(refused.starts_with("-ERR the commands of the transaction take more than 5242880"));
    assert!(ask(&mut world, &client, &[b"EXEC"]).starts_with(b"-EXECABORT"));
}

#[test]
fn keys_stay_short_and_errors_name_the_limit() {
    let mut world = world_with(2 << 20);
    let client = world.connect();
    let key = vec![b'k'; BULK_BYTES_MAX + 1];
    let refused = ask(&mut world, &client, &[b"SET", &key, b"v"]);
    assert_eq!(refused, b"-ERR a key has 1048577 bytes; keys may have at most 1048576\r\n");
    let refused = world.ask(&client, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$2097153\r\n");
    let why = "an argument takes 2097153 bytes, at most 2097152 are allowed (proto-max-bulk-len; `coracle serve --value-mib`";
    assert!(refused.contains(why), "{refused}");
}

proptest! {
    /// The parts of a payload are contiguous, and [`long::place_of`] returns the offset of each.
    #[test]
    fn parts_are_in_order(bytes in 1..(5_usize << 20), id: u64) {
        let payload = bytes::Bytes::from(vec![7; bytes]);
        let mut next = 0;
        for part in long::parts(&payload, id) {
            prop_assert_eq!(long::place_of(&part), Some((id, next, bytes)));
            next += part.len() - 17;
        }
        prop_assert_eq!(next, bytes);
    }
}
