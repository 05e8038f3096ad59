//! Fuzzes the commands and queries of the store and of its feed. None may stop a replica, and the
//! resulting state must survive a transfer.

use std::time::{Duration, UNIX_EPOCH};

use coracle_base::LogIndex;
use coracle_shard::feed::{Change, Question, Retention, Start};

use super::script::step;
use super::store_shard::{
    COMMAND, MEMORY, QUERY, READ, Shard, extended, field, fire, read_from, watched_writes,
};
use crate::{Seed, Target};

pub(super) const TARGET: Target = Target { name: "store", run, mend: None, seeds, memory: MEMORY };

fn run(data: &[u8]) {
    let chunks = Shard::after(data).chunks().expect("the state can be sent");
    let copy = Shard::load(chunks.iter().map(Vec::as_slice)).and_then(|mut copy| copy.chunks());
    assert_eq!(copy.expect("the state can be received"), chunks);
}

pub(super) fn seeds() -> Vec<Seed> {
    let (a, z, limit) = (&field(b"a")[..], &field(b"z")[..], &9_u32.to_le_bytes()[..]);
    let (put, get) = ([&[1, 1], a, z].concat(), [&[1, 16], a].concat());
    let group = |member: &[u8]| [vec![1, 5], field(member), field(member)].concat();
    let plain = [
        step(COMMAND, group(&put)),
        step(QUERY, group(&get)),
        step(QUERY, [&[1, 17], limit, a, z].concat()),
        step(QUERY, [&[1, 18], limit, a].concat()),
        step(COMMAND, [&[1, 3], a, z, &[4], z, &[2], a].concat()),
    ];
    let placed =
        [fire(1), extended(&[&[5], &field(z), a, z]), step(COMMAND, put), step(QUERY, [1, 20])];
    let revisions = [
        watched_writes(),
        extended(&[&[1, 8], a, &2_u64.to_le_bytes(), &[1], z, a]),
        step(QUERY, [&[1, 19], a].concat()),
        fire(5000),
        extended(&[&[2], a, z]),
        extended(&[&[4]]),
    ];
    let retention = Retention::new().max_bytes(150).max_age(Duration::from_secs(2));
    let locate = |start| step(QUERY, Question::Locate(start).encode());
    let feed = [
        watched_writes(),
        step(COMMAND, Change::Tick(1000, retention).encode()),
        step(COMMAND, Change::SetPosition("reader".into(), Some(LogIndex(2))).encode()),
        fire(5000),
        locate(Start::Stored("reader".into())),
        locate(Start::Time(UNIX_EPOCH + Duration::from_secs(1))),
        step(READ, read_from(3)),
        step(COMMAND, Change::Trim(LogIndex(3)).encode()),
        step(COMMAND, Change::SetRetention(Some(retention)).encode()),
        step(COMMAND, Change::Tick(5000, retention).encode()),
    ];
    vec![
        Seed::new("plain", plain.concat()),
        Seed::new("placed", placed.concat()),
        Seed::new("revisions", revisions.concat()),
        Seed::new("feed", feed.concat()),
    ]
}
