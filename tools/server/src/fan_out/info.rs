//! The `INFO` command: server statistics, grouped into sections.

use std::fmt::Write as _;
use std::time::Duration;

use bytes::{Buf, Bytes};
use coracle::Consistency;
use coracle::service::Env;

use crate::cluster::Topology;
use crate::command_stats::Calls;
use crate::commands::info::REDIS_VERSION;
use crate::kv::ExpiryReport;
use crate::kv::op::Read;
use crate::machine::COUNTS;
use crate::state::Shared;
use crate::usage::used;

/// Statistics summed over the shards on this core.
#[derive(Default)]
struct Totals {
    replicas: u64,
    led: u64,
    /// Summed over the shards that this core leads.
    keys: u64,
    expiring: u64,
    sessions: u64,
    /// Summed over all replicas.
    bytes: u64,
    expired: u64,
    hits: u64,
    misses: u64,
}

/// Sums the current statistics of the replicas on this core.
async fn totals<E: Env>(server: &Shared<E>) -> Totals {
    let payload = server.encode(Default::default(), true, |out| out.read(&Read::Expiring));
    let led = server.shards(false);
    let mut totals = Totals { led: led.len() as u64, ..Totals::default() };
    for shard in server.shards(true) {
        let answer = server.core.query(shard, payload.clone(), Consistency::Stale).await;
        let Some(report) = answer.ok().and_then(ExpiryReport::decode) else { continue };
        totals.replicas += 1;
        totals.bytes += report.bytes;
        totals.expired += report.expired;
        if led.binary_search(&shard).is_ok() {
            totals.keys += report.keys;
            totals.expiring += report.expiring;
        }
        let question = Bytes::from_static(COUNTS);
        let Ok(mut counts) = server.core.query(shard, question, Consistency::Stale).await else {
            continue;
        };
        let mut count = || counts.try_get_u64().unwrap_or(0);
        let (sessions, hits, misses) = (count(), count(), count());
        totals.sessions += if led.binary_search(&shard).is_ok() { sessions } else { 0 };
        totals.hits += hits;
        totals.misses += misses;
    }
    totals
}

/// Formats the given sections.
pub(super) async fn text<E: Env>(server: &Shared<E>, sections: &[&str]) -> String {
    let totals = &totals(server).await;
    let mut text = String::new();
    for &section in sections {
        if !text.is_empty() {
            text.push_str("\r\n");
        }
        let mut title = section.to_owned();
        title[..1].make_ascii_uppercase();
        if section == "cpu" {
            title.make_ascii_uppercase();
        }
        let _ = write!(text, "# {title}\r\n");
        if section == "commandstats" {
            command_lines(server, &mut text);
        }
        for (name, value) in lines(section, server, totals) {
            let _ = write!(text, "{name}:{value}\r\n");
        }
    }
    text
}

fn command_lines<E: Env>(server: &Shared<E>, text: &mut String) {
    for (name, Calls { calls, us, rejected, failed }) in server.command_stats.calls() {
        let mean = us as f64 / calls.max(1) as f64;
        let _ = write!(
            text,
            "cmdstat_{name}:calls={calls},usec={us},usec_per_call={mean:.2},rejected_calls={rejected},\
             failed_calls={failed}\r\n"
        );
    }
}

fn lines<E: Env>(
    section: &str,
    server: &Shared<E>,
    totals: &Totals,
) -> Vec<(&'static str, String)> {
    let (maxmemory, node_dataset) = server.settings.memory_bytes();
    match section {
        "server" => about_server(server),
        "clients" => vec![
            ("connected_clients", server.clients.borrow().len().to_string()),
            ("maxclients", server.settings.clients_max.get().to_string()),
            ("blocked_clients", "0".to_owned()),
            ("sessions", totals.sessions.to_string()),
        ],
        "memory" => vec![
            ("used_memory", used_memory(server, totals).to_string()),
            ("used_memory_human", human(used_memory(server, totals))),
            ("used_memory_peak", used().resident_bytes_max.to_string()),
            ("used_memory_peak_human", human(used().resident_bytes_max)),
            ("used_memory_overhead", (used_memory(server, totals) - totals.bytes).to_string()),
            ("used_memory_dataset", totals.bytes.to_string()),
            ("mem_clients_normal", client_memory(server).to_string()),
            ("reply_buffers_bytes", server.reply_bytes.get().to_string()),
            ("receive_buffers_bytes", server.read_bytes.get().to_string()),
            ("requests_under_way_bytes", server.payload_bytes.get().to_string()),
            ("used_memory_node_dataset", node_dataset.to_string()),
            ("maxmemory", maxmemory.to_string()),
            ("maxmemory_human", human(maxmemory)),
            ("maxmemory_policy", "noeviction".to_owned()),
        ],
        "persistence" => about_persistence(server),
        "stats" => about_stats(server, totals),
        "replication" => about_replication(server, totals),
        "cpu" => {
            let used = used();
            let seconds = |time: Duration| format!("{:.6}", time.as_secs_f64());
            vec![
                ("used_cpu_sys", seconds(used.system)),
                ("used_cpu_user", seconds(used.user)),
                ("used_cpu_sys_children", seconds(Duration::ZERO)),
                ("used_cpu_user_children", seconds(Duration::ZERO)),
                ("cores", member_cores(server).to_string()),
            ]
        }
        "commandstats" => Vec::new(),
        "cluster" => vec![("cluster_enabled", "1".to_owned())],
        _ if totals.keys == 0 => Vec::new(),
        _ => vec![("db0", format!("keys={},expires={},avg_ttl=0", totals.keys, totals.expiring))],
    }
}

/// Returns the memory used by clients, in bytes.
fn client_memory<E: Env>(server: &Shared<E>) -> u64 {
    (server.read_bytes.get() + server.payload_bytes.get() + server.reply_bytes.get()) as u64
}

/// Returns the tracked memory of this core's keys, values, clients and log, in bytes.
fn used_memory<E: Env>(server: &Shared<E>, totals: &Totals) -> u64 {
    totals.bytes + client_memory(server) + server.core.counters().log_memory_bytes
}

fn human(bytes: u64) -> String {
    let units = [(1_u64 << 30, "G"), (1 << 20, "M"), (1 << 10, "K")];
    let unit = units.into_iter().find(|(size, _)| bytes >= *size);
    unit.map_or_else(
        || format!("{bytes}B"),
        |(size, name)| format!("{:.2}{name}", bytes as f64 / size as f64),
    )
}

fn about_server<E: Env>(server: &Shared<E>) -> Vec<(&'static str, String)> {
    let uptime = server.env.now().saturating_sub(server.started).as_secs();
    let view = server.core.view();
    vec![
        ("redis_version", REDIS_VERSION.to_owned()),
        ("coracle_version", env!("CARGO_PKG_VERSION").to_owned()),
        ("redis_mode", "cluster".to_owned()),
        ("os", format!("{} {}", std::env::consts::OS, std::env::consts::ARCH)),
        ("arch_bits", usize::BITS.to_string()),
        ("process_id", std::process::id().to_string()),
        ("run_id", server.run_id.clone()),
        ("tcp_port", server.address.rsplit(':').next().unwrap_or_default().to_owned()),
        ("cluster_id", view.cluster_id.clone()),
        ("node", view.node.to_string()),
        ("core", view.core.to_string()),
        ("tcp_address", server.address.clone()),
        ("uptime_in_seconds", uptime.to_string()),
        ("uptime_in_days", (uptime / 86_400).to_string()),
    ]
}

/// Returns the persistence section. The `rdb_*` fields have the same meaning as in Redis; others
/// are specific to Coracle.
fn about_persistence<E: Env>(server: &Shared<E>) -> Vec<(&'static str, String)> {
    let counters = server.core.counters();
    vec![
        ("loading", "0".to_owned()),
        ("aof_enabled", "1".to_owned()),
        ("aof_last_write_status", "ok".to_owned()),
        ("aof_rewrite_in_progress", "0".to_owned()),
        ("aof_last_bgrewrite_status", "ok".to_owned()),
        // Always 0: changes since the last snapshot are durable in the log.
        ("rdb_changes_since_last_save", "0".to_owned()),
        ("rdb_last_bgsave_status", "ok".to_owned()),
        ("rdb_bgsave_in_progress", u8::from(counters.snapshots_now > 0).to_string()),
        ("rdb_last_save_time", (counters.snapshot_oldest_ms / 1000).to_string()),
        ("rdb_saves", counters.snapshots.to_string()),
        ("snapshots_in_progress", counters.snapshots_now.to_string()),
        ("snapshots_failed", counters.snapshots_failed.to_string()),
        ("log_memory_bytes", counters.log_memory_bytes.to_string()),
        ("log_disk_bytes", counters.disk_bytes.to_string()),
        ("snapshots_received", counters.snapshots_received.to_string()),
        ("snapshot_bytes_received", counters.snapshot_bytes_received.to_string()),
        ("shards_returning", counters.shards_returning.to_string()),
        ("shards_halted", counters.shards_halted.to_string()),
    ]
}

fn about_stats<E: Env>(server: &Shared<E>, totals: &Totals) -> Vec<(&'static str, String)> {
    let stats = &server.stats;
    vec![
        ("total_connections_received", stats.connections.get().to_string()),
        ("rejected_connections", stats.rejected.get().to_string()),
        ("total_commands_processed", stats.commands.get().to_string()),
        ("total_error_replies", stats.errors.get().to_string()),
        ("total_net_input_bytes", stats.input_bytes.get().to_string()),
        ("total_net_output_bytes", stats.output_bytes.get().to_string()),
        ("expired_keys", totals.expired.to_string()),
        ("evicted_keys", "0".to_owned()),
        ("keyspace_hits", totals.hits.to_string()),
        ("keyspace_misses", totals.misses.to_string()),
        ("acl_access_denied_auth", stats.denied_logins.get().to_string()),
        ("acl_access_denied_cmd", stats.denied_commands.get().to_string()),
        ("acl_access_denied_key", stats.denied_keys.get().to_string()),
        ("acl_access_denied_channel", "0".to_owned()),
    ]
}

fn about_replication<E: Env>(server: &Shared<E>, totals: &Totals) -> Vec<(&'static str, String)> {
    let topology = Topology::of(&server.core.view());
    let myself = topology.myself.map(|place| &topology.nodes[place]);
    let master = myself.is_none_or(|node| node.is_master());
    vec![
        ("role", if master { "master" } else { "slave" }.to_owned()),
        ("master_replid", server.run_id.clone()),
        ("master_repl_offset", "0".to_owned()),
        ("connected_slaves", myself.map_or(0, |node| node.replicas.len()).to_string()),
        ("shards", server.core.view().shards.to_string()),
        ("shard_replicas_here", totals.replicas.to_string()),
        ("shards_led_here", totals.led.to_string()),
        ("shards_awake", server.core.counters().shards_awake.to_string()),
        ("highest_term", topology.epoch.to_string()),
    ]
}

fn member_cores<E: Env>(server: &Shared<E>) -> u16 {
    let view = server.core.view();
    view.member(view.node).and_then(|member| member.cores).unwrap_or(1)
}
