//! Runs simulated clusters: a single seed with its event log, or many seeds.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::Parser;
use coracle_tools::sim::campaign::{Campaign, Failed, Total, run_caught};
use coracle_tools::sim::plan::Plan;
use coracle_tools::sim::scope::Scope;
use coracle_tools::sim::shrink::shrink;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::json;

/// Simulates whole clusters under faults, deterministically from a seed, and checks invariants.
///
/// With --seed or --plan, runs once and prints the event log. Otherwise runs many seeds on all
/// cores and shrinks a failure to a short plan, which --plan replays.
#[derive(Parser)]
#[command(version)]
struct Args {
    /// Run only this seed and print its event log.
    #[arg(long, conflicts_with_all = ["seeds", "minutes", "plan"])]
    seed: Option<u64>,
    /// Run only the plan in this TOML file and print its event log.
    #[arg(long, conflicts_with_all = ["seeds", "minutes"])]
    plan: Option<PathBuf>,
    /// Number of seeds to run [default: 1000, or what --minutes allows].
    #[arg(long)]
    seeds: Option<u64>,
    /// Stop starting new seeds after this many minutes.
    #[arg(long)]
    minutes: Option<f64>,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    first_seed: u64,
    /// Run the connection layer (the RESP server and the client library) for every seed, or for the
    /// plan. By default, one seed in four does.
    #[arg(long)]
    connections: bool,
    /// Use a short run with batches for every seed, or for the plan. By default, one seed in eight
    /// does.
    #[arg(long, conflicts_with = "connections")]
    batches: bool,
    /// Use a short run with state machines on disk for every seed, or for the plan.
    #[arg(long, conflicts_with_all = ["connections", "batches"])]
    durable: bool,
    /// Run the balancer and the catalog of created shards in every seed, or in the plan.
    #[arg(long, conflicts_with_all = ["connections", "batches", "durable"])]
    balancer: bool,
    /// Run an application with tables, timers and feeds in every seed, or in the plan.
    #[arg(long, conflicts_with_all = ["connections", "batches", "durable", "balancer"])]
    services: bool,
    /// Take an application through releases that change its tables in every seed, or in the plan. By
    /// default, one seed in sixteen does.
    #[arg(long, conflicts_with_all = ["connections", "batches", "durable", "balancer", "services"])]
    upgrades: bool,
    /// Run an application with request ids and messages between shards in every seed, or in the plan.
    #[arg(long, conflicts_with_all = ["connections", "batches", "durable", "balancer", "services", "upgrades"])]
    messages: bool,
    /// Run a machine with random numbers, panics and changing rules in every seed, or in the plan.
    #[arg(long, conflicts_with_all = ["connections", "batches", "durable", "balancer", "services", "upgrades", "messages"])]
    once: bool,
    /// Stop starting new seeds after a failure.
    #[arg(long)]
    until_failure: bool,
    /// Threads [default: all cores].
    #[arg(long)]
    jobs: Option<usize>,
    /// Maximum number of runs for shrinking a failure; 0 disables shrinking.
    #[arg(long, default_value_t = 300)]
    shrink_runs: u32,
    /// Directory for shrunk plans.
    #[arg(long, default_value = "target/sim")]
    out: PathBuf,
    /// Print a summary as JSON in the last line of the output.
    #[arg(long)]
    json: bool,
    /// Print only this many lines from the end of the event log.
    #[arg(long)]
    tail: Option<usize>,
}

impl Args {
    /// Returns the kind of run for `seed`.
    fn scope(&self, seed: u64) -> Scope {
        match &self.plan {
            _ if self.connections => Scope::Connections,
            _ if self.batches => Scope::Batches,
            _ if self.durable => Scope::Durable,
            _ if self.balancer => Scope::Balancer,
            _ if self.services => Scope::Services,
            _ if self.upgrades => Scope::Upgrades,
            _ if self.messages => Scope::Messages,
            _ if self.once => Scope::Once,
            Some(_) => Scope::Engine,
            None => Scope::of(seed),
        }
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    let single = match (&args.seed, &args.plan) {
        (Some(seed), _) => Some(Ok(args.scope(*seed).draw(*seed))),
        (None, Some(path)) => Some(read_plan(path)),
        (None, None) => None,
    };
    match single {
        Some(Ok(plan)) => tell(&args, &plan),
        Some(Err(error)) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
        None => campaign(&args),
    }
}

fn read_plan(path: &Path) -> Result<Plan, String> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    toml::from_str(&text)
        .map_err(|error| format!("{} is not a valid plan: {error}", path.display()))
}

fn tell(args: &Args, plan: &Plan) -> ExitCode {
    println!("{}", toml::to_string(plan).unwrap_or_default());
    let report = run_caught(plan, &|plan, story| args.scope(plan.seed).run(plan, story), true);
    let skipped = args.tail.map_or(0, |tail| report.story.len().saturating_sub(tail));
    for line in &report.story[skipped..] {
        println!("{line}");
    }
    println!(
        "\nsimulated {:.1} s in {} polls, requests: {} answered, {} refused, {} unknown; trace {:016x}",
        report.simulated.as_secs_f64(),
        report.polls,
        report.tally.replied,
        report.tally.refused,
        report.tally.unknown,
        report.trace_hash
    );
    match report.failure {
        None => {
            println!("no invariant was violated");
            ExitCode::SUCCESS
        }
        Some(failure) => {
            println!("{}", Failed { seed: plan.seed, failure });
            ExitCode::FAILURE
        }
    }
}

fn campaign(args: &Args) -> ExitCode {
    let campaign = Campaign {
        first_seed: args.first_seed,
        seeds: args.seeds.or(args.minutes.is_none().then_some(1000)),
        time: args.minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0)),
        until_failure: args.until_failure,
        jobs: args.jobs.unwrap_or_else(|| {
            std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
        }),
    };
    let bar = ProgressBar::new(campaign.seeds.unwrap_or(0));
    if let Ok(style) =
        ProgressStyle::with_template("{elapsed_precise} {wide_bar} {pos} seeds, {msg}")
    {
        bar.set_style(style);
    }
    if !std::io::stderr().is_terminal() {
        bar.set_draw_target(ProgressDrawTarget::hidden());
    }
    let draw = |seed| args.scope(seed).draw(seed);
    let runner = |plan: &Plan, story| args.scope(plan.seed).run(plan, story);
    let total = campaign.run_plans(&draw, &runner, &|total| {
        bar.set_position(total.seeds);
        bar.set_message(format!(
            "{:.0} a minute, {:.1} simulated hours, {} failed",
            total.seeds_per_minute(),
            total.simulated.as_secs_f64() / 3600.0,
            total.failures.len()
        ));
    });
    bar.finish_and_clear();
    summarise(&total);
    let mut failures = total.failures.clone();
    failures.sort_by_key(|failed| failed.seed);
    for failed in &failures {
        println!("\n{failed}");
    }
    if let Some(first) = failures.first() {
        explain(args, first);
    }
    if args.json {
        let list: Vec<_> = failures
            .iter()
            .map(|failed| {
                json!({
                    "seed": failed.seed,
                    "invariant": failed.failure.invariant,
                    "message": failed.failure.message,
                })
            })
            .collect();
        let seconds = total.elapsed.as_secs_f64();
        let summary = json!({
            "seeds": total.seeds,
            "connection_seeds": total.connection_seeds(),
            "batch_seeds": total.batch_seeds(),
            "failures": list,
            "seconds": seconds,
        });
        println!("{summary}");
    }
    if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn summarise(total: &Total) {
    println!(
        "{} seeds ({} of them twice) in {:.1} s: {:.0} seeds a minute, {:.1} simulated hours a minute, \
         {:.1} simulated hours in all",
        total.seeds,
        total.repeated,
        total.elapsed.as_secs_f64(),
        total.seeds_per_minute(),
        total.hours_per_minute(),
        total.simulated.as_secs_f64() / 3600.0
    );
    println!("{} seeds ran the connection layer", total.connection_seeds());
    println!("{} seeds ran batches", total.batch_seeds());
    let [replied, refused, unknown] = total.requests;
    println!("requests: {replied} answered, {refused} refused, {unknown} unknown");
    println!("faults:");
    for (kind, count) in &total.faults {
        println!("  {kind:<32} {count:>12}");
    }
    let probes = || {
        coracle_wal::probes()
            .map(|p| ("wal", p))
            .chain(coracle_raft::probes().map(|p| ("raft", p)))
            .chain(coracle_shard::probes().map(|p| ("shard", p)))
            .chain(coracle_engine::probes().map(|p| ("engine", p)))
    };
    println!("probes hit:");
    for (part, (name, count)) in probes().filter(|(_, (_, count))| *count > 0) {
        println!("  {part:<6} {name:<36} {count:>12}");
    }
    let never: Vec<_> = probes().filter(|(_, (_, count))| *count == 0).collect();
    if never.is_empty() {
        println!("every probe was hit");
    } else {
        println!("probes never hit:");
        never.iter().for_each(|(part, (name, _))| println!("  {part:<6} {name}"));
    }
}

/// Returns the commit of this program's sources, as reported by git.
fn commit() -> String {
    let git = |args: &[&str]| {
        let output =
            Command::new("git").args(args).current_dir(env!("CARGO_MANIFEST_DIR")).output();
        let output = output.ok().filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let Some(head) = git(&["rev-parse", "--short=12", "HEAD"]) else { return "unknown".to_owned() };
    let changed = git(&["status", "--porcelain"]).is_none_or(|changes| !changes.is_empty());
    format!("{head}{}", if changed { " with changes" } else { "" })
}

/// Shrinks a failure and prints how to reproduce it.
fn explain(args: &Args, failed: &Failed) {
    let options: Vec<String> = std::env::args().skip(1).collect();
    println!("\ncommit: {}, options: {}", commit(), options.join(" "));
    let scope = args.scope(failed.seed);
    let flag = match scope {
        Scope::Connections => " --connections",
        Scope::Batches => " --batches",
        Scope::Durable => " --durable",
        Scope::Balancer => " --balancer",
        Scope::Services => " --services",
        Scope::Upgrades => " --upgrades",
        Scope::Messages => " --messages",
        Scope::Once => " --once",
        _ => "",
    };
    println!("replay: cargo sim{flag} --seed {}", failed.seed);
    if args.shrink_runs == 0 || failed.failure.invariant == "determinism" {
        return;
    }
    let plan = scope.draw(failed.seed);
    let runner = |plan: &Plan, story| scope.run(plan, story);
    let shrunk = shrink(&plan, &failed.failure, &runner, args.shrink_runs);
    let path = args.out.join(format!("seed-{}.toml", failed.seed));
    let text = shrunk.to_toml();
    let written = std::fs::create_dir_all(&args.out).and_then(|()| std::fs::write(&path, &text));
    match written {
        Ok(()) => println!(
            "shrunk in {} runs to {} faults: cargo sim{flag} --plan {}",
            shrunk.runs,
            shrunk.plan.faults.len(),
            path.display()
        ),
        Err(error) => println!("cannot write {}: {error}; the plan:\n{text}", path.display()),
    }
}
