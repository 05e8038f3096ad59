//! The program `coracle-bench`.
//!
//! This crate has the load tester for Redis servers and the server's scenarios. The commands that
//! need no server come from `coracle-scenarios`.

mod load;
mod scenarios;
mod suite;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use coracle_bench::compare;
use coracle_bench::frame::{self, Fallible, ReportArgs};
use coracle_scenarios::{apps, embedded, log};
use coracle_server::manual::Generate;

use crate::scenarios::{Child, Scenario};

const EXIT_CODES: &str =
    "Exit codes: 0 success, 1 failed run or check, 2 usage error, 130 interrupted";

/// Measures Coracle, any Redis server, and the machine that they run on.
#[derive(Parser)]
#[command(version, after_help = EXIT_CODES)]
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
    /// Load a bank or a shop, which keep their state in tables
    App(apps::command::AppArgs),
    /// Load a cluster through the embedding API, without RESP
    Embedded(embedded::EmbeddedArgs),
    #[command(name = embedded::remote::SUBCOMMAND, hide = true)]
    EmbeddedChild(embedded::remote::ChildArgs),
    /// Load the write-ahead log alone
    Log(Box<log::LogArgs>),
    /// Run a prepared measurement; `scenario --help` lists them
    #[command(subcommand, subcommand_value_name = "NAME", subcommand_help_heading = "Scenarios")]
    Scenario(Box<Scenario>),
    #[command(subcommand, hide = true)]
    Node(Box<Child>),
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
        Command::Load(args) => load::run(&args),
        Command::App(args) => apps::command::run(&args),
        Command::Embedded(args) => embedded::run(&args),
        Command::Log(args) => log::run(&args),
        Command::EmbeddedChild(args) => embedded::remote::run_child(&args),
        Command::Scenario(scenario) => scenario.run(),
        Command::Node(child) => child.run(),
        _ if frame::is_profiled() => Err("--flamegraph needs a single load or scenario".into()),
        Command::Suite(args) => suite::run(&args),
        Command::Compare(args) => compare::run(&args).map_err(Into::into),
        Command::Generate(what) => what.run::<Cli>().map_err(Into::into),
    }
}

fn main() -> ExitCode {
    coracle::process::abort_on_panic();
    coracle::process::tune_process();
    let Cli { command, mut report } = Cli::parse();
    if matches!(command, Command::Suite(_)) {
        report.html.get_or_insert_with(|| suite::PAGE.into());
        report.json.get_or_insert_with(|| "coracle-suite.json".into());
    }
    frame::run("coracle-bench", &report, || run(command))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Typical command lines, and one with an option before the command.
    const LINES: &str = "\
        suite
        suite --quick --only log,commits
        suite --rounds 3
        load --addr 127.0.0.1:7001 --clients 64
        load --addr 127.0.0.1:7001 --rate 10000
        load --addr 127.0.0.1:7001 --ycsb a --check
        load --addr 127.0.0.1:7001 --workload sessions.toml --sweep --p99-ms 10 --hdr-log run.hlog
        load --single
        load --flamegraph out.svg
        load --html before.html
        load --pipeline 16 --html after.html --beside before.html
        embedded --batch 8 --via client
        embedded --flamegraph out.svg
        embedded --rate 100 --json b.json
        embedded --processes --sweep --html out.html --flamegraph out.svg
        embedded --processes --rate 50 --fault kill-leader@1 --hdr-log out.hlog
        embedded --processes --fault pause-leader@1 --pause-seconds 1
        embedded --no-floor --sweep --sweep-steps 6 --p99-ms 150 --html sweep.html
        embedded serve node.toml
        embedded serve node.toml --flamegraph out.svg
        embedded --addr 127.0.0.1:8001 --tls-ca tls.pem --tls-cert tls.pem --rate 200
        compare a.json b.json --threshold 25
        scenario store --records 1000000
        scenario store --records 15800000 --cgroup-mib 512 --phases a,c,block,restart,rebuild
        scenario follow
        scenario follow --phases catch-up --backlog-mib 1024
        scenario shards --count 10000 --no-faults --no-snapshots
        scenario reads
        scenario handover --in-flight 64
        scenario wal --dir .
        scenario recovery --dir .
        scenario transfer --dir .
        scenario heartbeat
        scenario pauses --addr 127.0.0.1:7001
        scenario pauses --deleted 100000
        scenario idle --shards 1000
        scenario memory --entries 10000 --log-memory-mib 256
        scenario endurance --gib 50
        scenario rejoin --interrupt
        scenario restart --strict --json out.json --dir . --server coracle
        scenario snapshot --seconds 6 --load-percent 30
        --html wal scenario heartbeat";

    #[test]
    fn typical_command_lines_parse() {
        for line in LINES.lines() {
            let words = ["coracle-bench"].into_iter().chain(line.split_whitespace());
            let parsed = Cli::try_parse_from(words);
            assert_eq!(parsed.err().map(|error| error.to_string()), None, "{line}");
        }
    }
}
