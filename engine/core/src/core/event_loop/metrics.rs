//! Answers requests for the metrics of a [`Core`]. Each turn adds some of its replicas.

use std::collections::VecDeque;

use coracle_base::env::Env;
use coracle_shard::machine::run::Pace;
use futures_channel::oneshot;

use super::Core;
use crate::core::inspect::replica_metrics::ReplicaMetrics;
use crate::intake::metrics::CoreMetrics;
use crate::limits::{MACHINE_ISSUES_MAX, METRICS_REQUESTS_MAX, METRICS_STEP_TIME};

#[derive(Default)]
pub(super) struct MetricsRequests {
    /// Whether each caller wants the sizes, oldest first.
    callers: VecDeque<(bool, oneshot::Sender<CoreMetrics>)>,
    /// The answer for the first of them.
    current: Option<Box<ReplicaMetrics>>,
}

impl MetricsRequests {
    pub(super) fn push(&mut self, with_sizes: bool, answer: oneshot::Sender<CoreMetrics>) {
        if self.callers.len() < METRICS_REQUESTS_MAX {
            self.callers.push_back((with_sizes, answer));
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.callers.is_empty()
    }
}

impl<E: Env> Core<E> {
    #[cold]
    pub(super) fn advance_metrics(&mut self) {
        let current = self.metrics.current.take();
        let Some((with_sizes, answer)) = self.metrics.callers.front() else { return };
        if answer.is_canceled() {
            return drop(self.metrics.callers.pop_front());
        }
        let with_sizes = *with_sizes;
        let mut current = current.unwrap_or_else(|| {
            Box::new(ReplicaMetrics::new(self.core_metrics(), &self.replicas, with_sizes))
        });
        let Self { env, leader_hints, lifecycle, .. } = &*self;
        let clock = || env.now();
        let pace = Pace::new(&clock, METRICS_STEP_TIME);
        if current.step(&self.inspect(), (leader_hints, lifecycle), env.now(), pace) {
            self.metrics.current = Some(current);
        } else if let Some((_, answer)) = self.metrics.callers.pop_front() {
            let mut metrics = current.finish(&self.replicas);
            let diverged = self.comparisons.issues(&self.replicas);
            metrics.machine_issues.extend(diverged.take(MACHINE_ISSUES_MAX));
            self.add_upgrade_metrics(&mut metrics);
            metrics.clock_problem = self.clock.problem();
            let _ = answer.send(metrics);
        }
    }

    fn core_metrics(&self) -> CoreMetrics {
        let Self { env, meter, stall, leader_hints, lifecycle, replicas, removals, .. } = self;
        let (parts, is_drained) = ((stall, leader_hints, lifecycle), self.drain.is_requested());
        let mut metrics = self.inspect().metrics(meter, parts, env.now(), is_drained);
        metrics.needed_nodes = removals.last_copies.needed(replicas);
        metrics.unreleased_replicas =
            removals.unreleased(replicas, |it| leader_hints.is_excluded_from(it));
        self.scrub.iter().for_each(|scrub| scrub.add_metrics(&mut metrics));
        metrics
    }
}
