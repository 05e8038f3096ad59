//! The simulator, which runs whole clusters on one thread from one seed.
//!
//! A seed generates a [`Plan`]: a cluster, its environment and a list of faults. [`run()`] runs the
//! plan with the clients of a [`Workload`] and reports any violation. A [`Campaign`] runs many
//! seeds and shrinks a failure. To test your own application, start with the module `app`, which
//! needs the feature `server`. For a bare state machine, use [`workload`]. See
//! `docs/simulation.md` for details.
//!
//! The Raft core, the shard loop, the frame codec, the links between nodes and the log are the real
//! code. [Disks](disk), the [network](net), clocks and the scheduler ([`world`]) are simulated.
//!
//! The feature `server` adds the default workload (`kv` and `scope`), the clients of Coracle's
//! key-value server (`connections`), the readers of [`durable`] runs, the runs of the balancer and
//! the catalog (`balancer`), and those with real clients of an application (`services`, `upgrades`,
//! `messages` and `once`). Without it, this crate does not depend on the server.
//!
//! # Probes that runs do not reach
//! - `own_vote_awaited`: in a transfer, a majority would have to vote before the candidate's own vote
//!   is durable. The model checker covers this.
//! - `completed_after_failure`: a write would have to complete at the instant that another fails.
//! - `recovery_unlinked_batch`: only a mix of two copies of a log breaks the link.
//! - `ack_waited_for_term`: a leader's first append carries its no-op, which covers the term.
//! - `session_entry_malformed`, `timer_entry_malformed`, `timer_not_due`, `hook_went_too_far`:
//!   simulated clients, leaders and hooks follow the rules. Unit tests cover the violations.
//! - `back_off_woke_leader`, `proposal_during_transfer`: only scripted tests reach them.
//! - `hard_state_lost`: damage to exactly that record is rare.
//! - `transfer_requests_full`, `cold_cursor_dropped`: receivers and readers stay within the limits.
//!
//! Any other probe that a long campaign never hits may be a blind spot.

#[cfg(feature = "server")]
pub mod app;
#[cfg(feature = "server")]
pub mod balancer;
pub mod batches;
pub mod campaign;
pub mod checks;
mod client;
#[cfg(feature = "server")]
mod client_env;
mod clock;
mod cluster;
#[cfg(feature = "server")]
pub mod connections;
pub mod disk;
pub mod durable;
mod durable_model;
mod env;
mod forward;
pub mod full_log;
#[cfg(feature = "server")]
pub mod kv;
mod machines;
mod members;
#[cfg(feature = "server")]
pub mod messages;
pub mod net;
#[cfg(feature = "server")]
pub mod once;
pub mod plan;
pub mod program;
mod releases;
#[cfg(feature = "server")]
mod replays;
pub mod run;
mod runner;
#[cfg(feature = "server")]
pub mod scope;
pub mod script;
pub mod sealed;
#[cfg(feature = "server")]
pub mod services;
pub mod sessions;
pub mod settings;
pub mod shrink;
mod slow;
mod story;
#[cfg(feature = "server")]
mod tenants;
#[cfg(test)]
mod transfer_tests;
#[cfg(feature = "server")]
pub mod upgrades;
mod voters;
mod wal_model;
pub mod wal_only;
mod watch;
pub mod workload;
pub mod world;

pub use campaign::{Campaign, Counterexample, Failed, Total};
pub use client::Tally;
pub use plan::Plan;
pub use releases::ONE_IN as SEEDS_PER_UPGRADE;
pub use run::{Failure, Report, run};
#[cfg(feature = "server")]
pub use scope::Scope;
pub use settings::Settings;
pub use workload::{Ask, Outcome, Request, Then, Workload};
pub use world::World;
