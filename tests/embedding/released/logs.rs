//! Logs for readers. Shard 0 was trimmed and has stored positions, shard 1 has sessions, and shard
//! 2 has outgrown its retention.

use std::time::{Duration, UNIX_EPOCH};

use coracle::logs::{Log, Retention, Start, WhenFull};
use coracle::{App, Client, Error, LogIndex, Shard, ShardId};

use super::{LOCAL, Notes, SHARDS, open, padding, repeat, value};

fn log(client: &Client, shard: ShardId) -> Shard<Log> {
    client.shard::<Log>(shard).wait().unwrap().with_consistency(LOCAL)
}

/// Asserts that the log of `shard` holds exactly the `expected` commands from `start` on.
#[track_caller]
pub fn assert_log(
    client: &Client,
    shard: ShardId,
    mut start: Start,
    mut expected: impl Iterator<Item = String>,
) {
    let log = log(client, shard);
    while let page = log.read_batch(start, 1 << 20).wait().unwrap()
        && !page.is_empty()
    {
        start = page.end().next.into();
        for entry in page.map(Result::unwrap) {
            assert!(expected.next().is_some_and(|it| it == entry.value), "at {}", entry.number);
        }
    }
    assert_eq!(expected.count(), 0, "commands are missing");
}

pub fn app() -> App {
    App::new().fixed("log", Log::new(), 3)
}

pub fn check(client: &Client, notes: &Notes) {
    let [trimmed, timed, limited] = SHARDS;
    let [gone, late, early] = [2000, 4000, 6000].map(|it| LogIndex(notes[&format!("index {it}")]));
    assert!(matches!(log(client, trimmed).read_feed(gone).wait(), Err(Error::Gone { .. })));
    assert_log(client, trimmed, Start::First, (4000..6100).map(value));
    assert_log(client, trimmed, Start::Stored("early".into()), (6000..6100).map(value));

    let round_1 = UNIX_EPOCH + Duration::from_millis(notes["time"]);
    assert_log(client, timed, Start::First, (0..400).map(value));
    assert_log(client, timed, Start::Time(round_1), (300..400).map(value));

    let paddings = (400..notes["kept"]).map(|_| padding());
    assert_log(client, limited, Start::First, paddings.chain((0..400).map(value)));

    let [trimmed, timed, limited] =
        SHARDS.map(|shard| log(client, shard).feed_info().wait().unwrap());
    assert_eq!(Vec::from_iter(trimmed.positions), [("early".into(), early), ("late".into(), late)]);
    assert_eq!(trimmed.retention, Retention::new().max_bytes(2 << 20).when_full(WhenFull::Refuse));
    assert_eq!(timed.retention, Retention::new().max_age(Duration::from_secs(4_102_444_800)));
    assert_eq!(limited.retention, Retention::new().max_bytes(4 << 20));
}

#[test]
fn commands_positions_and_retention_are_kept() {
    let (cluster, notes) = open("logs", &app(), check);
    let (client, shard) = (cluster.client(), ShardId(1));
    repeat(&cluster, &notes, shard, 0, value(0).as_bytes());
    repeat(&cluster, &notes, shard, 1, value(300).as_bytes());
    log(&client, shard).write(value(400)).wait().unwrap();
    assert_log(&client, shard, Start::First, (0..=400).map(value));
}
