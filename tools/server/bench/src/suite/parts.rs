//! The parts of the suite: the commands to run, and the results to take from their JSON.

use clap::ValueEnum;
use serde_json::Value;

/// A topic of the suite.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Topic {
    /// Commits of one shard on three nodes
    Commits,
    /// Single proposals on many shards
    Shards,
    /// Latency of typed calls at a rising rate
    Latency,
    /// Failover of three processes
    Failover,
    /// The write-ahead log beside the device
    Log,
    /// Linearizable reads
    Reads,
    /// The store on one node, with data that fits in memory
    Store,
    /// Logs with readers on three nodes
    Feeds,
}

/// One command of the suite.
pub struct Part {
    pub topic: Topic,
    /// The command line, except for the options that set its duration and its files.
    pub arguments: &'static str,
    pub rows: &'static [Row],
}

/// One row of the summary.
pub struct Row {
    /// The name, by which `compare` also matches the rows of two runs.
    pub name: &'static str,
    /// The name of the baseline that the row is compared with, if any.
    pub against: Option<&'static str>,
    /// Selects the rate, or the object with the rate and the latency, from the JSON of the command.
    pub select: fn(&Value) -> &Value,
    pub unit: &'static str,
}

impl Part {
    /// Returns the options of the same load for the openraft benchmark, if it has that load.
    pub fn openraft_options(&self) -> Option<&'static str> {
        let options = self.arguments.strip_prefix("embedded ")?.trim_end_matches(" --no-floor");
        (self.topic != Topic::Failover && !options.contains("--via")).then_some(options)
    }
}

impl Row {
    /// Returns true if the row measures the machine rather than Coracle.
    pub fn is_baseline(&self) -> bool {
        PARTS.iter().flat_map(|part| part.rows).any(|row| row.against == Some(self.name))
    }

    const fn against(self, baseline: &'static str) -> Self {
        Self { against: Some(baseline), ..self }
    }
}

const fn row(name: &'static str, unit: &'static str, select: fn(&Value) -> &Value) -> Row {
    Row { name, against: None, select, unit }
}

const fn commits(name: &'static str) -> Row {
    row(name, COMMITS, |json| json)
}

const fn floor(name: &'static str) -> Row {
    row(name, COMMITS, |json| &json["floor"])
}

fn reads<'a>(json: &'a Value, mode: &str, in_flight: u32) -> &'a Value {
    let mut rows = json.as_array().into_iter().flatten();
    rows.find(|row| row["way"] == mode && row["in_flight"] == in_flight).unwrap_or(&Value::Null)
}

fn case<'a>(json: &'a Value, name: &str) -> &'a Value {
    let mut rows = json["rows"].as_array().into_iter().flatten();
    rows.find(|row| row["case"] == name).unwrap_or(&Value::Null)
}

fn figure<'a>(json: &'a Value, key: &str) -> &'a Value {
    &json["phases"][0]["figures"][key]
}

const COMMITS: &str = "commits/s";
const MIB: &str = "MiB/s";
const READS: &str = "reads/s";
const OPERATIONS: &str = "operations/s";

const SMALL: &str = "4 KiB, depth 1";
const LARGE: &str = "64 KiB, depth 1";
const FOLLOWER: &str = "on a follower, 0 ms old";

const FLOOR_16: &str = "floor: 16 B";
const FLOOR_OF_SHARDS: &str = "floor: 256 B, for shards";

/// The standard suite. Loads of one topic with the same floor share its measurement.
pub static PARTS: &[Part] = &[
    Part {
        topic: Topic::Commits,
        arguments: "embedded --via typed --in-flight 4096 --no-floor",
        rows: &[commits("typed calls").against(FLOOR_16)],
    },
    Part {
        topic: Topic::Commits,
        arguments: "embedded --value-bytes 16 --in-flight 4096",
        rows: &[floor(FLOOR_16), commits("single proposals: 16 B").against(FLOOR_16)],
    },
    Part {
        topic: Topic::Commits,
        arguments: "embedded --via client --value-bytes 16 --in-flight 4096 --no-floor",
        rows: &[commits("producer: 16 B").against(FLOOR_16)],
    },
    Part {
        topic: Topic::Commits,
        arguments: "embedded --value-bytes 16 --in-flight 4096 --batch 2048 --no-floor",
        rows: &[commits("batches: 16 B").against(FLOOR_16)],
    },
    Part {
        topic: Topic::Commits,
        arguments: "embedded --in-flight 4096 --batch 2048",
        rows: &[floor("floor: 256 B"), commits("batches: 256 B").against("floor: 256 B")],
    },
    Part {
        topic: Topic::Commits,
        arguments: "embedded --value-bytes 4096 --in-flight 1024 --batch 512",
        rows: &[floor("floor: 4 KiB"), commits("batches: 4 KiB").against("floor: 4 KiB")],
    },
    Part {
        topic: Topic::Commits,
        arguments: "embedded --in-flight 1 --no-floor",
        rows: &[commits("one commit at a time: 256 B")],
    },
    Part {
        topic: Topic::Shards,
        arguments: "embedded --in-flight 4096",
        rows: &[floor(FLOOR_OF_SHARDS), commits("1 shard: 256 B").against(FLOOR_OF_SHARDS)],
    },
    Part {
        topic: Topic::Shards,
        arguments: "embedded --shards 100 --in-flight 4096 --no-floor",
        rows: &[commits("100 shards: 256 B").against(FLOOR_OF_SHARDS)],
    },
    Part {
        topic: Topic::Shards,
        arguments: "embedded --shards 1000 --in-flight 4096 --no-floor",
        rows: &[commits("1,000 shards: 256 B").against(FLOOR_OF_SHARDS)],
    },
    Part {
        topic: Topic::Latency,
        arguments: "embedded --via typed --in-flight 4096 --sweep --sweep-steps 5 --warmup 1",
        rows: &[
            row("20 % of capacity", COMMITS, |json| &json["sweep"]["steps"][0]),
            row("40 % of capacity", COMMITS, |json| &json["sweep"]["steps"][1]),
            row("60 % of capacity", COMMITS, |json| &json["sweep"]["steps"][2]),
            row("80 % of capacity", COMMITS, |json| &json["sweep"]["steps"][3]),
            row("100 % of capacity", COMMITS, |json| &json["sweep"]["steps"][4]),
        ],
    },
    Part {
        topic: Topic::Failover,
        arguments: "embedded --processes --rate 1000 --fault kill-leader@2 --seconds 6",
        rows: &[commits("leader killed")],
    },
    Part {
        topic: Topic::Log,
        arguments: "scenario wal --only 'depth 1'",
        rows: &[
            row("device: 4 KiB", MIB, |json| &case(json, SMALL)["raw"]),
            row("log: 4 KiB", MIB, |json| &case(json, SMALL)["wal"]).against("device: 4 KiB"),
            row("device: 64 KiB", MIB, |json| &case(json, LARGE)["raw"]),
            row("log: 64 KiB", MIB, |json| &case(json, LARGE)["wal"]).against("device: 64 KiB"),
        ],
    },
    Part {
        topic: Topic::Log,
        arguments: "scenario wal --only '1 KiB x 1024 in flight'",
        rows: &[
            row("device: 1 MiB", MIB, |json| &json["rows"][0]["raw"]),
            row("log: 1 KiB, 1,024 in flight", MIB, |json| &json["rows"][0]["wal"])
                .against("device: 1 MiB"),
        ],
    },
    Part {
        topic: Topic::Reads,
        arguments: "scenario reads --seconds 1 --rounds 1",
        rows: &[
            row("ReadIndex: 1 in flight", READS, |json| reads(json, "by ReadIndex", 1)),
            row("lease: 1 in flight", READS, |json| reads(json, "by lease", 1)),
            row("follower: 1 in flight", READS, |json| reads(json, FOLLOWER, 1)),
            row("ReadIndex: 512 in flight", READS, |json| reads(json, "by ReadIndex", 512)),
            row("lease: 512 in flight", READS, |json| reads(json, "by lease", 512)),
            row("follower: 512 in flight", READS, |json| reads(json, FOLLOWER, 512)),
        ],
    },
    Part {
        topic: Topic::Store,
        arguments: "scenario store --nodes 1 --records 200000 --placement range --phases a,c,e",
        rows: &[
            row("store: load", OPERATIONS, |json| &json["phases"][0]),
            row("YCSB A: half updates", OPERATIONS, |json| &json["phases"][1]),
            row("YCSB C: reads", OPERATIONS, |json| &json["phases"][2]),
            row("YCSB E: scans", OPERATIONS, |json| &json["phases"][3]),
        ],
    },
    Part {
        topic: Topic::Feeds,
        arguments: "scenario follow --phases stream",
        rows: &[row("appended and read", "messages/s", |json| figure(json, "consumed_per_second"))],
    },
    Part {
        topic: Topic::Feeds,
        arguments: "scenario follow --phases catch-up --backlog-mib 128 --busy-shards 4",
        rows: &[
            row("device: reading", MIB, |json| figure(json, "raw_mib_per_second")),
            row("reading a backlog", MIB, |json| figure(json, "idle_reader_mib_per_second"))
                .against("device: reading"),
        ],
    },
];
