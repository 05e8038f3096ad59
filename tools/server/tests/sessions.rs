//! Tests client sessions over RESP with real processes: requests that are resent across leader
//! failures are applied once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::support::Reply;
use crate::support::client::{Client, Effect};
use crate::support::cluster::{Cluster, key_in_shard};
use crate::support::probe::{catches_up, writes_go_on};
use crate::support::wait::{self, SOON};

/// Resends a command until the reply is not an error.
fn insist(client: &mut Client, key: &str, words: &[&str]) -> Reply {
    let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
    client.run(key, &words, Effect::Read, SOON).unwrap()
}

fn open(client: &mut Client, key: &str) -> String {
    let Reply::Array(opened) = insist(client, key, &["SESSION", "OPEN", key]) else {
        panic!("no session")
    };
    assert_eq!(opened[0].text().as_deref(), Some("session"));
    opened[1].text().unwrap()
}

/// Increments a counter with `ONCE`. Returns the new count and whether the request was a duplicate.
fn increment(client: &mut Client, key: &str, id: &str, number: u64) -> (i64, bool) {
    let number = number.to_string();
    let reply = insist(client, key, &["ONCE", id, &number, &number, "INCR", key]);
    match reply {
        Reply::Array(parts) => match parts[..] {
            [Reply::Integer(count), Reply::Integer(is_duplicate)] => (count, is_duplicate == 1),
            _ => panic!("{parts:?}"),
        },
        other => panic!("{other}"),
    }
}

#[test]
fn increments_that_are_sent_again_across_deaths_of_leaders_count_once() {
    let mut cluster = Cluster::start();
    let key = key_in_shard("counter", 0);
    let (done, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let (mut client, mut other) = (cluster.client(), cluster.client());
    let id = open(&mut client, &key);
    let writer = {
        let (key, id, done, stop) = (key.clone(), id.clone(), done.clone(), stop.clone());
        std::thread::spawn(move || {
            let mut again = 0;
            while !stop.load(Ordering::Relaxed) {
                let number = done.load(Ordering::Relaxed) + 1;
                let (count, is_duplicate) = increment(&mut client, &key, &id, number);
                assert_eq!(count, number as i64, "request {number}");
                again += u64::from(is_duplicate);
                // Send a late duplicate over another connection.
                if number % 7 == 0 {
                    assert_eq!(increment(&mut other, &key, &id, number), (count, true));
                }
                done.store(number, Ordering::Relaxed);
            }
            again
        })
    };
    let more = |by: u64| {
        let goal = done.load(Ordering::Relaxed) + by;
        wait::until("increments go on", SOON, || {
            assert!(!writer.is_finished(), "the writer has failed");
            let now = done.load(Ordering::Relaxed);
            if now >= goal { Ok(()) } else { Err(format!("{now} of {goal}")) }
        });
    };
    for round in 0..wait::from_env("CORACLE_CRASH_ROUNDS", 2) {
        more(8);
        let victim = cluster.wait_for_leader(&key, 1);
        cluster.kill(victim);
        more(8);
        let value = format!("round-{round}");
        writes_go_on(&cluster, &value);
        cluster.start_node(victim);
        catches_up(&cluster, victim, &value);
    }
    stop.store(true, Ordering::Relaxed);
    let again = writer.join().unwrap();
    let all = done.load(Ordering::Relaxed);
    println!("{all} increments, {again} of them answered from an earlier copy");
    let read = cluster.client().get(&key, SOON).unwrap();
    assert_eq!(read, Reply::Bulk(all.to_string().into_bytes().into()));
}
