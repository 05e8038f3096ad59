//! [`CallMeter`]: counts and times the queries and the refusals of a core.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use coracle_base::ShardId;

use super::metrics::Histogram;
use super::refusals::Refusals;
use super::trace::Tracer;

/// The measurements that a core's event loop, replicas and connections add to.
#[derive(Debug, Default)]
pub(crate) struct CallMeter {
    pub(crate) tracer: Tracer,
    pub(crate) query_latency: RefCell<Histogram>,
    /// The queries and the refused calls that the core's counters do not have yet.
    pub(crate) answered: Cell<u64>,
    pub(crate) refused: Cell<u64>,
    pub(crate) refusals: RefCell<Refusals>,
    /// The start of the current turn. It stands for the arrival of its queries, and saves reading the
    /// clock for each.
    pub(crate) turn_began: Cell<Duration>,
}

impl CallMeter {
    #[inline]
    pub(crate) fn count_queries(&self, shard: ShardId, count: u64, began: Duration, now: Duration) {
        self.answered.update(|answered| answered + count);
        self.query_latency.borrow_mut().record(now.saturating_sub(began), count);
        self.tracer.record("query", Some(shard), began, now);
    }

    pub(crate) fn count_refusals(&self, calls: u64) {
        self.refused.update(|refused| refused + calls);
    }
}
