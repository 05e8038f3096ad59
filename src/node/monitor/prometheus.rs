//! Renders a sample in the Prometheus text format.

use std::fmt::{Arguments, Display, Write as _};

use coracle_engine::core::{Histogram, KindMetrics, ShardMetrics, UpgradeState};
use coracle_engine::placement::Activity;
use coracle_health as health;
use coracle_health::limits::HEALTH_MACHINE_ITEMS_MAX;
use coracle_health::{Divergence, Health, Kind, MachineVersion, Observation, Problem, Report};
use rustix::time::{ClockId, clock_gettime};

use super::Sources;
use super::exchange::observe_cluster;
use super::sample::{LATENCIES, Reading, Sample, behind, led_by, suspended};
use crate::node::NodeHandle;
use crate::node::service::ServiceMetrics;

pub(super) const TYPE: &str = "text/plain; version=0.0.4";

const UPGRADE_STATES: [(&str, UpgradeState); 4] = [
    ("rehearsing", UpgradeState::Rehearsing),
    ("passed", UpgradeState::Passed),
    ("failed", UpgradeState::Failed),
    ("working", UpgradeState::Working),
];

/// Per-core metrics. Names that end in `_total` are counters, and the rest are gauges.
#[rustfmt::skip]
const BY_CORE: &[Reading<u64>] = &[
    ("proposals_total", "Proposals appended as leader.", |core| core.counters.proposals),
    ("queries_total", "Queries answered.", |core| core.counters.queries),
    ("refused_total", "Proposals and queries refused.", |core| core.counters.refused),
    ("applied_entries_total", "Log entries applied.", |core| core.counters.applied),
    ("elections_won_total", "Elections won, transfers included.", |core| core.elections_won),
    ("peer_messages_sent_total", "Raft messages sent.", |core| core.counters.messages_out),
    ("peer_messages_dropped_total", "Raft messages dropped.", |core| core.counters.messages_dropped),
    ("log_writes_total", "Durable writes of the log.", |core| core.counters.wal_durable_writes),
    ("log_written_bytes_total", "Bytes written to the log.", |core| core.counters.wal_bytes),
    ("snapshots_taken_total", "Snapshots taken.", |core| core.counters.snapshots),
    ("snapshots_failed_total", "Snapshots given up.", |core| core.counters.snapshots_failed),
    ("snapshots_received_total", "Snapshots installed.", |core| core.counters.snapshots_received),
    ("scrubbed_bytes_total", "Bytes that the scrub has read.", |core| core.scrubbed_bytes),
    ("scrub_finished_timestamp_seconds", "When the scrub last finished a pass; 0 if \
        never.", |core| core.scrub_finished_unix_ms.unwrap_or(0) / 1000),
    ("proposals_in_flight", "Proposals waiting to be committed.", |core| core.proposals_in_flight),
    ("requests_queued", "Requests queued for the core.", |core| core.requests_queued),
    ("log_backlog_bytes", "Bytes appended and not durable yet.", |core| core.log_backlog_bytes),
    ("peer_backlog_bytes", "Bytes waiting to be sent to peers.", |core| core.peer_backlog_bytes),
    ("peer_links_failed", "Nodes that only other nodes can reach.", |core| core.failed_links.len() as u64),
    ("log_memory_bytes", "Bytes of log entries in memory.", |core| core.counters.log_memory_bytes),
    ("disk_used_bytes", "Bytes of log and snapshots.", |core| core.counters.disk_bytes),
    ("disk_limit_bytes", "Disk budget for log and snapshots, in bytes; 0 if \
        unknown.", |core| core.disk_limit_bytes),
    ("disk_full", "1 while writes are refused for lack of space.", |core| core.disk_is_full.into()),
    ("disk_stalled", "1 while the disk does not respond.", |core| core.disk_is_stalled.into()),
    ("log_failed", "1 after a write of the log has failed.", |core| core.log_has_failed.into()),
    ("replicas", "Running replicas.", |core| core.shards.len() as u64),
    ("replicas_active", "Replicas that are not quiescent.", |core| core.counters.shards_awake),
    ("replicas_leaderless", "Replicas with no known leader.", |core| led_by(core, None)),
    ("replicas_behind", "Replicas that have not caught up with their leader.", behind),
    ("replicas_recovering", "Replicas that do not vote yet.", |core| core.counters.shards_returning),
    ("replicas_stopped", "Replicas that have stopped or are suspended.", |core| core.counters.shards_halted),
    ("replicas_suspended", "Replicas that vote, but cannot read what they have to apply.", suspended),
];

/// A service metric's name, help text and accessor.
type ServiceReading = (&'static str, &'static str, fn(&ServiceMetrics) -> u64);

#[rustfmt::skip]
const OF_SERVICE: &[ServiceReading] = &[
    ("coracle_keys", "Keys in all replicas of this node.", |it| it.keys),
    ("coracle_clients", "Open client connections.", |it| it.clients),
    ("coracle_clients_limit", "Maximum number of client connections.", |it| it.clients_max),
    ("coracle_clients_rejected_total", "Connections refused at that limit.", |it| it.clients_rejected),
    ("coracle_failed_logins_total", "Failed logins of clients.", |it| it.failed_logins),
    ("coracle_denied_commands_total", "Commands denied by a user's rules.", |it| it.denied_commands),
];

/// Renders the time series of the node and its cores. The number of series does not depend on the
/// number of shards.
pub(super) fn node(node: &NodeHandle, sample: &Sample, sources: &Sources) -> String {
    let mut out = Exposition::default();
    // A valid cluster name contains no characters that need escaping.
    let (cluster, id, version) = (node.cluster_id(), sample.node, env!("CARGO_PKG_VERSION"));
    out.head("coracle_node_info", "The identity of this node.");
    out.line(format_args!(
        r#"coracle_node_info{{cluster_name="{cluster}",node_id="{id}",version="{version}"}} 1"#
    ));
    let members = sample.members.iter().map(|member| (member.record.id, u8::from(member.up)));
    out.family("member_up", "1 if this node is connected to the member.", "member", members);
    let answered = sample.answers.iter().map(|core| u8::from(core.is_some())).enumerate();
    out.family("core_up", "1 if the core has answered in time.", "core", answered);
    let led = sample.cores().map(|core| (core.core, led_by(core, Some(id))));
    out.family("leaders", "Shards led.", "core", led);
    let count = |state| sample.shards().filter(|it| it.upgrade == state).count() as u64;
    let upgrading = UPGRADE_STATES.iter().map(|(name, state)| (name, count(*state)));
    out.family(
        "replicas_upgrading",
        "Replicas on their way to a new machine version.",
        "state",
        upgrading,
    );
    for (name, help, read) in BY_CORE {
        out.family(name, help, "core", sample.cores().map(|core| (core.core, read(core))));
    }
    for (name, help, read) in LATENCIES {
        let name = format!("coracle_{name}_duration_seconds");
        out.line(format_args!("# HELP {name} {help}\n# TYPE {name} histogram"));
        sample.cores().for_each(|core| out.histogram(&name, core.core, &read(core)));
    }
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    out.single(
        "process_cpu_seconds_total",
        "Processor time used.",
        Some(cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9),
    );
    out.single("process_resident_memory_bytes", "Resident memory.", resident_bytes());
    out.single(
        "coracle_dropped_log_lines_total",
        "Messages dropped because stderr was slow.",
        (sources.dropped_lines)(),
    );
    let denials = &node.vitals().security.tls.denials;
    out.single(
        "coracle_denied_connections_total",
        "Connections refused for their certificate or token, or for the lack of TLS.",
        Some(denials.connections()),
    );
    out.single(
        "coracle_denied_requests_total",
        "Requests that an application's certificate does not permit.",
        Some(denials.requests()),
    );
    write_kinds(&mut out, sample);
    #[cfg(feature = "store")]
    for (name, help, value) in store_metrics(node).into_iter().flatten() {
        out.single(name, help, Some(value));
    }
    write_balancer(&mut out, sample.balancer());
    write_health(&mut out, id.0, &observe_cluster(node, sample));
    if let Some(service) = sources.service.as_ref().map(|read| read()) {
        OF_SERVICE
            .iter()
            .for_each(|(name, help, read)| out.single(name, help, Some(read(&service))));
    }
    out.0
}

/// The name, help text and accessor of a metric of a kind of shard.
type KindReading = (&'static str, &'static str, fn(&KindMetrics) -> u64);

#[rustfmt::skip]
const BY_KIND: &[KindReading] = &[
    ("coracle_kind_replicas", "Running replicas of the kind.", |it| it.replicas),
    ("coracle_kind_memory_bytes", "Bytes of their states in memory.", |it| it.memory_bytes),
    ("coracle_kind_disk_bytes", "Estimated bytes of their states on disk.", |it| it.disk_bytes),
    ("coracle_timers", "Timers that have not fired, in the shards led.", |it| it.timers),
    ("coracle_request_ids", "Request ids that the shards led remember.", |it| it.request_ids),
    ("coracle_messages", "Messages that wait in the outboxes of the shards led.", |it| it.messages),
    ("coracle_messages_held", "Returned messages that the machines of the shards led have refused.", |it| it.held_messages),
    ("coracle_feed_bytes", "Bytes in the feeds of the shards led.", |it| it.feed_bytes),
    ("coracle_feed_dropped_bytes", "Bytes that retention and trims have dropped from those feeds.", |it| it.feed_dropped_bytes),
    ("coracle_feeds_full", "Shards led that refuse writes at their retention limit.", |it| it.feeds_full),
    ("coracle_feed_reader_lag", "Largest distance from a stored position to the end of its feed.", |it| it.reader_lag),
];

/// Renders the metrics of each kind of shard on each core, and the machines' own.
fn write_kinds(out: &mut Exposition, sample: &Sample) {
    let kinds = sample.cores().flat_map(|core| core.kinds.iter().map(|kind| (core.core, kind)));
    let labelled =
        kinds.map(|(core, (kind, it))| (format!(r#"core="{core}",kind="{}""#, escape(kind)), it));
    let kinds: Vec<_> = labelled.collect();
    for (name, help, read) in BY_KIND {
        out.head(name, help);
        kinds
            .iter()
            .for_each(|(labels, it)| out.line(format_args!("{name}{{{labels}}} {}", read(it))));
    }
    out.head("coracle_machine_gauge", "A machine's own number, summed over the shards led.");
    for (labels, kind) in &kinds {
        for (name, value) in kind.gauges.iter() {
            let name = escape(name);
            out.line(format_args!(r#"coracle_machine_gauge{{{labels},name="{name}"}} {value}"#));
        }
    }
}

/// Escapes the value of a label.
fn escape(text: &str) -> String {
    text.replace('\\', r"\\").replace('"', r#"\""#).replace('\n', r"\n")
}

#[cfg(feature = "store")]
fn store_metrics(node: &NodeHandle) -> Option<impl IntoIterator<Item = (&str, &str, u64)>> {
    crate::store::metrics(&node.0.data_path)
}

/// Renders the balancer's latest round, which is the same on all nodes, and this node's part in it.
fn write_balancer(out: &mut Exposition, activity: Activity) {
    #[rustfmt::skip]
    let all = [
        ("coracle_balancer_enabled", "1 while the balancer is on.", u64::from(activity.is_enabled)),
        ("coracle_balancer_coordinator", "The node that plans the moves; 0 if there is none.", activity.coordinator.map_or(0, |node| node.0)),
        ("coracle_balancer_balanced", "1 if the balancer has nothing left to do.", activity.is_balanced.into()),
        ("coracle_balancer_obstructed", "1 while the balancer cannot make some moves.", activity.is_obstructed.into()),
        ("coracle_balancer_moves", "Replicas being moved in the cluster.", activity.moves.into()),
        ("coracle_balancer_steps_total", "Steps of the balancer that this node has carried out.", activity.steps_done),
    ];
    all.into_iter().for_each(|(name, help, value)| out.single(name, help, Some(value)));
}

/// Renders the health of the cluster as seen from node `own`, and that node's limits.
fn write_health(out: &mut Exposition, own: u64, observation: &Observation) {
    let health = health::assess(observation);
    let report = observation.reports.get(&own).and_then(|report| report.as_ref().ok());
    let memory = report.map(|report| report.memory);
    #[rustfmt::skip]
    let gauges = [
        ("coracle_health_status", "0 healthy, 1 warning, 2 degraded, 3 unavailable.", Some(health.status as u64)),
        ("coracle_shards_unavailable", "Shards that accept no writes.", Some(health.unavailable_shards.len() as u64)),
        ("coracle_shards_under_replicated", "Shards in which a voter is not caught up.", Some(health.under_replicated_shards.len() as u64)),
        ("coracle_shards_diverged", "Shards whose replicas differ.", Some(health.diverged_shards.len() as u64)),
        ("coracle_replicas_snapshot_failing", "Replicas of this node whose last snapshot failed.", report.map(|it| it.failing_snapshots.len() as u64)),
        ("coracle_skipped_commands", "Unreadable commands that this node's replicas have skipped.", report.map(|it| it.skipped.values().map(|skips| skips.count).sum())),
        ("coracle_failures_tolerated", "Nodes that may fail without stopping writes.", health.failures_tolerated.map(|it| it as u64)),
        ("coracle_memory_used_bytes", "Bytes of data in this node's state machines.", memory.map(|it| it.used_bytes)),
        ("coracle_memory_limit_bytes", "The limit for that data; 0 if there is none.", memory.map(|it| it.limit_bytes)),
    ];
    gauges.into_iter().for_each(|(name, help, value)| out.single(name, help, value));
    write_machines(out, &health, report);
    // Each node counts its own problems, so that an alert names the right instance.
    let problems = Kind::ALL.iter().map(|kind| {
        let is_ours = |it: &&Problem| {
            kind.is_seen_by_others() || it.nodes.is_empty() || it.nodes.contains(&own)
        };
        (
            kind.name(),
            health.problems.iter().filter(|it| it.kind == *kind).filter(is_ours).count() as u64,
        )
    });
    out.family(
        "problems",
        "Problems of this node, and of nodes that cannot report them.",
        "kind",
        problems,
    );
    let lag = health.nodes.iter().map(|node| (node.id, node.lag_entries));
    out.family(
        "replication_lag_entries",
        "Committed entries that the member lacks.",
        "member",
        lag,
    );
    let certificates = report.into_iter().flat_map(|report| &report.certificates);
    out.family(
        "certificate_expiry_timestamp_seconds",
        "When the certificate in use expires, in seconds since the Unix epoch.",
        "role",
        certificates.map(|it| (&it.role, it.expires_unix_s)),
    );
}

/// Renders where replicas differ, and the machine versions in this node's `report`.
fn write_machines(out: &mut Exposition, health: &Health, report: Option<&Report>) {
    let name = "coracle_diverged_index";
    out.head(name, "The log index at which the member's replica was found to differ.");
    for Divergence { shard, index, odd } in
        health.diverged_shards.iter().take(HEALTH_MACHINE_ITEMS_MAX)
    {
        for node in odd {
            out.line(format_args!(r#"{name}{{shard="{shard}",member="{node}"}} {index}"#));
        }
    }
    let name = "coracle_replicas_by_machine_version";
    out.head(name, "Replicas, by the program's machine version and the one in effect.");
    let machines = report.into_iter().flat_map(|report| &report.machines);
    for MachineVersion { supported, in_effect, replicas, .. } in machines {
        out.line(format_args!(
            r#"{name}{{supported="{supported}",in_effect="{in_effect}"}} {replicas}"#
        ));
    }
}

/// Renders the series of each replica.
pub(super) fn shards(sample: &Sample) -> String {
    let mut out = Exposition::default();
    let mut family = |name, help, read: fn(&ShardMetrics) -> Option<u64>| {
        out.family(
            name,
            help,
            "shard",
            sample.shards().map(|shard| (shard.shard, read(shard).unwrap_or(0))),
        );
    };
    family("shard_leader", "Id of the leader; 0 if none is known.", |shard| Some(shard.leader?.0));
    family("shard_term", "Raft term.", |shard| Some(shard.term.0));
    family("shard_unapplied_entries", "Entries in the log and not applied.", |shard| {
        Some(shard.unapplied)
    });
    family("shard_log_bytes", "Bytes of entries on disk.", |shard| shard.log_bytes);
    family("shard_snapshot_bytes", "Bytes of the newest snapshot.", |shard| shard.snapshot_bytes);
    family("shard_version_in_effect", "The machine version in effect.", |shard| {
        Some(shard.version_in_effect.into())
    });
    family("shard_state_bytes", "Estimated bytes of the state.", |shard| Some(shard.state_bytes));
    family("shard_calls_total", "Commands appended as leader, and queries answered.", |shard| {
        Some(shard.calls)
    });
    let busy = sample.shards().map(|shard| (shard.shard, shard.busy.as_secs_f64()));
    out.family("shard_busy_seconds_total", "Time in the state machine.", "shard", busy);
    out.0
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib: u64 = status.split_once("VmRSS:")?.1.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

#[derive(Default)]
struct Exposition(String);

impl Exposition {
    fn line(&mut self, line: Arguments<'_>) {
        writeln!(self.0, "{line}").expect("writing to a String cannot fail");
    }

    fn head(&mut self, name: &str, help: &str) {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        self.line(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}"));
    }

    fn single(&mut self, name: &str, help: &str, value: Option<impl Display>) {
        if let Some(value) = value {
            self.head(name, help);
            self.line(format_args!("{name} {value}"));
        }
    }

    fn family(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        series: impl Iterator<Item = (impl Display, impl Display)>,
    ) {
        let name = format!("coracle_{name}");
        self.head(&name, help);
        series
            .for_each(|(id, value)| self.line(format_args!(r#"{name}{{{label}="{id}"}} {value}"#)));
    }

    fn histogram(&mut self, name: &str, core: impl Display, histogram: &Histogram) {
        let bounds = (0..Histogram::BUCKETS - 1)
            .map(|bucket| (Histogram::bound(bucket).as_micros() as f64 / 1e6).to_string());
        let mut count = 0;
        for (bound, in_bucket) in bounds.chain(["+Inf".to_owned()]).zip(histogram.buckets) {
            count += in_bucket;
            self.line(format_args!(r#"{name}_bucket{{core="{core}",le="{bound}"}} {count}"#));
        }
        self.line(format_args!(r#"{name}_sum{{core="{core}"}} {}"#, histogram.sum_us as f64 / 1e6));
        self.line(format_args!(r#"{name}_count{{core="{core}"}} {count}"#));
    }
}
