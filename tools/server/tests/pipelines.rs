//! Tests of pipelines on a node that answers reads immediately and shares buffers between
//! connections.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::support::Reply;
use crate::support::single::Single;
use crate::support::wait;

const BOUND: Duration = Duration::from_secs(60);

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

/// Sends random reads and writes on a few keys private to `client`, and checks that the replies
/// match the request order.
fn converse(mut stream: TcpStream, client: u64) {
    stream.set_read_timeout(Some(BOUND)).unwrap();
    stream.set_nodelay(true).unwrap();
    let (mut random, mut values) = (fastrand::Rng::with_seed(client), HashMap::new());
    for round in 0..20 {
        let (mut requests, mut expected) = (String::new(), String::new());
        for number in 0..random.usize(1..80) {
            let key = bulk(&format!("{client}:{}", random.u8(..12)));
            if random.u8(..4) < round % 4 {
                let times = [1, 20, 1500][random.usize(..3)];
                let value = bulk(&format!("{client}.{round}.{number}").repeat(times));
                requests += &format!("*3\r\n$3\r\nSET\r\n{key}{value}");
                expected += "+OK\r\n";
                values.insert(key, value);
            } else {
                requests += &format!("*2\r\n$3\r\nGET\r\n{key}");
                expected += values.get(&key).map_or("$-1\r\n", String::as_str);
            }
        }
        let (first, rest) = requests.as_bytes().split_at(random.usize(..requests.len()));
        stream.write_all(first).and_then(|()| stream.write_all(rest)).unwrap();
        let mut replies = vec![0; expected.len()];
        stream.read_exact(&mut replies).unwrap();
        let replies = String::from_utf8_lossy(&replies);
        assert!(replies == expected, "client {client}, round {round}: {replies:.200}");
    }
}

#[test]
fn each_connection_gets_its_own_replies_in_its_own_order() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Single::new(&dir.path().join("data"), "");
    let mut first = node.start(0);
    wait::until("leaders", BOUND, || {
        let info = first.command("CLUSTER INFO").unwrap().to_string();
        info.contains("cluster_state:ok").then_some(()).ok_or(info)
    });
    std::thread::scope(|scope| {
        for client in 0..8 {
            let stream = TcpStream::connect(node.address()).unwrap();
            scope.spawn(move || converse(stream, client));
        }
    });
}

/// A read that followed a session entry saw the time of the last write, and so an expired key.
#[test]
fn a_read_between_session_entries_sees_keys_expire() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Single::new(&dir.path().join("data"), "");
    let mut client = node.start(0);
    let session =
        wait::until("a session", BOUND, || match client.command("SESSION OPEN k").unwrap() {
            Reply::Array(fields) => Ok(fields[1].text().unwrap()),
            other => Err(other.to_string()),
        });
    let keep_alive = format!("SESSION KEEPALIVE k {session}\r\n");
    for _ in 0..10 {
        client.command("SET k v PX 5").unwrap().into_result().unwrap();
        std::thread::sleep(Duration::from_millis(6));
        client.send_raw(format!("{keep_alive}PTTL k\r\n{keep_alive}").as_bytes()).unwrap();
        let replies = [(); 3].map(|()| client.reply().unwrap());
        assert_eq!(replies[1], Reply::Integer(-2));
    }
}
