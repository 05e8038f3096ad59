//! Which shards a core should lead, and what it knows about the leaders of the others.

pub(crate) mod announced;
pub(crate) mod announcer;
pub(crate) mod balancer;
pub(crate) mod clock_guard;
pub(crate) mod drain;
pub(crate) mod hang_detector;
pub(crate) mod hints;
pub(crate) mod stall_detector;
