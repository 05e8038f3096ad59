//! Benchmarks the log's checksums, reading and recovery, and its writes to a real disk. The target
//! `batch` measures writes in memory.

#![allow(missing_docs)] // criterion's macros make public items

mod checksum;
mod disk;
#[path = "../profiler/mod.rs"]
mod profiler;
mod reading;
mod records;

use criterion::{criterion_group, criterion_main};

criterion_group! {
    name = benches;
    config = profiler::criterion();
    targets = checksum::crc32, reading::read_and_recover, disk::append
}
criterion_main!(benches);
