//! Small clusters, and faults that strike while batches are in flight.

use fastrand::Rng;

use crate::plan::{Bits, Fault, Plan, Timed, Who, draw_faults};
use crate::program::Flaw;
use crate::releases::with_restarts;
use crate::settings::{Settings, TierSettings, log_uniform, one_of};
use crate::world::derive;

/// Maximum number of general faults in a plan, in addition to the faults that target batches.
const OTHER_FAULTS_MAX: usize = 3;

/// Draws the plan of a seed.
#[must_use]
pub fn draw(seed: u64) -> Plan {
    let rng = &mut Rng::with_seed(derive(seed, "batches"));
    let settings = draw_settings(rng);
    let mut faults = draw_faults(rng, &settings);
    rng.shuffle(&mut faults);
    faults.truncate(rng.usize(..=OTHER_FAULTS_MAX));
    let timeout = settings.election_timeout_ms;
    let mut at_ms = rng.u64(2 * timeout..4 * timeout);
    while at_ms < settings.chaos_ms {
        // Time the fault to hit a batch that is being replicated: callers send at multiples of
        // `burst_ms`, and replication takes a few flushes.
        let delay_ms = rng.u64(..=2 * settings.flush_ms_max + 1);
        let fault = draw_fault(rng, &settings);
        faults.push(Timed { at_ms: at_ms.next_multiple_of(settings.burst_ms) + delay_ms, fault });
        at_ms += rng.u64(timeout / 2..4 * timeout);
    }
    faults.sort_by_key(|timed| timed.at_ms);
    with_restarts(Plan { seed, settings, faults })
}

fn draw_settings(rng: &mut Rng) -> Settings {
    let usual = Settings::draw(rng);
    let nodes = one_of(rng, &[1, 2, 3, 3, 3, 3, 3, 3, 3, 5]);
    let (cores, shards) = one_of(rng, &[(1, 1), (1, 1), (1, 1), (1, 2), (1, 2), (1, 3), (2, 2)]);
    let election_timeout_ms = rng.u64(150..=300);
    let chaos_ms = election_timeout_ms * rng.u64(8..=14);
    let operations = rng.u32(15..=30);
    let burst_ms = chaos_ms / u64::from(operations);
    let batch_bytes_max = one_of(rng, &[8 << 10, 8 << 10, 12 << 10, 32 << 10]);
    let snapshot_log_bytes = log_uniform(rng, 2000, 200_000);
    let mut settings = Settings {
        nodes,
        cores: vec![cores; nodes as usize],
        shards,
        election_timeout_ms,
        heartbeat_interval_ms: election_timeout_ms / 3,
        segment_bytes: 4096 * one_of(rng, &[16, 19, 32]),
        spares: 1,
        batch_bytes_max,
        wal_buffer_bytes_max: batch_bytes_max * one_of(rng, &[1, 2, 16]),
        clients: rng.u32(2..=3),
        operations,
        think_ms_max: burst_ms,
        burst_ms,
        value_bytes_max: one_of(rng, &[16, 300, 3000]),
        chaos_ms,
        flush_ms_max: one_of(rng, &[0, 2, 5, 10]),
        tiers: TierSettings {
            disk_bytes_max: 0,
            snapshot_log_bytes,
            snapshot_interval_ms: 0,
            keep_log_bytes: one_of(rng, &[0, 300, snapshot_log_bytes]),
            transfer_bytes_per_s: 0,
            ..usual.tiers.clone()
        },
        ..usual
    };
    settings.draw_leadership(rng);
    settings.draw_liveness(rng);
    settings
}

fn draw_fault(rng: &mut Rng, settings: &Settings) -> Fault {
    let (timeout, shard) = (settings.election_timeout_ms, rng.u32(..settings.shards));
    let (leader, node) = (Who::LeaderOf(shard), rng.u32(..settings.nodes));
    let (ms, down_ms) = (rng.u64(2 * timeout..4 * timeout), log_uniform(rng, 1, 3 * timeout));
    match rng.u8(..16) {
        // A leader that receives no acknowledgements replicates only the part of a batch that fits
        // its flow control window.
        0..4 => Fault::Isolate { who: leader, inbound: true, outbound: false, ms },
        4..6 => Fault::Isolate { who: leader, inbound: true, outbound: true, ms },
        6..8 => Fault::PowerCut { who: leader, down_ms, mid_write: true },
        8..10 => Fault::PowerCut { who: Who::Node(node), down_ms, mid_write: true },
        10 => Fault::PowerCutAll { down_ms },
        11 => Fault::Reset { a: node, b: rng.u32(..settings.nodes) },
        12 => Fault::AskSnapshot { who: one_of(rng, &[leader, Who::BehindIn(shard)]), shard },
        13 => Fault::Transfer { who: leader, shard, to: None },
        14 => Fault::Wipe { who: Who::Node(node), down_ms },
        _ => {
            let flaw = Flaw::Panics(log_uniform(rng, 5, 100));
            Fault::Program { nodes: Bits(1 << node), flaw, ms }
        }
    }
}
