//! Options that the scenarios share, and the node arguments derived from them.

use std::path::PathBuf;

use clap::Args;
use coracle_bench::scratch::FileArgs;

/// A size limit that no run reaches.
pub const NEVER_MIB: u64 = 1 << 24;
/// A time limit that no run reaches, in seconds.
pub const NEVER_S: u64 = 7 * 24 * 3600;

/// The nodes' settings for the tiered log. Unset values use the scenario's default, or else the
/// server's.
#[derive(Args, Clone, Debug, Default)]
pub struct Tier {
    /// Size of the nodes' log segments
    #[arg(long, value_name = "MIB")]
    pub segment_mib: Option<u32>,
    /// Keep compacted segments as archive files
    #[arg(long)]
    pub archive: bool,
    /// Memory budget per node for the newest entries
    #[arg(long, value_name = "MIB")]
    pub log_memory_mib: Option<u64>,
    /// Disk budget per node for the log and snapshots
    #[arg(long, value_name = "MIB")]
    pub log_disk_mib: Option<u64>,
    /// Log size at which a shard takes a snapshot
    #[arg(long, value_name = "MIB")]
    pub snapshot_log_mib: Option<u64>,
    /// Time after which a shard takes a snapshot
    #[arg(long, value_name = "SECONDS")]
    pub snapshot_interval_s: Option<u64>,
    /// Amount of log that a shard keeps from before its snapshot
    #[arg(long, value_name = "MIB")]
    pub keep_log_mib: Option<u64>,
    /// How long the log is kept for a lagging follower
    #[arg(long, value_name = "SECONDS")]
    pub keep_log_s: Option<u64>,
    /// Rate limit per node for snapshot transfers
    #[arg(long, value_name = "MIB_PER_S")]
    pub transfer_mib_per_s: Option<u64>,
}

impl Tier {
    /// Returns the nodes' flags with their values.
    fn flags(&self) -> [(&'static str, Option<u64>); 7] {
        [
            ("--log-memory-mib", self.log_memory_mib),
            ("--log-disk-mib", self.log_disk_mib),
            ("--snapshot-log-mib", self.snapshot_log_mib),
            ("--snapshot-interval-s", self.snapshot_interval_s),
            ("--keep-log-mib", self.keep_log_mib),
            ("--keep-log-s", self.keep_log_s),
            ("--transfer-mib-per-s", self.transfer_mib_per_s),
        ]
    }
}

/// Options of the scenarios on a [`Stage`](super::stage::Stage).
#[derive(Args, Clone, Debug)]
pub struct Common {
    /// The server to start [default: the coracle next to this program]
    #[arg(long, value_name = "FILE")]
    pub server: Option<PathBuf>,
    #[command(flatten)]
    pub files: FileArgs,
    /// Keep the data directory and the logs
    #[arg(long)]
    pub keep: bool,
    /// Cores per node
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub cores: u16,
    /// Number of shards in the cluster
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub shards: u32,
    #[command(flatten)]
    pub tier: Tier,
    /// Pass no tiered log settings to the nodes, to compare with a server that has no tiered log
    #[arg(long)]
    pub bare: bool,
    /// An extra argument for all nodes, such as --server-arg=--start-on-damage; repeatable
    #[arg(long = "server-arg", value_name = "ARGUMENT", allow_hyphen_values = true)]
    pub server_args: Vec<String>,
    /// Number of independent clients [default: the scenario's]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub clients: Option<u32>,
    /// Commands that a client sends before it waits [default: the scenario's]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub pipeline: Option<u32>,
}

impl Common {
    /// Returns the nodes' flags for the tiered log.
    pub fn flags(&self, defaults: &Tier) -> Vec<String> {
        let mut arguments = Vec::new();
        let mut option = |name: &str, value: u64| {
            arguments.extend([name.to_owned(), value.to_string()]);
        };
        if let Some(mib) = self.tier.segment_mib {
            option("--segment-mib", mib.into());
        }
        if !self.bare {
            for ((name, asked), (_, default)) in self.tier.flags().into_iter().zip(defaults.flags())
            {
                if let Some(value) = asked.or(default) {
                    option(name, value);
                }
            }
            if self.tier.archive {
                arguments.push("--archive".to_owned());
            }
        }
        arguments
    }
}

#[cfg(test)]
mod tests {

    use coracle_bench::testing::parse;

    use super::*;

    #[test]
    fn what_is_asked_goes_before_the_scenarios_defaults() {
        let defaults = Tier { log_memory_mib: Some(1), keep_log_mib: Some(2), ..Tier::default() };
        let settings = |line: &str| parse::<Common>(line.split(' ')).flags(&defaults).join(" ");
        assert_eq!(settings("x --keep-log-mib 7"), "--log-memory-mib 1 --keep-log-mib 7");
        assert_eq!(settings("x --bare --archive"), "");
        assert_eq!(
            settings("x --archive --segment-mib 16"),
            "--segment-mib 16 --log-memory-mib 1 --keep-log-mib 2 --archive"
        );
    }
}
