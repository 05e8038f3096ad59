//! [`Status`]: the state that a node's process reports to its parent.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;
use std::{fs, io};

use coracle::status::{CoreMetrics, Histogram, ReplicaState};
use serde::{Deserialize, Serialize};

/// How long a node may take to report its status.
pub const STATUS_WITHIN: Duration = Duration::from_secs(60);

/// The state of a node. Counts are totals since its start.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Status {
    /// Whether all its replicas have a leader, may vote, and have applied what is committed.
    pub is_caught_up: bool,
    /// The reason that one of its replicas has stopped.
    pub failure: Option<String>,
    /// The number of its replicas that follow each leader, or 0 for none.
    pub leaders: BTreeMap<u64, usize>,
    pub elections_won: u64,
    /// The buckets of [`CoreMetrics::turn`].
    pub turns: [u64; Histogram::BUCKETS],
    pub peak_resident_bytes: u64,
}

impl Status {
    /// Asks the node that has this client port.
    ///
    /// # Errors
    /// The node is not serving.
    pub fn fetch(port: u16) -> io::Result<Self> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        stream.set_read_timeout(Some(STATUS_WITHIN))?;
        Ok(serde_json::from_str(&io::read_to_string(stream)?)?)
    }

    /// Returns the status of this process, whose node has these cores.
    ///
    /// # Errors
    /// `/proc` cannot be read.
    pub fn of(cores: &[CoreMetrics]) -> io::Result<Self> {
        let groups = || cores.iter().flat_map(|core| &core.replica_groups);
        let process = fs::read_to_string("/proc/self/status")?;
        let peak = process.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let peak_kib = peak.and_then(|peak| peak.split_whitespace().next()?.parse::<u64>().ok());
        let mut leaders = BTreeMap::new();
        for group in groups() {
            *leaders.entry(group.leader.map_or(0, |id| id.0)).or_default() += group.shards.len();
        }
        Ok(Self {
            leaders,
            is_caught_up: groups().all(|group| group.state == ReplicaState::CaughtUp),
            failure: groups().find_map(|group| group.reason.clone()),
            elections_won: cores.iter().map(|core| core.elections_won).sum(),
            turns: cores.iter().map(|core| core.turn).sum::<Histogram>().buckets,
            peak_resident_bytes: peak_kib.unwrap_or(0) << 10,
        })
    }
}
