//! The requests that a node's process answers for its parent, in JSON, one for each connection.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::time::Duration;

use coracle::Member;
use coracle::status::{
    CoreMetrics, Histogram, MachineIssue, ReplicaState, ShardMetrics, UpgradeState,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::calls::TIMEOUT;

/// How long a node may take to name a leader. The load waits meanwhile.
const LEADER_WITHIN: Duration = Duration::from_secs(2);

/// A request to a node's process.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub enum Request {
    /// Returns the [`Status`].
    Status,
    /// Returns the leader of this shard, if the node knows it.
    Leader(u32),
    /// Returns the applied index of each shard.
    Applied,
    /// Returns the term of each shard.
    Terms,
    /// Takes a snapshot of every shard.
    Snapshots,
    /// Ends the profile, and returns its samples.
    Samples,
}

/// Returns the address for requests. It has the port that a server would use for its admin API.
pub fn request_address(member: &Member) -> (Ipv4Addr, u16) {
    (Ipv4Addr::LOCALHOST, member.peer_port + 1000)
}

impl Request {
    pub(super) fn send<T: DeserializeOwned>(self, to: &Member) -> io::Result<T> {
        let mut stream = TcpStream::connect(request_address(to))?;
        let timeout = if matches!(self, Self::Leader(_)) { LEADER_WITHIN } else { 2 * TIMEOUT };
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(&serde_json::to_vec(&self)?)?;
        stream.shutdown(Shutdown::Write)?;
        let reply: Result<T, String> = serde_json::from_str(&io::read_to_string(stream)?)?;
        reply.map_err(io::Error::other)
    }
}

/// The state of a node. Counts are totals since its start.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Status {
    /// Whether all its replicas have a leader, may vote, and have applied what is committed.
    pub is_caught_up: bool,
    /// The reason that one of its replicas has stopped, or has failed a rehearsal.
    pub failure: Option<String>,
    /// The number of its replicas that follow each leader, or 0 for none.
    pub leaders: BTreeMap<u64, usize>,
    /// The number of elections that its replicas have won.
    pub elections_won: u64,
    /// The buckets of [`CoreMetrics::turn`].
    pub turns: [u64; Histogram::BUCKETS],
    /// The figures of its last start.
    pub recovery: Recovery,
    /// The stage of its slowest replica.
    pub stage: Stage,
}

/// The progress of a replica towards its program's machine version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub enum Stage {
    /// It rehearses, or waits for the other replicas.
    Rehearsing,
    /// It applies the steps before the switch.
    Filling,
    /// It applies the steps after the switch.
    Rewriting,
    /// It runs that version.
    #[default]
    Done,
}

impl Stage {
    fn of(replica: &ShardMetrics) -> Self {
        let has_switched = replica.version_in_effect >= replica.machine_version;
        match (has_switched, replica.upgrade == UpgradeState::Working) {
            (false, false) => Self::Rehearsing,
            (false, true) => Self::Filling,
            (true, true) => Self::Rewriting,
            (true, false) => Self::Done,
        }
    }
}

/// The progress of a node that has lost its data.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub struct Recovery {
    /// Replicas that do not count toward a quorum yet.
    pub replicas: u64,
    /// Snapshot bytes received since the process started, if the node reports them.
    pub received: Option<u64>,
}

impl Status {
    /// Returns the status of a node with these cores.
    pub fn of(cores: &[CoreMetrics]) -> Self {
        let groups = || cores.iter().flat_map(|core| &core.replica_groups);
        let mut leaders = BTreeMap::new();
        for group in groups() {
            *leaders.entry(group.leader.map_or(0, |id| id.0)).or_default() += group.shards.len();
        }
        let failed = cores.iter().flat_map(|core| &core.machine_issues).find_map(|it| match it {
            MachineIssue::RehearsalFailed { reason, .. } => Some(reason.clone()),
            _ => None,
        });
        Self {
            stage: cores.iter().flat_map(|it| &it.shards).map(Stage::of).min().unwrap_or_default(),
            leaders,
            recovery: Recovery {
                replicas: cores.iter().map(|it| it.counters.shards_returning).sum(),
                received: Some(cores.iter().map(|it| it.counters.snapshot_bytes_received).sum()),
            },
            is_caught_up: groups().all(|group| group.state == ReplicaState::CaughtUp),
            failure: groups().find_map(|group| group.reason.clone()).or(failed),
            elections_won: cores.iter().map(|core| core.elections_won).sum(),
            turns: cores.iter().map(|core| core.turn).sum::<Histogram>().buckets,
        }
    }
}
