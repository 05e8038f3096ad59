//! Benchmarks the engine above Raft and the log: from batches and apply to whole calls.

#![allow(missing_docs)] // criterion's macros make public items

mod apply;
mod apps;
mod batches;
mod calls;
mod machines;
#[path = "../profiler/mod.rs"]
mod profiler;
mod sessions;
mod snapshots;
mod turns;

use criterion::{criterion_group, criterion_main};

criterion_group! {
    name = benches;
    config = profiler::criterion();
    targets = batches::encode, batches::decode, turns::commit, apply::apply, sessions::requests,
        sessions::producer, snapshots::write_and_restore, calls::typed, calls::store, calls::feed,
        apps::tables
}
criterion_main!(benches);
