//! Merges the configuration into the stored cluster state at startup, without writing anything.

use std::path::Path;
use std::time::Duration;

use coracle_base::NodeId;
use coracle_engine::transport::members::{
    Alone, Knowledge, MemberRecord, MembershipService, Start,
};
use coracle_io::runtime::host_port;

use super::founding::{self, Prospects};
use super::{file, flags, resolve};
use crate::node::StartError;
use crate::node::config::{Config, ConfigError};
use crate::node::data_dir::sealed::Identity;
use crate::node::data_dir::{CLUSTER_FILE, Inspected, access, io_error};

/// The cluster state that a node starts with.
pub(super) struct Merged {
    pub(super) service: MembershipService,
    /// The state that is on disk, if the node has run before.
    pub(super) found: Option<Knowledge>,
    /// Whether all files of `found` are intact.
    pub(super) whole: bool,
    /// Whether the cluster identity in `found` was just generated and is not yet stored.
    pub(super) is_drawn: bool,
    /// See [`flags::replaced_versions`].
    pub(super) replaced: Vec<(u64, u64)>,
}

/// Runs the checks of [`MembershipHandle::open`](super::MembershipHandle::open). Blocking.
pub(in crate::node) fn check(config: &Config, dir: &Inspected) -> Result<(), StartError> {
    let merged = merge(config, (&dir.path, &dir.identity), dir.incarnation, None)?;
    // Only a node whose cluster is already stored can start without writing these files.
    if dir.path.is_dir() && (merged.found.is_none() || merged.is_drawn) {
        access::may_write_in(&dir.path)
            .map_err(io_error(dir.path.join(CLUSTER_FILE), "write it"))?;
    }
    Ok(())
}

/// Reads the cluster state in `dir` and applies `config` to it. `admin` is this node's admin
/// address, if any. Blocking.
pub(super) fn merge(
    config: &Config,
    (dir, owner): (&Path, &Identity),
    incarnation: u128,
    admin: Option<String>,
) -> Result<Merged, StartError> {
    let stored = file::read(dir, owner)?;
    let whole = stored.as_ref().is_some_and(|stored| stored.whole);
    let is_drawn = stored.as_ref().is_some_and(|stored| stored.is_drawn);
    let found = stored.map(|stored| stored.knowledge);
    let is_known =
        |found: &&Knowledge| !found.member_table().is_empty() || found.identity.is_some();
    let voters = match found.as_ref().filter(is_known) {
        Some(found) => voters(config, &found.voters)?,
        None => config.initial_voters(),
    };
    let is_blank = found.as_ref().is_none_or(|found| found.identity.is_none());
    let prospects = match is_blank {
        true => founding::prospects(config, dir),
        false => {
            let alone = if config.new_cluster { Alone::Ordered } else { Alone::Waits };
            Prospects { alone, wait: Duration::ZERO, neighbours: Vec::new() }
        }
    };
    if config.new_cluster {
        coracle_wal::log_warn!(
            "remove --new-cluster (`new_cluster`) {}: if this node loses its disk, that setting \
             makes it create a second, empty cluster",
            if is_blank { "after this start" } else { "now that the cluster exists" }
        );
    }
    let own = config.own_member().ok_or(ConfigError::NotAMember(config.id))?.record();
    let own = MemberRecord { admin, incarnation: Some(incarnation), ..own };
    let mut named = flags::members_to_obey(config, dir, found.as_ref())?;
    let replaced = flags::replaced_versions(config, dir, found.as_ref(), &named);
    named.extend(prospects.neighbours);
    let start = Start { own, named, alone: prospects.alone, found_after: prospects.wait };
    let mut service = MembershipService::new(found.clone(), voters, start);
    let join = config.join.as_deref().and_then(host_port);
    service.join_at(join.map(|(host, port)| format!("{host}:{port}")));
    replaced.iter().for_each(|(id, version)| service.prefer_configured(NodeId(*id), *version));
    if is_removed(service.knowledge(), config.id) {
        coracle_wal::log_error!(
            "this node, {}, was removed from the cluster; it is inactive until it is added \
                 again",
            config.id
        );
    }
    // Fail early if the join host does not resolve. The hosts of members may resolve later, as
    // in Kubernetes, where a pod has no address before it runs.
    if let Some((host, _)) = service.knowledge().join.as_deref().and_then(host_port) {
        resolve(&host)?;
    }
    Ok(Merged { service, found, whole, is_drawn, replaced })
}

fn is_removed(knowledge: &Knowledge, id: NodeId) -> bool {
    knowledge.member_table().get(id).is_some_and(|known| known.removed)
}

/// Returns the voters of the first start, or an error if the configuration contradicts them.
fn voters(config: &Config, first: &[NodeId]) -> Result<Vec<NodeId>, StartError> {
    let sorted = |ids: &[NodeId]| {
        let mut ids = ids.to_vec();
        ids.sort();
        ids
    };
    match &config.voters {
        Some(_) if sorted(&config.initial_voters()) != sorted(first) => {
            let list =
                |ids: &[NodeId]| format!("{:?}", ids.iter().map(|id| id.0).collect::<Vec<_>>());
            Err(StartError::Voters { first: list(first), now: list(&config.initial_voters()) })
        }
        _ => Ok(first.to_vec()),
    }
}
