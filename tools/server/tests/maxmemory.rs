//! Tests of the memory limit: which commands are rejected above it, which still work, and that
//! freed memory returns to the system.

use std::net::SocketAddr;

use crate::support::cluster::{Cluster, key_in_shard};
use crate::support::single::Single;
use crate::support::wait::{self, SOON};
use crate::support::{Connection, Reply};

const MIB: u64 = 1 << 20;

/// Sends all commands at once and returns their replies.
fn pipeline(connection: &mut Connection, commands: &[String]) -> Vec<Reply> {
    connection.send_raw((commands.join("\r\n") + "\r\n").as_bytes()).unwrap();
    commands.iter().map(|_| connection.reply().unwrap()).collect()
}

fn is_oom(reply: &Reply) -> bool {
    reply.error().is_some_and(|error| error.starts_with("OOM "))
}

#[track_caller]
fn done(connection: &mut Connection, command: &str) -> Reply {
    let reply = connection.command(command).unwrap();
    assert!(reply.error().is_none(), "{command}: {reply}");
    reply
}

fn item(reply: Reply, at: usize) -> Reply {
    let Reply::Array(mut items) = reply else { panic!("{reply}") };
    items.swap_remove(at)
}

fn info(connection: &mut Connection, field: &str) -> u64 {
    let text = done(connection, "INFO memory").text().unwrap();
    let value = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    value.unwrap().parse().unwrap()
}

/// Returns short commands that each add a value of about 1 MiB.
fn large_values(tag: &str, count: usize) -> Vec<String> {
    (0..count).map(|n| format!("SETRANGE {{{tag}}}{n} 1048000 x")).collect()
}

fn wait_for(connection: &mut Connection, command: &str, wanted: impl Fn(&Reply) -> bool) {
    wait::until(command, SOON, || {
        let reply = connection.command(command).unwrap();
        wanted(&reply).then_some(()).ok_or_else(|| reply.to_string())
    });
}

#[test]
fn above_the_limit_only_writes_that_add_data_are_refused() {
    let data = tempfile::tempdir().unwrap();
    let mut node = Single::new(data.path(), " --maxmemory 16mb");
    let client = &mut node.start(0);
    wait_for(client, "SET {k}small 1", |reply| reply.error().is_none());
    let session = item(done(client, "SESSION OPEN k"), 1).text().unwrap();
    let once = |request: u64, command: &str| format!("ONCE {session} {request} 1 {command}");
    done(client, &once(1, "INCR {k}small"));
    done(client, "SET {k}ttl 1 EX 1000");

    let stored = pipeline(client, &large_values("k", 200)).iter().filter(|it| !is_oom(it)).count();
    assert!((16..=19).contains(&stored), "{stored}");
    assert!(info(client, "used_memory_node_dataset") >= info(client, "maxmemory"));

    for command in ["SET {k}a 1", "INCR {k}small", "COPY {k}0 {k}a", &once(2, "SET {k}a 1")] {
        assert!(is_oom(&client.command(command).unwrap()), "{command}");
    }
    let commands = ["MULTI", "DEL {k}small", "SET {k}a 1", "EXEC"].map(String::from);
    assert!(is_oom(&pipeline(client, &commands)[3]));
    let commands = ["SET {k}small 7", "GET {k}small", "SET {k}small 8"].map(String::from);
    assert_eq!(pipeline(client, &commands)[1].text().as_deref(), Some("2"));
    assert_eq!(item(done(client, &once(1, "INCR {k}small")), 0), Reply::Integer(2), "a retry");
    done(client, &format!("SESSION KEEPALIVE k {session}"));
    for command in ["SESSION OPEN k", "EXPIRE {k}ttl 2000", "PERSIST {k}ttl", "RENAME {k}0 {k}n"] {
        done(client, command);
    }
    for command in ["EXPIRE {k}1 1000", "RENAME {k}1 {k}longer"] {
        assert!(is_oom(&client.command(command).unwrap()), "{command}");
    }
    // This command is long enough to be proposed in parts.
    let keys: Vec<_> = (0..3_000).map(|n| format!("{{k}}{n:0550}")).collect();
    let words: Vec<&[u8]> =
        std::iter::once("DEL").chain(keys.iter().map(|key| &**key)).map(str::as_bytes).collect();
    assert_eq!(client.call(&words).unwrap(), Reply::Integer(0));

    node.end(true);
    let client = &mut node.start(stored + 2);
    wait_for(client, "SET {k}a 1", |reply| {
        assert!(reply.error().is_some(), "accepted after a restart");
        is_oom(reply)
    });
    done(client, &once(2, "DEL {k}1 {k}2 {k}3 {k}4"));
    done(client, "SET {k}a 1");
}

#[test]
fn copies_count_in_full_even_if_their_source_is_still_in_flight() {
    let data = tempfile::tempdir().unwrap();
    let mut node = Single::new(data.path(), " --maxmemory 16mb");
    let client = &mut node.start(0);
    wait_for(client, "SET {k}small 1", |reply| reply.error().is_none());
    let copies =
        |from: &'static str| (0..100).map(move |n| format!("COPY {{k}}{from} {{k}}{from}-{n}"));

    let mut commands = large_values("k", 1);
    commands.extend(["MULTI".to_owned()].into_iter().chain(copies("0")).chain(["EXEC".to_owned()]));
    assert!(is_oom(pipeline(client, &commands).last().unwrap()));

    // The size of a copy is unknown in advance, so these copies run one at a time. None is
    // rejected, and reads stay in order.
    let read = |(n, copy)| [copy, format!("EXISTS {{k}}small-{n} {{k}}small-{}", n + 1)];
    let commands: Vec<_> = copies("small").enumerate().flat_map(read).collect();
    assert_eq!(pipeline(client, &commands), vec![Reply::Integer(1); 200]);

    assert!(is_oom(pipeline(client, &copies("0").collect::<Vec<_>>()).last().unwrap()));
    assert!(info(client, "used_memory_node_dataset") < 20 * MIB);
}

#[test]
fn a_short_append_adds_little_memory() {
    let data = tempfile::tempdir().unwrap();
    let mut node = Single::new(data.path(), "");
    let client = &mut node.start(0);
    wait_for(client, "SETRANGE k 500000 x", |reply| reply.error().is_none());
    for command in ["APPEND k y", "SETRANGE k 510000 z", "EXISTS k"] {
        done(client, command);
    }
    assert!(info(client, "used_memory_node_dataset") < 520_000);
}

#[test]
fn all_cores_share_one_limit() {
    let data = tempfile::tempdir().unwrap();
    let mut node = Single::new(data.path(), " --cores 2");
    let first = &mut node.start(0);
    assert!(info(first, "maxmemory") > 0, "there is a default");
    let address = SocketAddr::new(node.address().ip(), node.address().port() + 1);
    let second = &mut Connection::open(address, SOON).unwrap();
    done(first, "CONFIG SET maxmemory 2MB");
    assert!(first.command("CONFIG SET maxmemory 1tb").unwrap().error().is_some());
    assert_eq!(item(done(second, "CONFIG GET maxmemory"), 1).text().as_deref(), Some("2097152"));

    // The hash tags in this test map to the first and the last shard.
    for command in large_values("b", 2) {
        wait_for(first, &command, |reply| reply.error().is_none());
    }
    done(first, "SETRANGE {b}more 100000 x");
    wait_for(second, "SET {a} 1", is_oom);
    done(first, "CONFIG SET maxmemory 0");
    done(second, "SET {a} 1");
}

#[test]
fn a_leader_respects_the_smallest_replica_unless_it_is_down() {
    let (leader, small) = (1, 2);
    let mut cluster = Cluster::prepare();
    // Leadership returns to this node after any election.
    cluster.configure("--maxmemory 0 --priority 1");
    cluster.start_node(leader);
    cluster.configure("--maxmemory 0");
    cluster.start_all();
    let key = key_in_shard("k", 0);
    let set = format!("SET {key} 1");
    let (client, follower) = (&mut cluster.connect(leader), &mut cluster.connect(small));
    wait_for(client, &set, |reply| reply.error().is_none());
    done(follower, "CONFIG SET maxmemory 1");
    wait_for(client, &set, is_oom);
    done(follower, "CONFIG SET maxmemory 12mb");
    wait_for(client, &set, |reply| reply.error().is_none());

    let keys: Vec<_> = (0..120).map(|n| format!("{{{key}}}{n}")).collect();
    wait::until("a refused write", SOON, || {
        let replies = pipeline(client, &large_values(&key, keys.len()));
        replies.iter().any(is_oom).then_some(()).ok_or_else(|| replies[0].to_string())
    });
    let stored = wait::until("the number of values", SOON, || {
        match client.command(&format!("EXISTS {}", keys.join(" "))).unwrap() {
            Reply::Integer(stored) => Ok(stored),
            other => Err(other.to_string()),
        }
    });
    assert!((12..100).contains(&stored), "{stored}");
    wait_for(client, &set, is_oom);
    wait_for(client, &format!("DEL {key}"), |reply| {
        assert!(!is_oom(reply), "{reply}");
        reply.error().is_none()
    });

    cluster.kill(small);
    wait_for(client, &set, |reply| reply.error().is_none());
}

#[test]
#[cfg(target_env = "gnu")]
fn the_memory_of_deleted_keys_returns_to_the_system() {
    let data = tempfile::tempdir().unwrap();
    let mut node = Single::new(data.path(), "");
    let client = &mut node.start(0);
    let resident = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", node.id())).unwrap();
        let kib = status.split_once("RssAnon:").unwrap().1.split_whitespace().next().unwrap();
        kib.parse::<u64>().unwrap() << 10
    };
    wait_for(client, "SET {k} 1", |reply| reply.error().is_none());
    let empty = resident();
    // Interleave keys that are kept, so that the heap cannot simply shrink from its end.
    let keys = |round| (0..100).map(move |n| format!("{{k}}{round}-{n}"));
    for round in 0..20 {
        let mut commands: Vec<_> =
            keys(round).map(|key| format!("SETRANGE {key} 50000 x")).collect();
        commands.push(format!("SETRANGE {{k}}kept-{round} 50000 x"));
        pipeline(client, &commands);
    }
    assert!(resident() > empty + 80 * MIB);
    (0..20).flat_map(keys).collect::<Vec<_>>().chunks(500).for_each(|keys| {
        done(client, &format!("DEL {}", keys.join(" ")));
    });
    wait::until("memory to return", SOON, || {
        (resident() < empty + 40 * MIB).then_some(()).ok_or_else(|| resident().to_string())
    });
}
