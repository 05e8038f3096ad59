//! Data directories and backups written by released versions can be opened without losing data.

use std::net::SocketAddr;

use crate::archive::{SHARDS, unpack, unpack_nodes};
use crate::nodes::Nodes;
use crate::support::client::{Client, Effect};
use crate::support::wait::{self, SOON};
use crate::support::{Connection, Reply};

const F53D008: &str = "f53d008";
const CB73E9D: &str = "cb73e9d";

/// Expiry time of the key `far`, in seconds since the Unix epoch.
const FAR: i64 = 4_102_444_800;

/// Number of clients that share the reads, so that their round trips overlap.
const READERS: usize = 12;

fn value(i: usize) -> String {
    format!("value-{i}-{}{}", "x".repeat(i * 7 % 300), if i == 1 { "more" } else { "" })
}

/// Returns the keys and values in the data of `release`.
fn expected(release: &str) -> Vec<(String, Vec<u8>)> {
    let keys = (0..400).filter(|i| *i != 2).map(|i| (format!("key:{i}"), value(i).into_bytes()));
    let counters = (0..20).map(|i| (format!("counter:{i}"), i.to_string().into_bytes()));
    let mut others = vec![("far", b"future".to_vec()), ("{s}a", b"1".to_vec())];
    if release == F53D008 {
        others.push(("uni", b"\xc3\xa4\x00\xff".to_vec()));
    } else {
        // Transactions and long values, each in a snapshot and in the log after it.
        others.extend([("{t}a", b"12".to_vec()), ("{t}b", b"-12".to_vec())]);
        let long = b"0123456789abcdef".repeat(200_000);
        others.extend([("long:2", [&long[..], b"2"].concat()), ("long:1", long)]);
    }
    let others = others.into_iter().map(|(key, value)| (key.to_owned(), value));
    keys.chain(counters).chain(others).collect()
}

/// Checks that the cluster of `count` nodes has the keys of `release`.
fn check_keys(nodes: &Nodes, count: u64, release: &str) {
    let values = expected(release).into_iter();
    let mut reads: Vec<(&str, String, Reply)> =
        values.map(|(key, value)| ("GET", key, Reply::Bulk(value.into()))).collect();
    reads.extend(["key:2", "gone"].map(|key| ("GET", key.to_owned(), Reply::Nil)));
    reads.push(("EXPIRETIME", "far".to_owned(), Reply::Integer(FAR)));
    std::thread::scope(|scope| {
        for share in reads.chunks(reads.len().div_ceil(READERS)) {
            let mut client = nodes.client_of(1..=count);
            scope.spawn(move || {
                for (command, key, expected) in share {
                    let words = [command.as_bytes(), key.as_bytes()];
                    let found = client.run(key, &words, Effect::Read, SOON).unwrap();
                    if found != *expected {
                        let (found, expected) = (found.to_string(), expected.to_string());
                        panic!("{command} {key} gives {found:.80}, not {expected:.80}");
                    }
                }
            });
        }
    });
}

/// Repeats the first request of the stored session, which must return its cached reply.
#[track_caller]
fn check_session(client: &mut Client, release: &str) {
    let session = match client.get("session", SOON).unwrap() {
        Reply::Bulk(id) => id.into_owned(),
        _ if release == F53D008 => b"0-83".to_vec(),
        other => panic!("the key with the session id is {other}"),
    };
    let again: [&[u8]; 6] = [b"ONCE", &session, b"1", b"1", b"INCR", b"{s}a"];
    let answer = client.run("{s}a", &again, Effect::Read, SOON).unwrap();
    assert_eq!(answer, Reply::Array(vec![Reply::Integer(1), Reply::Integer(1)]));
}

/// Checks that the stored users can log in and read only their own keys, on whichever of `cores`
/// leads those keys.
#[track_caller]
fn check_users(cores: &[SocketAddr]) {
    for (user, key, value) in [("early", "key:3", value(3)), ("late", "counter:3", "3".to_owned())]
    {
        let read = |address: &SocketAddr| -> std::io::Result<_> {
            let mut connection = Connection::open(*address, SOON)?;
            connection.log_in(Some(user), &format!("{user}-password"))?;
            Ok((connection.command(&format!("GET {key}"))?, connection.command("GET far")?))
        };
        wait::until(&format!("user {user} to read {key} only"), SOON, || {
            let replies: Vec<_> = cores.iter().map(read).collect();
            let is_right = replies.iter().flatten().any(|(own, other)| {
                *own == Reply::Bulk(value.clone().into_bytes().into())
                    && other.error().is_some_and(|error| error.starts_with("NOPERM"))
            });
            if is_right { Ok(()) } else { Err(format!("{replies:?}")) }
        });
    }
}

fn arguments(nodes: &Nodes, count: u64, cores: u16) -> Vec<String> {
    let mut arguments = nodes.naming(count);
    arguments.extend(["--value-mib", "4", "--cores", &cores.to_string()].map(str::to_owned));
    arguments
}

/// Starts `count` nodes on the data of `release`, on different ports, and verifies the data before
/// and after a restart.
fn opens_whole(release: &str, archive: &str, count: u64, cores: u16) {
    let mut nodes = Nodes::prepare(SHARDS);
    unpack_nodes(release, archive, &nodes, count);
    let ports = |id| {
        let first = nodes.address(id);
        (0..cores).map(move |core| SocketAddr::new(first.ip(), first.port() + core))
    };
    let addresses: Vec<SocketAddr> = (1..=count).flat_map(ports).collect();
    for _ in 0..2 {
        for id in 1..=count {
            nodes.start_with(id, &arguments(&nodes, count, cores));
        }
        let mut client = nodes.client_of(1..=count);
        check_session(&mut client, release);
        check_keys(&nodes, count, release);
        if release != F53D008 {
            check_users(&addresses);
        }
        (1..=count).for_each(|id| nodes.wait_for_floor(id));
        (1..=count).for_each(|id| nodes.stop(id));
    }
}

#[test]
fn one_node_of_f53d008() {
    opens_whole(F53D008, "one-node", 1, 1);
}

#[test]
fn three_nodes_of_f53d008() {
    opens_whole(F53D008, "three-nodes", 3, 1);
}

#[test]
fn one_node_of_cb73e9d() {
    opens_whole(CB73E9D, "one-node", 1, 2);
}

#[test]
fn three_nodes_of_cb73e9d() {
    opens_whole(CB73E9D, "three-nodes", 3, 1);
}

/// Nothing holds back the entries that releases before 0.4 would misread, so a node must lock those
/// releases out without waiting for its peers.
#[test]
fn a_node_raises_an_old_format_before_it_runs() {
    for release in [F53D008, CB73E9D] {
        let mut nodes = Nodes::prepare(SHARDS);
        unpack_nodes(release, "three-nodes", &nodes, 3);
        nodes.start_with(1, &arguments(&nodes, 3, 1));
        wait::until("the format to be raised", SOON, || {
            let text = std::fs::read_to_string(nodes.data_dir(1).join("coracle.toml")).unwrap();
            if text.contains("\nformat = 4\n") { Ok(()) } else { Err(text) }
        });
    }
}

#[test]
fn one_node_of_893dc4a0() {
    opens_whole("893dc4a0", "server", 1, 2);
}

#[test]
fn one_node_of_c51c58ff() {
    opens_whole("c51c58ff", "server", 1, 2);
}

#[test]
fn a_backup_of_cb73e9d() {
    restores_whole(CB73E9D);
}

#[test]
fn a_backup_of_893dc4a0() {
    restores_whole("893dc4a0");
}

fn restores_whole(release: &str) {
    let mut nodes = Nodes::prepare(SHARDS);
    let backup = unpack(release, "backup", &nodes).join("backup");
    nodes.start_with(1, &arguments(&nodes, 1, 1));
    nodes.wait_until_whole(1);
    nodes.ctl(&format!("restore {}", backup.display()));
    check_keys(&nodes, 1, release);
    check_users(&[nodes.address(1)]);
}
