//! Whether a blank node can know that there is no cluster yet.
//!
//! It asks the nodes that it is told of, and waits for others to reach it. That is not enough where others may be down.
//! A node whose peers reach it at a loopback address can only have peers on its own machine, so this machine has all that
//! there is to know: the data directories beside its own, and the processes that run. On a network, nobody can know it but
//! the operator, who says so once with `--new-cluster`.

use std::fs;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use coracle_engine::members::{Alone, MemberRecord};

use super::file;
use crate::limits::{FOUND_AFTER, FOUND_AFTER_LOCAL, NEIGHBOURS_MAX};
use crate::{Config, data_dir};

/// What a blank node knows of others before it has asked anybody.
pub(super) struct Prospects {
    /// Whether it may found a cluster without others.
    pub(super) alone: Alone,
    /// How long others are given to reach it.
    pub(super) wait: Duration,
    /// Nodes that have their data beside its own, and count it among the members of their cluster.
    pub(super) neighbours: Vec<MemberRecord>,
}

/// Looks at the configuration and at the directories beside the node's own. Blocking.
pub(super) fn prospects(config: &Config, dir: &Path) -> Prospects {
    let own = config.own_member().map(crate::Member::record);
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

/// Nodes of the same cluster name whose directories lie beside `dir`, and that reach `own` where it is reached now.
fn neighbours(config: &Config, dir: &Path, own: &MemberRecord) -> Vec<MemberRecord> {
    let (Ok(dir), mut found) = (dir.canonicalize(), Vec::new()) else { return Vec::new() };
    let beside = dir.parent().and_then(|parent| fs::read_dir(parent).ok());
    for entry in beside.into_iter().flatten().take(NEIGHBOURS_MAX).filter_map(Result::ok) {
        let path = entry.path();
        let Some((cluster, node)) = data_dir::owner(&path).filter(|_| path != dir) else {
            continue;
        };
        let book =
            file::read_book(&path).filter(|_| cluster == config.cluster_id && node != own.id);
        let Some(book) = book else { continue };
        let knows_us =
            book.members().any(|known| known.id == own.id && known.has_peer_address_of(own));
        let named = config.members.iter().any(|member| member.id == node);
        if let Some(record) = book.get(node).filter(|_| knows_us && !named) {
            tracing::info!(
                "{} has the data of node {node}, which counts this node, {}, among the members of its cluster",
                path.display(),
                own.id
            );
            // Without its incarnation, which would say that it has greeted this node.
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
