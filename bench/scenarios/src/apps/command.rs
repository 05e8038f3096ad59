//! `coracle-bench app`: loads an application through the [harness](coracle_bench::harness).

use clap::{Args, Subcommand};
use coracle_bench::frame::{self, Fallible};
use coracle_bench::harness::measure::{self, measure};
use coracle_bench::harness::options::RunArgs;
use coracle_bench::harness::serve::{self, ServeArgs};
use coracle_bench::harness::site::Site;
use coracle_bench::interrupt;
use coracle_bench::report::grouped;
use serde::Serialize;

use super::options::{Data, Name, Storage};
use super::workload;

/// Options of `coracle-bench app`.
#[derive(Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(mut_args = |arg| match arg.get_id().as_str() {
    "in_flight" => arg.default_value("8192"),
    "read_percent" => arg
        .default_value_if("app", "shop", "20")
        .hide_default_value(true)
        .help("Percentage of requests that are queries [default: 0 for bank, 20 for shop]"),
    "batch" => arg.hide(true),
    "addr" => arg.conflicts_with("Storage"),
    _ => arg.global(false),
})]
pub struct AppArgs {
    #[command(subcommand)]
    command: Option<Command>,
    /// The application
    #[arg(required = true)]
    app: Option<Name>,
    #[command(flatten)]
    storage: Storage,
    #[command(flatten)]
    data: Data,
    /// After the run, also check that the replicas of each shard have the same state
    #[arg(long, help_heading = "Cluster")]
    check: bool,
    #[command(flatten)]
    run: Box<RunArgs>,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// Run one node of an application, to be loaded with --addr
    Serve {
        /// The application
        app: Name,
        #[command(flatten)]
        node: ServeArgs,
        #[command(flatten)]
        storage: Storage,
    },
}

#[derive(Serialize)]
struct Asked {
    app: &'static str,
    /// Absent for a remote cluster.
    #[serde(flatten)]
    storage: Option<Storage>,
    #[serde(flatten)]
    data: Data,
}

#[derive(Serialize)]
struct Outcome {
    asked: Asked,
    command_bytes: usize,
    /// The writes that the tables show. Absent if the check failed or was skipped.
    applied: Option<u64>,
    #[serde(flatten)]
    common: measure::Outcome,
}

/// Runs the command.
pub fn run(args: &AppArgs) -> Fallible {
    if let Some(Command::Serve { app, node, storage }) = &args.command {
        return serve::run(node, &|shards| storage.define(*app, shards));
    }
    let (AppArgs { storage, run, .. }, name) = (args, args.app.ok_or("name an application")?);
    if run.batch.is_some() {
        Err("typed calls are batched automatically: omit --batch")?;
    }
    if run.addr.is_empty() && run.shards < run.cores.into() {
        Err(format!("each core needs a shard: pass --shards {} or more", run.cores))?;
    }
    let dir = run.begin()?;
    let site = match dir.as_ref().map(|dir| dir.path()) {
        Some(dir) if run.processes => Site::children(run, dir, &[&storage.child_command(name)])?,
        Some(dir) => Site::in_process(run, dir, &|shards| storage.define(name, shards))?,
        None => Site::remote(run)?,
    };
    let ending = load(args, name, &site);
    // A node that has failed is the likely cause of other errors, so report it first.
    site.stop().and(ending)
}

fn load(args: &AppArgs, name: Name, site: &Site) -> Fallible {
    let (load, run) = (workload::prepare(name, args.data, &site.client()?)?, &args.run);
    let mut common = measure(run, site, &site.shape().shards, &mut |plan, mark| {
        load.run(run.read_percent, plan, mark)
    })?;
    common.kind = Some(name.as_str().to_owned());
    let (command_bytes, mut applied) = (load.command_bytes(), None);
    if !interrupt::is_requested() {
        let checked = load.verify().and_then(|writes| {
            applied = Some(writes);
            if args.check { common.compare_replicas(site) } else { Ok(()) }
        });
        common.results.defer(if interrupt::is_requested() { Ok(()) } else { checked });
    }
    let rows = [
        ("writes acknowledged", grouped(common.committed_ever)),
        ("writes applied", applied.map_or("unknown".to_owned(), grouped)),
    ];
    common.print(&format!("{command_bytes} B, "), &rows, &[]);
    let storage = run.addr.is_empty().then_some(args.storage);
    let asked = Asked { app: name.as_str(), storage, data: args.data };
    let outcome = Outcome { asked, command_bytes, applied, common };
    frame::record(&outcome);
    outcome.common.results.check_no_failures()
}
