//! A machine that works with bytes. Shards 0 and 1 have timers, and shard 1 also has sessions.
//!
//! Each round set a timer that fired, one that was due soon after the crash, one for the year 2100,
//! and one that it cancelled.

use std::time::SystemTime;

use bytes::{BufMut, Bytes, BytesMut};
use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::{App, Apply, Client, Kind, ShardId, StateMachine};

use super::{LOCAL, Notes, SHARDS, open, value};
use crate::embedding::cluster::Cluster;
use crate::support::wait::{self, SOON};

/// Keeps a line for each command that is not padding. Its snapshot is the plain text.
#[derive(Default)]
pub struct Lines {
    text: Vec<u8>,
    buffer: SnapshotBuffer,
}

impl StateMachine for Lines {
    fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
        if entry.payload.first() != Some(&b'.') {
            self.text.put_slice(entry.payload);
            self.text.push(b'\n');
        }
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        reply.put_slice(&self.text);
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.buffer.stream(self.text.clone())
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.buffer.take(part)?.into_iter().for_each(|text| self.text = text);
        Ok(())
    }
}

/// Returns the lines of `shard` that start with `prefix`.
pub fn lines(client: &Client, shard: ShardId, prefix: &str) -> Vec<String> {
    let text = client.query(shard, "", LOCAL).wait().unwrap();
    let lines = str::from_utf8(&text).unwrap().lines();
    lines.filter(|line| line.starts_with(prefix)).map(str::to_owned).collect()
}

pub fn app() -> App {
    let kind = Kind::bytes(|_| Lines::default());
    App::new()
        .fixed("timers", kind.clone().without_sessions(), 1)
        .fixed("both", kind.clone(), 1)
        .fixed("plain", kind.without_sessions(), 1)
}

pub fn check(client: &Client, notes: &Notes) {
    for shard in SHARDS {
        assert_eq!(lines(client, shard, "value"), Vec::from_iter((0..400).map(value)));
    }
    let is_due = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() > notes["due"].into();
    let due: &[&str] = if is_due { &["due 0", "due 1"] } else { &[] };
    for &shard in &SHARDS[..2] {
        wait::until("the due timers", SOON, || {
            let fired = lines(client, shard, "due");
            (fired == due).then_some(()).ok_or(format!("{fired:?}"))
        });
        assert_eq!(lines(client, shard, "fired"), ["fired 0", "fired 1"]);
        assert_eq!(lines(client, shard, "").len(), 402 + due.len());
    }
}

/// Returns the entry that cancels `timer`, as `docs/log-records.md` specifies it.
fn cancel(mut timer: u64) -> Vec<u8> {
    let mut entry = vec![0xd2];
    while timer >= 0x80 {
        entry.push(timer as u8 | 0x80);
        timer >>= 7;
    }
    entry.push(timer as u8);
    entry
}

#[test]
fn commands_and_timers_are_kept() {
    const DONE: u8 = 0xd2;
    const UNKNOWN_TIMER: u8 = 0xd4;
    let (cluster, notes) = open("bytes", &app(), check);
    let client = cluster.client();
    let propose = |shard, entry: Vec<u8>| client.propose(shard, entry).wait().unwrap().reply;
    for (name, status) in [("far", DONE), ("cancelled", UNKNOWN_TIMER)] {
        for round in 0..2 {
            let entry = |shard| cancel(notes[&format!("{name} {shard} {round}")]);
            assert_eq!(propose(SHARDS[0], entry(0)), [status][..]);
            // 0xE0 marks an entry outside any session, and its reply.
            assert_eq!(propose(SHARDS[1], [vec![0xe0], entry(1)].concat()), [0xe0, status][..]);
        }
    }

    propose(SHARDS[0], b"\xd0later".to_vec());
    client.shard::<Bytes>(1).wait().unwrap().write("later").wait().unwrap();
    for &shard in &SHARDS[..2] {
        assert_eq!(lines(&client, shard, "later"), ["later"]);
    }
}

#[test]
fn sessions_that_a_wrapper_has_added_open_with_sessions_since() {
    use coracle_shard::wrappers::Sessions;

    let mut cluster = Cluster::new(1, 1);
    let app = |kind: Kind| App::new().fixed("lines", kind, 1);
    let old = Kind::bytes(|_| Sessions::over_old_log(Lines::default())).without_sessions();
    let client = cluster.start_app(&app(old));
    let shard = client.shard::<Bytes>(0).wait().unwrap();
    shard.write("in the snapshot").wait().unwrap();
    cluster.node(0).snapshot(SHARDS[0]).wait().unwrap();
    shard.write("in the log").wait().unwrap();
    let client = cluster.start_app(&app(Kind::bytes(|_| Lines::default()).sessions_since(1)));
    assert_eq!(lines(&client, SHARDS[0], ""), ["in the snapshot", "in the log"]);
}
