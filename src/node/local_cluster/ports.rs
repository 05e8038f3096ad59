//! Finds ports for a local cluster.
//!
//! A cluster's ports are also free before it starts and while it restarts. A process therefore
//! reserves the ranges that it has handed out last, by binding an abstract socket name for each.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::{Mutex, PoisonError};

use super::PEER_PORT_OFFSET;

/// Length of a range, enough for nine nodes.
const LENGTH: u16 = 100;

/// Offsets of the client, peer and admin ports.
const OFFSETS: [u16; 3] = [0, PEER_PORT_OFFSET, 2 * PEER_PORT_OFFSET];

/// The ports to choose from. They form blocks, each of which holds ten ranges with all offsets.
const PORTS: Range<u16> = 16_000..64_000;

/// Ranges below this port come first, because outgoing connections do not take their ports.
const PREFERRED_END: u16 = 31_000;

/// Number of ranges that a process keeps reserved.
const RESERVED_MAX: usize = 24;

/// Returns the first port of a free range. It is a reserved one only if no other is free.
pub(super) fn free_range() -> io::Result<u16> {
    let ranges = |block| (block..block + PEER_PORT_OFFSET).step_by(LENGTH.into());
    let mut firsts: Vec<u16> =
        PORTS.step_by(OFFSETS.len() * usize::from(PEER_PORT_OFFSET)).flat_map(ranges).collect();
    fastrand::shuffle(&mut firsts);
    firsts.sort_by_key(|first| *first >= PREFERRED_END);
    let found = firsts.iter().find(|first| reserve(**first));
    let found = found.or_else(|| firsts.iter().find(|first| is_free(**first))).copied();
    found.ok_or_else(|| io::Error::new(io::ErrorKind::AddrInUse, "no free port range found"))
}

/// Reserves a range, unless it is reserved or in use.
fn reserve(first: u16) -> bool {
    static RESERVED: Mutex<VecDeque<UnixDatagram>> = Mutex::new(VecDeque::new());
    let name = SocketAddr::from_abstract_name(format!("coracle-ports-{first}"));
    // Reserve first, because probing a port could keep its owner from binding it.
    let socket = name.and_then(|name| UnixDatagram::bind_addr(&name)).ok();
    let Some(socket) = socket.filter(|_| is_free(first)) else { return false };
    let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    reserved.push_front(socket);
    reserved.truncate(RESERVED_MAX);
    true
}

fn is_free(first: u16) -> bool {
    let mut ports = (first..first + LENGTH).flat_map(|port| OFFSETS.map(|offset| port + offset));
    ports.all(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_reserved_before_any_node_uses_it() {
        assert!(!reserve(free_range().expect("a range is free")));
    }
}
