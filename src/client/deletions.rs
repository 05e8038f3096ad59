//! [`Deletions`]: keeps a deletion that is repeated by name from deleting the shard's successor.

use std::collections::BTreeMap;

use coracle_base::ShardId;
use coracle_engine::limits::CREATED_SHARDS_MAX;

use super::ClientError;

/// A client's deletions with an unknown outcome: the name and the id of each shard.
#[derive(Default)]
pub(super) struct Deletions(BTreeMap<String, ShardId>);

impl Deletions {
    /// Fails if a deletion of `name` may be the repetition of one that was meant for a shard other than `found`.
    pub(super) fn check(&self, name: &str, found: ShardId) -> Result<(), ClientError> {
        match self.0.get(name) {
            Some(&deleted) if deleted != found => {
                Err(ClientError::NameReused { name: name.to_owned(), deleted, successor: found })
            }
            _ => Ok(()),
        }
    }

    pub(super) fn note_unknown(&mut self, name: &str, shard: ShardId) {
        if self.0.len() >= CREATED_SHARDS_MAX {
            self.0.pop_first();
        }
        self.0.insert(name.to_owned(), shard);
    }

    /// Records that a caller has learned that the shard with this name is gone.
    pub(super) fn note_finished(&mut self, name: &str) {
        self.0.remove(name);
    }
}
