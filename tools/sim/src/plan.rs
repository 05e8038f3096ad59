//! The fault schedule of a run. It is drawn from the seed before the run starts, so that a failing
//! run can be shrunk by removing faults.

use std::fmt;

use coracle_base::NodeId;
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use super::program::Flaw;
use super::settings::{Settings, is_varied, log_uniform, one_of};

/// The target of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Who {
    /// A specific node, counted from 0.
    Node(u32),
    /// The leader of this shard at the time of the fault, if there is one.
    LeaderOf(u32),
    /// The node whose replica of this shard has the lowest applied index.
    BehindIn(u32),
}

/// A set of nodes, with bit 0 for the first node. Bits of nonexistent nodes are ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Bits(pub u32);

impl Bits {
    /// Returns the nodes in the set, for a cluster of `count` nodes.
    pub fn nodes(self, count: u32) -> impl Iterator<Item = NodeId> {
        (0..count.min(u32::BITS))
            .filter(move |at| self.0 >> at & 1 == 1)
            .map(|at| NodeId(u64::from(at) + 1))
    }
}

/// How a membership change is carried out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum How {
    /// Directly for a single voter, and through joint consensus for more.
    #[default]
    Auto,
    /// Always through joint consensus.
    Joint,
    /// Through a joint configuration that lasts until it is explicitly left.
    UntilLeft,
}

/// A kind of disk operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskOp {
    /// Writes, durable or not.
    Write,
    /// Syncs of files.
    Sync,
    /// Syncs of the directory, creations, renames, removals.
    Names,
}

/// A resource that a process or its disk temporarily lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lack {
    /// The system is out of file descriptors.
    Files,
    /// The process is at its file descriptor limit, which a restart clears.
    OwnFiles,
    /// Memory.
    Memory,
    /// The disk answers with I/O errors.
    Answers,
}

/// A kind of damage to stored data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Damage {
    /// Bits of a durable block flip.
    Rot,
    /// The next write lands elsewhere.
    Misdirected,
    /// The next write reports success but is lost.
    LostWrite,
    /// A block becomes unreadable.
    Unreadable,
    /// A block reverts to its older content.
    Stale,
    /// Flushes report success and do nothing, from now on.
    Lying,
}

/// A change to the files of a stopped node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tampering {
    /// A file is removed.
    Missing,
    /// Two files of the same kind swap names.
    Swapped,
}

/// An injected fault. Times are in milliseconds, and nodes are counted from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs)] // the fields are explained above
pub enum Fault {
    /// The process crashes and restarts. Its writes stay in the disk's cache.
    Crash { who: Who, down_ms: u64 },
    /// The machine loses power and restarts. Non-durable data is lost, kept or torn. With
    /// `mid_write`, the power cut waits until the disk is next being modified.
    PowerCut {
        who: Who,
        down_ms: u64,
        #[serde(default)]
        mid_write: bool,
    },
    /// All machines lose power at once.
    PowerCutAll { down_ms: u64 },
    /// The process shuts down cleanly and restarts.
    Stop { who: Who, down_ms: u64 },
    /// The process is paused for a while.
    Pause { who: Who, ms: u64 },
    /// The disk is lost permanently, and the node restarts with an empty one.
    Wipe {
        who: Who,
        #[serde(default)]
        down_ms: u64,
    },
    /// An operator asks a node for a snapshot of a shard.
    AskSnapshot { who: Who, shard: u32 },
    /// An operator asks a node to transfer leadership of a shard to node `to`, or to any node.
    Transfer { who: Who, shard: u32, to: Option<u32> },
    /// An operator asks a node to transfer all its leaderships. The node stops and restarts later.
    Drain { who: Who, down_ms: u64 },
    /// An operator asks the leader of a shard to add `voters` and `learners`, and to remove
    /// `removed`.
    ChangeMembers {
        shard: u32,
        #[serde(default)]
        voters: Bits,
        #[serde(default)]
        learners: Bits,
        #[serde(default)]
        removed: Bits,
        #[serde(default)]
        how: How,
    },
    /// An operator asks the leader of a shard to leave a joint configuration.
    LeaveJoint { shard: u32 },
    /// An operator tries for `ms` to make exactly these nodes the voters of a shard.
    ReplaceVoters { shard: u32, voters: Bits, ms: u64 },
    /// All traffic from one node to another is blocked.
    Block { from: u32, to: u32, ms: u64 },
    /// Traffic between the nodes in the bit set `side` and the others is blocked. With `one_way`,
    /// only traffic from `side` is blocked.
    Partition { side: u32, one_way: bool, ms: u64 },
    /// A node's inbound traffic, outbound traffic or both are blocked.
    Isolate { who: Who, inbound: bool, outbound: bool, ms: u64 },
    /// Traffic from one node to another is slowed down.
    Clog { from: u32, to: u32, ms: u64 },
    /// One node stops reading the data that another sends.
    SlowReader { from: u32, to: u32, ms: u64 },
    /// All connections between two nodes break.
    Reset { a: u32, b: u32 },
    /// The disk completes no operation for a while.
    DiskStall { who: Who, ms: u64 },
    /// An operation of the disk fails, once or from now on.
    DiskError { who: Who, op: DiskOp, sticky: bool },
    /// For a while, the operations whose failure has no side effects fail: opening, creating,
    /// renaming, removing and reading.
    DiskLacks { who: Who, what: Lack, ms: u64 },
    /// The disk is full for a while.
    DiskFull { who: Who, ms: u64 },
    /// Stored data is damaged.
    Damage { who: Who, what: Damage },
    /// The machine loses power, and its files are tampered with before it restarts.
    Tamper { who: Who, what: Tampering, down_ms: u64 },
    /// The process crashes repeatedly during startup.
    ManyStarts { who: Who, starts: u32, each_ms: u64 },
    /// The wall clock of a node jumps.
    WallClock { who: Who, jump_ms: i64 },
    /// The wall clock of a node is so many days ahead from now on, or behind if negative. 0 corrects it.
    WrongClock { who: Who, days: i32 },
    /// The clocks of a node run faster or slower, in parts per million.
    ClockRate { who: Who, ppm: i32 },
    /// These nodes run a program with flawed state machines until it is fixed.
    Program { nodes: Bits, flaw: Flaw, ms: u64 },
}

/// A fault and its scheduled time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timed {
    /// Milliseconds since the start of the run.
    pub at_ms: u64,
    /// The fault.
    #[serde(flatten)]
    pub fault: Fault,
}

impl fmt::Display for Who {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "node {}", node + 1),
            Self::LeaderOf(shard) => write!(f, "the leader of shard {shard}"),
            Self::BehindIn(shard) => write!(f, "the lagging node of shard {shard}"),
        }
    }
}

impl Fault {
    /// Returns a short name for the fault counters.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Crash { .. } => "process.crash",
            Self::PowerCut { .. } => "process.power_cut",
            Self::PowerCutAll { .. } => "process.power_cut_all",
            Self::Stop { .. } => "process.stop",
            Self::Pause { .. } => "process.pause",
            Self::Wipe { .. } => "process.wipe",
            Self::AskSnapshot { .. } => "operator.snapshot",
            Self::Transfer { .. } => "operator.transfer",
            Self::Drain { .. } => "operator.drain",
            Self::ChangeMembers { .. } => "operator.members",
            Self::LeaveJoint { .. } => "operator.leave_joint",
            Self::ReplaceVoters { .. } => "operator.replace",
            Self::Block { .. } => "net.block",
            Self::Partition { one_way: false, .. } => "net.partition",
            Self::Partition { one_way: true, .. } => "net.partition_one_way",
            Self::Isolate { .. } => "net.isolate",
            Self::Clog { .. } => "net.clog",
            Self::SlowReader { .. } => "net.slow_reader",
            Self::Reset { .. } => "net.reset",
            Self::DiskStall { .. } => "disk.stall",
            Self::DiskError { .. } => "disk.error",
            Self::DiskLacks { .. } => "disk.lacks",
            Self::DiskFull { .. } => "disk.full",
            Self::Damage { what: Damage::Rot, .. } => "disk.rot",
            Self::Damage { what: Damage::Misdirected, .. } => "disk.misdirected",
            Self::Damage { what: Damage::LostWrite, .. } => "disk.lost_write",
            Self::Damage { what: Damage::Unreadable, .. } => "disk.unreadable",
            Self::Damage { what: Damage::Stale, .. } => "disk.stale",
            Self::Damage { what: Damage::Lying, .. } => "disk.lying",
            Self::Tamper { what: Tampering::Missing, .. } => "disk.missing",
            Self::Tamper { what: Tampering::Swapped, .. } => "disk.swapped",
            Self::ManyStarts { .. } => "process.many_starts",
            Self::WallClock { .. } => "clock.jump",
            Self::WrongClock { .. } => "clock.wrong",
            Self::ClockRate { .. } => "clock.rate",
            Self::Program { flaw: Flaw::Refuses, .. } => "program.refuses",
            Self::Program { flaw: Flaw::Panics(_), .. } => "program.panics",
        }
    }
}

/// The complete description of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// The seed for all other random decisions.
    pub seed: u64,
    /// The cluster and its environment.
    pub settings: Settings,
    /// The faults, ordered by time.
    #[serde(default)]
    pub faults: Vec<Timed>,
}

/// Maximum duration of a disk resource shortage. Shorter than the log's retry timeout.
const LACK_MS_MAX: u64 = 8000;

/// Maximum duration of a file descriptor leak. Longer than any retry timeout.
const LEAK_MS_MAX: u64 = 60_000;

/// Number of fault kinds to choose from. A run with few kinds explores each more deeply than a run
/// with all.
const KINDS: u32 = 18;

impl Plan {
    /// Draws the plan of a seed.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let rng_for = |label| Rng::with_seed(super::world::derive(seed, label));
        let mut rng = rng_for("plan");
        let mut settings = Settings::draw(&mut rng);
        let mut churn = rng_for("churn");
        let churns = churn.f64() < 0.6;
        if churns {
            settings.draw_joiners(&mut churn);
        }
        let mut founder = rng_for("founder");
        let founds_alone = settings.nodes > 1 && churns && founder.f64() < 0.15;
        if founds_alone {
            settings.joiners = settings.nodes - 1;
        }
        let mut faults = draw_faults(&mut rng, &settings);
        if settings.nodes > 1 && rng.f64() < 0.4 {
            faults.extend(depose_leaders(&mut rng, &mut settings));
        }
        let mut rng = rng_for("leadership");
        settings.draw_leadership(&mut rng);
        if settings.nodes > 1 && rng.f64() < 0.6 {
            faults.extend(move_leadership(&mut rng, &settings));
        }
        if churns {
            faults.extend(change_members(&mut churn, &mut settings));
        }
        if founds_alone {
            faults.extend(lose_founder(&mut founder, &settings));
        }
        let mut rng = rng_for("space");
        if rng.f64() < if settings.nodes == 1 { 0.5 } else { 0.15 } {
            faults.extend(fill_disks(&mut rng, &mut settings));
        }
        let mut rng = rng_for("program");
        if rng.f64() < 0.2 {
            faults.extend(flaw_programs(&mut rng, &settings));
        }
        let mut rng = rng_for("lacks");
        if rng.f64() < 0.5 {
            faults.extend(lack_something(&mut rng, &settings));
        }
        let mut rng = rng_for("files");
        if rng.f64() < 0.5 {
            faults.extend(tamper_and_restart(&mut rng, &settings));
        }
        faults.sort_by_key(|timed| timed.at_ms);
        settings.draw_liveness(&mut rng_for("liveness"));
        settings.spread_leaders = rng_for("spread").f64() < 0.4;
        // Sealed snapshots pad each chunk to whole pages, so use them only when disk space is not
        // limited.
        let has_room = settings.tiers.disk_bytes_max == 0 && !settings.fills_up;
        settings.seals_snapshots = has_room && rng_for("seals").f64() < 0.4;
        Self { seed, settings, faults }
    }

    /// Draws a plan for a run of the connection layer: a small cluster, a
    /// short time, and busy clients.
    #[must_use]
    pub fn draw_for_connections(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(super::world::derive(seed, "connections"));
        let mut settings = Settings::draw_for_connections(rng);
        let mut faults = draw_faults(rng, &settings);
        if settings.nodes > 1 && rng.bool() {
            faults.extend(move_leadership(rng, &settings));
        }
        // With more faults, the clients would hardly get anything done.
        rng.shuffle(&mut faults);
        faults.truncate(8);
        if is_varied(seed) {
            settings.limit_disks_for_connections(rng);
        }
        faults.sort_by_key(|timed| timed.at_ms);
        Self { seed, settings, faults }
    }

    /// Gives one node of some plans a clock that is days ahead or behind. It replaces their other faults of
    /// clocks, because the cluster's time is checked only while one clock is wrong.
    #[cfg(feature = "server")]
    pub(super) fn with_wrong_clock(mut self) -> Self {
        let rng = &mut Rng::with_seed(super::world::derive(self.seed, "wrong clock"));
        let Settings { nodes, joiners, chaos_ms, .. } = self.settings;
        if nodes < joiners + 2 || rng.u8(..4) > 0 {
            return self;
        }
        self.faults.retain(|timed| {
            !matches!(timed.fault, Fault::WallClock { .. } | Fault::ClockRate { .. })
        });
        // An only voter that finds no peer uses its own clock. Timers that it sets while that is ahead
        // would not fire within the run.
        let may_be_alone = self.faults.iter().any(|timed| {
            matches!(timed.fault, Fault::ChangeMembers { .. } | Fault::ReplaceVoters { .. })
        });
        let errors: &[i32] = if may_be_alone { &[-2, -40] } else { &[2, 2, 400, -2, -40] };
        let who = Who::Node(rng.u32(..nodes));
        let mut at_ms = if rng.bool() { 0 } else { rng.u64(..chaos_ms) };
        let mut days = one_of(rng, errors);
        while at_ms < chaos_ms {
            self.faults.push(Timed { at_ms, fault: Fault::WrongClock { who, days } });
            at_ms += rng.u64(chaos_ms / 8..=chaos_ms);
            days = if rng.bool() { 0 } else { one_of(rng, errors) };
        }
        self.faults.sort_by_key(|timed| timed.at_ms);
        self
    }
}

pub(super) fn draw_faults(rng: &mut Rng, settings: &Settings) -> Vec<Timed> {
    let calm = rng.f64() < 0.05;
    if calm {
        return Vec::new();
    }
    let chosen: Vec<u32> = {
        let share = one_of(rng, &[0.1, 0.25, 0.5, 1.0]);
        let mut kinds: Vec<u32> = (0..KINDS).filter(|_| rng.f64() < share).collect();
        if kinds.is_empty() {
            kinds.push(rng.u32(..KINDS));
        }
        kinds
    };
    let count = log_uniform(rng, 1, 40);
    let mut faults: Vec<Timed> = (0..count)
        .map(|_| {
            let at_ms = rng.u64(..settings.chaos_ms);
            let kind = one_of(rng, &chosen);
            Timed { at_ms, fault: draw_fault(rng, settings, kind) }
        })
        .collect();
    faults.sort_by_key(|timed| timed.at_ms);
    faults
}

/// Cuts off successive leaders of a shard under heavy client load, so that logs diverge again
/// before they have been reconciled.
fn depose_leaders(rng: &mut Rng, settings: &mut Settings) -> Vec<Timed> {
    let timeout = settings.election_timeout_ms;
    settings.clients = settings.clients.max(8);
    settings.think_ms_max = settings.think_ms_max.min(timeout / 8);
    settings.operations = settings.operations.max(100);
    settings.chaos_ms = settings.chaos_ms.max(30 * timeout);
    if rng.bool() {
        // Slow flushes widen the window in which faults can hit data that is not yet durable.
        settings.flush_ms_max = log_uniform(rng, timeout / 50, timeout / 3);
        settings.tight_limits = true;
    }
    let shard = rng.u32(..settings.shards);
    let mut at_ms = rng.u64(..settings.chaos_ms / 2);
    let deposals = rng.u32(2..=6);
    let mut faults = Vec::new();
    for _ in 0..deposals {
        // The previous leader may still be cut off when the next one is hit.
        let ms = rng.u64(timeout..6 * timeout);
        let inbound = rng.f64() < 0.7;
        let who = Who::LeaderOf(shard);
        let fault = match rng.u8(..6) {
            // The pause is long enough for another leader to be elected, and short enough that
            // clients still wait for the paused leader.
            0 | 1 => Fault::Pause { who, ms: rng.u64(3 * timeout / 2..4 * timeout) },
            2 => Fault::PowerCut { who, down_ms: ms, mid_write: rng.bool() },
            _ => Fault::Isolate { who, inbound, outbound: !inbound || rng.f64() < 0.8, ms },
        };
        faults.push(Timed { at_ms, fault });
        if rng.f64() < 0.4 {
            // Hit the lagging replica while it catches up.
            let who = Who::BehindIn(shard);
            let fault = Fault::PowerCut { who, down_ms: 1, mid_write: true };
            faults.push(Timed { at_ms: at_ms + ms + rng.u64(..timeout / 3), fault });
        }
        at_ms += rng.u64(2 * timeout..4 * timeout);
    }
    faults
}

/// Draws leadership transfers. Most are requested from the leader, and some while the successor is
/// cut off.
fn move_leadership(rng: &mut Rng, settings: &Settings) -> Vec<Timed> {
    let timeout = settings.election_timeout_ms;
    let mut faults = Vec::new();
    for _ in 0..log_uniform(rng, 1, 30) {
        let at_ms = rng.u64(..settings.chaos_ms);
        let shard = rng.u32(..settings.shards);
        let who = if rng.f64() < 0.9 { Who::LeaderOf(shard) } else { draw_who(rng, settings) };
        let to = rng.bool().then(|| rng.u32(..settings.nodes));
        if rng.f64() < 0.1 {
            let down_ms = log_uniform(rng, 1, 4 * timeout);
            faults.push(Timed { at_ms, fault: Fault::Drain { who, down_ms } });
            continue;
        }
        faults.push(Timed { at_ms, fault: Fault::Transfer { who, shard, to } });
        if rng.f64() < 0.25 {
            // The leader notifies its successor, but then receives nothing.
            let (who, ms) = (Who::LeaderOf(shard), rng.u64(timeout / 2..2 * timeout));
            let fault = Fault::Isolate { who, inbound: true, outbound: false, ms };
            faults.push(Timed { at_ms: at_ms + rng.u64(..4), fault });
            continue;
        }
        if let Some(to) = to.filter(|_| rng.f64() < 0.3) {
            let (inbound, ms) = (rng.bool(), rng.u64(1..2 * timeout));
            let who = Who::Node(to);
            let fault = Fault::Isolate { who, inbound, outbound: !inbound || rng.bool(), ms };
            faults.push(Timed { at_ms: at_ms + rng.u64(..timeout / 10), fault });
        }
    }
    faults
}

/// Draws membership changes, some of them repeated, and faults on the nodes involved.
pub(super) fn change_members(rng: &mut Rng, settings: &mut Settings) -> Vec<Timed> {
    let timeout = settings.election_timeout_ms;
    settings.chaos_ms = settings.chaos_ms.max(rng.u64(20..60) * timeout);
    let mut faults = Vec::new();
    // Most changes target one shard, so that they overlap.
    let favourite = rng.u32(..settings.shards);
    let steady = rng.f64() < 0.5;
    for _ in 0..log_uniform(rng, 1, 40) {
        let at_ms = rng.u64(..settings.chaos_ms);
        let shard = if rng.f64() < 0.7 { favourite } else { rng.u32(..settings.shards) };
        let node = rng.u32(..settings.nodes);
        let one = Bits(1 << node);
        let how = one_of(rng, &[How::Auto, How::Auto, How::Auto, How::Joint, How::UntilLeft]);
        let (none, mut some) = (Bits(0), || Bits(rng.u32(..1 << settings.nodes)));
        let (a, b, c) = (some(), some(), some());
        let members = |voters, learners, removed| {
            let how = if voters == none && removed == none { How::Auto } else { how };
            Fault::ChangeMembers { shard, voters, learners, removed, how }
        };
        let fault = match rng.u8(..if steady { 20 } else { 14 }) {
            0..=2 => members(none, one, none),
            3..=5 => members(one, none, none),
            6..=8 => members(none, none, one),
            9 => members(Bits(a.0 & b.0), none, Bits(c.0 & !(a.0 & b.0))),
            10 => members(none, Bits(a.0 & b.0), Bits(c.0 & !(a.0 & b.0))),
            11..=12 => Fault::LeaveJoint { shard },
            _ => {
                let voters = if a == none { one } else { a };
                Fault::ReplaceVoters { shard, voters, ms: rng.u64(timeout..20 * timeout) }
            }
        };
        faults.push(Timed { at_ms, fault });
        if rng.f64() < 0.2 {
            // The leader appends the change in isolation, so the next leader does not have it.
            let (who, ms) = (Who::LeaderOf(shard), rng.u64(timeout..5 * timeout));
            let fault = Fault::Isolate { who, inbound: true, outbound: true, ms };
            faults.push(Timed { at_ms: at_ms.saturating_sub(rng.u64(..2)), fault });
        } else if rng.f64() < 0.25 {
            let who = one_of(rng, &[Who::Node(node), Who::LeaderOf(shard), Who::LeaderOf(shard)]);
            let fault = disturb(rng, who, shard, timeout);
            faults.push(Timed { at_ms: at_ms + log_uniform(rng, 1, 3 * timeout), fault });
        }
    }
    faults
}

/// One node bootstraps the cluster, the others join its shards, and then its disk is lost.
fn lose_founder(rng: &mut Rng, settings: &Settings) -> Vec<Timed> {
    let timeout = settings.election_timeout_ms;
    let joined_ms = settings.chaos_ms / 2;
    let join = |shard| {
        let voters = Bits((1 << settings.nodes) - 1);
        Timed { at_ms: timeout, fault: Fault::ReplaceVoters { shard, voters, ms: joined_ms } }
    };
    let mut faults: Vec<Timed> = (0..settings.shards).map(join).collect();
    let at_ms = joined_ms + rng.u64(..settings.chaos_ms - joined_ms);
    let fault = Fault::Wipe { who: Who::Node(0), down_ms: log_uniform(rng, 1, 4 * timeout) };
    faults.push(Timed { at_ms, fault });
    faults
}

/// Draws long periods of full disks under heavy writes, with power cuts during them.
fn fill_disks(rng: &mut Rng, settings: &mut Settings) -> Vec<Timed> {
    let timeout = settings.election_timeout_ms;
    settings.clients = settings.clients.max(5);
    settings.operations = settings.operations.max(200);
    settings.think_ms_max = settings.think_ms_max.min(timeout / 8);
    settings.chaos_ms = settings.chaos_ms.max(30 * timeout);
    settings.spares = 1;
    if settings.nodes == 1 || rng.bool() {
        // As in production, segments are large compared to the state and the data in flight. With
        // several nodes they are larger still, because followers accept more data in flight.
        let (segment_bytes, value_bytes_max) =
            if settings.nodes == 1 { (512 << 10, 40_000) } else { (1 << 20, 20_000) };
        settings.fills_up = true;
        settings.segment_bytes = segment_bytes;
        settings.value_bytes_max = value_bytes_max;
        settings.keys = 100; // deleting all of them fits the reserve of a segment
        settings.tiers.archive = false; // archived files stay on the disk
    }
    let mut faults = Vec::new();
    for _ in 0..rng.u32(2..=6) {
        let (at_ms, who) = (rng.u64(..settings.chaos_ms), draw_who(rng, settings));
        let ms = log_uniform(rng, timeout, 12 * timeout);
        faults.push(Timed { at_ms, fault: Fault::DiskFull { who, ms } });
        if rng.f64() < 0.6 {
            let fault = Fault::PowerCut { who, down_ms: rng.u64(..timeout), mid_write: rng.bool() };
            faults.push(Timed { at_ms: at_ms + rng.u64(..ms), fault });
        }
    }
    faults
}

/// Draws state machine bugs on one or more nodes. Nodes that restart meanwhile have to restore
/// snapshots.
fn flaw_programs(rng: &mut Rng, settings: &Settings) -> Vec<Timed> {
    let timeout = settings.election_timeout_ms;
    let mut faults = Vec::new();
    for _ in 0..rng.u32(1..=3) {
        let at_ms = rng.u64(..settings.chaos_ms);
        let one = Bits(1 << rng.u32(..settings.nodes));
        let nodes = if rng.bool() { one } else { Bits(rng.u32(1..1 << settings.nodes)) };
        let flaw = if rng.bool() { Flaw::Refuses } else { Flaw::Panics(log_uniform(rng, 2, 200)) };
        let ms = log_uniform(rng, timeout, 30 * timeout);
        faults.push(Timed { at_ms, fault: Fault::Program { nodes, flaw, ms } });
        for node in (0..settings.nodes).filter(|node| nodes.0 >> node & 1 == 1) {
            let (who, down_ms) = (Who::Node(node), log_uniform(rng, 1, 2 * timeout));
            let crash =
                Timed { at_ms: at_ms + rng.u64(..ms), fault: Fault::Crash { who, down_ms } };
            faults.extend((rng.f64() < 0.7).then_some(crash));
        }
    }
    faults
}

/// Draws temporary shortages of descriptors or memory, and I/O errors. They often hit starting
/// nodes, which have many files to open and read.
fn lack_something(rng: &mut Rng, settings: &Settings) -> Vec<Timed> {
    let timeout = settings.election_timeout_ms;
    let mut faults = Vec::new();
    for _ in 0..log_uniform(rng, 1, 8) {
        let (at_ms, who) = (rng.u64(..settings.chaos_ms), draw_who(rng, settings));
        let what = one_of(rng, &[Lack::Files, Lack::Memory, Lack::Answers]);
        // Keep the shortage below the ten seconds for which a starting node retries.
        let ms = log_uniform(rng, 5, 6 * timeout).min(LACK_MS_MAX);
        faults.push(Timed { at_ms, fault: Fault::DiskLacks { who, what, ms } });
        if rng.f64() < 0.6 {
            let down_ms = log_uniform(rng, 1, ms);
            let fault = Fault::Crash { who, down_ms };
            let at_ms = at_ms.saturating_sub(rng.u64(..5));
            faults.push(Timed { at_ms, fault });
            // Repeat the fault once the log is open and the shards replay the entries after their
            // snapshots.
            let at_ms = at_ms + down_ms.max(ms) + log_uniform(rng, 1, timeout);
            let ms = log_uniform(rng, 5, timeout).min(LACK_MS_MAX);
            faults.push(Timed { at_ms, fault: Fault::DiskLacks { who, what, ms } });
        }
    }
    if rng.f64() < 0.4 {
        let (at_ms, who) = (rng.u64(..settings.chaos_ms), draw_who(rng, settings));
        let ms = log_uniform(rng, LACK_MS_MAX, LEAK_MS_MAX);
        faults.push(Timed { at_ms, fault: Fault::DiskLacks { who, what: Lack::OwnFiles, ms } });
    }
    faults
}

/// Draws missing or swapped files, full disks, and repeated crashes during startup.
fn tamper_and_restart(rng: &mut Rng, settings: &Settings) -> Vec<Timed> {
    let timeout = settings.election_timeout_ms;
    let mut faults = Vec::new();
    for _ in 0..log_uniform(rng, 1, 6) {
        let (at_ms, who) = (rng.u64(..settings.chaos_ms), draw_who(rng, settings));
        let ms = log_uniform(rng, 1, 4 * timeout);
        let what = one_of(rng, &[Tampering::Missing, Tampering::Swapped]);
        let fault = match rng.u8(..4) {
            0 | 1 => Fault::Tamper { who, what, down_ms: ms },
            2 => Fault::DiskFull { who, ms: 3 * ms },
            _ => {
                let (starts, each_ms) = (rng.u32(2..12), log_uniform(rng, 1, timeout / 4));
                Fault::ManyStarts { who, starts, each_ms }
            }
        };
        faults.push(Timed { at_ms, fault });
    }
    faults
}

/// Draws a fault to inject during a membership change.
fn disturb(rng: &mut Rng, who: Who, shard: u32, timeout: u64) -> Fault {
    let (ms, inbound) = (log_uniform(rng, 1, 4 * timeout), rng.bool());
    match rng.u8(..8) {
        0 => Fault::Crash { who, down_ms: ms },
        1 => Fault::PowerCut { who, down_ms: ms, mid_write: rng.bool() },
        2 => Fault::Isolate { who, inbound, outbound: !inbound || rng.bool(), ms },
        3 => Fault::Pause { who, ms },
        4 => Fault::Wipe { who, down_ms: ms },
        5 => Fault::Transfer { who: Who::LeaderOf(shard), shard, to: None },
        6 => Fault::AskSnapshot { who, shard },
        _ => Fault::DiskStall { who, ms },
    }
}

fn draw_fault(rng: &mut Rng, settings: &Settings, kind: u32) -> Fault {
    let who = draw_who(rng, settings);
    // Durations range from much less than an election timeout to several timeouts.
    let ms = log_uniform(rng, 5, 6 * settings.election_timeout_ms);
    let down_ms = log_uniform(rng, 1, 4 * settings.election_timeout_ms);
    let (from, to) = (rng.u32(..settings.nodes), rng.u32(..settings.nodes));
    match kind {
        0 | 1 => Fault::Crash { who, down_ms },
        2 | 3 => Fault::PowerCut { who, down_ms, mid_write: rng.f64() < 0.7 },
        4 => Fault::PowerCutAll { down_ms },
        5 => one_of(rng, &[Fault::Stop { who, down_ms }, Fault::Pause { who, ms }]),
        6 => Fault::Pause { who, ms },
        7 => Fault::Partition { side: rng.u32(..1 << settings.nodes), one_way: rng.bool(), ms },
        8 => {
            let inbound = rng.bool();
            Fault::Isolate { who, inbound, outbound: !inbound || rng.bool(), ms }
        }
        9 => {
            let slow = [Fault::Clog { from, to, ms }, Fault::SlowReader { from, to, ms }];
            one_of(rng, &[Fault::Block { from, to, ms }, slow[0], slow[1]])
        }
        10 => Fault::Reset { a: from, b: to },
        11 => Fault::DiskStall { who, ms },
        12 => {
            let op = one_of(rng, &[DiskOp::Write, DiskOp::Sync, DiskOp::Names]);
            Fault::DiskError { who, op, sticky: rng.f64() < 0.3 }
        }
        13 => Fault::DiskFull { who, ms },
        14 => match rng.u32(..12) {
            0 => Fault::Wipe { who, down_ms },
            1..4 => Fault::Damage { who, what: Damage::Rot },
            4..6 => Fault::Damage { who, what: Damage::Misdirected },
            6..8 => Fault::Damage { who, what: Damage::LostWrite },
            8..10 => Fault::Damage { who, what: Damage::Stale },
            10 => Fault::Damage { who, what: Damage::Lying },
            _ => Fault::Damage { who, what: Damage::Unreadable },
        },
        16 => Fault::Wipe { who, down_ms },
        17 => Fault::AskSnapshot { who, shard: rng.u32(..settings.shards) },
        _ => {
            let hours = rng.i64(-2..=2);
            let jump_ms = if rng.bool() { hours * 3_600_000 } else { rng.i64(-5000..5000) };
            let ppm = one_of(rng, &[-100_000, -500, 500, 100_000]);
            one_of(rng, &[Fault::WallClock { who, jump_ms }, Fault::ClockRate { who, ppm }])
        }
    }
}

fn draw_who(rng: &mut Rng, settings: &Settings) -> Who {
    match rng.u8(..10) {
        0..4 => Who::Node(rng.u32(..settings.nodes)),
        4..8 => Who::LeaderOf(rng.u32(..settings.shards)),
        _ => Who::BehindIn(rng.u32(..settings.shards)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn plans_are_the_same_for_the_same_seed_and_survive_being_written_down() {
        for seed in 0..200 {
            let plan = Plan::draw(seed);
            assert_eq!(plan, Plan::draw(seed));
            let text = toml::to_string(&plan).unwrap();
            assert_eq!(toml::from_str::<Plan>(&text).unwrap(), plan, "{text}");
        }
    }

    #[test]
    fn every_kind_of_fault_is_drawn() {
        let mut names = std::collections::BTreeSet::new();
        for seed in 0..2000 {
            names.extend(Plan::draw(seed).faults.iter().map(|timed| timed.fault.name()));
        }
        assert_eq!(names.len(), 36, "{names:?}");
    }
}
