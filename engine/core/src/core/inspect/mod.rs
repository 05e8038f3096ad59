//! Describes a core to operators, the balancer and tests.

pub(crate) mod metrics;
pub(crate) mod observe;
pub(crate) mod placement;
pub(crate) mod replica_metrics;
pub(crate) mod status;
