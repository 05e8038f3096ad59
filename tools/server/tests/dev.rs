//! Tests of `coracle dev`, which starts a whole cluster with one command for first-time users.

use std::path::PathBuf;

use crate::support::client::Client;
use crate::support::cluster::{Dev, temporary_files};
use crate::support::wait::{self, SOON};
use crate::support::{Connection, Reply};

#[test]
fn a_newcomer_is_told_what_to_type_reaches_all_nodes_and_leaves_nothing_behind() {
    let dev = Dev::start(&[]);
    let hint = format!("redis-cli -c -p {}", dev.port());
    assert!(dev.process().output().contains(&hint), "{}", dev.process().output());

    dev.client(1).store("greeting", "hello");
    for id in [2, 3] {
        let reply = dev.client(id).get("greeting", SOON).unwrap();
        assert_eq!(reply, Reply::Bulk(b"hello".into()), "through node {id}");
    }
    wait::until("one node to serve the key, and the others to name it", SOON, || {
        let get = |id| Connection::open(dev.address(id), SOON).unwrap().command("GET greeting");
        let replies = [1, 2, 3].map(|id| get(id).unwrap());
        let errors: Vec<_> = replies.iter().filter_map(Reply::error).collect();
        let redirect =
            errors.iter().all(|it| it.starts_with("MOVED ") && it.contains(" 127.0.0.1:"));
        if errors.len() == 2 && redirect { Ok(()) } else { Err(format!("{replies:?}")) }
    });

    assert!(!temporary_files(&dev).is_empty());
    let (ended, harness) = dev.end(libc::SIGINT);
    assert!(ended.status.success(), "{}\n{}", ended.status, ended.output);
    assert!(!ended.output.contains("panicked"), "{}", ended.output);
    assert_eq!(temporary_files(&harness), Vec::<PathBuf>::new());
}

#[test]
fn values_of_16_mib_are_on_all_nodes_and_outlive_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let arguments = ["--shards", "1", "--data-dir", directory.path().to_str().unwrap()];
    let pattern: String = ('a'..='z').map(|letter| letter.to_string().repeat(999)).collect();
    let mut value = pattern.repeat((16 << 20) / pattern.len() + 1);
    value.truncate(16 << 20);
    let dev = Dev::start(&arguments);
    for id in 1..=3 {
        let mut connection = Connection::open(dev.address(id), SOON).unwrap();
        let reply = connection.command("CONFIG SET proto-max-bulk-len 16777216").unwrap();
        assert_eq!(reply, Reply::Simple("OK".into()));
    }
    let mut client = Client::new(vec![dev.address(1)], SOON);
    client.store("long", &value);
    for id in 1..=3 {
        let mut follower = Connection::open(dev.address(id), SOON).unwrap();
        follower.command("READONLY").unwrap();
        wait::until("the value on a node", SOON, || match follower.command("GET long") {
            Ok(Reply::Bulk(found)) if found == value.as_bytes() => Ok(()),
            Ok(other) => Err(format!("{} bytes", other.to_string().len())),
            Err(error) => Err(error.to_string()),
        });
    }
    let (ended, harness) = dev.end(libc::SIGTERM);
    assert!(ended.status.success(), "{}\n{}", ended.status, ended.output);
    let _dev = Dev::start_at(harness, &arguments);
    let Reply::Bulk(found) = client.get("long", SOON).unwrap() else { panic!("it is lost") };
    assert!(found == value.as_bytes(), "{} bytes came back", found.len());
}

#[test]
fn other_sizes_work_too() {
    for arguments in [
        &["--nodes", "1", "--shards", "1"] as &[&str],
        &["--nodes", "2", "--cores", "2", "--shards", "5"],
    ] {
        let dev = Dev::start(arguments);
        let mut client = dev.client(1);
        for number in 0..20 {
            let key = format!("key-{number}");
            client.store(&key, &key);
            assert_eq!(client.get(&key, SOON).unwrap(), Reply::Bulk(key.into_bytes().into()));
        }
    }
}

#[test]
fn more_cores_than_there_are_run_unpinned_and_say_so() {
    let cpus = std::thread::available_parallelism().unwrap().get();
    let cores = (cpus + 1).min(10).to_string();
    let dev = Dev::start(&["--nodes", "1", "--cores", &cores]);
    dev.client(1).store("key", "value");
    if cpus < 10 {
        let output = dev.process().output();
        assert!(output.contains("unpinned"), "{output}");
    }
}
