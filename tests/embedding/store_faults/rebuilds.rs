//! A node loses its files or falls behind, and receives the whole state.

use crate::support::child;
use std::fs;

use coracle::store::StoreClient;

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
    child::main(super::node::run);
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

#[test]
fn a_follower_deletes_its_download_although_no_write_follows() {
    child::main(super::node::run);
    let mut cluster = Cluster::new(Commands::BuiltIn);
    cluster.start_all();
    let (store, value) = (StoreClient::new(cluster.connect()), vec![7; 1 << 20]);
    let has_transferred = (1..=10).any(|round| {
        cluster.kill(3);
        (0..round * 20).for_each(|_| store.put("key", &value).wait().unwrap());
        cluster.start_all();
        cluster.logged(3, TRANSFER_DONE) > 0
    });
    assert!(has_transferred);
    cluster.wait("the download to be deleted", |cluster| {
        let files = fs::read_dir(cluster.data_dir(3).join("core-000")).unwrap().map(Result::unwrap);
        let mut snapshots =
            files.filter(|file| file.file_name().as_encoded_bytes().starts_with(b"snap-"));
        let copy = snapshots.find(|file| file.metadata().is_ok_and(|found| found.len() >= 1 << 20));
        copy.map_or(Ok(()), |file| Err(format!("{:?} remains", file.file_name())))
    });
}
