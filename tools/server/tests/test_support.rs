//! Tests of the harness itself, such as its client against scripted servers.

use std::assert_matches;
use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpListener};
use std::thread::JoinHandle;
use std::time::Duration;

use coracle_server::slot_of;

use crate::support::client::{Client, Effect, Outcome};
use crate::support::cluster::{SHARDS, key_in_shard};
use crate::support::ports::Ports;
use crate::support::wait::SOON;
use crate::support::{Connection, Reply};

/// Starts a server that accepts one connection per script, sends one scripted reply per request,
/// and then closes the connection.
fn scripted(listener: TcpListener, scripts: Vec<Vec<String>>) -> JoinHandle<Vec<String>> {
    std::thread::spawn(move || {
        let mut requests = Vec::new();
        for script in scripts {
            let (stream, _) = listener.accept().unwrap();
            let mut connection = Connection::over(stream, SOON).unwrap();
            for reply in script {
                let Ok(Reply::Array(words)) = connection.reply() else { break };
                requests.push(words.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "));
                connection.send_raw(reply.as_bytes()).unwrap();
            }
        }
        requests
    })
}

fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

fn slots(address: SocketAddr) -> String {
    let port = address.port();
    format!("*1\r\n*3\r\n:0\r\n:16383\r\n*3\r\n$9\r\n127.0.0.1\r\n:{port}\r\n$2\r\nid\r\n")
}

#[test]
fn a_client_follows_moved() {
    let ((first, a), (second, b)) = (listener(), listener());
    let first = scripted(first, vec![vec![slots(a), format!("-MOVED 1 {b}\r\n")]]);
    let second = scripted(second, vec![vec!["+OK\r\n".to_owned()]]);
    let outcome = Client::new(vec![a], SOON).set("k", "v", SOON);
    assert_eq!(outcome, Outcome::Done(Reply::Simple("OK".into())));
    assert_eq!(first.join().unwrap(), ["CLUSTER SLOTS", "SET k v"]);
    assert_eq!(second.join().unwrap(), ["SET k v"]);
}

#[test]
fn a_client_waits_for_a_leader() {
    let (server, address) = listener();
    let down = "-CLUSTERDOWN no leader\r\n".to_owned();
    let script = vec![slots(address), down, slots(address), "$1\r\nv\r\n".to_owned()];
    let server = scripted(server, vec![script]);
    let outcome = Client::new(vec![address], SOON).get("k", SOON);
    assert_eq!(outcome, Outcome::Done(Reply::Bulk(b"v".into())));
    assert_eq!(server.join().unwrap(), ["CLUSTER SLOTS", "GET k", "CLUSTER SLOTS", "GET k"]);
}

#[test]
fn a_broken_write_is_never_tried_again() {
    let (server, address) = listener();
    let server = scripted(server, vec![vec![slots(address), String::new()]]);
    let outcome = Client::new(vec![address], SOON).set("k", "v", SOON);
    assert_matches!(outcome, Outcome::Unknown(_));
    assert_eq!(server.join().unwrap(), ["CLUSTER SLOTS", "SET k v"]);
}

#[test]
fn a_broken_read_is_tried_again() {
    let (server, address) = listener();
    let again = vec![slots(address), "$-1\r\n".to_owned()];
    let server = scripted(server, vec![vec![slots(address), String::new()], again]);
    let outcome = Client::new(vec![address], SOON).get("k", SOON);
    assert_eq!(outcome, Outcome::Done(Reply::Nil));
    assert_eq!(server.join().unwrap().len(), 4);
}

#[test]
fn an_error_that_promises_nothing_leaves_a_write_unknown() {
    let (server, address) = listener();
    let server = scripted(server, vec![vec![slots(address), "-ERR what\r\n".to_owned()]]);
    let outcome = Client::new(vec![address], SOON).run("k", &[b"INCR", b"k"], Effect::Write, SOON);
    assert_eq!(outcome, Outcome::Unknown("ERR what".to_owned()));
    server.join().unwrap();
}

#[test]
fn a_cluster_that_is_gone_refuses() {
    let ports = Ports::reserve();
    let address = SocketAddr::from(([127, 0, 0, 1], ports.client(1)));
    let outcome = Client::new(vec![address], SOON).set("k", "v", Duration::from_millis(50));
    assert_matches!(outcome, Outcome::Refused(_));
}

#[test]
fn slots_of_the_cluster_specification() {
    assert_eq!(slot_of(b"123456789"), 0x31C3);
    assert_eq!(slot_of(b"foo"), 12_182);
    assert_eq!(slot_of(b"{user1000}.following"), slot_of(b"user1000"));
    assert_eq!(slot_of(b"foo{{bar}}zap"), slot_of(b"{bar"));
    assert_eq!(slot_of(b"foo{}{bar}"), 8363);
    assert_eq!(slot_of(b""), 0);
}

#[test]
fn every_shard_has_a_key() {
    let keys: BTreeSet<_> = (0..SHARDS).map(|shard| key_in_shard("k", shard)).collect();
    assert_eq!(keys.len(), usize::from(SHARDS));
}

#[test]
fn port_ranges_do_not_overlap() {
    let held: Vec<Ports> = (0..5).map(|_| Ports::reserve()).collect();
    let ports =
        held.iter().flat_map(|ports| (1..=3).flat_map(|id| [ports.client(id), ports.peer(id)]));
    assert_eq!(ports.collect::<BTreeSet<_>>().len(), 30);
}
