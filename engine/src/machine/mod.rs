//! State machines: their [`contract`], the [`host`] that calls them, and the services around them.

pub(crate) mod buffered;
pub(crate) mod contract;
pub mod digests;
pub(crate) mod durable;
mod findings;
pub mod hook;
pub(crate) mod host;
pub(crate) mod layer;
pub mod layers;
pub(crate) mod panics;
pub(crate) mod replies;
pub(crate) mod run;
pub(crate) mod sink;
pub mod versions;
