//! Refreshes the map of slot owners on a dedicated thread, so that load threads never wait for
//! `CLUSTER SLOTS`.
//!
//! Load threads request a refresh when they receive `MOVED` or lose a server. Concurrent requests
//! are coalesced. Each load thread checks a version number once per loop iteration and loads the
//! new ranges if it has changed.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use coracle_resp::resp::Reply;
use coracle_resp::slots::{SLOTS, SlotRange, SlotsError, named_ranges, parse_cluster_slots};
use thiserror::Error;

use super::access::Access;

/// Timeout for a control command. It is short so that, during a failover, a refresh quickly moves
/// on from a stopped server to one that has the current slot map.
pub const CONTROL_TIMEOUT: Duration = Duration::from_millis(300);
/// Minimum time between refreshes, so that a failover does not cause a refresh storm.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// Maximum number of queued refresh requests. More would be redundant.
const REFRESH_QUEUE_MAX: usize = 16;

/// Why a server cannot be measured.
#[derive(Debug, Error)]
pub enum ReachError {
    /// Connecting failed, or the connection broke.
    #[error("{address}: {source}")]
    Connection {
        /// The server's address.
        address: SocketAddr,
        /// The I/O error.
        source: io::Error,
    },
    /// The server is not in cluster mode.
    #[error(
        "{address} is not in cluster mode ({text}); add --single to measure a single RESP server"
    )]
    NotACluster {
        /// The server's address.
        address: SocketAddr,
        /// The server's reply.
        text: String,
    },
    /// The server's slot map is invalid.
    #[error("{address}: {source}")]
    Slots {
        /// The server's address.
        address: SocketAddr,
        /// The parse error.
        source: SlotsError,
    },
    /// The server refuses commands.
    #[error("{address} answers PING with an error: {text}")]
    Refused {
        /// The server's address.
        address: SocketAddr,
        /// The server's reply.
        text: String,
    },
}

fn ask(address: SocketAddr, access: &Access, command: &str) -> Result<Reply<'static>, ReachError> {
    access
        .open(address, CONTROL_TIMEOUT)
        .and_then(|mut connection| connection.command(command))
        .and_then(|reply| match reply.error() {
            Some(text) if text.starts_with("NOAUTH") => {
                Err(io::Error::other("the server requires a login; use --password-file"))
            }
            Some(text) if text.contains("requires TLS") => {
                Err(io::Error::other("the server requires TLS; use --tls-ca"))
            }
            Some(text) if text.starts_with("NOPERM") => Err(io::Error::other(text)),
            _ => Ok(reply),
        })
        .map_err(|source| ReachError::Connection { address, source })
}

/// Fetches the slot ranges from the server at `address`.
///
/// # Errors
/// [`ReachError`].
pub fn ask_cluster(address: SocketAddr, access: &Access) -> Result<Vec<SlotRange>, ReachError> {
    let reply = ask(address, access, "CLUSTER SLOTS")?;
    let nodes = BTreeSet::from_iter(
        named_ranges(&reply).into_iter().flatten().flat_map(|range| range.nodes),
    );
    nodes.iter().for_each(|(host, port)| access.learn(host, *port));
    parse_cluster_slots(&reply, address).map_err(|source| match source {
        SlotsError::Refused(text) => ReachError::NotACluster { address, text },
        source => ReachError::Slots { address, source },
    })
}

/// Pings the server at `address`, then returns one range that assigns all slots to it.
///
/// # Errors
/// [`ReachError`].
pub fn ask_single(address: SocketAddr, access: &Access) -> Result<Vec<SlotRange>, ReachError> {
    match ask(address, access, "PING")? {
        Reply::Error(text) => Err(ReachError::Refused { address, text: text.into_owned() }),
        _ => Ok(vec![SlotRange { first: 0, last: SLOTS as u16 - 1, owner: address }]),
    }
}

/// The newest slot ranges, shared between the refreshing thread and the load threads.
#[derive(Debug)]
pub struct Topology {
    /// The settings for connecting to the servers.
    pub access: Access,
    version: AtomicU64,
    ranges: Mutex<Arc<Vec<SlotRange>>>,
    requests: Option<SyncSender<Option<SocketAddr>>>,
}

impl Topology {
    /// Creates a topology that never changes.
    pub fn fixed(ranges: Vec<SlotRange>, access: Access) -> Arc<Self> {
        Arc::new(Self {
            access,
            version: AtomicU64::new(1),
            ranges: Mutex::new(Arc::new(ranges)),
            requests: None,
        })
    }

    /// Creates a topology that starts as `ranges` and is refreshed on request from its servers or
    /// from `seeds`. The refresh thread exits when the last handle is dropped.
    pub fn refreshed(ranges: Vec<SlotRange>, seeds: Vec<SocketAddr>, access: Access) -> Arc<Self> {
        let (sender, requests) = sync_channel(REFRESH_QUEUE_MAX);
        let topology = Arc::new(Self {
            access,
            version: AtomicU64::new(1),
            ranges: Mutex::new(Arc::new(ranges)),
            requests: Some(sender),
        });
        let shared = Arc::downgrade(&topology);
        std::thread::spawn(move || refresh_loop(&requests, &shared, &seeds));
        topology
    }

    /// Returns a version that starts at 1 and increases whenever the ranges change.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Returns the latest ranges.
    pub fn ranges(&self) -> Arc<Vec<SlotRange>> {
        Arc::clone(&self.ranges.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Requests a refresh that tries `hint` first. Does not block.
    pub fn request_refresh(&self, hint: Option<SocketAddr>) {
        let Some(requests) = &self.requests else { return };
        match requests.try_send(hint) {
            Ok(()) | Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) => {}
        }
    }

    fn publish(&self, ranges: Vec<SlotRange>) {
        *self.ranges.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(ranges);
        self.version.fetch_add(1, Ordering::Release);
    }
}

fn refresh_loop(
    requests: &Receiver<Option<SocketAddr>>,
    shared: &std::sync::Weak<Topology>,
    seeds: &[SocketAddr],
) {
    while let Ok(first) = requests.recv() {
        std::thread::sleep(REFRESH_INTERVAL_MIN);
        let hint = requests.try_iter().fold(first, |newest, hint| hint.or(newest));
        let Some(topology) = shared.upgrade() else { return };
        let mut candidates: Vec<SocketAddr> = hint.into_iter().collect();
        candidates.extend(topology.ranges().iter().map(|range| range.owner));
        candidates.extend(seeds);
        let mut asked = Vec::new();
        for address in candidates {
            if asked.contains(&address) {
                continue;
            }
            asked.push(address);
            if let Ok(ranges) = ask_cluster(address, &topology.access) {
                // Publish even if the ranges are unchanged, because a load thread may have changed
                // its own copy after a `MOVED` reply.
                topology.publish(ranges);
                break;
            }
        }
    }
}
