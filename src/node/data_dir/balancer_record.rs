//! `balancer.toml` in a data directory: this node's copy of the balancer's directives.
//!
//! ```toml
//! format = 1
//! version = 2
//! enabled = true
//! replicas = 3
//! dead_after_ms = 900000
//! moves = 16
//!
//! [[nodes]]
//! id = "4"
//! version = 1
//! role = "leaving"
//! ```
//!
//! The file exists only once the balancer has been configured. It is sealed and stored in two
//! copies (`sealed.rs`). All functions here block.

use std::io;
use std::path::Path;
use std::time::Duration;

use coracle_base::NodeId;
use coracle_engine::placement::Directives;
use serde::{Deserialize, Serialize};

use super::DataDirError;
use super::sealed::{self, Found, Identity, Seal};

const FILE: &str = "balancer.toml";
const FORMAT: u32 = 1;
/// Maximum file size, several times what the most roles need.
const BYTES_MAX: u64 = 64 << 10;

#[derive(Serialize, Deserialize)]
struct Record {
    format: u32,
    version: u32,
    enabled: bool,
    replicas: Option<usize>,
    dead_after_ms: u64,
    moves: usize,
    #[serde(default)]
    nodes: Vec<Role>,
}

#[derive(Serialize, Deserialize)]
struct Role {
    /// A string, because TOML has no integers of 64 unsigned bits.
    id: String,
    version: u32,
    role: String,
}

/// Reads the directives in `dir`. A missing or damaged file reads as the defaults, which the copies
/// of the other nodes supersede.
pub(crate) fn read(dir: &Path) -> Result<Directives, DataDirError> {
    match sealed::read(dir, FILE, BYTES_MAX, |text| parse(&text.body)) {
        Ok(Some(Found { value, .. })) => {
            value.map_err(|found| DataDirError::Newer { path: dir.to_owned(), found })
        }
        Ok(None) => Ok(Directives::default()),
        Err(DataDirError::Damaged { path, reason }) => {
            coracle_wal::log_warn!(
                "{} is damaged ({reason}); the balancer's settings will be taken from other nodes",
                path.display()
            );
            Ok(Directives::default())
        }
        Err(error) => Err(error),
    }
}

/// Replaces the directives in `dir`, durably.
pub(crate) fn write(dir: &Path, owner: &Identity, directives: &Directives) -> io::Result<()> {
    let (version, settings) = directives.settings;
    let role = |(id, (version, role)): (&NodeId, &(u32, _))| Role {
        id: id.to_string(),
        version: *version,
        role: format!("{role}"),
    };
    let record = Record {
        format: FORMAT,
        version,
        enabled: settings.is_enabled,
        replicas: settings.replicas,
        dead_after_ms: u64::try_from(settings.dead_after.as_millis()).map_err(io::Error::other)?,
        moves: settings.moves_max,
        nodes: directives.roles.iter().map(role).collect(),
    };
    let seal = Seal { owner: owner.clone(), voters: None, cluster: None };
    sealed::write(dir, FILE, &seal, "", &record)
}

/// Parses the file. The inner error is the format number if that is too new.
fn parse(text: &str) -> Result<Result<Directives, u32>, String> {
    let record: Record = match sealed::parse_toml(text, FORMAT)? {
        Ok(record) => record,
        Err(format) => return Ok(Err(format)),
    };
    let mut directives = Directives::default();
    let (version, settings) = &mut directives.settings;
    *version = record.version;
    settings.is_enabled = record.enabled;
    settings.replicas = record.replicas;
    settings.dead_after = Duration::from_millis(record.dead_after_ms);
    settings.moves_max = record.moves;
    settings.validate().map_err(|error| error.to_string())?;
    for Role { id, version, role } in record.nodes {
        let id = id.parse().map_err(|_| format!("{id:?} is not a node id"))?;
        directives.roles.insert(NodeId(id), (version, role.parse()?));
    }
    Ok(Ok(directives))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle_engine::placement::NodeRole;

    use super::*;

    #[test]
    fn the_documented_example_is_read_and_survives_a_write() {
        let lines = include_str!("balancer_record.rs").lines().skip(3);
        let lines = lines.take_while(|line| !line.contains("```"));
        let text: String = lines.map(|line| format!("{}\n", &line[3..])).collect();
        let mut directives = parse(&text).unwrap().unwrap();
        assert_eq!((directives.settings.0, directives.settings.1.replicas), (2, Some(3)));
        assert_eq!(directives.role(NodeId(4)), NodeRole::Leaving);

        directives.roles.insert(NodeId(u64::MAX), (u32::MAX, NodeRole::Manual));
        let dir = tempfile::tempdir().unwrap();
        let (cluster_id, incarnation) = ("c".to_owned(), "1".to_owned());
        let owner = Identity { format: 2, cluster_id, node: 1, cores: 1, shards: 1, incarnation };
        write(dir.path(), &owner, &directives).unwrap();
        assert_eq!(read(dir.path()).unwrap(), directives);
        for file in [FILE, "balancer.copy"] {
            std::fs::write(dir.path().join(file), text.replace("moves = 16", "moves = 0")).unwrap();
        }
        assert_eq!(read(dir.path()).unwrap(), Directives::default());
    }
}
