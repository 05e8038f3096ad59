//! The command line of `coraclectl`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::str::FromStr;

use clap::{Arg, ArgAction, CommandFactory as _, Parser, Subcommand};
use coracle::admin::limits::VERIFY_SHARDS_MAX;
use coracle::{Member, ShardId};
use coracle_server::manual::Generate;

pub use super::backup::{ImportArgs, RestoreArgs, TargetArgs};
use super::balancer::{BalancerArgs, GrowArgs, ShrinkArgs};
use super::catalog::CatalogArgs;
use super::certs::CertsArgs;
use super::contents::ContentsCommand;
use super::health::HealthArgs;
use super::inspect::InspectArgs;
use super::recover::{self, RecoverArgs};
use super::stdio;
use super::tail::TailArgs;
pub use super::top::TopArgs;
pub use super::trace::TraceArgs;

/// A command line with one of the commands in [`Command`].
pub type Args = CommandLine<Command>;

/// Manages a Coracle cluster.
///
/// It connects to the admin port of any node. A command with several steps can be interrupted; run
/// it again to continue.
#[derive(Debug, Parser)]
#[command(name = "coraclectl", version)]
pub struct CommandLine<C: Subcommand> {
    /// Admin address of a node, or a comma-separated list in case one is down.
    #[arg(long, global = true, env = "CORACLE_ADMIN", default_value = "127.0.0.1:9001")]
    #[arg(value_name = "HOST:PORT", value_delimiter = ',')]
    pub admin: Vec<String>,
    /// Print one JSON document instead of tables.
    #[arg(long, global = true)]
    pub json: bool,
    /// Timeout for the command; applies per shard in a backup, and per batch of keys in a restore.
    #[arg(long, global = true, default_value_t = 60, value_name = "S")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub timeout_s: u64,
    /// File with the admin token.
    #[arg(
        long,
        global = true,
        env = "CORACLE_TOKEN_FILE",
        value_name = "FILE",
        help_heading = "Security"
    )]
    pub token_file: Option<PathBuf>,
    /// TLS.
    #[command(flatten)]
    pub tls: crate::tls::ConnectorArgs,
    /// Command.
    #[command(subcommand)]
    pub command: C,
}

impl<C: Subcommand> CommandLine<C> {
    /// Replaces the command, and keeps the options.
    pub(super) fn map<D: Subcommand>(self, map: impl FnOnce(C) -> D) -> CommandLine<D> {
        let Self { admin, json, timeout_s, token_file, tls, command } = self;
        CommandLine { admin, json, timeout_s, token_file, tls, command: map(command) }
    }
}

/// Returns the definition of the command line.
pub(super) fn command() -> clap::Command {
    let command = CommandLine::<AnyCommand>::command();
    let neighbours = [("undrain", "drain"), ("backups", "backup"), ("prune", "backup")];
    neighbours.into_iter().fold(command, |command, (name, after)| {
        let order = command.find_subcommand(after).map_or(0, clap::Command::get_display_order);
        command.mut_subcommand(name, |it| it.display_order(order))
    })
}

/// Returns the flags of `shards`, for which [`Command`] cannot gain fields.
fn shards_flags() -> [Arg; 2] {
    let [all, top] =
        ["all", "top"].map(|name| Arg::new(name).long(name).action(ArgAction::SetTrue));
    [
        all.help(
            "List all created shards, and not only 100, of which those with problems come first",
        ),
        top.conflicts_with_all(["all", "shards"])
            .help("List only the 20 shards with the most calls, processor time and data"),
    ]
}

/// Returns the flags of `backup`, for which [`Command`] cannot gain fields.
fn backup_flags() -> [Arg; 2] {
    let rate = Arg::new("rate_mib").long("rate-mib").value_name("MIB");
    let full = Arg::new("full").long("full").action(ArgAction::SetTrue);
    [
        rate.value_parser(clap::value_parser!(u32)).help("Copy at most this many MiB per second"),
        full.help("Copy everything, and share no file with earlier backups"),
    ]
}

/// The values of the flags that [`Command`] has no fields for.
#[derive(Clone, Copy, Default)]
pub(super) struct Extras {
    pub(super) lists_all: bool,
    pub(super) lists_top: bool,
    pub(super) rate_mib: Option<u32>,
    pub(super) is_full: bool,
}

impl Extras {
    pub(super) fn of(matches: &clap::ArgMatches) -> Self {
        let backup = matches.subcommand_matches("backup");
        Self {
            lists_all: matches.subcommand_matches("shards").is_some_and(|it| it.get_flag("all")),
            lists_top: matches.subcommand_matches("shards").is_some_and(|it| it.get_flag("top")),
            rate_mib: backup.and_then(|it| it.get_one("rate_mib").copied()),
            is_full: backup.is_some_and(|it| it.get_flag("full")),
        }
    }
}

// `Command` cannot grow, because programs may match on it exhaustively. New commands go here.
#[derive(Debug, Subcommand)]
pub(super) enum AnyCommand {
    /// Check the health of the cluster, or whether a node is safe to stop.
    ///
    /// Exits with 0 if all nodes take part, even if there are warnings; with 3 if the cluster is
    /// degraded, or the node is not safe to stop; with 4 if writes fail; and with 1 if no node
    /// answers.
    Health(HealthArgs),
    /// Check that the replicas of each shard have the same state.
    ///
    /// Exits with 0 if all replicas are equal; with 4 if some differ; with 3 if none differ, but not
    /// all were compared; and with 1 if no node answers. --timeout-s applies to each shard.
    Verify(VerifyArgs),
    /// Let the other shards switch to a new machine version although these have not passed.
    ///
    /// After that switch, the previous program cannot return. An excluded shard keeps serving at its
    /// old version, and switches once it passes its rehearsal. All nodes must be up.
    Exclude(ExcludeArgs),
    /// Print the events of a shard, or the commands in its log, and optionally follow new ones.
    ///
    /// The peer ports of the nodes must be reachable. Typed events and the changes of a store are
    /// shown as JSON. With --json, each whole line is a JSON document.
    Tail(TailArgs),
    #[command(flatten)]
    Contents(ContentsCommand),
    /// Show or control the balancer, which places replicas and leaders automatically.
    Balancer(BalancerArgs),
    /// Add members, and wait until the balancer has given them their share of the replicas.
    Grow(GrowArgs),
    /// Let the balancer empty members, and then remove them from the cluster.
    Shrink(ShrinkArgs),
    /// Create, list and delete shards by name, in a cluster whose program registers kinds of shards.
    Catalog(CatalogArgs),
    /// Create TLS certificates for nodes, operators and applications.
    ///
    /// Each gets a directory in DIR, for --tls-dir. The first run also creates DIR/authority, which
    /// later runs need to add more: keep it secret, and off the nodes. Nothing is overwritten.
    Certs(CertsArgs),
    #[command(flatten)]
    Basic(Command),
    /// List the backups of embedded state machines in a directory.
    Backups {
        /// The directory.
        #[arg(value_parser = stdio::directory())]
        dir: PathBuf,
    },
    /// Remove old backups of embedded state machines, after verifying the newest.
    Prune {
        /// The directory.
        #[arg(value_parser = stdio::directory())]
        dir: PathBuf,
        /// The number of backups to keep.
        #[arg(long, value_name = "N")]
        keep: usize,
    },
    /// Let a drained node lead again; `transfer --spread` then gives it its share of the leaders.
    Undrain {
        /// The node.
        #[arg(value_name = "ID")]
        node: u64,
    },
}

/// The arguments of `exclude`.
#[derive(Debug, clap::Args)]
pub(super) struct ExcludeArgs {
    /// The shards, by number or name, such as 0-3,7,orders.
    #[arg(value_name = "SHARDS")]
    pub(super) shards: Shards,
    /// The version to which this applies [default: the newest that a replica's program has].
    #[arg(long, value_name = "N")]
    pub(super) machine_version: Option<u32>,
    /// Make the other shards wait for these again.
    #[arg(long, conflicts_with = "machine_version")]
    pub(super) undo: bool,
}

/// The subcommands of `coraclectl`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show the nodes: cores, leaders, replicas, settings, problems.
    Status,
    /// Watch the nodes: rates, latencies, leaders, problems.
    Top(TopArgs),
    /// Record a timeline of requests, commits and flushes.
    Trace(TraceArgs),
    /// Show the members and their addresses.
    Members,
    /// Show the shards: leader, members, replication lag.
    #[command(args(shards_flags()))]
    Shards {
        /// Only these shards, by number or name, such as 0-3,7,orders.
        #[arg(value_name = "SHARDS")]
        shards: Option<Shards>,
    },
    /// Add members to the cluster, with learner replicas of its shards.
    Add {
        /// The new members; for an existing member, its id is enough.
        #[arg(required = true, value_name = "ID=[CLIENT_HOST:PORT,]PEER_HOST:PORT")]
        members: Vec<Newcomer>,
        /// Only for these shards, by number or name, such as 0-3,7,orders.
        #[arg(long, value_name = "SHARDS")]
        shards: Option<Shards>,
        /// Promote them to voters once they have caught up.
        #[arg(long)]
        promote: bool,
    },
    /// Promote learners to voters once they have caught up.
    Promote(OnNodes),
    /// Demote voters to learners, which receive the log but do not vote.
    Demote(OnNodes),
    /// Remove members from all shards and from the cluster; with --shards, only from these shards.
    Remove(OnNodes),
    /// Replace a node with another in all shards, and remove it from the cluster.
    Replace {
        /// The old node.
        #[arg(value_name = "OLD")]
        old: u64,
        /// The new node; for an existing member, its id is enough.
        #[arg(value_name = "NEW_ID[=[CLIENT_HOST:PORT,]PEER_HOST:PORT]")]
        new: Newcomer,
    },
    /// Transfer the leadership of a shard, or balance the leaders of all shards.
    Transfer {
        /// The number or name of the shard.
        #[arg(value_name = "SHARD", required_unless_present = "spread", conflicts_with = "spread")]
        shard: Option<u32>,
        /// The new leader [default: the voter that can take over soonest].
        #[arg(long, value_name = "ID", conflicts_with = "spread")]
        to: Option<u64>,
        /// Balance the number of leaders per node.
        #[arg(long)]
        spread: bool,
    },
    /// Move replicas from one node to another.
    Move {
        /// The shards, by number or name, such as 3 or 0-3,7,orders.
        #[arg(value_name = "SHARDS")]
        shards: Shards,
        /// The node to move them from.
        #[arg(long, value_name = "ID")]
        from: u64,
        /// The node to move the replicas to.
        #[arg(long, value_name = "ID")]
        to: u64,
    },
    /// Transfer all leadership away from a node and keep it from leading until `undrain` or a restart.
    Drain {
        /// The node.
        #[arg(value_name = "ID")]
        node: u64,
    },
    /// Take snapshots of a node's replicas.
    Snapshot {
        /// The number or name of the shard [default: all].
        #[arg(value_name = "SHARD")]
        shard: Option<u32>,
        /// The node [default: the one given by --admin].
        #[arg(long, value_name = "ID")]
        node: Option<u64>,
    },
    /// Change a setting of a running node until it restarts; without a name, list the settings.
    Set {
        /// Name of the setting.
        #[arg(value_name = "NAME", requires = "value")]
        name: Option<String>,
        /// New value.
        #[arg(value_name = "VALUE", allow_negative_numbers = true)]
        value: Option<String>,
        /// Target node; defaults to the node that coraclectl is connected to.
        #[arg(long, value_name = "ID", conflicts_with = "all")]
        node: Option<u64>,
        /// On all nodes.
        #[arg(long)]
        all: bool,
    },
    /// Back up the running cluster, with a point-in-time copy of each shard.
    #[command(args = backup_flags())]
    Backup {
        /// The directory of the cluster's backups. The Redis server needs a new one each time.
        #[arg(value_parser = stdio::directory())]
        dir: PathBuf,
    },
    /// Verify a backup, or restore it to a new cluster of any size, or restore one shard.
    Restore(RestoreArgs),
    /// Write all keys to an RDB file, which Redis can load.
    Export {
        /// The new file, or - for standard output.
        file: PathBuf,
    },
    /// Copy string keys and their expiry from Redis or Valkey.
    Import(ImportArgs),
    /// Show the contents of a node's data directory, or the log entries of a shard. Read-only; the
    /// node may be running.
    Inspect(InspectArgs),
    /// Recover a cluster that has permanently lost a majority of its nodes, using the data
    /// directories of the survivors. First lists what may be lost, and asks for confirmation.
    #[command(args(recover::MoreArgs::definitions()))]
    Recover(RecoverArgs),
    /// Generate manual pages or shell completions.
    #[command(subcommand)]
    Generate(Generate),
}

impl Command {
    /// Returns whether standard output carries the command's data, and must not get messages.
    pub(super) fn writes_data_to_stdout(&self) -> bool {
        match self {
            Self::Export { file } | Self::Trace(TraceArgs { file, .. }) => stdio::is_dash(file),
            _ => false,
        }
    }
}

/// Nodes to operate on, optionally limited to some shards.
#[derive(Debug, clap::Args)]
pub struct OnNodes {
    /// The nodes.
    #[arg(required = true, value_name = "ID")]
    pub nodes: Vec<u64>,
    /// Only in these shards, by number or name, such as 0-3,7,orders.
    #[arg(long, value_name = "SHARDS")]
    pub shards: Option<Shards>,
}

/// A node to add: either a new member with its addresses, or an existing member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Newcomer {
    /// A new member, to be added to the member table.
    Member(Member),
    /// The id of an existing member.
    Known(u64),
}

impl Newcomer {
    /// Returns the node id.
    #[must_use]
    pub fn id(&self) -> u64 {
        match self {
            Self::Member(member) => member.id.0,
            Self::Known(id) => *id,
        }
    }
}

impl FromStr for Newcomer {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.trim().parse() {
            Ok(id) => Ok(Self::Known(id)),
            Err(_) => text
                .parse()
                .map(Self::Member)
                .map_err(|e: coracle::error::ConfigError| e.to_string()),
        }
    }
}

/// A list of shard numbers and ranges, such as `0-3,7`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shards(pub BTreeSet<ShardId>);

impl FromStr for Shards {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let malformed = || format!("invalid shard list '{text}'; expected a list such as 0-3,7");
        let mut shards = BTreeSet::new();
        for part in text.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let number = |text: &str| text.trim().parse::<u32>().map_err(|_| malformed());
            let (first, last) = (number(first)?, number(last)?);
            let is_possible = match ShardId(first).is_fixed() {
                true => last < coracle::limits::SHARDS_MAX,
                false => last.saturating_sub(first) as usize <= coracle::shards::CREATED_SHARDS_MAX,
            };
            if first > last || !is_possible {
                return Err(malformed());
            }
            shards.extend((first..=last).map(ShardId));
        }
        Ok(Self(shards))
    }
}

/// The arguments of `verify`.
#[derive(Debug, clap::Args)]
pub(super) struct VerifyArgs {
    /// Only these shards, by number or name, such as 0-3,7,orders.
    #[arg(value_name = "SHARDS")]
    pub(super) shards: Option<Shards>,
    /// Number of shards to compare at once. A state in memory blocks its core while it is read.
    #[arg(long, value_name = "N", default_value_t = 4)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(VERIFY_SHARDS_MAX)))]
    pub(super) parallel: u16,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        CommandLine::<AnyCommand>::command().debug_assert();
        let help = command().render_help().to_string();
        let commands = Vec::from_iter(help.lines().filter_map(|it| it.split_whitespace().next()));
        assert!(commands.windows(2).any(|pair| pair == ["drain", "undrain"]), "{help}");
    }

    #[test]
    fn lists_of_shards_are_read() {
        let read = |text: &str| {
            text.parse::<Shards>().map(|shards| shards.0.into_iter().map(|s| s.0).collect())
        };
        assert_eq!(read("0-3,7"), Ok(vec![0, 1, 2, 3, 7]));
        assert_eq!(read(" 5 , 5"), Ok(vec![5]));
        for bad in ["", "a", "3-1", "-1", "0-", "0-4294967295", "16384", "1,,2"] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_newcomer_has_addresses_or_is_known() {
        assert_eq!("4".parse(), Ok(Newcomer::Known(4)));
        let member = "4=a:1,b:2".parse::<Newcomer>().unwrap();
        assert!(matches!(&member, Newcomer::Member(member) if member.peer_port == 2));
        assert_eq!("4=a:1".parse(), Ok(Newcomer::Member(Member::at(coracle::NodeId(4), "a", 1))));
        assert!("4=a".parse::<Newcomer>().is_err_and(|error| error.contains("ID=CLIENT_HOST")));
    }

    #[test]
    fn what_makes_no_sense_is_refused() {
        let refused =
            |line: &str| CommandLine::<AnyCommand>::try_parse_from(line.split(' ')).is_err();
        for line in [
            "coraclectl",
            "coraclectl conquer",
            "coraclectl transfer",
            "coraclectl transfer 3 --spread",
            "coraclectl transfer --spread --to 2",
            "coraclectl move 3 --from 1",
            "coraclectl add",
            "coraclectl set priority",
            "coraclectl set priority 1 --all --node 2",
            "coraclectl --timeout-s 0 status",
            "coraclectl health --strict --safe-to-stop 1",
            "coraclectl verify --parallel 0",
            "coraclectl tail",
            "coraclectl tail 0 --from middle",
            "coraclectl tail 0 --from first --stored billing",
        ] {
            assert!(refused(line), "{line}");
        }
        for line in ["coraclectl set priority -3", "coraclectl set", "coraclectl status --json"] {
            assert!(!refused(line), "{line}");
        }
    }
}
