//! Drain: a core transfers all its leaderships, before a stop or on request.
//!
//! A core declines leadership until its drain is undone. It transfers each shard that it leads to
//! the replica that can take over soonest. Failed transfers are retried on each tick for up to
//! [`DRAIN_ELECTION_TIMEOUTS`]. Shards with no other voter keep their leader. The core then reports
//! the result or stops, as requested.
//!
//! Thousands of idle shards wake in turn (`wakeups.rs`). The deadline moves for as long as some are
//! still waiting and transfers succeed.

use std::time::Duration;

use coracle_base::CoreId;
use coracle_base::env::Env;
use coracle_wal::sometimes;
use futures_channel::oneshot;

use crate::core::config::CoreConfig;
use crate::intake::status::DrainReport;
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
    /// Returns true if a drain was requested, and has not been undone.
    pub(crate) fn is_requested(&self) -> bool {
        self.is_requested
    }

    pub(crate) fn is_in_progress(&self) -> bool {
        self.current.is_some()
    }

    /// Returns true if the core stops after the drain in progress.
    pub(crate) fn precedes_stop(&self) -> bool {
        self.current.as_ref().is_some_and(|drain| drain.stops)
    }

    /// Withdraws the request, and ends a drain in progress. Returns false if there was no request.
    pub(crate) fn undo(&mut self, core: CoreId, replicas: &[Replica]) -> bool {
        if let Some(drain) = self.current.take() {
            drain.finish(core, replicas);
        }
        std::mem::take(&mut self.is_requested)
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
        self.current.take_if(is_over).is_some_and(|drain| drain.finish(core, replicas))
    }
}

impl Progress {
    /// Sends the report. Returns true if the core should now stop.
    fn finish(self, core: CoreId, replicas: &[Replica]) -> bool {
        let kept: Vec<_> = replicas.iter().filter(|it| it.is_led_here()).map(|it| it.id).collect();
        let report = DrainReport { handed_over: self.led.saturating_sub(kept.len()), kept };
        sometimes!(drain_kept, !report.kept.is_empty());
        tracing::info!(%core, ?report, "drained");

        for answer in self.answers {
            let _ = answer.send(report.clone());
        }
        self.stops
    }
}
