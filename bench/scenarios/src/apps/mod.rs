//! Two applications that keep their state in tables: a [`Bank`] and a [`Shop`].
//!
//! A [`workload`] loads and verifies one of them, for the [`command`] `app` and for scenarios.

mod bank;
pub mod command;
pub mod options;
mod shop;
pub mod workload;

use std::sync::atomic::{AtomicBool, Ordering};

use coracle::{Emits, Shard};
use coracle_bench::frame::Fallible;
use fastrand::Rng;

pub use self::bank::Bank;
pub use self::shop::Shop;

/// Rows that one query of an audit reads.
const PAGE_ROWS: usize = 1000;

/// Set by `--no-prefetch`. It applies to the process, because `Machine::prefetch` has no `self`.
static NO_PREFETCH: AtomicBool = AtomicBool::new(false);

fn prefetches() -> bool {
    !NO_PREFETCH.load(Ordering::Relaxed)
}

/// A machine, with the requests of its load.
pub trait Application: Emits<Error = String> + Send {
    /// Returns a command that adds an account unless it exists, and turns the feed on or off.
    fn open(account: u64, has_feed: bool) -> Self::Command;

    /// Returns a command that succeeds on a shard with at least two `accounts`. `number` must rise
    /// with each command of that shard.
    fn write(random: &mut Rng, accounts: u64, number: u64) -> Self::Command;

    /// Returns a query about an account.
    fn read(account: u64) -> Self::Query;

    /// Reads all rows of an idle shard. Fails if its tables contradict each other.
    fn audit(shard: &Shard<Self>) -> Fallible<Audit>;
}

/// The totals of the commands from [`Application::write`], according to the rows of a shard.
pub struct Audit {
    /// How many were applied.
    writes: u64,
    /// How many events they emit if the feed is on.
    events: u64,
    /// The number after which another load can continue.
    last_number: u64,
}

fn check_equal(what: &str, found: u64, expected: u64) -> Fallible {
    if found != expected {
        Err(format!("the check failed: {what} is {found} instead of {expected}"))?;
    }
    Ok(())
}
