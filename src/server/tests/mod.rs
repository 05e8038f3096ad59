//! The server as a whole, in memory: against Redis' replies, under pipelining, failures and time.

#![allow(clippy::unwrap_used)]

mod clients;
mod costs;
mod expiry;
mod golden;
mod hostile;
mod long_values;
mod ordering;
mod scan;
mod sessions;
mod snapshots;
mod transactions;
mod world;
