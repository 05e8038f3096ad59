//! [`RowDigests`]: hashes rows for the comparison of replicas.
//!
//! Two releases may encode a value differently, for example if one skips an empty field. The rows that
//! were written during their rollout then differ in their bytes, but not in what a program reads. So a
//! machine with several versions hashes its declared rows as it would encode them itself.

use coracle_codec::format;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::versions;

use super::layout::{generation_of, without_generation};
use super::open::OpenTables;

/// Can hash the rows of a shard on any thread, as long as its tables do not change.
pub(crate) struct RowDigests {
    /// Ordered by their prefixes.
    tables: Vec<Typed>,
}

struct Typed {
    prefix: Vec<u8>,
    generation: u8,
    digest: fn(&[u8]) -> Digest,
}

impl OpenTables {
    pub(crate) fn row_digests(&self) -> RowDigests {
        let declared = match self.descriptions.is_versioned() {
            true => self.program().tables_at(versions::in_effect()),
            false => &[],
        };
        let mut tables = Vec::from_iter(declared.iter().map(|it| {
            let home = self.layout().home_of(&it.id);
            let generation = self.layout().converted.get(home).map_or(0, |it| it.generation);
            Typed { prefix: home.prefix(), generation, digest: it.table.digest }
        }));
        tables.sort_unstable_by(|one, two| one.prefix.cmp(&two.prefix));
        RowDigests { tables }
    }
}

impl RowDigests {
    /// Adds a row to the digest of a state.
    pub(crate) fn add(&self, digest: Digest, key: &[u8], value: &[u8]) -> Digest {
        let table = self.tables[..self.tables.partition_point(|it| *it.prefix <= *key)].last();
        let hash = table
            .filter(|it| key.starts_with(&it.prefix) && it.generation == generation_of(value))
            .map_or(format::digest_stored as fn(&[u8]) -> _, |it| it.digest);
        digest.and(key).and(u64::from(hash(&without_generation(value))).to_le_bytes())
    }
}
