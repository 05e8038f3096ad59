//! Small clusters with frequent checkpoints, and faults that make replicas need the whole state.

use fastrand::Rng;

use crate::plan::{
    Bits, Damage, DiskOp, Fault, Plan, Tampering, Timed, Who, change_members, draw_faults,
};
use crate::program::Flaw;
use crate::releases::with_restarts;
use crate::settings::{Settings, TierSettings, log_uniform, one_of};
use crate::world::derive;

/// Maximum number of general faults in a plan, and of those that belong to membership changes.
const OTHER_FAULTS_MAX: usize = 6;

/// Draws the plan of a seed.
#[must_use]
pub fn draw(seed: u64) -> Plan {
    let rng = &mut Rng::with_seed(derive(seed, "durable"));
    let mut settings = draw_settings(rng);
    let mut faults = Vec::new();
    if rng.u8(..4) == 0 {
        settings.draw_joiners(rng);
        let mut longer = settings.clone();
        faults = change_members(rng, &mut longer);
        faults.truncate(OTHER_FAULTS_MAX);
        for timed in &mut faults {
            timed.at_ms = timed.at_ms * settings.chaos_ms / longer.chaos_ms;
        }
    }
    let mut others = draw_faults(rng, &settings);
    rng.shuffle(&mut others);
    faults.extend(others.into_iter().take(rng.usize(..=OTHER_FAULTS_MAX)));
    let timeout = settings.election_timeout_ms;
    let mut at_ms = rng.u64(3 * timeout..5 * timeout);
    while at_ms < settings.chaos_ms {
        let node = Who::Node(rng.u32(..settings.nodes));
        faults.push(Timed { at_ms, fault: draw_fault(rng, &settings, node) });
        if rng.bool() {
            // Interrupt the node's recovery from that fault.
            let down_ms = log_uniform(rng, 1, timeout);
            let fault = Fault::PowerCut { who: node, down_ms, mid_write: true };
            faults.push(Timed { at_ms: at_ms + 1, fault });
        }
        at_ms += rng.u64(timeout / 2..4 * timeout);
    }
    faults.sort_by_key(|timed| timed.at_ms);
    with_restarts(Plan { seed, settings, faults })
}

pub(crate) fn draw_settings(rng: &mut Rng) -> Settings {
    let usual = Settings::draw(rng);
    let nodes = one_of(rng, &[1, 2, 3, 3, 3, 3, 3, 3, 3, 5]);
    let (cores, shards) = one_of(rng, &[(1, 1), (1, 1), (1, 1), (1, 2), (1, 2), (1, 3), (2, 2)]);
    let election_timeout_ms = rng.u64(150..=300);
    let chaos_ms = election_timeout_ms * rng.u64(12..=20);
    let operations = rng.u32(30..=60);
    let think_ms_max = 2 * chaos_ms / u64::from(operations);
    let snapshot_log_bytes = log_uniform(rng, 300, 5000);
    let mut settings = Settings {
        nodes,
        cores: vec![cores; nodes as usize],
        shards,
        election_timeout_ms,
        heartbeat_interval_ms: election_timeout_ms / 3,
        segment_bytes: 4096 * one_of(rng, &[16, 19, 32]),
        spares: 1,
        batch_bytes_max: 8 << 10,
        wal_buffer_bytes_max: one_of(rng, &[8 << 10, 16 << 10, 128 << 10]),
        clients: rng.u32(2..=4),
        operations,
        think_ms_max,
        burst_ms: one_of(rng, &[0, think_ms_max / 2]),
        value_bytes_max: one_of(rng, &[16, 300, 1000]),
        chaos_ms,
        flush_ms_max: one_of(rng, &[0, 2, 5, 10]),
        tiers: TierSettings {
            snapshot_log_bytes,
            snapshot_interval_ms: one_of(rng, &[0, 0, election_timeout_ms]),
            keep_log_bytes: one_of(rng, &[0, 0, 300, snapshot_log_bytes]),
            keep_log_ms: log_uniform(rng, 1, 2 * election_timeout_ms),
            ..usual.tiers.clone()
        },
        ..usual
    };
    settings.draw_leadership(rng);
    settings.draw_liveness(rng);
    settings
}

/// Draws a fault, mostly for `node`. The driver directs some disk faults at the machines' files.
pub(crate) fn draw_fault(rng: &mut Rng, settings: &Settings, node: Who) -> Fault {
    let (timeout, shard) = (settings.election_timeout_ms, rng.u32(..settings.shards));
    let who = one_of(rng, &[node, node, node, Who::LeaderOf(shard)]);
    let (ms, down_ms) = (rng.u64(2 * timeout..5 * timeout), log_uniform(rng, 1, 3 * timeout));
    match rng.u8(..20) {
        0..3 => Fault::Isolate { who, inbound: true, outbound: true, ms },
        3..6 => Fault::PowerCut { who, down_ms, mid_write: true },
        6..8 => Fault::Crash { who, down_ms },
        8 => Fault::PowerCutAll { down_ms },
        9 => Fault::Stop { who, down_ms },
        10 => Fault::AskSnapshot { who, shard },
        11 => Fault::Wipe { who, down_ms },
        12 => Fault::Tamper { who, what: Tampering::Missing, down_ms },
        13..15 => Fault::Tamper { who, what: Tampering::Swapped, down_ms },
        15 => Fault::Damage { who, what: Damage::Rot },
        16..18 => Fault::DiskError { who, op: DiskOp::Write, sticky: false },
        18 => Fault::Transfer { who: Who::LeaderOf(shard), shard, to: None },
        _ => {
            let panics = Flaw::Panics(log_uniform(rng, 3, 30));
            let flaw = one_of(rng, &[panics, Flaw::Refuses]);
            Fault::Program { nodes: Bits(rng.u32(1..1 << settings.nodes)), flaw, ms }
        }
    }
}
