//! Tests that bad input on the client and peer ports gets a clear error while other clients are
//! still served.
//!
//! `CORACLE_HOSTILE_ROUNDS` (default 40) sets the number of connections that send random bytes to
//! each port.

use std::net::SocketAddr;
use std::time::Duration;

use coracle_testkit::resp::encode;

use crate::support::client::Client;
use crate::support::cluster::{Cluster, NODES, SHARDS, key_in_shard};
use crate::support::confine::Confinement;
use crate::support::random::Random;
use crate::support::wait::{self, SOON};
use crate::support::{Connection, Reply};

/// Starts `cluster` with a key and runs `attack` on it. Then checks that the cluster is alive,
/// serves the key and accepts writes.
fn cluster_survives(mut cluster: Cluster, attack: &dyn Fn(&Cluster)) {
    cluster.start_all();
    cluster.client().store("kept", "yes");
    attack(&cluster);
    cluster.wait_ready();
    let ids: Vec<u64> = cluster.running.keys().copied().collect();
    for &id in &ids {
        let reply = cluster.client_of([id]).get("kept", SOON).unwrap();
        assert_eq!(reply, Reply::Bulk(b"yes".into()), "through node {id}");
    }
    for id in ids {
        let ended = cluster.terminate(id);
        assert!(ended.status.success(), "{}\n{}", ended.status, ended.output);
        assert!(!ended.output.contains("panicked"), "{}", ended.output);
    }
}

/// As [`cluster_survives`], with a single node.
fn survives(attack: &dyn Fn(&Cluster)) {
    cluster_survives(Cluster::prepare_alone(), attack);
}

/// Returns the maximum size of a command argument in bytes, as reported by the server.
fn bulk_bytes_max(cluster: &Cluster) -> usize {
    let reply = cluster.connect(1).command("CONFIG GET proto-max-bulk-len").unwrap();
    let Reply::Array(pair) = &reply else { panic!("{reply}") };
    pair[1].text().unwrap().parse().unwrap()
}

/// Sends `bytes` on a new connection and returns everything received until it closes.
fn answer_to(address: SocketAddr, bytes: &[u8]) -> String {
    let mut connection = Connection::open(address, SOON).unwrap();
    // The server may reject the input and close the connection before reading all of it.
    let _ = connection.send_raw(bytes);
    let _ = connection.finish();
    String::from_utf8_lossy(&connection.drain_lossy()).into_owned()
}

#[test]
fn malformed_requests_get_the_error_that_redis_gives() {
    let cases: &[(&[u8], &str)] = &[
        (b"*x\r\n", "-ERR Protocol error: invalid multibulk length"),
        (b"*99999999999\r\n", "-ERR Protocol error: invalid multibulk length"),
        (b"*1\r\nPING\r\n", "-ERR Protocol error: expected '$', got 'P'"),
        (b"*1\r\n$x\r\n", "-ERR Protocol error: invalid bulk length"),
        (b"*1\r\n$-7\r\n", "-ERR Protocol error: invalid bulk length"),
        (b"*2\r\n$3\r\nGET\r\n$99999999999999\r\n", "-ERR Protocol error: invalid bulk length"),
        (b"SET \"a\r\n", "-ERR Protocol error: unbalanced quotes in request"),
        (b"NONSENSE a b\r\n", "-ERR unknown command 'NONSENSE'"),
        (b"GET\r\n", "-ERR wrong number of arguments for 'get' command"),
        (b"*0\r\n*-1\r\n\r\nPING\r\n", "+PONG"),
    ];
    survives(&|cluster| {
        for (bytes, expected) in cases {
            let answer = answer_to(cluster.address(1), bytes);
            let shown = String::from_utf8_lossy(bytes);
            assert!(answer.starts_with(expected), "{shown:?} was answered {answer:?}");
        }
    });
}

#[test]
fn oversized_requests_are_refused_before_they_are_taken_in() {
    survives(&|cluster| {
        let limit = bulk_bytes_max(cluster);
        let too_long = vec![b'x'; limit + 1];
        let answer = answer_to(cluster.address(1), &encode(&[b"SET", b"big", &too_long]));
        assert!(answer.starts_with("-ERR Protocol error: invalid bulk length"), "{answer:.200?}");

        let endless_line = vec![b'x'; 80 << 10];
        let answer = answer_to(cluster.address(1), &endless_line);
        assert!(
            answer.starts_with("-ERR Protocol error: too big inline request"),
            "{answer:.200?}"
        );

        let endless_count = [b"*".to_vec(), vec![b'1'; 80 << 10]].concat();
        let answer = answer_to(cluster.address(1), &endless_count);
        assert!(answer.starts_with("-ERR Protocol error: "), "{answer:.200?}");
    });
}

#[test]
fn the_largest_values_are_kept() {
    survives(&|cluster| {
        // Leave room for the key and the framing of the log entry.
        let largest = "x".repeat(bulk_bytes_max(cluster) - 4096);
        let mut client = cluster.client();
        client.store("largest", &largest);
        assert_eq!(client.get("largest", SOON).unwrap(), Reply::Bulk(largest.into_bytes().into()));
    });
}

#[test]
fn truncated_requests_have_no_effect() {
    survives(&|cluster| {
        let whole = encode(&[b"SET", b"kept", b"no!"]);
        for end in 1..whole.len() {
            let answer = answer_to(cluster.address(1), &whole[..end]);
            assert_eq!(answer, "", "{:?}", String::from_utf8_lossy(&whole[..end]));
        }
    });
}

#[test]
fn a_client_that_stalls_within_a_request_holds_up_nobody() {
    survives(&|cluster| {
        let mut stalled: Vec<Connection> =
            (0..50).map(|_| Connection::open(cluster.address(1), SOON).unwrap()).collect();
        for connection in &mut stalled {
            connection.send_raw(b"*3\r\n$3\r\nSET\r\n$4\r\nkept\r\n$3\r\nno").unwrap();
        }
        for number in 0..20 {
            cluster.client().store(&format!("other-{number}"), "yes");
        }
    });
}

#[test]
fn a_client_that_never_reads_holds_up_nobody() {
    survives(&|cluster| {
        let value = "x".repeat(64 << 10);
        let mut client = cluster.client();
        client.store("large", &value);
        let mut deaf = cluster.connect(1);
        deaf.sender().unwrap().set_write_timeout(Some(Duration::from_secs(1))).unwrap();
        let request = encode(&[b"GET", b"large"]).repeat(100);
        // Send until the buffers on both sides are full and the server stops reading.
        for _ in 0..100 {
            if deaf.send_raw(&request).is_err() {
                break;
            }
        }
        for number in 0..20 {
            client.store(&format!("other-{number}"), "yes");
        }
    });
}

#[test]
fn random_bytes_on_any_port_do_no_harm() {
    cluster_survives(Cluster::prepare(), &|cluster| {
        let mut random = Random::new(7);
        for _ in 0..wait::from_env("CORACLE_HOSTILE_ROUNDS", 40) {
            for address in [cluster.address(1), cluster.peer_address(1), cluster.peer_address(3)] {
                let length = usize::try_from(1 + random.below(16 << 10)).unwrap();
                answer_to(address, &random.bytes(length));
            }
        }
    });
}

#[test]
fn more_connections_than_files_are_shed() {
    const FILES: u64 = 128;
    let mut cluster = Cluster::prepare();
    // After an election, the client could need a new connection.
    cluster.configure("--election-timeout-ms 2000 --failure-detector fixed");
    for id in 1..=NODES {
        let confinement = Confinement { open_files: Some(FILES), ..Confinement::default() };
        cluster.start_node_in(id, confinement);
    }
    cluster.wait_ready();
    let mut client = Client::new(cluster.addresses(), SOON);
    let mut write_everywhere = |value: &str| {
        for shard in 0..SHARDS {
            client.store(&key_in_shard("key", shard), value);
        }
    };
    write_everywhere("before");
    let crowd: Vec<_> = (0..2 * FILES)
        .flat_map(|_| (1..=NODES).map(|id| Connection::open(cluster.address(id), SOON / 3)))
        .collect();
    // The existing client is still served, and the logs can still be written.
    write_everywhere("yes");
    drop(crowd);
    // New clients are served again.
    cluster.wait_ready();
    assert_eq!(
        cluster.client().get(&key_in_shard("key", 7), SOON).unwrap(),
        Reply::Bulk(b"yes".into())
    );
    for id in 1..=NODES {
        let ended = cluster.terminate(id);
        assert!(ended.status.success(), "{}\n{}", ended.status, ended.output);
        assert!(!ended.output.contains("panicked"), "{}", ended.output);
    }
}

#[test]
fn a_redis_client_on_the_peer_port_is_turned_away() {
    survives(&|cluster| {
        for bytes in [encode(&[b"PING"]), b"GET / HTTP/1.1\r\nHost: a\r\n\r\n".to_vec()] {
            let answer = answer_to(cluster.peer_address(1), &bytes);
            assert!(!answer.contains("PONG"), "{answer}");
        }
    });
}

#[test]
fn a_peer_of_another_version_is_told_both_versions() {
    survives(&|cluster| {
        let mut header = [0; 24];
        header[..4].copy_from_slice(&[0xC0, 0xAC, 99, 1]);
        // The header checksum is computed the same way in every version.
        let checksum = crc32fast::hash(&header[..20]);
        header[20..].copy_from_slice(&checksum.to_le_bytes());
        let answer = answer_to(cluster.peer_address(1), &header);
        assert!(answer.contains("version 99") && answer.contains("speaks 10"), "{answer}");
    });
}

#[test]
fn connections_that_say_nothing_to_a_peer_port_are_closed() {
    survives(&|cluster| {
        let mut silent: Vec<Connection> =
            (0..100).map(|_| Connection::open(cluster.peer_address(1), SOON).unwrap()).collect();
        for connection in &mut silent {
            connection.drain_lossy();
        }
    });
}
