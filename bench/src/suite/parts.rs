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
    /// The results to show.
    pub rows: &'static [Row],
}

/// One row of the summary.
pub struct Row {
    /// The name, by which `compare` also matches the rows of two runs.
    pub name: &'static str,
    /// Whether the row measures the machine rather than Coracle.
    pub is_baseline: bool,
    /// The name of the baseline that the row is compared with, if any.
    pub against: Option<&'static str>,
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
        Self { name, is_baseline: false, against: None, chart: None, select }
    }

    const fn baseline(name: &'static str, select: fn(&Value) -> &Value) -> Self {
        Self { is_baseline: true, ..Self::new(name, select) }
    }

    const fn against(self, baseline: &'static str) -> Self {
        Self { against: Some(baseline), ..self }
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

const DEVICE_SMALL: &str = "device: 4 KiB";
const DEVICE_LARGE: &str = "device: 64 KiB";
const DEVICE_BULK: &str = "device: 1 MiB";
const FLOOR_16: &str = "floor: 16 B";
const FLOOR_256: &str = "floor: 256 B";
const FLOOR_4096: &str = "floor: 4 KiB";

/// The standard suite. Commits are made on three nodes.
pub static PARTS: [Part; 11] = [
    Part {
        topic: Topic::Log,
        arguments: &["wal", "--only", "depth 1"],
        rows: &[
            Row::baseline(DEVICE_SMALL, |json| layer(json, SMALL, "raw")).in_chart(WRITE),
            Row::new("log: 4 KiB", |json| layer(json, SMALL, "wal"))
                .against(DEVICE_SMALL)
                .in_chart(WRITE),
            Row::baseline(DEVICE_LARGE, |json| layer(json, LARGE, "raw")),
            Row::new("log: 64 KiB", |json| layer(json, LARGE, "wal")).against(DEVICE_LARGE),
        ],
    },
    Part {
        topic: Topic::Log,
        arguments: &["wal", "--only", MANY],
        rows: &[
            Row::baseline(DEVICE_BULK, |json| layer(json, MANY, "raw")),
            Row::new("log: 1 KiB, 1,024 in flight", |json| layer(json, MANY, "wal"))
                .against(DEVICE_BULK),
        ],
    },
    Part {
        topic: Topic::Commits,
        arguments: &["embedded", "--in-flight=1", "--no-floor"],
        rows: &[Row::new("one commit at a time: 256 B", |json| json).in_chart(WRITE)],
    },
    Part {
        topic: Topic::Commits,
        arguments: &["embedded", "--value-bytes=16", "--in-flight=4096", "--batch=2048"],
        rows: &[
            Row::baseline(FLOOR_16, |json| &json["floor"]),
            Row::new("batches: 16 B", |json| json).against(FLOOR_16).in_chart(LOADED),
        ],
    },
    Part {
        topic: Topic::Commits,
        arguments: &["embedded", "--value-bytes=16", "--in-flight=4096", "--no-floor"],
        rows: &[Row::new("single proposals: 16 B", |json| json).against(FLOOR_16).in_chart(LOADED)],
    },
    Part {
        topic: Topic::Commits,
        arguments: &[
            "embedded",
            "--value-bytes=16",
            "--in-flight=4096",
            "--via=client",
            "--no-floor",
        ],
        rows: &[Row::new("producer: 16 B", |json| json).against(FLOOR_16)],
    },
    Part {
        topic: Topic::Commits,
        arguments: &["embedded", "--value-bytes=4096", "--in-flight=1024", "--batch=512"],
        rows: &[
            Row::baseline(FLOOR_4096, |json| &json["floor"]),
            Row::new("batches: 4 KiB", |json| json).against(FLOOR_4096),
        ],
    },
    Part {
        topic: Topic::Commits,
        arguments: &["embedded", "--in-flight=4096", "--batch=2048"],
        rows: &[
            Row::baseline(FLOOR_256, |json| &json["floor"]),
            Row::new("batches: 256 B", |json| json).against(FLOOR_256).in_chart(LOADED),
        ],
    },
    Part {
        topic: Topic::Shards,
        arguments: &["embedded", "--shards=100", "--in-flight=4096", "--no-floor"],
        rows: &[Row::new("100 shards: 256 B", |json| json).against(FLOOR_256).in_chart(LOADED)],
    },
    Part {
        topic: Topic::Shards,
        arguments: &["embedded", "--shards=1000", "--in-flight=4096", "--no-floor"],
        rows: &[Row::new("1,000 shards: 256 B", |json| json).against(FLOOR_256).in_chart(LOADED)],
    },
    Part {
        topic: Topic::Reads,
        arguments: &["reads", "--in-flight=512"],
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
