//! State machines: their [`contract`], their versions, and the layers around them.

pub(crate) mod buffered;
pub(crate) mod contract;
pub mod digests;
pub(crate) mod durable;
pub(crate) mod extended;
pub(crate) mod feed_sync;
pub(crate) mod gauges;
pub mod hook;
pub mod identified;
pub(crate) mod layer;
pub mod layers;
pub(crate) mod panics;
pub(crate) mod replies;
pub(crate) mod reserved;
pub(crate) mod run;
pub(crate) mod sink;
pub(crate) mod small_bytes;
pub(crate) mod stored_files;
pub mod versions;
pub(crate) mod wire;
