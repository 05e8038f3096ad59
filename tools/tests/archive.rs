//! Data written by released versions, kept as archives in `tools/testdata/released/COMMIT/`.
//!
//! The data directories were packed after a `kill -9`. `membership/released.rs` lists their
//! contents.

use std::path::PathBuf;

use crate::nodes::Nodes;
use crate::support::released;

/// Number of shards in the clusters that wrote the data.
pub const SHARDS: usize = 4;

/// Unpacks the archive `name` of `release` next to the nodes' data directories, and returns the
/// destination.
pub fn unpack(release: &str, name: &str, nodes: &Nodes) -> PathBuf {
    let directory = nodes.data_dir(1).parent().unwrap().to_owned();
    released::unpack(release, name, &directory);
    directory
}

/// Unpacks the data directories of nodes 1 to `count` to the paths that the nodes use.
pub fn unpack_nodes(release: &str, name: &str, nodes: &Nodes, count: u64) {
    let directory = unpack(release, name, nodes);
    for id in 1..=count {
        std::fs::rename(directory.join(id.to_string()), nodes.data_dir(id)).unwrap();
    }
}
