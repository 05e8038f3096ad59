//! State machines: their `contract`, their versions, and the layers around them.

pub(crate) mod buffered;
pub(crate) mod contract;
pub mod digests;
pub mod durable;
pub mod extended;
pub mod feed_sync;
pub(crate) mod gauges;
pub mod hook;
pub mod identified;
pub(crate) mod layer;
pub mod layers;
pub mod outcome;
pub mod replies;
pub(crate) mod reserved;
pub mod run;
pub mod sink;
pub(crate) mod small_bytes;
pub mod stored_files;
pub mod versions;
pub(crate) mod wire;
