//! The `coracle-bench` command: load tests, the device probe, and trials of the tiered log.

mod embedded;
mod flame;
mod handover;
mod idle;
mod load;
mod page;
mod pauses;
mod pulse;
mod reads;
mod recovery;
mod report;
mod scratch;
mod tiers;
mod transfer;
mod wal;

use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use coracle::manual::Generate;

use crate::page::Page;

/// Measures Coracle, and what it is to be compared with.
#[derive(Parser)]
#[command(version, about)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Also write the results, with charts, to this page
    #[arg(long, global = true, value_name = "FILE", help_heading = "Report")]
    html: Option<PathBuf>,
    /// Draw the run of an earlier page beside this one
    #[arg(long, global = true, value_name = "FILE", requires = "html", help_heading = "Report")]
    beside: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Command {
    /// Load a cluster, or with --single any RESP server, and measure throughput and latency
    Load(Box<load::LoadArgs>),
    /// Load an in-process cluster through the embedding API
    Embedded(embedded::EmbeddedArgs),
    #[command(name = embedded::remote::SUBCOMMAND, hide = true)]
    EmbeddedClient(embedded::remote::ChildArgs),
    /// Read from an in-process cluster by rounds of ReadIndex and by leases, side by side
    Reads(reads::ReadsArgs),
    /// Hand leadership from node to node under load, and measure how long nothing is committed
    Handover(handover::HandoverArgs),
    /// Measure a disk: the raw device and the log on it side by side, and which sync method is right
    Wal(wal::WalArgs),
    /// Pull a snapshot from one core to another, beside the raw disk and the raw network
    Transfer(transfer::TransferArgs),
    /// Measure how fast a log is opened and read back, beside the raw device
    Recovery(recovery::RecoveryArgs),
    /// Measure what idle shards cost, and how quickly they have leaders again when a node dies
    Idle(idle::IdleArgs),
    /// Compare heartbeats between two cores over the connection they have with datagrams
    #[command(alias = "pulse")]
    Heartbeat(pulse::PulseArgs),
    /// Measure how long others wait while one command concerns very many keys
    Pauses(pauses::PausesArgs),
    /// Put the tiered log, snapshots and their transfer to the test on a cluster of real processes
    Tiers(Box<tiers::TiersArgs>),
    /// Generate manual pages or shell completions
    #[command(subcommand)]
    Generate(Generate),
}

fn run(cli: Cli) -> Result<(), Box<dyn Error>> {
    let page = cli.html.map(|path| Page::begin(&path, cli.beside.as_deref())).transpose()?;
    let result: Result<(), Box<dyn Error>> = match cli.command {
        Command::Load(args) => load::run(&args).map_err(Into::into),
        Command::Embedded(args) => embedded::run(&args).map_err(Into::into),
        Command::EmbeddedClient(args) => embedded::remote::run_child(&args),
        Command::Reads(args) => reads::run(&args).map_err(Into::into),
        Command::Handover(args) => handover::run(&args).map_err(Into::into),
        Command::Wal(args) => wal::run(&args).map_err(Into::into),
        Command::Transfer(args) => transfer::run(&args).map_err(Into::into),
        Command::Recovery(args) => recovery::run(&args).map_err(Into::into),
        Command::Idle(args) => idle::run(&args).map_err(Into::into),
        Command::Heartbeat(args) => pulse::run(&args).map_err(Into::into),
        Command::Pauses(args) => pauses::run(&args).map_err(Into::into),
        Command::Tiers(args) => tiers::run(&args).map_err(Into::into),
        Command::Generate(what) => what.run::<Cli>().map_err(Into::into),
    };
    if let Err(error) = &result {
        page::text(&format!("FAILED: {error}\n"));
    }
    result.and(page.map_or(Ok(()), Page::finish).map_err(Into::into))
}

fn main() -> ExitCode {
    coracle::abort_on_panic();
    coracle::tune_process();
    match run(Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("coracle-bench: {error}");
            ExitCode::FAILURE
        }
    }
}
