//! The names that readers have for the histories of a shard.
//!
//! Every shard calls its first history 0. Readers know that of a created shard by the shard's id
//! instead, so that they notice if it is lost or deleted, and another one is created with its name.

use coracle_engine::HistoryId;
use coracle_engine::durable::history::{FeedPosition, Lineage};

use crate::ShardId;

const FIRST: HistoryId = HistoryId(0);

pub(super) fn current(lineage: &Lineage, shard: ShardId) -> HistoryId {
    match lineage.current() {
        FIRST if !shard.is_fixed() => HistoryId(shard.0.into()),
        history => history,
    }
}

/// Like [`Lineage::rollback`], for a position that a reader has saved.
pub(super) fn rollback(lineage: &Lineage, shard: ShardId, position: FeedPosition) -> Option<u64> {
    // A shard in a later history may have been restored from one with any id.
    let is_first = u32::try_from(position.history.0)
        .is_ok_and(|id| id == shard.0 || lineage.current() != FIRST);
    lineage.rollback(if is_first { FeedPosition::new(FIRST, position.next) } else { position })
}
