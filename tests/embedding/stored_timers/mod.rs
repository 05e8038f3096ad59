//! Shards that an earlier program has run inside `Timers`, under a plain kind.

mod firing;
mod new_replicas;
mod protocol_9;

use std::fs;

use coracle::{App, Config, Node, ShardId};

use crate::embedding::cluster::Cluster;

/// Starts and stops each node alone, so that all have a record before any has an entry from another.
fn record_alone(cluster: &mut Cluster, app: &App) {
    for at in 0..cluster.configs.len() {
        cluster.start(at, |config| Node::for_app(config, app));
        cluster.stop_all();
    }
}

/// Replaces the record of a stopped node with one that gives these `layers` to `shards`.
fn write_record(config: &Config, shards: &[ShardId], layers: &[&str]) {
    let mut record = "format = 1\n".to_owned();
    for shard in shards {
        record += &format!("[[shards]]\nfirst = {shard}\nlast = {shard}\nlayers = {layers:?}\n");
    }
    fs::remove_file(config.data_dir.join("layers.copy")).unwrap();
    fs::write(config.data_dir.join("layers.toml"), record).unwrap();
}
