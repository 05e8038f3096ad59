//! Chooses the program of the nodes: `coracle serve`, or for a flame graph this program, which has
//! the same server and a profiler. It also runs the applications.

use std::path::Path;

use clap::Args;
use coracle::admin::AdminAddress;
use coracle_bench::frame::{self, Fallible};
use coracle_bench::nodes::{ChildArgs, Spec};
use coracle_scenarios::apps::options::{Name, Storage};

use super::settings::Tier;

/// Options of this program as a server.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    #[command(flatten)]
    child: ChildArgs,
    #[command(flatten)]
    tier: Tier,
    #[arg(long)]
    app: Option<Name>,
    #[command(flatten)]
    storage: Storage,
}

/// Describes a cluster of servers with the flags of a [`Tier`], and `extra` ones from the user.
pub fn spec(
    server: Option<&Path>,
    (nodes, cores, shards): (u16, u16, u32),
    tier: &[String],
    extra: &[String],
) -> Fallible<Spec> {
    let mut spec = if !frame::is_profiled() {
        let beside = std::env::current_exe()?.with_file_name("coracle");
        let path = server.unwrap_or(&beside);
        let server = path.canonicalize().map_err(|error| {
            format!("{}: {error}; install coracle, or pass its path as --server", path.display())
        })?;
        Spec { server: Some(server), ..Spec::own("serve --no-admin", nodes, cores, shards) }
    } else if server.is_none() && extra.is_empty() {
        Spec::own("node server", nodes, cores, shards)
    } else {
        return Err("--flamegraph runs the server that is built into this program: leave out \
                    --server and the server's own arguments, or use perf"
            .into());
    };
    spec.arguments.extend([tier, extra].concat());
    Ok(spec)
}

/// Runs the server or the application until the process is killed.
pub fn run(NodeArgs { child, tier, app, storage }: &NodeArgs) -> Fallible {
    child.run(&|mut config| {
        config.segment_mib = tier.segment_mib.unwrap_or(config.segment_mib);
        config.archive = tier.archive;
        for (setting, value) in [
            (&mut config.log_memory_mib, tier.log_memory_mib),
            (&mut config.log_disk_mib, tier.log_disk_mib),
            (&mut config.snapshot_log_mib, tier.snapshot_log_mib),
            (&mut config.snapshot_interval_s, tier.snapshot_interval_s),
            (&mut config.keep_log_mib, tier.keep_log_mib),
            (&mut config.keep_log_s, tier.keep_log_s),
            (&mut config.transfer_mib_per_s, tier.transfer_mib_per_s),
        ] {
            *setting = value.unwrap_or(*setting);
        }
        if let Some(name) = *app {
            let app = storage.define(name, config.shards);
            return coracle::Node::for_app(config, &app);
        }
        config.admin = AdminAddress::Off;
        coracle_server::builder(config)
    })
}
