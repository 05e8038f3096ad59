//! The sections of the `INFO` command.

use super::is;
use crate::resp::Args;

/// The Redis version whose behavior this server emulates. Clients use it to detect features.
pub(crate) const REDIS_VERSION: &str = "7.0.15";

/// All sections, in output order.
const SECTIONS: [&str; 10] = [
    "server",
    "clients",
    "memory",
    "persistence",
    "stats",
    "replication",
    "cpu",
    "commandstats",
    "cluster",
    "keyspace",
];

/// Returns the sections that `names` select. `all` and `everything` select every section. `default`
/// or an empty list selects all but `commandstats`.
pub(crate) fn sections(names: Args<'_>) -> Vec<&'static str> {
    let has = |wanted: &str| names.iter().any(|name| is(name, wanted));
    let (all, default) = (has("all") || has("everything"), names.is_empty() || has("default"));
    let is_selected = |section: &&str| all || default && *section != "commandstats" || has(section);
    SECTIONS.into_iter().filter(is_selected).collect()
}
