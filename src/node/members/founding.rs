//! Determines whether a node without data can be sure that no cluster exists yet.
//!
//! The node asks the configured members and waits for other nodes to contact it, but silence proves
//! nothing, because those nodes may be down. If the node's peer address is a loopback address, all
//! its peers run on the same machine, so the sibling data directories and the running processes
//! give a complete picture. On a network only the operator can be sure, and confirms it once with
//! `--new-cluster`.

use std::fs;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use coracle_engine::transport::members::{Alone, MemberRecord};

use super::file;
use crate::limits::{FOUND_AFTER, FOUND_AFTER_LOCAL, NEIGHBOURS_MAX};
use crate::node::config::Config;
use crate::node::data_dir;

/// The facts that a node without data can learn about other nodes before it contacts any of them.
pub(super) struct Prospects {
    /// Whether the node may create a cluster on its own.
    pub(super) alone: Alone,
    /// Time to wait for other nodes to make contact.
    pub(super) wait: Duration,
    /// Nodes in sibling data directories that list this node as a member of their cluster.
    pub(super) neighbours: Vec<MemberRecord>,
}

/// Inspects the configuration and the siblings of the node's data directory. Blocking.
pub(super) fn prospects(config: &Config, dir: &Path) -> Prospects {
    let own = config.own_member().map(crate::node::config::Member::record);
    let neighbours = own.map(|own| neighbours(config, dir, &own)).unwrap_or_default();
    let is_local = config.members.iter().all(|member| is_loopback(&member.peer_host));
    let is_alone = config.members.len() == 1 && neighbours.is_empty();
    let alone = match (config.new_cluster, is_local && is_alone) {
        (true, _) => Alone::Ordered,
        (false, true) => Alone::Founds,
        (false, false) => Alone::Waits,
    };
    let wait = match (is_local, is_alone) {
        (true, false) => Duration::ZERO, // all others are known
        (true, true) => FOUND_AFTER_LOCAL,
        (false, _) => FOUND_AFTER,
    };
    Prospects { alone, wait, neighbours }
}

fn is_loopback(host: &str) -> bool {
    let ip: Result<IpAddr, _> = host.trim_matches(['[', ']']).parse();
    match (ip, (host, 1).to_socket_addrs()) {
        (Ok(ip), _) => ip.is_loopback(),
        (Err(_), Ok(mut found)) => found.all(|address| address.ip().is_loopback()),
        (Err(_), Err(_)) => false,
    }
}

/// Returns the nodes in sibling directories of `dir` that have the same cluster name and list `own`
/// at its current peer address.
fn neighbours(config: &Config, dir: &Path, own: &MemberRecord) -> Vec<MemberRecord> {
    let (Ok(dir), mut found) = (dir.canonicalize(), Vec::new()) else { return Vec::new() };
    let beside = dir.parent().and_then(|parent| fs::read_dir(parent).ok());
    for entry in beside.into_iter().flatten().take(NEIGHBOURS_MAX).filter_map(Result::ok) {
        let path = entry.path();
        let Some((cluster, node)) = data_dir::owner(&path).filter(|_| path != dir) else {
            continue;
        };
        let table = file::read_member_table(&path)
            .filter(|_| cluster == config.cluster_id && node != own.id);
        let Some(table) = table else { continue };
        let knows_us =
            table.members().any(|known| known.id == own.id && known.has_peer_address_of(own));
        let named = config.members.iter().any(|member| member.id == node);
        if let Some(record) = table.get(node).filter(|_| knows_us && !named) {
            tracing::info!(
                "{} has the data of node {node}, which lists this node, {}, as a member of its \
                 cluster",
                path.display(),
                own.id
            );
            // Omit the incarnation, which would imply that the node has already contacted this one.
            found.push(MemberRecord {
                version: 0,
                removed: false,
                incarnation: None,
                ..record.clone()
            });
        }
    }
    found
}
