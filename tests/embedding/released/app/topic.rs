//! A log of several files, and the feed of the machine that has a file of its own.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle::{Client, Log, LogIndex, Start};

use super::{Cluster, LOCAL, Notes, Outcome, Part, retention, same, text, values};

pub struct Topic;

impl Part for Topic {
    fn read(&self, client: &Client, notes: &Notes, rounds: u64) -> Outcome {
        let texts = |events: Vec<(u64, Bytes)>| Vec::from_iter(events.iter().map(|it| text(&it.1)));
        let log = client.shard::<Log>("topic").wait()?.with_consistency(LOCAL);
        let (mut starts, mut positions) = (vec![(Start::First, rounds)], BTreeMap::new());
        for round in 0..rounds {
            let indexes: Vec<u64> = notes.get(&format!("topic indexes {round}"));
            positions.insert(format!("reader {round}"), LogIndex(indexes[50]));
            starts.push((indexes[99].into(), 4000 * round + 99));
            starts
                .push((notes.position(&format!("topic end {round}"))?.into(), 4000 * (round + 1)));
        }
        for (start, first) in starts {
            let what = format!("topic from {start:?}");
            same(&what, texts(feed!(log, start)), values(first..4000 * rounds))?;
        }
        let info = log.feed_info().wait()?;
        same("topic", (info.positions, info.retention), (positions, retention(rounds - 1)))?;

        let tape = client.shard::<Bytes>("tape").wait()?.with_consistency(LOCAL);
        same("tape", text(&tape.read("").wait()?), values(0..100 * rounds).join("\n") + "\n")?;
        same("feed of the tape", texts(feed!(tape, Start::First)), values(0..100 * rounds))
    }

    fn write(&self, cluster: &Cluster, notes: &Notes, rounds: u64) -> Outcome {
        let log = cluster.client().shard::<Log>("topic").wait()?;
        let number = log.write("new").wait()?;
        let end = notes.position(&format!("topic end {}", rounds - 1))?;
        same("continued topic", feed!(log, end), vec![(number, Bytes::from("new"))])
    }
}
