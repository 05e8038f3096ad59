//! Waits for a future, but only until something else happens.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, FutureExt, select};

use crate::env::Env;

/// Returns the output of `work`, or `None` if `stop` resolves first. If both are ready, `work` wins.
pub fn unless<T>(
    work: impl Future<Output = T> + Unpin,
    stop: impl Future + Unpin,
) -> impl Future<Output = Option<T>> {
    select(work, stop).map(|first| match first {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    })
}

/// Returns the output of `work`, or `None` if it takes longer than `time`.
pub async fn within<F: Future>(env: &impl Env, time: Duration, work: F) -> Option<F::Output> {
    unless(pin!(work), pin!(env.sleep(time))).await
}
