//! The network between the nodes of a test cluster, with fault injection.
//!
//! * [`proxy`] forwards frames between the peer ports, and can drop, delay, reorder, duplicate and
//!   corrupt them. It works everywhere.
//! * [`namespace`] gives each node its own network and can drop packets, including those of
//!   clients. It requires root.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

pub mod frame;
pub mod namespace;
pub mod proxy;
pub mod rule;

use namespace::Namespaces;
use proxy::{FaultId, Proxy};
use rule::Rule;

use super::ports::Ports;

/// The network of a cluster.
#[derive(Debug)]
pub enum Network {
    /// Plain loopback.
    Plain,
    /// Loopback for clients, a proxy between the nodes.
    Proxied(Proxy),
    /// A network namespace for each node.
    Namespaces(Namespaces),
}

impl Network {
    /// Starts a proxy between the `nodes` that use `ports`.
    pub fn proxied(ports: &Ports, nodes: u64, seed: u64) -> Self {
        let peer = |id| (id, SocketAddr::from((Ipv4Addr::LOCALHOST, ports.peer(id))));
        let peers: BTreeMap<_, _> = (1..=nodes).map(peer).collect();
        Self::Proxied(Proxy::start(&peers, seed))
    }

    /// Returns the host on which node `id` listens.
    pub fn host(&self, id: u64) -> Ipv4Addr {
        match self {
            Self::Plain | Self::Proxied(_) => Ipv4Addr::LOCALHOST,
            Self::Namespaces(namespaces) => namespaces.host(id),
        }
    }

    /// Returns the address at which `viewer` reaches the peer port of `node`, which listens on
    /// `port`.
    pub fn peer(&self, viewer: u64, node: u64, port: u16) -> SocketAddr {
        match self {
            Self::Proxied(proxy) if viewer != node => proxy.address(viewer, node),
            _ => (self.host(node), port).into(),
        }
    }

    /// Applies `rule` to peer traffic from one node to another.
    #[track_caller]
    pub fn impair(&mut self, fault: FaultId, from: u64, to: u64, rule: Rule) {
        match self {
            Self::Plain => panic!("a plain network has no faults"),
            Self::Proxied(proxy) => proxy.impair(fault, from, to, rule),
            Self::Namespaces(namespaces) => {
                assert_eq!(rule, Rule::deaf(), "namespaces can only drop packets");
                namespaces.drop_packets(fault, from, to);
            }
        }
    }

    /// Disconnects node `id` from its peers. With namespaces, also disconnects it from clients.
    #[track_caller]
    pub fn isolate(&mut self, fault: FaultId, id: u64, nodes: u64) {
        if let Self::Namespaces(namespaces) = self {
            return namespaces.unplug(fault, id);
        }
        for other in (1..=nodes).filter(|other| *other != id) {
            self.impair(fault, id, other, Rule::deaf());
            self.impair(fault, other, id, Rule::deaf());
        }
    }

    /// Removes a fault from all links.
    pub fn heal(&mut self, fault: FaultId) {
        match self {
            Self::Plain => {}
            Self::Proxied(proxy) => proxy.heal(fault),
            Self::Namespaces(namespaces) => namespaces.heal(fault),
        }
    }

    /// Returns the proxy, if there is one.
    pub fn proxy(&self) -> Option<&Proxy> {
        match self {
            Self::Proxied(proxy) => Some(proxy),
            _ => None,
        }
    }

    /// Returns the descriptor of node `id`'s network namespace, if it has one.
    pub fn namespace(&self, id: u64) -> Option<libc::c_int> {
        match self {
            Self::Namespaces(namespaces) => Some(namespaces.descriptor(id)),
            _ => None,
        }
    }
}
