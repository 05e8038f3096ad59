//! A core's dealings with other nodes: connections, members, versions and digests.

pub(crate) mod barrier;
pub(crate) mod comparisons;
pub(crate) mod decommission;
pub(crate) mod differences;
pub(crate) mod exclusions;
pub(crate) mod membership;
pub(crate) mod outages;
pub(crate) mod peers;
pub(crate) mod publisher;
pub(crate) mod stages;
pub(crate) mod surveys;
