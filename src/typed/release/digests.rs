//! [`RowDigests`]: hashes rows for the comparison of replicas.
//!
//! Two releases may encode a value differently, for example if one skips an empty field. The rows that
//! were written during their rollout then differ in their bytes, but not in what a program reads. So a
//! machine with several versions hashes its declared rows as it would encode them itself.
//!
//! Only the type of a value shows whether an array is a list or a set. The order within lists counts from
//! [`Rules::V05`] on, because nodes of Coracle 0.4 ignore it.

use coracle_codec::format;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::versions;
use coracle_shard::machine::versions::{Rules, scope};
use serde::Serialize;

use super::layout::{generation_of, without_generation};
use super::open::OpenTables;

/// Returns the hash function for the fields of a shard, under the rules of the current call.
pub(crate) fn field_hasher<M: Serialize>() -> fn(&M) -> Option<u64> {
    if notices_order() { format::digest_with_order } else { format::digest }
}

fn notices_order() -> bool {
    scope::rules() >= Rules::V05
}

/// Can hash the rows of a shard on any thread, as long as its tables do not change.
pub(crate) struct RowDigests {
    /// Ordered by their prefixes.
    tables: Vec<Typed>,
}

struct Typed {
    prefix: Vec<u8>,
    generation: u8,
    digest: fn(&[u8]) -> Digest,
    digest_of_lists: Option<DigestOfLists>,
}

type DigestOfLists = fn(&[u8]) -> Option<u64>;

impl OpenTables {
    pub(crate) fn row_digests(&self) -> RowDigests {
        let (is_versioned, notices_order) = (self.descriptions.is_versioned(), notices_order());
        let declared = match is_versioned || notices_order {
            true => self.program().tables_at(versions::in_effect()),
            false => &[],
        };
        let mut tables = Vec::from_iter(declared.iter().map(|it| {
            let home = self.layout().home_of(&it.id);
            let generation = self.layout().converted.get(home).map_or(0, |it| it.generation);
            let digest = if is_versioned { it.table.digest } else { format::digest_stored };
            let digest_of_lists = notices_order.then_some(it.table.digest_of_lists);
            Typed { prefix: home.prefix(), generation, digest, digest_of_lists }
        }));
        tables.sort_unstable_by(|one, two| one.prefix.cmp(&two.prefix));
        RowDigests { tables }
    }
}

impl RowDigests {
    /// Adds a row to the digest of a state.
    pub(crate) fn add(&self, digest: Digest, key: &[u8], value: &[u8]) -> Digest {
        let table = self.tables[..self.tables.partition_point(|it| *it.prefix <= *key)].last();
        let table =
            table.filter(|it| key.starts_with(&it.prefix) && it.generation == generation_of(value));
        let value = without_generation(value);
        let hash = table.map_or(format::digest_stored as fn(&[u8]) -> _, |it| it.digest);
        let digest = digest.and(key).and(u64::from(hash(&value)).to_le_bytes());
        match table.and_then(|it| it.digest_of_lists?(&value)) {
            Some(lists) => digest.and(lists.to_le_bytes()),
            None => digest,
        }
    }
}
