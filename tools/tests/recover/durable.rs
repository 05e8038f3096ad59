//! `inspect` and `recover` on a node whose state machines keep their state on disk.

use std::fs;
use std::path::Path;

use bytes::{Buf, Bytes};
use coracle::config::Pin;
use coracle::{App, Config, LocalClusterConfig, Member, Node, ShardId};

use super::tally;
use super::tool::{self, digest, text};
use crate::support::ports::Ports;
use crate::support::wait::SOON;

/// Returns the configuration of a cluster's only node.
pub(super) fn sole_node(ports: &Ports, dir: &Path) -> Config {
    let (port, data_dir) = (ports.base, dir.into());
    let one = LocalClusterConfig { nodes: 1, cores: 1, shards: 1, port, data_dir };
    let mut config = one.nodes().remove(0);
    config.members = vec![Member::at(config.id, "127.0.0.1", ports.peer(1))];
    config.segment_mib = 16;
    config.pin = Pin::Never;
    config
}

/// Starts a node, adds an entry, and takes a checkpoint. Returns the count.
fn add_one(config: &Config) -> u64 {
    let app = App::new().fixed("tally", tally::tallies(|_| Ok(())), 1);
    let node = Node::for_app(config.clone(), &app).start().unwrap();
    let client = node.handle().client().timeout(SOON).connect().wait().unwrap();
    let count = client.shard::<Bytes>(0).wait().unwrap().write("one").wait().unwrap().get_u64();
    node.handle().snapshot(ShardId(0)).wait().unwrap();
    node.stop();
    count
}

#[test]
fn a_recovery_keeps_the_files_of_durable_shards() {
    let (ports, place) = (Ports::reserve(), tempfile::tempdir().unwrap());
    let mut config = sole_node(&ports, place.path());
    assert_eq!(add_one(&config), 1);
    let (dir, clone) = (config.data_dir.clone(), place.path().join("clone"));
    let files = digest(&dir.join("state"));
    fs::create_dir(dir.join("state/shard-0.damaged")).unwrap();
    fs::write(dir.join("state/shard-0.damaged/old"), "").unwrap();

    assert_eq!(tool::json(&["inspect", text(&dir)])["durable"], true);
    let shown = String::from_utf8(tool::ctl(&["inspect", text(&dir)]).stdout).unwrap();
    assert!(shown.contains("checkpoints"), "{shown}");

    tool::json(&["recover", text(&dir), "--to", text(&clone), "--yes"]);
    assert_eq!(digest(&clone.join("state")), files);
    config.data_dir = clone;
    assert_eq!(add_one(&config), 2);
}
