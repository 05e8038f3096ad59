//! The catalog: the replicated list of the shards that are created at run time. Nothing here does
//! I/O. Clients change it (`client/catalog.rs`), and nodes copy it (`node/catalog`).
//!
//! ```text
//! Create -> unfinished -> Activate -> ready -> Delete -> gone
//!                      -> Abandon  -> gone
//! ```
//!
//! A client activates a shard once a majority of its replicas has committed an entry. The shard's
//! id is not returned to callers until then, so an unfinished shard has no data. If its founders
//! fail, the shard is abandoned, and the name gets a new id.

pub(crate) mod founders;
pub(crate) mod messages;
pub(crate) mod page;
#[cfg(feature = "store")]
pub(crate) mod salvage;
mod snapshot;
mod state;

use coracle_shard::StateMachine;

pub(crate) use self::snapshot::Listing;

/// Returns the state machine of an empty catalog.
#[must_use]
pub fn machine() -> Box<dyn StateMachine> {
    Box::new(snapshot::CatalogMachine::default())
}
