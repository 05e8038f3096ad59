//! In-memory tests of the whole server: Redis compatibility, pipelining, failures and time.

#![allow(clippy::unwrap_used)]

mod clients;
mod costs;
mod denials;
mod expiry;
mod golden;
mod hostile;
mod long_values;
mod metrics;
mod ordering;
mod scan;
mod sessions;
mod snapshots;
mod transactions;
mod world;
