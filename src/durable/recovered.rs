//! [`Recovered`]: the shards that a recovery has left with this node as their only voter.
//!
//! Their files must not be set aside after damage, although the cluster has other members. Each has an
//! empty file `state/recovered/SHARD.TERM`, with the term of the recovery, until it has more voters.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use coracle_engine::{ShardId, Term};

const DIR: &str = "recovered";

pub(crate) struct Recovered {
    root: PathBuf,
    /// The term of each shard's recovery, and whether its replica is still the only one.
    shards: BTreeMap<ShardId, (Term, AtomicBool)>,
}

impl Recovered {
    /// Records `shards` in a new state directory, which the caller must sync.
    #[cfg(all(feature = "internals", feature = "store"))]
    pub(crate) fn write(root: &Path, shards: &[(ShardId, Term)]) -> std::io::Result<()> {
        fs::create_dir(root.join(DIR))?;
        for (shard, term) in shards {
            fs::File::create(path(root, *shard, *term))?;
        }
        fs::File::open(root.join(DIR))?.sync_all()
    }

    pub(super) fn read(root: PathBuf) -> Self {
        let parse = |entry: fs::DirEntry| {
            let name = entry.file_name();
            let (shard, term) = name.to_str()?.split_once('.')?;
            Some((ShardId(shard.parse().ok()?), (Term(term.parse().ok()?), true.into())))
        };
        let entries = fs::read_dir(root.join(DIR)).into_iter().flatten().flatten();
        Self { shards: entries.filter_map(parse).collect(), root }
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.shards.keys().copied().filter(|shard| self.contains(*shard))
    }

    pub(super) fn contains(&self, shard: ShardId) -> bool {
        self.shards.get(&shard).is_some_and(|(_, is_alone)| is_alone.load(Relaxed))
    }

    /// Forgets a shard that has several voters in `term`, unless that term precedes its recovery.
    /// Returns true if this call did so.
    pub(super) fn remove(&self, shard: ShardId, term: Term) -> bool {
        let Some((since, is_alone)) = self.shards.get(&shard) else { return false };
        let is_removed = term >= *since && is_alone.swap(false, Relaxed);
        if is_removed {
            // If the file stays, this is repeated after the next start.
            let _ = fs::remove_file(path(&self.root, shard, *since));
        }
        is_removed
    }
}

fn path(root: &Path, shard: ShardId, term: Term) -> PathBuf {
    root.join(DIR).join(format!("{}.{}", shard.0, term.0))
}
