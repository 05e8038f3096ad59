//! The settings drawn from a seed before a run: the cluster, its limits, the disk and network
//! behavior, and the workload.
//!
//! Sizes and limits are deliberately small and odd, such as a window of one message, a segment of
//! sixteen blocks, or a log that accepts one batch at a time. Durations scale together, because
//! apart from the disk, a cluster with a ten-second election timeout is the same cluster in slow
//! motion.

use std::time::Duration;

use coracle_base::NodeId;
use coracle_engine::core::{DISK_SEGMENTS_MIN, Detection, TRANSFER_BYTES_PER_S_MIN, TierConfig};
use coracle_engine::limits::{APPEND_GROUP_MARGIN_BYTES, Limits};
use coracle_raft::LeaseConfig;
use coracle_raft::membership::Configuration;
use coracle_shard::limits::SNAPSHOT_CHUNK_TARGET_BYTES;
use coracle_wal::Options;
use coracle_wal::limits::BESIDE_BYTES_MIN;
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use super::disk::{DiskWeather, Latency};
use super::world::derive;

/// A cluster and its environment. All other parameters are derived from the seed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Number of nodes: 1 to 7, plus the joiners.
    pub nodes: u32,
    /// Number of nodes, counted from the last, that start without any membership. The others are
    /// the initial voters of all shards.
    #[serde(default)]
    pub joiners: u32,
    /// Number of cores of each node.
    pub cores: Vec<u16>,
    /// Number of shards.
    pub shards: u32,
    /// See `coracle_engine::core::CoreConfig`.
    pub election_timeout_ms: u64,
    /// See `coracle_engine::core::CoreConfig`.
    pub heartbeat_interval_ms: u64,
    /// Size of a log segment.
    pub segment_bytes: u64,
    /// Number of segments prepared in advance.
    pub spares: usize,
    /// Maximum durable writes in flight.
    pub writes_in_flight: usize,
    /// Maximum bytes that a log accepts beyond its durable end.
    pub wal_buffer_bytes_max: usize,
    /// Maximum size of a log batch.
    pub batch_bytes_max: usize,
    /// Capacity of a core's mailbox, in messages.
    pub mailbox_letters: usize,
    /// Whether the limits of the engine are small as well.
    pub tight_limits: bool,
    /// Whether ready tasks run in a random order.
    pub shuffle_tasks: bool,
    /// Number of clients.
    pub clients: u32,
    /// Operations of each client during chaos.
    pub operations: u32,
    /// Longest pause of a client between two operations.
    pub think_ms_max: u64,
    /// Clients start operations together at multiples of this many milliseconds. 0 allows any time.
    #[serde(default)]
    pub burst_ms: u64,
    /// Number of distinct keys.
    pub keys: u32,
    /// Maximum value size.
    pub value_bytes_max: usize,
    /// Duration of the chaos phase, in which faults are injected.
    pub chaos_ms: u64,
    /// Whether frames may be lost, duplicated, reordered and corrupted.
    pub frame_faults: bool,
    /// Whether the network is slow and uneven.
    pub net_weather: bool,
    /// Whether disks are slow and uneven, and make short transfers.
    pub disk_weather: bool,
    /// Whether machines in memory sometimes take longer than a turn, and restore and verify in steps.
    #[serde(default)]
    pub slow_calls: bool,
    /// Upper bound from which each node draws its flush latency. 0 keeps the usual latency.
    #[serde(default)]
    pub flush_ms_max: u64,
    /// Log retention and snapshot settings.
    #[serde(default)]
    pub tiers: TierSettings,
    /// Clock drift bound for lease reads. 0 disables leases.
    #[serde(default)]
    pub lease_drift_ppm: u32,
    /// Whether quiescing of idle shards is disabled.
    #[serde(default)]
    pub sleepless: bool,
    /// Whether nodes transfer leadership until all lead about the same number of shards.
    #[serde(default)]
    pub spread_leaders: bool,
    /// Whether the failure detector uses a fixed timeout.
    #[serde(default)]
    pub fixed_detector: bool,
    /// Whether the disks of all nodes fill up near the end of the run, and stay full until space is
    /// freed.
    #[serde(default)]
    pub fills_up: bool,
    /// Whether snapshot chunks fill whole pages and end with their own checksum.
    #[serde(default)]
    pub seals_snapshots: bool,
    /// Leader priority of each node. Nodes that are not listed have priority 0.
    #[serde(default)]
    pub priorities: Vec<i8>,
}

/// Memory, disk and snapshots of each core; see `coracle_engine::core::TierConfig`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TierSettings {
    /// Bytes of entries in memory.
    pub log_memory_bytes: u64,
    /// Bytes of a core's directory; 0 for no bound.
    pub disk_bytes_max: u64,
    /// Log growth of a shard that triggers a snapshot.
    pub snapshot_log_bytes: u64,
    /// Interval that triggers a snapshot; 0 for never.
    pub snapshot_interval_ms: u64,
    /// Bytes of log that are retained although a snapshot covers them.
    pub keep_log_bytes: u64,
    /// How long the log is retained for a slow follower.
    pub keep_log_ms: u64,
    /// Bandwidth of transfers; 0 for no bound.
    pub transfer_bytes_per_s: u64,
    /// Whether compacted segments are kept.
    pub archive: bool,
    /// Approximate size of snapshot chunks.
    pub chunk_bytes: usize,
}

impl Default for TierSettings {
    /// Returns limits so large that a run never reaches them.
    fn default() -> Self {
        let TierConfig { log_memory_bytes, snapshot_log_bytes, keep_log_bytes, .. } =
            TierConfig::default();
        Self {
            log_memory_bytes,
            disk_bytes_max: 0,
            snapshot_log_bytes,
            snapshot_interval_ms: 0,
            keep_log_bytes,
            keep_log_ms: 60_000,
            transfer_bytes_per_s: 0,
            archive: false,
            chunk_bytes: SNAPSHOT_CHUNK_TARGET_BYTES,
        }
    }
}

impl TierSettings {
    /// Draws the settings. `needed` is the maximum total size of a core's states.
    fn draw(rng: &mut Rng, election_timeout_ms: u64, segment_bytes: u64, needed: u64) -> Self {
        // The smallest budget covers the log's own needs and three copies of each state: the old
        // snapshot, the new one and one being received. These segments hold only a few batches,
        // which are mostly padding, so the same records need more segments than in production.
        let disk_min = DISK_SEGMENTS * segment_bytes + 3 * needed;
        let snapshot_log_bytes = log_uniform(rng, 300, 100_000);
        let odd_time = |rng: &mut Rng| match rng.u8(..4) {
            0 => rng.u64(..2),
            _ => log_uniform(rng, 1, 8 * election_timeout_ms),
        };
        Self {
            log_memory_bytes: match rng.u8(..4) {
                0 => 0,
                1 => log_uniform(rng, 100, 1000),
                2 => log_uniform(rng, 1000, 100_000),
                _ => 1 << 20,
            },
            disk_bytes_max: match rng.u8(..3) {
                0 => 0,
                1 => disk_min,
                _ => log_uniform(rng, disk_min, 4 * disk_min),
            },
            snapshot_log_bytes,
            snapshot_interval_ms: if rng.f64() < 0.7 { 0 } else { odd_time(rng).max(1) },
            keep_log_bytes: match rng.u8(..3) {
                0 => rng.u64(..2),
                _ => log_uniform(rng, 100, 2 * snapshot_log_bytes),
            },
            keep_log_ms: odd_time(rng),
            transfer_bytes_per_s: if rng.f64() < 0.7 {
                0
            } else {
                log_uniform(rng, TRANSFER_BYTES_PER_S_MIN, 4 << 20)
            },
            archive: rng.f64() < 0.1,
            chunk_bytes: log_uniform(rng, 50, 20_000) as usize,
        }
    }
}

/// Maximum drift between any two clocks. Plans draw rates of 1.1 and 0.9 times the true speed, and
/// this adds a margin for rounding.
const LEASE_DRIFT_PPM: u32 = 223_000;

/// Number of log segments in the smallest disk budget that a seed can draw.
const DISK_SEGMENTS: u64 = 3 * DISK_SEGMENTS_MIN;

/// Draws a number whose logarithm is uniform between those of `low` and `high`.
pub fn log_uniform(rng: &mut Rng, low: u64, high: u64) -> u64 {
    let (low, high) = (low.max(1) as f64, high.max(1) as f64);
    (low.ln() + rng.f64() * (high.ln() - low.ln())).exp().round() as u64
}

/// Returns true if a run of the connection layer also uses the rarer commands, and may limit its
/// disks. The others spend all their time on races between a few commands.
pub(super) fn is_varied(seed: u64) -> bool {
    seed % 128 >= 64
}

/// Draws one of a few values.
pub fn one_of<T: Copy>(rng: &mut Rng, values: &[T]) -> T {
    values[rng.usize(..values.len())]
}

/// Returns the batch size at which the log starts a write while another is in flight. The size is 0
/// if `writes_in_flight` is even, so that writes start immediately and overtake each other.
pub(super) fn beside_bytes_min(writes_in_flight: usize) -> usize {
    if writes_in_flight.is_multiple_of(2) { 0 } else { BESIDE_BYTES_MIN }
}

impl Settings {
    /// Draws the settings.
    #[must_use]
    pub fn draw(rng: &mut Rng) -> Self {
        let nodes = one_of(rng, &[1, 2, 3, 3, 3, 3, 3, 3, 4, 5, 5, 6, 7]);
        let most_cores = one_of(rng, &[1, 1, 1, 2, 3]);
        let even = rng.f64() < 0.8;
        let cores = (0..nodes)
            .map(|_| if even { most_cores } else { rng.u16(1..=most_cores) })
            .collect::<Vec<_>>();
        let per_core = one_of(rng, &[1, 1, 1, 2, 2, 3, 8]);
        let shards = u32::from(most_cores) * per_core;
        let election_timeout_ms = log_uniform(rng, 150, 10_000);
        let divisor = rng.u64(3..=10);
        let large = rng.f64() < 0.15;
        let batch_bytes_max =
            one_of(rng, &[8 << 10, 8 << 10, 12 << 10, 32 << 10, 64 << 10, 1 << 20]);
        let segment_bytes = 4096 * one_of(rng, &[16, 16, 17, 19, 24, 32, 64, 256]);
        let keys = rng.u32(1..=16);
        let value_bytes_max =
            if large { 40_000 } else { one_of(rng, &[16, 100, 1000, 5000, 5000]) };
        // A key that clients append to holds up to a thousand bytes plus one value, and files
        // occupy whole blocks.
        let needed = u64::from(keys) * (value_bytes_max as u64 + 1200) + u64::from(shards) * 16_384;
        let tiers = TierSettings::draw(rng, election_timeout_ms, segment_bytes, needed);
        Self {
            nodes,
            joiners: 0,
            cores,
            shards,
            election_timeout_ms,
            heartbeat_interval_ms: (election_timeout_ms / divisor).max(2),
            segment_bytes,
            spares: rng.usize(1..=3),
            writes_in_flight: one_of(rng, &[1, 2, 2, 2, 3, 4]),
            wal_buffer_bytes_max: batch_bytes_max * one_of(rng, &[1, 1, 2, 4, 64]),
            batch_bytes_max,
            mailbox_letters: one_of(rng, &[4, 64, 1024]),
            tight_limits: rng.f64() < 0.7,
            shuffle_tasks: rng.f64() < 0.5,
            clients: one_of(rng, &[1, 2, 3, 5, 8, 12]),
            operations: log_uniform(rng, 20, 600) as u32,
            think_ms_max: log_uniform(rng, 1, 2 * election_timeout_ms),
            burst_ms: if rng.bool() { 0 } else { log_uniform(rng, 1, election_timeout_ms) },
            keys,
            value_bytes_max,
            chaos_ms: election_timeout_ms * rng.u64(10..=80),
            frame_faults: rng.f64() < 0.6,
            net_weather: rng.f64() < 0.7,
            disk_weather: rng.f64() < 0.7,
            slow_calls: rng.get_seed().is_multiple_of(8),
            flush_ms_max: match rng.u8(..10) {
                0..5 => 0,
                5..9 => log_uniform(rng, 1, election_timeout_ms / 4),
                _ => log_uniform(rng, 1, election_timeout_ms),
            },
            tiers,
            lease_drift_ppm: 0,
            sleepless: false,
            fixed_detector: false,
            fills_up: false,
            seals_snapshots: false,
            priorities: Vec::new(),
            spread_leaders: false,
        }
    }

    /// Draws the settings for a run of the connection layer.
    pub(super) fn draw_for_connections(rng: &mut Rng) -> Self {
        let usual = Self::draw(rng);
        let nodes = one_of(rng, &[1, 2, 3, 3, 3, 3]);
        let (cores, shards) = one_of(rng, &[(1, 1), (1, 1), (1, 1), (1, 2), (1, 2), (2, 2)]);
        let election_timeout_ms = rng.u64(150..=400);
        let chaos_ms = election_timeout_ms * rng.u64(8..=16);
        let operations = rng.u32(15..=30);
        let think_ms_max = chaos_ms / u64::from(operations);
        let mut settings = Self {
            nodes,
            cores: vec![cores; nodes as usize],
            shards,
            election_timeout_ms,
            heartbeat_interval_ms: election_timeout_ms / 3,
            segment_bytes: 128 << 10,
            spares: 1,
            batch_bytes_max: 64 << 10,
            wal_buffer_bytes_max: 128 << 10,
            tight_limits: rng.f64() < 0.25,
            clients: rng.u32(3..=5),
            operations,
            think_ms_max,
            // Connections only race if they send at about the same time.
            burst_ms: think_ms_max,
            value_bytes_max: if rng.u8(..8) == 0 { 17_000 } else { 2500 },
            chaos_ms,
            flush_ms_max: one_of(rng, &[0, 2, 5, 10]),
            tiers: TierSettings {
                disk_bytes_max: 0,
                snapshot_log_bytes: log_uniform(rng, 10_000, 200_000),
                snapshot_interval_ms: 0,
                transfer_bytes_per_s: 0,
                chunk_bytes: 20_000,
                ..usual.tiers.clone()
            },
            ..usual
        };
        settings.draw_leadership(rng);
        settings.draw_liveness(rng);
        settings
    }

    /// Limits the disks of a run of the connection layer. The disk of a single node fills up,
    /// because only there must every `DEL` be accepted. Half of the larger clusters get a budget.
    pub(super) fn limit_disks_for_connections(&mut self, rng: &mut Rng) {
        /// More than the four keys of a shard, its sessions and the padding of its files.
        const STATE_BYTES_MAX: u64 = 256 << 10;
        if self.nodes == 1 {
            self.fills_up = true;
            self.segment_bytes = 512 << 10; // large compared to the data in flight
            self.tiers.archive = false; // archived files stay on the disk
        } else if rng.bool() {
            let needed = u64::from(self.shards) * STATE_BYTES_MAX;
            self.tiers.disk_bytes_max = DISK_SEGMENTS * self.segment_bytes + 3 * needed;
        }
    }

    /// Draws additional nodes that may join.
    pub fn draw_joiners(&mut self, rng: &mut Rng) {
        let most_cores = self.cores.iter().copied().max().unwrap_or(1);
        self.joiners = one_of(rng, &[0, 1, 1, 2, 2, 3]);
        self.nodes += self.joiners;
        self.cores.extend((0..self.joiners).map(|_| rng.u16(1..=most_cores)));
    }

    /// Returns the initial voters of all shards.
    pub fn initial_voters(&self) -> impl Iterator<Item = NodeId> + use<> {
        let count = self.nodes.saturating_sub(self.joiners).max(1);
        (1..=u64::from(count)).map(NodeId)
    }

    /// Returns the initial voters as a configuration.
    #[must_use]
    pub fn initial_configuration(&self) -> Configuration {
        Configuration::of_voters(self.initial_voters()).unwrap_or_default()
    }

    /// Draws the lease and leader priority settings.
    pub fn draw_leadership(&mut self, rng: &mut Rng) {
        if rng.f64() < 0.4 {
            self.lease_drift_ppm = LEASE_DRIFT_PPM;
        }
        if rng.f64() < 0.3 {
            self.priorities = (0..self.nodes).map(|_| rng.i8(-2..=2)).collect();
        }
    }

    /// Draws the quiescence and failure detector settings.
    pub fn draw_liveness(&mut self, rng: &mut Rng) {
        self.sleepless = rng.f64() < 0.1;
        self.fixed_detector = rng.f64() < 0.3;
    }

    /// Returns the failure detection method.
    #[must_use]
    pub fn detection(&self) -> Detection {
        if self.fixed_detector { Detection::Fixed } else { Detection::Phi }
    }

    /// Returns the lease configuration, if leaders may answer reads by lease.
    #[must_use]
    pub fn lease(&self) -> Option<LeaseConfig> {
        let drift_ppm = self.lease_drift_ppm;
        (drift_ppm > 0).then_some(LeaseConfig { drift_ppm })
    }

    /// Returns the options of the write-ahead logs.
    #[must_use]
    pub fn wal_options(&self) -> Options {
        let mut options = Options::default();
        options.segment_bytes = self.segment_bytes;
        options.spares = self.spares;
        options.writes_in_flight = self.writes_in_flight;
        options.beside_bytes_min = beside_bytes_min(self.writes_in_flight);
        options.unfilled_batch_bytes = 2500 * self.writes_in_flight;
        options.batch_bytes_max = self.batch_bytes_max;
        options.buffer_bytes_max = self.wal_buffer_bytes_max;
        options
    }

    /// Returns the log retention configuration. A core with larger segments than the settings
    /// specify gets a larger disk budget.
    #[must_use]
    pub fn tier_config(&self, segment_bytes: u64) -> TierConfig {
        let tiers = &self.tiers;
        let disk_min = DISK_SEGMENTS * segment_bytes;
        let interval = tiers.snapshot_interval_ms;
        TierConfig {
            log_memory_bytes: tiers.log_memory_bytes,
            disk_bytes_max: match tiers.disk_bytes_max {
                0 => 0,
                bytes => bytes.max(disk_min),
            },
            snapshot_log_bytes: tiers.snapshot_log_bytes,
            snapshot_interval: (interval > 0).then(|| Duration::from_millis(interval)),
            keep_log_bytes: tiers.keep_log_bytes,
            keep_log_time: Duration::from_millis(tiers.keep_log_ms),
            transfer_bytes_per_s: tiers.transfer_bytes_per_s,
            archive: tiers.archive,
        }
    }

    /// Returns the engine's limits. Limits that are not part of the settings are derived from
    /// `seed`.
    #[must_use]
    pub fn limits(&self, seed: u64) -> Limits {
        let group = self.wal_options().group_bytes_max() - APPEND_GROUP_MARGIN_BYTES;
        let usual = Limits {
            payload_bytes_max: group.min(Limits::default().payload_bytes_max),
            append_group_bytes_max: group.min(Limits::default().append_group_bytes_max),
            ..Limits::default()
        };
        if !self.tight_limits {
            return usual;
        }
        let rng = &mut Rng::with_seed(derive(seed, "limits"));
        let payload = usual.payload_bytes_max;
        Limits {
            append_group_bytes_max: one_of(rng, &[1, 500, group / 2, group]).max(1),
            requests_per_core_max: one_of(rng, &[1, 3, 100]),
            request_bytes_per_core_max: payload * one_of(rng, &[1, 4]),
            frames_queued_max: one_of(rng, &[1, 2, 7, 100]),
            frame_bytes_queued_max: one_of(rng, &[1000, 100_000]),
            queries_per_shard_max: one_of(rng, &[1, 2, 100]),
            events_per_turn_max: one_of(rng, &[1, 2, 5, 100]),
            entries_per_turn_max: one_of(rng, &[1, 2, 10, 100]),
            groups_refused_max: one_of(rng, &[1, 2, 10, 100]),
            link_buffer_bytes_max: one_of(rng, &[1, 300, 5000, 100_000]),
            receive_chunk_bytes: one_of(rng, &[64, 500, 4096]),
            receive_room_bytes_min: one_of(rng, &[1, 16]),
            handshakes_max: one_of(rng, &[1, 3, 64]),
            append_bytes_min: one_of(rng, &[1, 100]),
            append_bytes_max: one_of(rng, &[100, 100, 300, 1000, 10_000]),
            inflight_messages_max: one_of(rng, &[1, 2, 3, 10]),
            inflight_bytes_max: one_of(rng, &[1, 200, 2000, 100_000]),
            uncommitted_bytes_max: payload * one_of(rng, &[1, 2, 10]),
            read_batches_max: one_of(rng, &[1, 2, 10]),
            ..usual
        }
    }

    /// Draws the behavior of a node's disk.
    #[must_use]
    pub fn draw_disk_weather(&self, rng: &mut Rng) -> DiskWeather {
        let drawn = DiskWeather::draw(rng);
        let mut weather = if self.disk_weather { drawn } else { DiskWeather::calm() };
        if self.flush_ms_max > 0 {
            let most_us = self.flush_ms_max * 1000;
            let base = Duration::from_micros(rng.u64(..=most_us));
            weather.flush = Latency { base, jitter: Duration::from_micros(rng.u64(..=most_us)) };
        }
        weather
    }

    /// Returns the minimum time without a leader before an election.
    #[must_use]
    pub fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.election_timeout_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_is_drawn_makes_sense_together() {
        for seed in 0..5000 {
            let settings = Settings::draw(&mut Rng::with_seed(seed));
            let group = settings.wal_options().group_bytes_max();
            assert_eq!(settings.limits(seed).flaw(group), None, "{settings:?}");
            let tiers = settings.tier_config(settings.segment_bytes);
            assert_eq!(tiers.flaw(&settings.wal_options()), None, "{settings:?}");
            assert!(settings.heartbeat_interval_ms * 3 <= settings.election_timeout_ms);
        }
    }
}
