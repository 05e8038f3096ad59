//! Drain: a core transfers all its leaderships, before a stop or on request.
//!
//! A draining core permanently declines leadership, and transfers each shard that it leads to the
//! replica that can take over soonest. Failed transfers are retried on each tick for up to
//! [`DRAIN_ELECTION_TIMEOUTS`]. Shards with no other voter keep their leader. The core then reports
//! the result or stops, as requested.

use std::time::Duration;

use futures_channel::oneshot;

use crate::ShardId;
use crate::client::status::DrainReport;
use crate::core::Core;
use crate::env::Env;
use crate::limits::{DRAIN_ANSWERS_MAX, DRAIN_ELECTION_TIMEOUTS};
use crate::replica::Replica;

/// A drain in progress.
#[derive(Debug)]
pub(crate) struct Drain {
    /// The deadline.
    until: Duration,
    /// The number of shards led here when the drain began.
    led: usize,
    /// At most [`DRAIN_ANSWERS_MAX`].
    answers: Vec<oneshot::Sender<DrainReport>>,
    stops: bool,
}

impl<E: Env> Core<E> {
    /// Starts a drain. Reports the result to `answer`, or stops the core afterwards if `answer` is
    /// `None`.
    pub(crate) fn begin_drain(&mut self, answer: Option<oneshot::Sender<DrainReport>>) {
        let timeout = self.config.election_timeout * DRAIN_ELECTION_TIMEOUTS;
        let until = self.env.now() + timeout;
        let led = self.shards.iter().filter(|shard| shard.is_led_here()).count();
        self.shards.iter_mut().for_each(|shard| shard.raft.decline());
        self.drained = true;
        let drain =
            self.drain.get_or_insert(Drain { until, led, answers: Vec::new(), stops: false });
        drain.stops |= answer.is_none();
        if drain.answers.len() < DRAIN_ANSWERS_MAX {
            drain.answers.extend(answer);
        }
        self.hand_over_all();
    }

    /// Starts a leadership transfer for every shard led here that has none in progress.
    pub(crate) fn hand_over_all(&mut self) {
        if self.failed {
            return;
        }
        for at in 0..self.shards.len() {
            let shard = &self.shards[at];
            if shard.is_led_here() && shard.raft.transferring_to().is_none() {
                self.touch(at);
                self.shards[at].transfer(None, None);
            }
        }
    }

    /// Finishes the drain if all transfers are done or the deadline has passed. Called at the end
    /// of each turn.
    pub(crate) fn check_drain(&mut self) {
        let Some(drain) = &self.drain else { return };
        let is_left = |shard: &&Replica| shard.is_led_here();
        let busy = |shard: &Replica| shard.is_led_here() || shard.raft.transferring_to().is_some();
        let late = self.env.now() >= drain.until || self.failed;
        if !late && self.shards.iter().any(busy) {
            return;
        }
        let kept: Vec<ShardId> = self.shards.iter().filter(is_left).map(|shard| shard.id).collect();
        let report = DrainReport { handed_over: drain.led.saturating_sub(kept.len()), kept };
        sometimes!(drain_kept, !report.kept.is_empty());
        tracing::info!(core = %self.config.core, ?report, "drained");
        let Some(drain) = self.drain.take() else { return };
        for answer in drain.answers {
            let _ = answer.send(report.clone());
        }
        if drain.stops {
            self.commands.stop.cancel();
        }
    }
}
