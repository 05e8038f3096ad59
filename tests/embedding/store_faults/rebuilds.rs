//! A node loses its files, and is rebuilt while the load continues.

use std::fs;

use super::cluster::{Cluster, TRANSFER_DONE};
use super::load::Load;
use super::node::{Commands, SHARDS};

/// Kills node `id`, calls `lose` and restarts it, until that makes it receive all shards. As long as
/// the log is whole, the node replays it instead.
fn rebuild(cluster: &mut Cluster, load: &mut Load, id: u64, lose: impl Fn(&Cluster)) {
    for _ in 0..20 {
        cluster.kill(id);
        lose(cluster);
        load.wait_for_progress(cluster);
        cluster.start_all();
        load.check_node(cluster, id);
        if cluster.logged(id, TRANSFER_DONE) >= SHARDS.len() {
            return;
        }
        load.fill_segment();
    }
    panic!("node {id} never received all shards");
}

#[test]
fn a_node_that_lost_its_disk_or_its_state_is_rebuilt_under_load() {
    let mut cluster = Cluster::new(Commands::Numbered);
    cluster.start_all();
    let mut load = Load::start(&cluster);
    load.fill_segment();
    cluster.wait_for_compactions();

    rebuild(&mut cluster, &mut load, 1, |cluster| cluster.wipe(1));
    rebuild(&mut cluster, &mut load, 2, |cluster| {
        fs::remove_dir_all(cluster.state(2, "")).unwrap();
    });

    // The rebuilt nodes form a majority on their own.
    cluster.kill(3);
    load.wait_for_progress(&mut cluster);
    cluster.start_all();
    load.finish(&mut cluster);
}
