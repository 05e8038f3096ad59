//! The time limits of calls to a cluster.

use std::time::Duration;

use crate::harness::wait::Deadline;
use crate::interrupt::Interrupted;

/// The timeout of an operation. It covers a restart of the only node.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Waits for calls of a client, which have their own timeout.
///
/// # Errors
/// The program was interrupted.
pub fn finish<T>(calls: impl Future<Output = T>) -> Result<T, Interrupted> {
    Deadline::after(2 * TIMEOUT).wait(calls).ok_or(Interrupted)
}
