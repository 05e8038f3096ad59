//! Waits for calls to a cluster.

use std::convert::Infallible;
use std::time::Duration;

use coracle::{Client, Protocol, Shard};
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::frame::{Failure, Fallible};
use crate::interrupt::Interrupted;
use crate::wait::{Deadline, answer};

/// The timeout of an operation. It covers a restart of the only node.
pub const TIMEOUT: Duration = Duration::from_secs(120);
/// How long all calls of [`call_all`] may take.
const ALL_WITHIN: Duration = Duration::from_secs(1800);

/// Waits for calls of a client, which have their own timeout.
pub fn finish<T>(calls: impl Future<Output = T>) -> Result<T, Interrupted> {
    Deadline::after(2 * TIMEOUT).wait(calls).ok_or(Interrupted)
}

/// Returns a handle to each fixed shard, in the order of their numbers.
pub fn fixed_shards<K: Protocol<Refusal = Infallible>>(client: &Client) -> Fallible<Vec<Shard<K>>> {
    (0..client.shards()).map(|number| answer("open a shard", client.shard::<K>(number))).collect()
}

/// Makes the `calls`, up to `in_flight` at a time, and returns their results in order.
pub fn call_all<T, E: Into<Failure>>(
    in_flight: usize,
    calls: impl Iterator<Item: Future<Output = Result<T, E>>>,
) -> Fallible<Vec<T>> {
    let all = stream::iter(calls).buffered(in_flight).try_collect();
    Deadline::after(ALL_WITHIN).wait(all).ok_or("the calls did not finish")?.map_err(Into::into)
}
