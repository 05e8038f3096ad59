//! `coracle dev`: runs a whole cluster in one process for experiments.

use std::error::Error;
use std::io::{self, Write};
use std::path::PathBuf;

use coracle::admin::limits::ADMIN_PORT_OFFSET;
use coracle::admin::{AdminAddress, AdminOptions};
use coracle::{LocalCluster, LocalClusterConfig};
use coracle_server::ServerConfig;

use super::security::SecurityArgs;
use super::signals::{Request, StopSignals};

#[derive(clap::Args)]
pub struct Args {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// Number of cores per node.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=10))]
    cores: u16,
    /// Number of shards.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    shards: u32,
    /// First client port. Node n uses this port + 10(n-1); its peer port is 1000 higher.
    #[arg(long, default_value_t = 7001, value_parser = clap::value_parser!(u16).range(1..=63_000))]
    port: u16,
    /// Disable the admin ports, which are otherwise 2000 above the client ports.
    #[arg(long)]
    no_admin: bool,
    /// HTTP address for the metrics and the live page of node 1 [default: none].
    #[arg(long, value_name = "HOST:PORT")]
    metrics: Option<String>,
    /// Data directory [default: a temporary one, deleted at exit].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    security: SecurityArgs,
}

/// Runs the cluster until the process receives a stop signal.
pub fn run(args: &Args, admin: &AdminOptions) -> Result<(), Box<dyn Error>> {
    let signals = StopSignals::watch()?;
    let (data_dir, temporary) = match &args.data_dir {
        Some(dir) => (dir.clone(), None),
        None => {
            let dir = tempfile::Builder::new().prefix("coracle-dev-").tempdir()?;
            (dir.path().to_owned(), Some(dir))
        }
    };
    let config = LocalClusterConfig {
        nodes: args.nodes,
        cores: args.cores,
        shards: args.shards,
        port: args.port,
        data_dir,
    };
    let limits: Vec<_> = (0..args.nodes).map(|_| coracle::memory::MemoryLimit::default()).collect();
    let cluster = LocalCluster::start_with(&config, |mut node| {
        if args.no_admin {
            node.admin = AdminAddress::Off;
        }
        node.metrics = args.metrics.clone().filter(|_| node.id.0 == 1);
        let mut server = ServerConfig::default();
        args.security.clone().apply(&mut node, &mut server);
        // The nodes share the memory of this process.
        let limit = limits[node.id.0 as usize - 1].clone();
        limit.set_bytes(coracle::memory::default_limit(&node) / u64::from(args.nodes));
        coracle_server::builder_with(node, server)
            .admin_options(admin.clone())
            .before_serving(signals.on_serving())
            .memory_limit(limit)
    })?;
    super::trim::start(limits)?;
    // Keep running if stdout is closed, as with `| head`.
    let _ = write_welcome(&mut io::stdout().lock(), &config, temporary.is_some(), args.no_admin);
    if let Request::End(signal) = signals.wait()? {
        tracing::info!("{signal}: stopping");
    }
    cluster.stop();
    Ok(())
}

fn write_welcome(
    out: &mut impl Write,
    config: &LocalClusterConfig,
    temporary: bool,
    no_admin: bool,
) -> io::Result<()> {
    let LocalClusterConfig { nodes, cores, shards, port, data_dir } = config;
    writeln!(out, "coracle: {nodes} node(s) of {cores} core(s), {shards} shards, on this machine")?;
    for member in config.members() {
        writeln!(
            out,
            "  node {}: clients on {}:{}",
            member.id, member.client_host, member.client_port
        )?;
    }
    let goes = if temporary { " (deleted on exit; keep it with --data-dir)" } else { "" };
    writeln!(out, "data: {}{goes}", data_dir.display())?;
    writeln!(out)?;
    writeln!(out, "Try, in another terminal:")?;
    writeln!(out, "  redis-cli -c -p {port} set greeting hello")?;
    writeln!(out, "  redis-cli -c -p {} get greeting", port + if *nodes > 1 { 10 } else { 0 })?;
    writeln!(out, "  cargo run --release --bin coracle-bench -- load --addr 127.0.0.1:{port}")?;
    if !no_admin {
        let admin = port + ADMIN_PORT_OFFSET;
        writeln!(
            out,
            "  cargo run --release --bin coraclectl -- --admin 127.0.0.1:{admin} status"
        )?;
    }
    writeln!(out, "Ctrl-C stops it.")
}
