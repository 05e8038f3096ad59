//! The `coracle-bench` command: load tests, disk measurements, and tests of the tiered log.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use coracle::manual::Generate;

use crate::frame::{self, Fallible, ReportArgs};
use crate::{
    backup, compare, embedded, follow, handover, heartbeat, idle, load, pauses, reads, recovery,
    shards, store, suite, tiers, transfer, wal,
};

/// Benchmarks Coracle and the baselines that it is compared with.
#[derive(Parser)]
#[command(version, about)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    report: ReportArgs,
}

#[derive(Subcommand)]
enum Command {
    /// Load a cluster, or with --single any RESP server, and measure throughput and latency
    Load(Box<load::LoadArgs>),
    /// Load a cluster through the embedding API, without RESP
    Embedded(embedded::EmbeddedArgs),
    #[command(name = embedded::remote::SUBCOMMAND, hide = true)]
    EmbeddedChild(embedded::remote::ChildArgs),
    /// Run the YCSB workloads and faults on the store, which keeps its data on disk
    Store(store::StoreArgs),
    #[command(name = store::node::SUBCOMMAND, hide = true)]
    StoreNode(store::node::NodeArgs),
    /// Append to the logs of shards and follow them: throughput, latency, catch-up and retention
    Follow(follow::FollowArgs),
    #[command(name = follow::node::SUBCOMMAND, hide = true)]
    FollowNode(follow::node::NodeArgs),
    /// Back up and restore a node, compared with a durable copy of as many bytes
    Backup(backup::BackupArgs),
    #[command(name = backup::node::SUBCOMMAND, hide = true)]
    BackupNode(crate::nodes::ChildArgs),
    /// Compare ReadIndex reads and lease reads on an in-process cluster
    Reads(reads::ReadsArgs),
    /// Transfer leadership under load, and measure how long commits stall
    Handover(handover::HandoverArgs),
    /// Compare the log with the raw disk, and find the best sync method
    Wal(wal::WalArgs),
    /// Transfer a snapshot between two cores, compared with the raw disk and network
    Transfer(transfer::TransferArgs),
    /// Measure how fast a log is opened and replayed, compared with the raw disk
    Recovery(recovery::RecoveryArgs),
    /// Measure the cost of idle shards, and their failover time when a node dies
    Idle(idle::IdleArgs),
    /// Create, use and delete many shards, and measure their cost and their recovery
    Shards(shards::ShardsArgs),
    #[command(name = shards::node::SUBCOMMAND, hide = true)]
    ShardsNode(crate::nodes::ChildArgs),
    /// Compare heartbeats between two cores over their existing connection and over datagrams
    #[command(alias = "pulse")]
    Heartbeat(heartbeat::HeartbeatArgs),
    /// Measure how long other clients wait while one command affects many keys
    Pauses(pauses::PausesArgs),
    /// Test the tiered log, snapshots and snapshot transfer on a cluster of real processes
    Tiers(Box<tiers::TiersArgs>),
    /// Run a standard suite of a few minutes, and write coracle-suite.html and coracle-suite.json
    Suite(suite::SuiteArgs),
    /// Compare two JSON results, and fail on a regression
    Compare(compare::CompareArgs),
    /// Generate manual pages or shell completions
    #[command(subcommand)]
    Generate(Generate),
}

fn run(command: Command) -> Fallible {
    match command {
        Command::Load(args) => load::run(&args).map_err(Into::into),
        Command::Embedded(args) => embedded::run(&args).map_err(Into::into),
        Command::EmbeddedChild(args) => embedded::remote::run_child(&args),
        Command::Store(args) => store::run(&args).map_err(Into::into),
        Command::StoreNode(args) => store::node::run(&args),
        Command::Follow(args) => follow::run(&args),
        Command::FollowNode(args) => follow::node::run(&args),
        Command::Backup(args) => backup::run(&args),
        Command::BackupNode(args) => backup::node::run(&args),
        Command::Reads(args) => reads::run(&args).map_err(Into::into),
        Command::Handover(args) => handover::run(&args).map_err(Into::into),
        Command::Wal(args) => wal::run(&args).map_err(Into::into),
        Command::Transfer(args) => transfer::run(&args).map_err(Into::into),
        Command::Recovery(args) => recovery::run(&args).map_err(Into::into),
        Command::Shards(args) => shards::run(&args),
        Command::ShardsNode(args) => shards::node::run(&args),
        Command::Idle(args) => idle::run(&args).map_err(Into::into),
        Command::Heartbeat(args) => heartbeat::run(&args).map_err(Into::into),
        Command::Pauses(args) => pauses::run(&args).map_err(Into::into),
        Command::Tiers(args) => tiers::run(&args).map_err(Into::into),
        Command::Suite(args) => suite::run(&args),
        Command::Compare(args) => compare::run(&args).map_err(Into::into),
        Command::Generate(what) => what.run::<Cli>().map_err(Into::into),
    }
}

/// Runs the `coracle-bench` command.
pub fn main() -> ExitCode {
    coracle::abort_on_panic();
    coracle::tune_process();
    let Cli { command, mut report } = Cli::parse();
    if matches!(command, Command::Suite(_)) {
        report.html.get_or_insert_with(|| suite::PAGE.into());
        report.json.get_or_insert_with(|| "coracle-suite.json".into());
    }
    frame::run("coracle-bench", &report, || run(command))
}
