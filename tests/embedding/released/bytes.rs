//! A machine that works with bytes. Shards 0 and 1 have timers, and shard 1 also has sessions.
//!
//! Each round set a timer that fired, one that was due soon after the crash, one for the year 2100,
//! and one that it cancelled.

use std::time::SystemTime;

use bytes::{BufMut, Bytes, BytesMut};
use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::timers::{Entry, TimerId, TimerReply};
use coracle::{App, Apply, Client, Kind, ShardId, StateMachine};

use super::{LOCAL, Notes, SHARDS, open, value};
use crate::embedding::wrappers;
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
    let timed = wrappers::timed::<Lines>();
    let plain = Kind::bytes(|_| Lines::default());
    App::new().fixed("timers", timed.clone().without_sessions(), 1).fixed("both", timed, 1).fixed(
        "plain",
        plain.without_sessions(),
        1,
    )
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

#[test]
fn commands_and_timers_are_kept() {
    let (cluster, notes) = open("bytes", &app(), check);
    let client = cluster.client();
    let both = client.shard::<Bytes>(1).wait().unwrap();
    for (name, expected) in [("far", TimerReply::Done), ("cancelled", TimerReply::UnknownTimer)] {
        for round in 0..2 {
            let [plain, in_session] = [0, 1].map(|shard| {
                Entry::Cancel { timer: TimerId(notes[&format!("{name} {shard} {round}")]) }.encode()
            });
            let plain = client.propose(ShardId(0), plain).wait().unwrap().reply;
            let in_session = both.write(in_session).wait().unwrap();
            for reply in [plain, in_session] {
                assert_eq!(TimerReply::decode(&reply).unwrap(), expected);
            }
        }
    }
}
