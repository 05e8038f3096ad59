//! The targets, one file each.

mod admin;
mod backup;
mod balancer;
mod bundles;
mod catalog;
mod client_messages;
mod commands;
mod config;
mod echo;
mod feed_files;
mod formats;
mod frames;
mod hello;
mod kv_payload;
mod manifest;
mod rdb;
mod reply;
mod resp;
mod script;
mod session;
mod snapshot;
mod store;
mod store_shard;
mod store_state;
mod timers;
mod transfer;
mod wal_batch;
mod wal_image;
mod wal_oracle;
mod wal_records;
mod wal_recovery;

use crate::Target;

/// All targets.
pub const TARGETS: &[Target] = &[
    resp::TARGET,
    commands::TARGET,
    kv_payload::TARGET,
    snapshot::TARGET,
    frames::TARGET,
    bundles::TARGET,
    client_messages::TARGET,
    hello::TARGET,
    backup::TARGET,
    manifest::TARGET,
    transfer::TARGET,
    session::TARGET,
    timers::TARGET,
    admin::TARGET,
    balancer::TARGET,
    catalog::TARGET,
    feed_files::TARGET,
    rdb::TARGET,
    store::TARGET,
    store_state::TARGET,
    wal_batch::TARGET,
    wal_recovery::TARGET,
    wal_records::TARGET,
    config::TARGET,
    formats::TARGET,
];

/// Returns the sizes of the pieces in which an input arrives. The input's hash decides whether they
/// are all small or mixed.
fn steps(data: &[u8]) -> impl Iterator<Item = usize> {
    let mut rng = fastrand::Rng::with_seed(u64::from(crc32fast::hash(data)));
    let largest = [1, 3, 40, 5000][rng.usize(..4)];
    std::iter::repeat_with(move || rng.usize(1..=largest))
}

/// Reads a little-endian number at `at`, if it is in bounds.
fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

/// Reads a little-endian number at `at`, if it is in bounds.
fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}
