//! The parts of the suite: the commands to run, and the results to take from their JSON.

use clap::ValueEnum;
use serde_json::Value;

/// A topic of the suite.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Topic {
    /// The device and the write-ahead log
    Log,
    /// The floor and the commits of one shard
    Commits,
    /// Commits on many shards
    Shards,
    /// Linearizable reads
    Reads,
}

/// One command of the suite.
pub struct Part {
    /// The topic that `--only` selects it by.
    pub topic: Topic,
    /// The subcommand and its arguments, except for those that set its duration and its files.
    arguments: &'static [&'static str],
    /// The results to show. A baseline comes before the row that is compared with it.
    pub rows: &'static [Row],
}

/// One row of the summary.
pub struct Row {
    /// The name, by which `compare` also matches the rows of two runs.
    pub name: &'static str,
    /// Whether the row measures the machine rather than Coracle.
    pub is_baseline: bool,
    /// The title of the chart that shows the latency, if any.
    pub chart: Option<&'static str>,
    /// Selects the object with the rate and the latency from the JSON of the command.
    pub select: fn(&Value) -> &Value,
}

impl Part {
    /// Returns the subcommand and its arguments, except for the files.
    pub fn arguments(&self, is_quick: bool) -> Vec<&'static str> {
        let duration: &[&str] = match (self.topic, is_quick) {
            (Topic::Log, true) => &["--quick"],
            (Topic::Log, false) => &[],
            (Topic::Reads, _) => &["--seconds", "1", "--rounds", "1"],
            (Topic::Commits | Topic::Shards, true) => &["--warmup", "1", "--seconds", "1"],
            // A new log is slower until it reuses its segments.
            (Topic::Commits | Topic::Shards, false) => &["--warmup", "3", "--seconds", "3"],
        };
        [self.arguments, duration].concat()
    }
}

impl Row {
    const fn new(name: &'static str, select: fn(&Value) -> &Value) -> Self {
        Self { name, is_baseline: false, chart: None, select }
    }

    const fn baseline(name: &'static str, select: fn(&Value) -> &Value) -> Self {
        Self { is_baseline: true, ..Self::new(name, select) }
    }

    const fn in_chart(self, title: &'static str) -> Self {
        Self { chart: Some(title), ..self }
    }
}

fn find(list: &Value, is_wanted: impl Fn(&Value) -> bool) -> &Value {
    list.as_array().and_then(|rows| rows.iter().find(|row| is_wanted(row))).unwrap_or(&Value::Null)
}

fn layer<'a>(json: &'a Value, case: &str, layer: &str) -> &'a Value {
    &find(&json["rows"], |row| row["case"] == case)[layer]
}

fn reads<'a>(json: &'a Value, mode: &str, in_flight: u32) -> &'a Value {
    find(json, |row| row["way"] == mode && row["in_flight"] == in_flight)
}

const WRITE: &str = "Latency of one write at a time";
const LOADED: &str = "Latency of commits under full load";
const READ: &str = "Latency of one read at a time";

const SMALL: &str = "4 KiB, depth 1";
const LARGE: &str = "64 KiB, depth 1";
const MANY: &str = "1 KiB x 1024 in flight";
const FOLLOWER: &str = "on a follower, 0 ms old";

/// The standard suite. Commits are 256 bytes each, on three nodes.
pub static PARTS: [Part; 8] = [
    Part {
        topic: Topic::Log,
        arguments: &["wal", "--only", "depth 1"],
        rows: &[
            Row::baseline("device: 4 KiB", |json| layer(json, SMALL, "raw")).in_chart(WRITE),
            Row::new("log: 4 KiB", |json| layer(json, SMALL, "wal")).in_chart(WRITE),
            Row::baseline("device: 64 KiB", |json| layer(json, LARGE, "raw")),
            Row::new("log: 64 KiB", |json| layer(json, LARGE, "wal")),
        ],
    },
    Part {
        topic: Topic::Log,
        arguments: &["wal", "--only", MANY],
        rows: &[
            Row::baseline("device: 1 MiB", |json| layer(json, MANY, "raw")),
            Row::new("log: 1 KiB, 1,024 in flight", |json| layer(json, MANY, "wal")),
        ],
    },
    Part {
        topic: Topic::Commits,
        arguments: &["embedded", "--in-flight", "1", "--no-floor"],
        rows: &[Row::new("commits: 1 in flight", |json| json).in_chart(WRITE)],
    },
    Part {
        topic: Topic::Commits,
        arguments: &["embedded", "--in-flight", "4096", "--batch", "2048"],
        rows: &[
            Row::baseline("floor: 4,096 in flight", |json| &json["floor"]),
            Row::new("commits: 4,096 in flight, batched", |json| json).in_chart(LOADED),
        ],
    },
    Part {
        topic: Topic::Commits,
        arguments: &["embedded", "--in-flight", "4096", "--no-floor"],
        rows: &[Row::new("commits: 4,096 in flight", |json| json).in_chart(LOADED)],
    },
    Part {
        topic: Topic::Shards,
        arguments: &["embedded", "--shards", "100", "--in-flight", "4096", "--no-floor"],
        rows: &[Row::new("100 shards: 4,096 in flight", |json| json).in_chart(LOADED)],
    },
    Part {
        topic: Topic::Shards,
        arguments: &["embedded", "--shards", "1000", "--in-flight", "4096", "--no-floor"],
        rows: &[Row::new("1,000 shards: 4,096 in flight", |json| json).in_chart(LOADED)],
    },
    Part {
        topic: Topic::Reads,
        arguments: &["reads", "--in-flight", "512"],
        rows: &[
            Row::new("ReadIndex: 1 in flight", |json| reads(json, "by ReadIndex", 1))
                .in_chart(READ),
            Row::new("lease: 1 in flight", |json| reads(json, "by lease", 1)).in_chart(READ),
            Row::new("follower: 1 in flight", |json| reads(json, FOLLOWER, 1)).in_chart(READ),
            Row::new("ReadIndex: 512 in flight", |json| reads(json, "by ReadIndex", 512)),
            Row::new("lease: 512 in flight", |json| reads(json, "by lease", 512)),
            Row::new("follower: 512 in flight", |json| reads(json, FOLLOWER, 512)),
        ],
    },
];
