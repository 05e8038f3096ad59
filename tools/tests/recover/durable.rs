//! `inspect` and `recover` on a node whose state machines keep their state on disk.

use std::fs;

use bytes::{Buf, Bytes};
use coracle::{App, ShardId};

use super::tally;
use super::tool::{self, digest, text};
use crate::in_process::{Cluster, no_client_addresses};

/// Starts a node, adds an entry, and takes a checkpoint. Returns the count.
fn add_one(cluster: &mut Cluster) -> u64 {
    let app = App::new().fixed("tally", tally::tallies(|_| Ok(())), 1);
    let client = cluster.start_app(&app);
    let count = client.shard::<Bytes>(0).wait().unwrap().write("one").wait().unwrap().get_u64();
    cluster.node(0).snapshot(ShardId(0)).wait().unwrap();
    cluster.stop(0);
    count
}

#[test]
fn a_recovery_keeps_the_files_of_durable_shards() {
    let mut cluster = Cluster::new(1, 1).with(no_client_addresses);
    assert_eq!(add_one(&mut cluster), 1);
    let (dir, clone) = (cluster.configs[0].data_dir.clone(), cluster.dir.path().join("clone"));
    let files = digest(&dir.join("state"));
    fs::create_dir(dir.join("state/shard-0.damaged")).unwrap();
    fs::write(dir.join("state/shard-0.damaged/old"), "").unwrap();

    assert_eq!(tool::json(&["inspect", text(&dir)])["durable"], true);
    let shown = String::from_utf8(tool::ctl(&["inspect", text(&dir)]).stdout).unwrap();
    assert!(shown.contains("checkpoints"), "{shown}");

    tool::json(&["recover", text(&dir), "--to", text(&clone), "--yes"]);
    assert_eq!(digest(&clone.join("state")), files);
    cluster.configs[0].data_dir = clone;
    assert_eq!(add_one(&mut cluster), 2);
}
