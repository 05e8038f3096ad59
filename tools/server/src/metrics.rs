//! The numbers that each core publishes for the node's metrics. Any thread can read them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use coracle::service::ServiceMetrics;

/// A number that one core writes.
#[derive(Debug, Default)]
pub(super) struct Metric(AtomicU64);

impl Metric {
    pub(super) fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    pub(super) fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// One core's share of [`ServiceMetrics`]. Unlike the counters of `INFO`, these are never reset.
#[derive(Debug, Default)]
#[repr(align(128))] // keeps the cores off each other's cache lines
pub(super) struct CoreMetrics {
    pub(super) keys: Metric,
    pub(super) clients: Metric,
    pub(super) clients_max: Metric,
    pub(super) clients_rejected: Metric,
    pub(super) failed_logins: Metric,
    pub(super) denied_commands: Metric,
}

/// Adds up the numbers of all cores.
pub(super) fn total(cores: &[Arc<CoreMetrics>]) -> ServiceMetrics {
    let sum = |metric: fn(&CoreMetrics) -> &Metric| {
        cores.iter().map(|core| metric(core).0.load(Ordering::Relaxed)).fold(0, u64::saturating_add)
    };
    let mut total = ServiceMetrics::default();
    total.keys = sum(|core| &core.keys);
    total.clients = sum(|core| &core.clients);
    total.clients_max = sum(|core| &core.clients_max);
    total.clients_rejected = sum(|core| &core.clients_rejected);
    total.failed_logins = sum(|core| &core.failed_logins);
    total.denied_commands = sum(|core| &core.denied_commands);
    total
}
