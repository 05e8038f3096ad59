//! Drain: a core transfers all its leaderships, before a stop or on request.
//!
//! A draining core permanently declines leadership, and transfers each shard that it leads to the
//! replica that can take over soonest. Failed transfers are retried on each tick for up to
//! [`DRAIN_ELECTION_TIMEOUTS`]. Shards with no other voter keep their leader. The core then reports
//! the result or stops, as requested.
//!
//! Thousands of idle shards wake in turn (`wakeups.rs`). The deadline moves for as long as some are
//! still waiting and transfers succeed.

use std::time::Duration;

use futures_channel::oneshot;

use crate::CoreId;
use crate::client::status::DrainReport;
use crate::core::config::CoreConfig;
use crate::env::Env;
use crate::limits::{DRAIN_ANSWERS_MAX, DRAIN_ELECTION_TIMEOUTS};
use crate::replica::Replica;

/// The drain state of a core.
#[derive(Debug, Default)]
pub(crate) struct Drain {
    current: Option<Progress>,
    is_requested: bool,
}

/// A drain in progress.
#[derive(Debug)]
struct Progress {
    /// The deadline.
    until: Duration,
    /// The number of shards led here when the drain began.
    led: usize,
    /// The number of shards led here when the deadline was set.
    remaining: usize,
    /// The reply channels of the callers that wait for the report, at most [`DRAIN_ANSWERS_MAX`].
    answers: Vec<oneshot::Sender<DrainReport>>,
    stops: bool,
}

impl Drain {
    /// Returns true if a drain was ever requested. If so, the core never leads a shard again.
    pub(crate) fn is_requested(&self) -> bool {
        self.is_requested
    }

    pub(crate) fn is_in_progress(&self) -> bool {
        self.current.is_some()
    }

    /// Starts a drain. Reports the result to `answer`, or stops the core afterwards if `answer` is
    /// `None`.
    pub(crate) fn begin(
        &mut self,
        answer: Option<oneshot::Sender<DrainReport>>,
        now: Duration,
        config: &CoreConfig,
        replicas: &mut [Replica],
    ) {
        let until = now + config.election_timeout * DRAIN_ELECTION_TIMEOUTS;
        let led = replicas.iter().filter(|shard| shard.is_led_here()).count();
        replicas.iter_mut().for_each(|shard| shard.raft.decline());
        self.is_requested = true;
        let new = Progress { until, led, remaining: led, answers: Vec::new(), stops: false };
        let drain = self.current.get_or_insert(new);
        drain.stops |= answer.is_none();
        if drain.answers.len() < DRAIN_ANSWERS_MAX {
            drain.answers.extend(answer);
        }
    }

    /// Restarts the time limit if any transfer has succeeded since it was set.
    pub(crate) fn extend(&mut self, now: Duration, config: &CoreConfig, replicas: &[Replica]) {
        let remaining = replicas.iter().filter(|shard| shard.is_led_here()).count();
        if let Some(drain) = self.current.as_mut().filter(|drain| remaining < drain.remaining) {
            drain.until = now + config.election_timeout * DRAIN_ELECTION_TIMEOUTS;
            drain.remaining = remaining;
        }
    }

    /// Finishes the drain if all transfers are done or the deadline has passed. Returns true if the
    /// core should now stop. Called at the end of each turn.
    pub(crate) fn check(
        &mut self,
        env: &impl Env,
        core: CoreId,
        replicas: &[Replica],
        log_failed: bool,
    ) -> bool {
        let busy = |shard: &Replica| shard.is_led_here() || shard.raft.transferring_to().is_some();
        let is_over = |drain: &mut Progress| {
            env.now() >= drain.until || log_failed || !replicas.iter().any(busy)
        };
        let Some(drain) = self.current.take_if(is_over) else { return false };
        let kept: Vec<_> = replicas.iter().filter(|it| it.is_led_here()).map(|it| it.id).collect();
        let report = DrainReport { handed_over: drain.led.saturating_sub(kept.len()), kept };
        sometimes!(drain_kept, !report.kept.is_empty());
        tracing::info!(%core, ?report, "drained");

        for answer in drain.answers {
            let _ = answer.send(report.clone());
        }
        drain.stops
    }
}
