//! Black-box tests of the log, on the in-memory disk.

#![allow(clippy::unwrap_used)]

mod budget;
mod common;
mod crash_consistency;
mod follow;
mod full_disk;
mod golden;
mod open_files;
mod reader;
mod rest;
mod scenarios;
mod starts;
mod stored;
mod summaries;
