//! Data written by released versions, kept as archives in `tools/testdata/released/COMMIT/`.
//!
//! The data directories were packed after a `kill -9`. `released.rs` lists their contents.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::nodes::Nodes;

/// Number of shards in the clusters that wrote the data.
pub const SHARDS: usize = 4;

/// Unpacks the archive `name` of `release` next to the nodes' data directories, and returns the
/// destination.
pub fn unpack(release: &str, name: &str, nodes: &Nodes) -> PathBuf {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join(format!("testdata/released/{release}/{name}.tar.zst"));
    let directory = nodes.data_dir(1).parent().unwrap().to_owned();
    let tar = Command::new("tar")
        .arg("--zstd")
        .arg("-xf")
        .arg(&archive)
        .arg("-C")
        .arg(&directory)
        .status();
    assert!(
        tar.as_ref().is_ok_and(|status| status.success()),
        "tar {archive:?} (is zstd installed?): {tar:?}"
    );
    directory
}

/// Unpacks the data directories of nodes 1 to `count` to the paths that the nodes use.
pub fn unpack_nodes(release: &str, name: &str, nodes: &Nodes, count: u64) {
    let directory = unpack(release, name, nodes);
    for id in 1..=count {
        std::fs::rename(directory.join(id.to_string()), nodes.data_dir(id)).unwrap();
    }
}
