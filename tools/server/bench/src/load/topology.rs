//! Refreshes the map of slot owners on a dedicated thread, so that load threads never wait for
//! `CLUSTER SLOTS`.
//!
//! Load threads request a refresh when they receive `MOVED` or lose a server. Concurrent requests
//! are coalesced. Each load thread checks a version number once per loop iteration and loads the
//! new ranges if it has changed.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use coracle_resp::resp::Reply;
use coracle_resp::slots::{SLOTS, SlotRange, SlotsError, named_ranges, parse_cluster_slots};
use thiserror::Error;

use super::access::Access;

/// Timeout for a control command. It is short so that, during a failover, a refresh quickly moves
/// on from a stopped server to one that has the current slot map.
pub const CONTROL_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout for the first command to a server, which may be far away or still starting.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time between refreshes, so that a failover does not cause a refresh storm.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// Maximum number of queued refresh requests. More would be redundant.
const REFRESH_QUEUE_MAX: usize = 16;

/// The hosts and ports of servers.
type Names = BTreeSet<(String, u16)>;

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

fn ask(
    address: SocketAddr,
    access: &Access,
    timeout: Duration,
    command: &str,
) -> Result<Reply<'static>, ReachError> {
    access
        .open(address, timeout)
        .and_then(|mut connection| connection.command(command))
        .and_then(|reply| match reply.error_code().zip(reply.error()) {
            Some(("NOAUTH", _)) => {
                Err(io::Error::other("the server requires a login; use --password-file"))
            }
            Some((_, text)) if text.contains("requires TLS") => {
                Err(io::Error::other("the server requires TLS; use --tls-ca"))
            }
            Some(("NOPERM", text)) => Err(io::Error::other(text)),
            _ => Ok(reply),
        })
        .map_err(|source| ReachError::Connection { address, source })
}

/// Fetches the slot ranges from the server at `address`.
///
/// # Errors
/// [`ReachError`].
pub fn ask_cluster(address: SocketAddr, access: &Access) -> Result<Vec<SlotRange>, ReachError> {
    ask_slots(address, access, CONTROL_TIMEOUT).map(|(ranges, _)| ranges)
}

/// Fetches the slot ranges, and the host and port of every owner and replica.
fn ask_slots(
    address: SocketAddr,
    access: &Access,
    timeout: Duration,
) -> Result<(Vec<SlotRange>, Names), ReachError> {
    let reply = ask(address, access, timeout, "CLUSTER SLOTS")?;
    let nodes =
        Names::from_iter(named_ranges(&reply).into_iter().flatten().flat_map(|range| range.nodes));
    nodes.iter().for_each(|(host, port)| access.learn(host, *port));
    let ranges = parse_cluster_slots(&reply, address).map_err(|source| match source {
        SlotsError::Refused(text) => ReachError::NotACluster { address, text },
        source => ReachError::Slots { address, source },
    })?;
    // A missing host means the host that was asked.
    let complete = |(host, port): (String, u16)| match host.as_str() {
        "" | "?" => (address.ip().to_string(), port),
        _ => (host, port),
    };
    Ok((ranges, nodes.into_iter().map(complete).collect()))
}

/// Pings the server at `address`, then returns one range that assigns all slots to it.
///
/// # Errors
/// [`ReachError`].
fn ask_single(address: SocketAddr, access: &Access) -> Result<Vec<SlotRange>, ReachError> {
    match ask(address, access, DISCOVERY_TIMEOUT, "PING")? {
        Reply::Error(text) => Err(ReachError::Refused { address, text: text.into_owned() }),
        _ => Ok(vec![SlotRange { first: 0, last: SLOTS as u16 - 1, owner: address }]),
    }
}

/// The newest slot ranges, shared between the refreshing thread and the load threads.
#[derive(Debug)]
pub struct Topology {
    /// The settings for connecting to the servers.
    pub access: Access,
    /// The servers that owned slots at the time of the discovery.
    pub first_owners: BTreeSet<SocketAddr>,
    version: AtomicU64,
    ranges: Mutex<Arc<Vec<SlotRange>>>,
    seeds: Vec<SocketAddr>,
    /// Every owner and replica that the cluster has named.
    members: Mutex<Names>,
    requests: Option<SyncSender<Option<SocketAddr>>>,
}

impl Topology {
    /// Asks `seeds` for the slot ranges. If `single` is set, the first seed that answers gets all
    /// slots permanently. Otherwise a thread refreshes the ranges on request, until the last handle
    /// is dropped.
    ///
    /// # Errors
    /// Returns the error of each seed if none answers.
    pub fn discover(
        seeds: Vec<SocketAddr>,
        single: bool,
        access: Access,
    ) -> Result<Arc<Self>, Vec<ReachError>> {
        let mut errors = Vec::new();
        let found = seeds.iter().find_map(|&seed| {
            let asked = match single {
                true => ask_single(seed, &access).map(|ranges| (ranges, Names::new())),
                false => ask_slots(seed, &access, DISCOVERY_TIMEOUT),
            };
            asked.map_err(|error| errors.push(error)).ok()
        });
        let (ranges, members) = found.ok_or(errors)?;
        let (sender, requests) = sync_channel(REFRESH_QUEUE_MAX);
        let topology = Arc::new(Self {
            access,
            first_owners: ranges.iter().map(|range| range.owner).collect(),
            version: AtomicU64::new(1),
            ranges: Mutex::new(Arc::new(ranges)),
            seeds,
            members: Mutex::new(members),
            requests: (!single).then_some(sender),
        });
        if !single {
            let shared = Arc::downgrade(&topology);
            std::thread::spawn(move || refresh_loop(&requests, &shared));
        }
        Ok(topology)
    }

    /// Returns whether the target is a cluster.
    pub fn is_cluster(&self) -> bool {
        self.requests.is_some()
    }

    /// Returns every owner and replica that the cluster has named so far, with its address if the
    /// name can be resolved. Blocks.
    pub fn members(&self) -> Vec<(String, Option<SocketAddr>)> {
        let names = self.members.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let resolve = |(host, port): (String, u16)| {
            let address = (host.as_str(), port).to_socket_addrs().into_iter().flatten().next();
            (format!("{host}:{port}"), address)
        };
        names.into_iter().map(resolve).collect()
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

    /// Takes the ranges from the first server that answers, trying `hint` first. Blocks.
    pub fn refresh(&self, hint: Option<SocketAddr>) {
        if !self.is_cluster() {
            return;
        }
        let ranges = self.ranges();
        let owners = ranges.iter().map(|range| range.owner);
        let mut asked = BTreeSet::new();
        let found = (hint.into_iter().chain(owners).chain(self.seeds.iter().copied()))
            .filter(|&address| asked.insert(address))
            .find_map(|address| ask_slots(address, &self.access, CONTROL_TIMEOUT).ok());
        let Some((ranges, members)) = found else { return };
        self.members.lock().unwrap_or_else(PoisonError::into_inner).extend(members);
        // Publish even if the ranges are unchanged, because a load thread may have changed its own
        // copy after a `MOVED` reply.
        *self.ranges.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(ranges);
        self.version.fetch_add(1, Ordering::Release);
    }
}

fn refresh_loop(requests: &Receiver<Option<SocketAddr>>, shared: &Weak<Topology>) {
    while let Ok(first) = requests.recv() {
        std::thread::sleep(REFRESH_INTERVAL_MIN);
        let hint = requests.try_iter().fold(first, |newest, hint| hint.or(newest));
        let Some(topology) = shared.upgrade() else { return };
        topology.refresh(hint);
    }
}
