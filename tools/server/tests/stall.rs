//! Tests that when a leader's disk freezes, leadership moves to another node during the freeze and
//! writes continue. Requires root to mount a file system for each node.

use std::os::unix::fs::symlink;
use std::time::{Duration, Instant};

use crate::support::cluster::{Cluster, key_in_shard};
use crate::support::small_disk::SmallDisk;
use crate::support::wait::{self, SOON};

/// Room for a node's first segments.
const DISK_BYTES: u64 = 512 << 20;

#[test]
#[ignore = "needs root"]
fn a_leader_whose_disk_is_frozen_is_replaced_while_it_is() {
    let mut cluster = Cluster::prepare();
    let disks = [(); 3].map(|()| SmallDisk::mount(DISK_BYTES).unwrap());
    for (id, disk) in (1..).zip(&disks) {
        let directory = disk.path().join("data");
        std::fs::create_dir(&directory).unwrap();
        symlink(directory, cluster.data_dir(id)).unwrap();
    }
    cluster.start_all();
    let key = key_in_shard("frozen", 0);
    let mut client = cluster.client();
    client.store(&key, "before");
    let leader = cluster.wait_for_leader(&key, 1);
    let asked = leader % 3 + 1;

    let frozen = disks[leader as usize - 1].freeze().unwrap();
    let begun = Instant::now();
    // The freeze is only detected when a write needs the disk.
    let _ = client.set(&key, "during", Duration::from_secs(1));
    let next = wait::until("another leader", SOON, || match cluster.leader_of(&key, asked) {
        Some(next) if next != leader => Ok(next),
        other => Err(format!("{other:?}, {leader} is frozen")),
    });
    println!("node {leader} is frozen, node {next} leads after {:?}", begun.elapsed());
    client.store(&key, "meanwhile");
    drop(frozen);
    wait::until("the node to follow", SOON, || match cluster.replica_value(leader, &key) {
        Ok(Some(value)) if value == "meanwhile" => Ok(()),
        other => Err(format!("{other:?}")),
    });
    cluster.assert_running();
}
