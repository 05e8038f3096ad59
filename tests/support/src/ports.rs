//! Port ranges on loopback that no other test and no other program uses.

use std::net::{Ipv4Addr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::atomic::{AtomicU16, Ordering};

use super::wait::{self, SOON};

/// Number of nodes that fit in a range.
const NODES: u16 = 6;
/// Port offset between consecutive nodes, as in `coracle dev`.
const NODE_STEP: u16 = 10;
/// Offset from client ports to peer ports, as in `coracle dev`.
const PEER_STEP: u16 = 1000;
/// Offset from client ports to admin ports, as in the default configuration.
const ADMIN_STEP: u16 = 2000;
/// Size of a block, which holds several ranges of client ports with their peer and admin ports.
const BLOCK: u16 = ADMIN_STEP + PEER_STEP;
/// The first port. The ranges end below those of `LocalClusterConfig::on_free_ports`.
const FIRST: u16 = 10_000;
const RANGES: u16 = 32;

/// A port range that is reserved until dropped. The client ports of node *n* (from 1) start at
/// `base + 10 (n - 1)`. Its peer ports are 1000 higher, and its admin port is 2000 higher.
#[derive(Debug)]
pub struct Ports {
    /// First client port of node 1.
    pub base: u16,
    _reservation: UnixListener,
}

impl Ports {
    /// Reserves a range in which all ports are free now.
    pub fn reserve() -> Self {
        // Rotate, so that a thread that outlives its test does not reach the next test's nodes.
        static NEXT: AtomicU16 = AtomicU16::new(0);
        let offset = u16::try_from(std::process::id() % u32::from(RANGES)).unwrap();
        let next = || NEXT.fetch_add(1, Ordering::Relaxed).wrapping_add(offset) % RANGES;
        wait::until("a free range of ports", 10 * SOON, || {
            (0..RANGES).find_map(|_| Self::try_reserve(next())).ok_or_else(String::new)
        })
    }

    fn try_reserve(nth: u16) -> Option<Self> {
        let per_block = PEER_STEP / (NODES * NODE_STEP);
        let base = FIRST + nth / per_block * BLOCK + nth % per_block * NODES * NODE_STEP;
        // An abstract socket name belongs to one process and is released when that process exits.
        let name = SocketAddr::from_abstract_name(format!("coracle-test-ports-{base}")).ok()?;
        let reservation = UnixListener::bind_addr(&name).ok()?;
        let mut ports = (base..base + NODES * NODE_STEP)
            .flat_map(|port| [port, port + PEER_STEP, port + ADMIN_STEP]);
        let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
        ports.all(is_free).then_some(Self { base, _reservation: reservation })
    }

    /// Returns the first client port of node `id` (from 1).
    pub fn client(&self, id: u64) -> u16 {
        self.base + NODE_STEP * u16::try_from(id - 1).unwrap()
    }

    /// Returns the admin port of node `id` (from 1).
    pub fn admin(&self, id: u64) -> u16 {
        self.client(id) + ADMIN_STEP
    }

    /// Returns a port for the monitoring pages of node `id` (from 1).
    pub fn metrics(&self, id: u64) -> u16 {
        self.admin(id) + 1
    }

    /// Returns the first peer port of node `id` (from 1).
    pub fn peer(&self, id: u64) -> u16 {
        self.client(id) + PEER_STEP
    }
}
