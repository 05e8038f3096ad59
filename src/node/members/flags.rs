//! Reconciles `--member` and `--join` with the stored member table, so that neither silently
//! overrides the other.
//!
//! A flag that differs from the table is either a deliberate change or a leftover from before the
//! cluster changed. To distinguish the two, the node stores the flags of its last start in
//! `last-start.toml`.
//!
//! | flag that differs from the table | result |
//! |---|---|
//! | `--member`, changed since the last start | applied |
//! | `--member`, unchanged; the member has moved or was removed since | a warning |
//! | `--member` of another node, which only adds or drops its client address | left for that node to announce |
//! | `--join`, changed along with this node's own address, and naming no member | rejected: the directory looks like a copy |
//!
//! Older releases do not write the file. Without it, `--member` flags count as changed if this
//! node's own address has changed.

use std::io::{self, Write as _};
use std::path::Path;

use coracle_engine::transport::members::{Knowledge, MemberRecord};
use coracle_io::runtime::host_port;
use serde::{Deserialize, Serialize};

use crate::node::config::{Config, Member};
use crate::node::data_dir::DataDirError;
use crate::node::exposure::is_loopback;

const FILE: &str = "last-start.toml";

#[derive(PartialEq, Serialize, Deserialize)]
struct Flags {
    members: Vec<String>,
    join: Option<String>,
    /// See [`replaced_versions`].
    #[serde(default)]
    replaced: Vec<(u64, u64)>,
}

impl Flags {
    fn read(dir: &Path) -> Option<Self> {
        toml::from_str(&std::fs::read_to_string(dir.join(FILE)).ok()?).ok()
    }

    fn names(&self, member: &MemberRecord) -> bool {
        let mut named = self.members.iter().filter_map(|text| text.parse::<Member>().ok());
        named.any(|it| it.id == member.id && is_same_place(&it.record(), member))
    }
}

/// Returns true if the addresses that both records have are equal.
fn is_same_place(a: &MemberRecord, b: &MemberRecord) -> bool {
    a.has_peer_address_of(b)
        && a.client_address().zip(b.client_address()).is_none_or(|(a, b)| a == b)
}

/// Returns the configured members that take precedence over the stored table. Blocking.
///
/// # Errors
/// [`DataDirError::Foreign`] if `--join` conflicts with the stored cluster.
pub(super) fn members_to_obey(
    config: &Config,
    dir: &Path,
    stored: Option<&Knowledge>,
) -> Result<Vec<MemberRecord>, DataDirError> {
    let mut named: Vec<MemberRecord> = config.members.iter().map(Member::record).collect();
    let Some(table) = stored.filter(|it| it.identity.is_some()).map(|it| it.member_table()) else {
        return Ok(named);
    };
    let last = Flags::read(dir);
    let own = named.iter().find(|record| record.id == config.id).zip(table.get(config.id));
    let has_moved = own.is_some_and(|(now, before)| !now.has_peer_address_of(before));

    if let Some(join) = &config.join {
        let names = |member: &MemberRecord| {
            host_port(join).is_some_and(|(host, port)| {
                let core = port.checked_sub(member.peer_port);
                host == member.peer_host && core.is_some_and(|core| core < config.cores)
            })
        };
        let others: Vec<_> = table.members().filter(|member| member.id != config.id).collect();
        let is_changed = last.as_ref().is_some_and(|last| last.join != config.join);
        let is_known = others.iter().copied().chain(&named).any(names);
        if is_changed && !is_known && !others.is_empty() {
            let others = Vec::from_iter(others.iter().map(ToString::to_string)).join(" ");
            if has_moved {
                return Err(DataDirError::Foreign {
                    path: dir.to_owned(),
                    what: "the cluster with the members",
                    theirs: others,
                    ours: format!(
                        "the one at --join {join} (leave out --join to move this node; run `coraclectl recover DIR \
                         --to NEW_DIR` to make a separate cluster from a copy)"
                    ),
                });
            }
            coracle_wal::log_warn!(
                "--join {join} has no effect: this node already belongs to the cluster with the members {others}. To \
                 join another cluster, start with an empty data directory"
            );
        }
    }

    named.retain(|flag| {
        let Some(known) = table.get(flag.id).filter(|_| flag.id != config.id) else { return true };
        if known.removed {
            coracle_wal::log_warn!(
                "--member {flag} has no effect: that node was removed. Drop it from the configuration, or run \
                 `coraclectl add {flag}`"
            );
            return false;
        }
        if known.version == 0 || known.has_addresses_of(flag) {
            return true;
        }
        if is_same_place(known, flag) {
            return false;
        }
        let is_changed = last.as_ref().map_or(has_moved, |it| !it.names(flag));
        if is_changed && is_loopback(&flag.peer_host) && is_loopback(&known.peer_host) {
            // A `LocalCluster` takes other free ports at each start.
            tracing::info!("--member {flag} replaces the stored addresses {known}");
        } else if is_changed {
            coracle_wal::log_warn!("--member {flag} replaces the stored addresses {known}");
        } else {
            coracle_wal::log_warn!(
                "--member {flag} is out of date: that node has since moved to {known}. Update the \
                 configuration"
            );
        }
        is_changed
    });
    Ok(named)
}

/// Returns the node ID and version of each member record that one of the `--member` flags in
/// `obeyed` has replaced, now or at an earlier start. Other nodes still hold these records and must
/// not reinstate them. Blocking.
pub(super) fn replaced_versions(
    config: &Config,
    dir: &Path,
    stored: Option<&Knowledge>,
    obeyed: &[MemberRecord],
) -> Vec<(u64, u64)> {
    let earlier = Flags::read(dir).map(|last| last.replaced).unwrap_or_default();
    let replaced = |flag: &MemberRecord| match stored?.member_table().get(flag.id)? {
        known if known.version == 0 => earlier.iter().copied().find(|(id, _)| *id == flag.id.0),
        known => (!known.has_addresses_of(flag)).then_some((flag.id.0, known.version)),
    };
    obeyed.iter().filter(|flag| flag.id != config.id).filter_map(replaced).collect()
}

/// Stores the flags for the next start. Call it once the member table reflects them. Blocking.
pub(super) fn remember(config: &Config, dir: &Path, replaced: Vec<(u64, u64)>) {
    let members = config.members.iter().map(|member| member.record().to_string()).collect();
    let flags = Flags { members, join: config.join.clone(), replaced };
    let write = || -> io::Result<()> {
        let text = toml::to_string(&flags).map_err(io::Error::other)?;
        let mut file = tempfile::Builder::new().prefix(".tmp").tempfile_in(dir)?;
        write!(file, "# The flags of the last start, for comparison only.\n{text}")?;
        file.persist(dir.join(FILE))?;
        Ok(())
    };
    if Flags::read(dir).as_ref() != Some(&flags)
        && let Err(error) = write()
    {
        coracle_wal::log_warn!("cannot write {}: {error}", dir.join(FILE).display());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle_base::NodeId;
    use coracle_engine::identity::{ClusterIdentity, ClusterUuid};

    use super::*;

    /// Returns the configuration of node 1, given the hosts of nodes 1 and 2.
    fn config(own: &str, other: &str) -> Config {
        let members = [format!("1={own}:1,{own}:2"), format!("2={other}:1,{other}:2")];
        Config::new(NodeId(1), "", members.iter().map(|text| text.parse().unwrap()).collect())
    }

    /// Node 1 is at host `a`, and node 2 has moved to host `moved`.
    fn stored() -> Knowledge {
        let identity = Some(ClusterIdentity::founded(ClusterUuid::from_bits(1)));
        let mut stored = Knowledge { identity, ..Knowledge::default() };
        for member in &config("a", "moved").members {
            stored.member_table_mut().put(member.record()).unwrap();
        }
        stored
    }

    #[test]
    fn the_version_that_a_flag_replaced_is_remembered() {
        let (dir, config, mut stored) = (tempfile::tempdir().unwrap(), config("a", "b"), stored());
        let obeyed: Vec<_> = config.members.iter().map(Member::record).collect();
        let replaced = replaced_versions(&config, dir.path(), Some(&stored), &obeyed);
        assert_eq!(replaced, [(2, 1)]);
        remember(&config, dir.path(), replaced);
        *stored.member_table_mut() = Default::default();
        stored.member_table_mut().merge(obeyed.clone());
        assert_eq!(replaced_versions(&config, dir.path(), Some(&stored), &obeyed), [(2, 1)]);
    }

    #[test]
    fn a_changed_member_flag_is_obeyed_and_a_leftover_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let obeys = |own, other| {
            members_to_obey(&config(own, other), dir.path(), Some(&stored())).unwrap().len() == 2
        };
        // There is no `last-start.toml` yet, as after an upgrade from an older release.
        assert!(!obeys("a", "b"));
        assert!(obeys("copy-a", "copy-b"));

        remember(&config("a", "b"), dir.path(), Vec::new());
        assert!(!obeys("a", "b"));
        assert!(obeys("a", "c"));
        assert!(obeys("a", "moved"));
    }

    #[test]
    fn dropping_the_client_address_of_another_member_replaces_nothing() {
        let dir = tempfile::tempdir().unwrap();
        remember(&config("a", "b"), dir.path(), Vec::new());
        for (host, is_obeyed) in [("moved", false), ("b", false), ("c", true)] {
            let mut config = config("a", "unused");
            config.members[1] = Member::at(NodeId(2), host, 2);
            let obeyed = members_to_obey(&config, dir.path(), Some(&stored())).unwrap();
            assert_eq!(obeyed.len() == 2, is_obeyed, "{host}");
        }
    }

    #[test]
    fn a_new_address_with_a_new_cluster_to_join_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let joining = |own, join: &str| {
            let mut config = config(own, "unused");
            config.members.pop();
            config.join = Some(join.to_owned());
            config
        };
        let start = |own, join| members_to_obey(&joining(own, join), dir.path(), Some(&stored()));
        remember(&joining("a", "seed:2"), dir.path(), Vec::new());
        let message = start("copy-a", "copy-b:2").unwrap_err().to_string();
        assert!(message.contains("--join copy-b:2") && message.contains("2=moved"), "{message}");
        start("elsewhere", "seed:2").unwrap();
        start("elsewhere", "moved:2").unwrap();
        start("a", "other-seed:2").unwrap();
    }
}
