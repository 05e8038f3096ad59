//! Damages the store's files under load. No read returns a wrong value, and the node rebuilds
//! itself.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::cluster::{CHECKPOINT, Cluster};
use super::load::Load;
use super::node::{Commands, SHARDS};
use crate::support::child;
use crate::support::snapshots::{damage, try_to_damage};

fn start() -> (Cluster, Load) {
    let mut cluster = Cluster::new(Commands::Numbered);
    cluster.start_all();
    let mut load = Load::start(&cluster);
    load.fill_segment();
    cluster.wait_for_compactions();
    (cluster, load)
}

fn largest_table(cluster: &Cluster, id: u64) -> Result<(PathBuf, u64), String> {
    cluster.tables(id).into_iter().max_by_key(|(_, bytes)| *bytes).ok_or("no table".into())
}

fn flip(table: &Path, bytes: u64) -> io::Result<()> {
    try_to_damage(table, bytes / 2)
}

fn truncate(table: &Path, bytes: u64) -> io::Result<()> {
    File::options().write(true).open(table)?.set_len(bytes / 2)
}

/// Starts node `id` and checks its keys. Succeeds if it has set its old files aside.
fn restart(cluster: &mut Cluster, load: &Load, id: u64) -> Result<(), String> {
    cluster.start_all();
    load.check_node(cluster, id);
    let removed = fs::remove_dir_all(cluster.state(id, "store.damaged"));
    removed.map_err(|error| format!("nothing was set aside: {error}"))
}

#[test]
fn damage_to_a_running_node_is_repaired_without_a_restart() {
    child::main(super::node::run);
    let (mut cluster, load) = start();
    for (id, harm) in [(1, flip as fn(&Path, u64) -> _), (2, truncate)] {
        // The cache or a compaction may hide the damage, so repeat it until it is found.
        cluster.wait("the damage to be found", |cluster| {
            let (table, bytes) = largest_table(cluster, id)?;
            harm(&table, bytes).map_err(|error| error.to_string())?;
            drop(Load::read_replicas(cluster, id, 0));
            fs::metadata(cluster.state(id, "store.damaged")).map_err(|error| error.to_string())
        });
        load.wait_for_progress(&mut cluster);
        cluster.wait("the rebuild", |cluster| cluster.is_caught_up(id));
        load.check_node(&mut cluster, id);
    }
    load.finish(&mut cluster);
}

/// Kills node `id`, calls `harm`, and expects the next start to rebuild the node.
fn harm_while_down(cluster: &mut Cluster, load: &Load, id: u64, harm: impl Fn(&Cluster)) {
    // The harm may hit a table that an interrupted flush or compaction has left unused.
    cluster.wait("the damage to be found", |cluster| {
        cluster.kill(id);
        harm(cluster);
        restart(cluster, load, id)
    });
}

#[test]
fn a_node_that_starts_with_damaged_or_old_files_is_rebuilt() {
    child::main(super::node::run);
    let (mut cluster, load) = start();
    cluster.kill(1);
    let (store, old) = (cluster.state(1, "store"), cluster.path("old"));
    assert!(Command::new("cp").arg("-r").args([&store, &old]).status().unwrap().success());
    cluster.start_all();

    harm_while_down(&mut cluster, &load, 2, |cluster| {
        fs::remove_file(largest_table(cluster, 2).unwrap().0).unwrap();
    });
    harm_while_down(&mut cluster, &load, 3, |cluster| {
        let (table, bytes) = largest_table(cluster, 3).unwrap();
        truncate(&table, bytes).unwrap();
    });
    harm_while_down(&mut cluster, &load, 2, |cluster| {
        let current = fs::read(cluster.state(2, "store/current")).unwrap();
        let version = u64::from_le_bytes(*current.first_chunk().unwrap());
        damage(&cluster.state(2, &format!("store/v{version}")), 20);
    });
    // A shard's records come before its keys, so they are in the first block of a table.
    harm_while_down(&mut cluster, &load, 3, |cluster| {
        let tables = cluster.tables(3).into_iter().filter(|(_, bytes)| *bytes > 100);
        tables.for_each(|(table, _)| damage(&table, 50));
    });

    let checkpoints = cluster.logged(1, CHECKPOINT);
    cluster.wait("checkpoints that the copy lacks", |cluster| {
        let taken = cluster.logged(1, CHECKPOINT) - checkpoints;
        (taken >= SHARDS.len()).then_some(()).ok_or(format!("{taken} were taken"))
    });
    cluster.kill(1);
    fs::remove_dir_all(&store).unwrap();
    fs::rename(old, store).unwrap();
    cluster.start_all();
    load.check_node(&mut cluster, 1);
    cluster.wait_for_output(1, "missing, damaged or an old copy");
    load.finish(&mut cluster);
}
