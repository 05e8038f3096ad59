//! Runs in which the real balancer places the replicas, and clients create and delete shards.
//!
//! This module draws the cluster and its faults. `run/balancing.rs` switches the balancer on,
//! changes its settings during the faults, and checks the result.
//!
//! Not covered: balancing by size and by the number of leaders. The policy's model tests do that.

use fastrand::Rng;

use super::plan::{Fault, Plan, Timed, Who, change_members, draw_faults};
use super::run::{Report, run_balanced};
use super::sessions::WithSessions;
use super::settings::{Settings, log_uniform, one_of};
use super::world::derive;

/// Maximum number of general faults in a plan, and of those that belong to manual changes.
const OTHER_FAULTS_MAX: usize = 8;

/// Draws the plan of a seed.
#[must_use]
pub fn draw(seed: u64) -> Plan {
    let rng = &mut Rng::with_seed(derive(seed, "balancer"));
    let mut settings = draw_settings(rng);
    let mut faults = draw_faults(rng, &settings);
    rng.shuffle(&mut faults);
    faults.truncate(OTHER_FAULTS_MAX);
    if rng.u8(..5) == 0 {
        faults.extend(change_members(rng, &mut settings).into_iter().take(OTHER_FAULTS_MAX));
    }
    for _ in 0..rng.u8(..=4) {
        let at_ms = rng.u64(..settings.chaos_ms);
        faults.push(Timed { at_ms, fault: draw_outage(rng, &settings) });
    }
    faults.sort_by_key(|timed| timed.at_ms);
    Plan { seed, settings, faults }
}

/// Runs a plan, usually one from [`draw`]. If `story` is set, records a readable event log.
#[must_use]
pub fn run(plan: &Plan, story: bool) -> Report {
    run_balanced(plan, &WithSessions::make, story)
}

fn draw_settings(rng: &mut Rng) -> Settings {
    let nodes = one_of(rng, &[3, 4, 4, 5, 5, 6]);
    let election_timeout_ms = rng.u64(150..=300);
    let chaos_ms = election_timeout_ms * rng.u64(30..=60);
    let operations = rng.u32(10..=30);
    let mut settings = Settings {
        nodes,
        joiners: nodes - one_of(rng, &[1, 3, 3, 3, nodes]),
        cores: (0..nodes).map(|_| one_of(rng, &[1, 1, 1, 2])).collect(),
        shards: rng.u32(2..=5),
        election_timeout_ms,
        heartbeat_interval_ms: election_timeout_ms / 3,
        clients: rng.u32(1..=3),
        operations,
        think_ms_max: 2 * chaos_ms / u64::from(operations),
        value_bytes_max: one_of(rng, &[16, 300]),
        chaos_ms,
        flush_ms_max: one_of(rng, &[0, 2, 10]),
        ..Settings::draw(rng)
    };
    // The budget was drawn for another number of shards.
    settings.tiers.disk_bytes_max = 0;
    settings.draw_liveness(rng);
    settings
}

/// Draws a fault that lasts long enough for a node to count as dead, or for a second node to start
/// coordinating. The first node usually coordinates.
fn draw_outage(rng: &mut Rng, settings: &Settings) -> Fault {
    let timeout = settings.election_timeout_ms;
    let node = if rng.bool() { 0 } else { rng.u32(..settings.nodes) };
    let (who, ms) = (Who::Node(node), rng.u64(5 * timeout..30 * timeout));
    let other = (node + rng.u32(1..settings.nodes)) % settings.nodes;
    match rng.u8(..8) {
        0 | 1 => Fault::PowerCut { who, down_ms: ms, mid_write: rng.bool() },
        2 => Fault::Pause { who, ms },
        3 => Fault::Isolate { who, inbound: true, outbound: true, ms },
        4 => Fault::Wipe { who, down_ms: log_uniform(rng, 1, ms) },
        5 => Fault::Partition { side: rng.u32(1..1 << settings.nodes), one_way: false, ms },
        6 => Fault::SlowReader { from: node, to: other, ms },
        _ => Fault::Block { from: node, to: other, ms },
    }
}
