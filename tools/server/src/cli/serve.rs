//! `coracle serve`: one node of a cluster.

use std::error::Error;
use std::io::{self, Write as _};
use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::time::Instant;

use coracle::NodeId;
use coracle::admin::{AdminAddress, AdminOptions};
use coracle::config::{Config, ConfigFile, DetectorKind, Member, Pin, SyncMethod, host_port};
use coracle::memory::{MemoryLimit, default_limit, parse_size};
use coracle::placement::Zone;
use coracle_server::ServerConfig;

use super::notify::notify;
use super::security::SecurityArgs;
use super::signals::{Request, StopSignals};
use super::{log, restart, set, trim};

#[derive(clap::Args)]
pub struct Args {
    /// TOML configuration file; flags override it.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// ID of this node, unique in the cluster.
    #[arg(long, value_name = "N", required_unless_present = "config")]
    id: Option<u64>,
    /// Data directory of this node.
    #[arg(long, value_name = "DIR", required_unless_present = "config")]
    data_dir: Option<PathBuf>,
    /// Cores to use, each with its own thread, ports and log [default: 1].
    #[arg(long, value_name = "K")]
    cores: Option<u16>,
    /// Number of shards, the same on all nodes [default: 16].
    #[arg(long, value_name = "S")]
    shards: Option<u32>,
    /// Addresses of a member; repeat for all members, including this node.
    #[arg(long = "member", value_name = "ID=CLIENT_HOST:PORT,PEER_HOST:PORT")]
    #[arg(required_unless_present_any = ["config", "client"])]
    members: Vec<Member>,
    /// Client address of this node, instead of a --member for it.
    #[arg(long, value_name = "HOST:PORT", requires = "peer", value_parser = parse_host_port)]
    client: Option<(String, u16)>,
    /// Peer address of this node, used by the other nodes.
    #[arg(long, value_name = "HOST:PORT", requires = "client", value_parser = parse_host_port)]
    peer: Option<(String, u16)>,
    /// Host to listen on if it differs from this node's --member, such as 0.0.0.0 in a container.
    #[arg(long, value_name = "HOST", conflicts_with = "client")]
    listen: Option<String>,
    /// Host to advertise to clients and other nodes if it differs from the listen host (--client,
    /// --peer).
    #[arg(long, value_name = "HOST", requires = "client")]
    announce: Option<String>,
    /// Check that the node would start, print the effective configuration and exit. Changes
    /// nothing, and works while the node is running.
    #[arg(long)]
    check: bool,
    /// Initial voter of a new cluster; repeat for each [default: all members].
    #[arg(long = "voter", value_name = "ID", conflicts_with = "join")]
    voters: Vec<u64>,
    /// Join an existing cluster through the peer address of any of its members. `coraclectl add`
    /// then makes this node a member and gives it replicas.
    #[arg(long, value_name = "HOST:PORT")]
    join: Option<String>,
    /// Create a new cluster with this node as its first member. Use it once and keep it out of
    /// service files; not needed on 127.0.0.1.
    #[arg(long, conflicts_with = "join")]
    new_cluster: bool,
    /// Name of the cluster, the same on all nodes [default: coracle].
    #[arg(long, value_name = "NAME")]
    cluster_id: Option<String>,
    /// Time without a leader after which an election starts [default: 500].
    #[arg(long, value_name = "MS")]
    election_timeout_ms: Option<u64>,
    /// Interval between heartbeats of a leader [default: 100].
    #[arg(long, value_name = "MS")]
    heartbeat_interval_ms: Option<u64>,
    /// Serve linearizable reads by leader lease, without a round trip. The value is the maximum
    /// clock drift between any two nodes, the same on all nodes: 200000 covers chrony's
    /// corrections. Not safe on machines that are suspended or paused [default: no leases].
    #[arg(long, value_name = "PPM")]
    lease_drift_ppm: Option<u32>,
    /// Leader priority, -8 to 8 [default: 0].
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    priority: Option<i8>,
    /// Zone of this node, such as a rack. The balancer keeps the replicas of a shard in different
    /// zones [default: a zone of its own].
    #[arg(long, value_name = "NAME")]
    zone: Option<Zone>,
    /// Rate at which each core reads its stored data in search of damage; 0: off [default: 4].
    #[arg(long, value_name = "MIB")]
    scrub_mib_per_s: Option<u32>,
    /// Balance the number of leaders per node; set it on all nodes [default: off].
    #[arg(long)]
    spread_leaders: bool,
    /// Maximum staleness of follower reads after READONLY; 0 means no limit [default: 0].
    #[arg(long, value_name = "MS")]
    replica_read_staleness_ms: Option<u64>,
    /// Failure detector: phi (adapts to how regular a node's heartbeats are), fixed (the election
    /// timeout) [default: phi].
    #[arg(long, value_name = "KIND", value_parser = parse_detector)]
    failure_detector: Option<DetectorKind>,
    /// How writes are made durable: auto, linked (write, then flush), dsync (one durable write)
    /// [default: auto].
    #[arg(long, value_name = "METHOD")]
    sync_method: Option<SyncMethod>,
    /// Size of a log segment [default: 64].
    #[arg(long, value_name = "MIB")]
    segment_mib: Option<u32>,
    /// Pin each core to a CPU: auto (if there are enough), always, never [default: auto].
    #[arg(long, value_name = "WHEN", value_parser = parse_pin)]
    pin: Option<Pin>,
    /// Admin address for `coraclectl` [default: 127.0.0.1, 2000 above the client port].
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "no_admin")]
    admin: Option<AdminAddress>,
    /// Disable the admin port.
    #[arg(long)]
    no_admin: bool,
    /// HTTP address for Prometheus metrics, health checks and the live page [default: none].
    #[arg(long, value_name = "HOST:PORT")]
    metrics: Option<String>,
    /// Maximum number of client connections per core [default: 10000].
    #[arg(long, value_name = "N")]
    clients_max: Option<usize>,
    /// Idle time before TCP keepalive probes a client; 0 means never [default: 300].
    #[arg(long, value_name = "S")]
    tcp_keepalive_s: Option<u64>,
    /// Time after which an idle client is disconnected; 0 means never [default: 0].
    #[arg(long, value_name = "S")]
    client_timeout_s: Option<u64>,
    /// Maximum value size, 1 to 16; the same on all nodes [default: 1].
    #[arg(long, value_name = "MIB")]
    value_mib: Option<u64>,
    /// Memory for the keys and values of this node, such as 500mb or 4gb. Above it, writes that add
    /// data are refused; 0 means no limit [default: derived from the cgroup, resource limits and
    /// RAM].
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    maxmemory: Option<u64>,
    /// Start even if the log is damaged, discarding the damaged part.
    #[arg(long)]
    start_on_damage: bool,
    // Keep these option groups last, because a help heading applies to all later arguments.
    #[command(flatten)]
    security: SecurityArgs,
    #[command(flatten)]
    tiers: TierArgs,
}

/// Log size limits and snapshot policy.
#[derive(clap::Args)]
#[command(next_help_heading = "Log and snapshots")]
struct TierArgs {
    /// Memory for recent log entries, across all cores [default: an eighth of the memory, up to 256].
    #[arg(long, value_name = "MIB")]
    log_memory_mib: Option<u64>,
    /// Disk space for logs and snapshots, across all cores; 0 means no limit [default: 0].
    #[arg(long, value_name = "MIB")]
    log_disk_mib: Option<u64>,
    /// Take a snapshot of a shard when its log exceeds both this size and its last snapshot
    /// [default: 64].
    #[arg(long, value_name = "MIB")]
    snapshot_log_mib: Option<u64>,
    /// Take a snapshot of a changed shard at least this often; 0 means only by size [default: 0].
    #[arg(long, value_name = "S")]
    snapshot_interval_s: Option<u64>,
    /// Log to keep per shard after a snapshot, for slow followers [default: 32].
    #[arg(long, value_name = "MIB")]
    keep_log_mib: Option<u64>,
    /// How long to keep extra log for a follower that is down [default: 60].
    #[arg(long, value_name = "S")]
    keep_log_s: Option<u64>,
    /// Rate limit for sending snapshots, per core per second; 0 means no limit [default: 0].
    #[arg(long, value_name = "MIB")]
    transfer_mib_per_s: Option<u64>,
    /// Keep old log segments as archive-N files, which you have to delete yourself.
    #[arg(long)]
    archive: bool,
}

impl TierArgs {
    fn apply(self, config: &mut Config) {
        set(&mut config.log_memory_mib, self.log_memory_mib);
        set(&mut config.log_disk_mib, self.log_disk_mib);
        set(&mut config.snapshot_log_mib, self.snapshot_log_mib);
        set(&mut config.snapshot_interval_s, self.snapshot_interval_s);
        set(&mut config.keep_log_mib, self.keep_log_mib);
        set(&mut config.keep_log_s, self.keep_log_s);
        set(&mut config.transfer_mib_per_s, self.transfer_mib_per_s);
        config.archive |= self.archive;
    }
}

fn parse_host_port(text: &str) -> Result<(String, u16), String> {
    host_port(text).ok_or_else(|| "expected HOST:PORT".to_owned())
}

/// Wraps an IPv6 address in brackets, so that `:PORT` can be appended.
fn bracketed(host: String) -> String {
    if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]") } else { host }
}

fn parse_pin(text: &str) -> Result<Pin, String> {
    match text {
        "auto" => Ok(Pin::Auto),
        "always" => Ok(Pin::Always),
        "never" => Ok(Pin::Never),
        _ => Err("expected auto, always or never".to_owned()),
    }
}

fn parse_detector(text: &str) -> Result<DetectorKind, String> {
    match text {
        "phi" => Ok(DetectorKind::Phi),
        "fixed" => Ok(DetectorKind::Fixed),
        _ => Err("expected phi or fixed".to_owned()),
    }
}

impl Args {
    /// Applies the flags on top of the configuration file.
    fn apply(self, config: &mut Config, server: &mut ServerConfig) -> Result<(), Box<dyn Error>> {
        set(&mut config.maxmemory, self.maxmemory.map(Some));
        set(&mut config.zone, self.zone.map(Some));
        set(&mut config.scrub_mib_per_s, self.scrub_mib_per_s.map(u64::from));
        set(&mut config.id, self.id.map(NodeId));
        set(&mut config.data_dir, self.data_dir);
        set(&mut config.cores, self.cores);
        set(&mut config.shards, self.shards);
        set(&mut config.members, (!self.members.is_empty()).then_some(self.members));
        set(&mut config.listen, self.listen.map(|host| Some(bracketed(host))));
        if let (Some(client), Some(peer)) = (self.client, self.peer) {
            let id = config.id;
            let ((mut client_host, client_port), (mut peer_host, peer_port)) = (client, peer);
            if let Some(host) = self.announce.map(bracketed) {
                if client_host != peer_host {
                    return Err("--announce requires the same host in --client and --peer".into());
                }
                config.listen = Some(client_host);
                (client_host, peer_host) = (host.clone(), host);
            }
            let own = Member::at(id, &peer_host, peer_port)
                .with_client_address(&client_host, client_port);
            config.members.retain(|member| member.id != id);
            config.members.push(own);
        }
        set(&mut config.voters, (!self.voters.is_empty()).then_some(Some(self.voters)));
        config.join = self.join.or(config.join.take());
        config.new_cluster |= self.new_cluster;
        set(&mut config.cluster_id, self.cluster_id);
        set(&mut config.election_timeout_ms, self.election_timeout_ms);
        set(&mut config.heartbeat_interval_ms, self.heartbeat_interval_ms);
        config.lease_drift_ppm = self.lease_drift_ppm.or(config.lease_drift_ppm);
        set(&mut config.priority, self.priority);
        config.spread_leaders |= self.spread_leaders;
        set(&mut config.replica_read_staleness_ms, self.replica_read_staleness_ms);
        set(&mut config.failure_detector, self.failure_detector);
        set(&mut config.sync_method, self.sync_method);
        set(&mut config.segment_mib, self.segment_mib);
        self.security.apply(config, server);
        self.tiers.apply(config);
        set(&mut config.pin, self.pin);
        set(&mut config.admin, self.no_admin.then_some(AdminAddress::Off).or(self.admin));
        config.metrics = self.metrics.or(config.metrics.take());
        set(&mut server.clients_max, self.clients_max);
        set(&mut server.tcp_keepalive_s, self.tcp_keepalive_s);
        set(&mut server.client_timeout_s, self.client_timeout_s);
        set(&mut server.value_mib, self.value_mib);
        config.start_on_damage |= self.start_on_damage;
        Ok(())
    }
}

/// Runs a node until the process receives a stop signal. Restarts the node if the log of a core
/// fails.
pub fn run(
    args: Args,
    mut file: ConfigFile,
    mut server: ServerConfig,
    logging: &log::Settings,
    admin: AdminOptions,
) -> Result<(), Box<dyn Error>> {
    let signals = StopSignals::watch()?;
    let only_check = args.check;
    args.apply(&mut file.config, &mut server)?;
    let builder = coracle_server::builder_with(file.config.clone(), server.clone());
    if only_check {
        builder.dry_run()?;
        return print(file, &server, logging);
    }
    let limit =
        MemoryLimit::new(file.config.maxmemory.unwrap_or_else(|| default_limit(&file.config)));
    let began = Instant::now();
    let Config { id, cores, .. } = file.config;
    let node = builder
        .admin_options(admin)
        .memory_limit(limit.clone())
        .before_serving(signals.on_serving())
        .start()?;
    tracing::info!("maxmemory is {} bytes", limit.bytes());
    trim::start(vec![limit])?;
    tracing::info!("node {id} serves on {cores} core(s)");
    restart::watch(node.handle(), signals.requester())?;
    notify("READY=1");
    let request = signals.wait()?;
    if let Request::End(signal) = request {
        notify("STOPPING=1");
        tracing::info!("{signal}: draining and stopping");
    } else {
        tracing::warn!("a log failed: restarting the node");
    }
    node.stop();
    tracing::info!("stopped");
    if request == Request::Restart
        && signals.wait_for_end(restart::pause_after(began.elapsed())).is_none()
    {
        return Err(restart::begin_anew());
    }
    Ok(())
}

/// Prints the settings in effect as a configuration file.
fn print(
    mut file: ConfigFile,
    server: &ServerConfig,
    logging: &log::Settings,
) -> Result<(), Box<dyn Error>> {
    (file.log, file.log_format) = (Some(logging.log.clone()), Some(logging.log_format));
    let comment = match file.config.maxmemory {
        Some(_) => String::new(),
        None => {
            format!("# maxmemory = {} (the default on this machine)\n", default_limit(&file.config))
        }
    };
    match to_toml(&file, server) {
        Ok(text) => match io::stdout().write_all((comment + &text).as_bytes()) {
            // The reader may stop early, as `head` does.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                return Err(format!("cannot print the configuration: {error}").into());
            }
            _ => {}
        },
        // A flag may name a path that is not UTF-8, which TOML cannot express.
        Err(error) => tracing::warn!("the configuration is valid, but has no TOML form: {error}"),
    }
    Ok(())
}

fn to_toml(file: &ConfigFile, server: &ServerConfig) -> Result<String, Box<dyn Error>> {
    // The node's settings come last, because they may end with the table `[tls]`.
    Ok(toml::to_string(server)? + &file.to_toml()?)
}
