//! [`StoredTrees`]: reads the store of a stopped node, and copies shards from it into a new one.
//!
//! Opening a tree deletes the files that it does not list. It is therefore opened in a temporary
//! directory of symbolic links, and the node's own files stay as they are.

use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io, mem};

use coracle_base::{CoreId, ShardId};
use coracle_shard::machine::durable::MachineError;
use lsm_tree::{KvPair, Slice};
use tempfile::TempDir;

use super::buffer::{Writes, cost};
use super::database::Database;
use super::error::StorageError;
use super::files;
use super::keys::{KeyRange, Space, from_tree, range_in_tree};
use super::options::Options;
use super::shard::ShardKeys;
use super::tree::Tree;
use crate::durable::sync_name;
use crate::limits::STORE_CORE_MIB;

/// All methods block.
pub(crate) struct StoredTrees {
    /// The trees that are not damaged.
    trees: Vec<Tree>,
    /// The errors of the others. Their shards seem to have no keys.
    pub(crate) problems: Vec<String>,
    _links: Option<TempDir>,
}

impl StoredTrees {
    /// Opens the trees in `root`. If there is no usable `TMPDIR`, the links go into `scratch`.
    pub(crate) fn open(root: &Path, scratch: &Path) -> Result<Self, MachineError> {
        if root.join("store.moving").try_exists()? {
            return Err(MachineError::failed(
                "a move of its keys between cores is not finished: start its node first",
            ));
        }
        let (count, mut trees, mut problems) = (files::count(root)?, Vec::new(), Vec::new());
        if count == 0 {
            return Ok(Self { trees, problems, _links: None });
        }
        let links = tempfile::tempdir().or_else(|_| tempfile::tempdir_in(scratch))?;
        for name in (0..count).map(files::name) {
            let (own, linked) = (root.join(&name), links.path().join(&name));
            if files::is_empty(&own)? {
                continue;
            }
            link(&own.canonicalize()?, &linked)?;
            match Tree::open(&linked, options(count), Arc::default()) {
                Err(error) if error.is_damage() => {
                    problems.push(format!("{} is damaged", own.display()));
                }
                tree => trees.push(tree?),
            }
        }
        Ok(Self { trees, problems, _links: Some(links) })
    }

    /// Reads all keys of `shard` to check them, and returns the engine's records.
    pub(crate) fn records(&self, shard: ShardId) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        let (wanted, mut records) = (Space::Records.range(&KeyRange::all()), BTreeMap::new());
        for pair in self.pairs(shard) {
            let (key, value) = pair?;
            if wanted.contains(&key) {
                let number = Space::strip(&key).try_into().map(u64::from_be_bytes);
                if !number.is_ok_and(|number| records.insert(number, value.to_vec()).is_none()) {
                    return Err(MachineError::damaged("its records are invalid, or in two trees"));
                }
            }
        }
        Ok(records.into_iter().collect())
    }

    fn pairs(&self, shard: ShardId) -> impl Iterator<Item = Result<KvPair, StorageError>> {
        // No key space has the last number.
        let all: Range<Slice> = Slice::new(&[])..[u8::MAX].into();
        let items = self.trees.iter().flat_map(move |tree| tree.range(range_in_tree(shard, &all)));
        items.filter_map(|item| {
            item.map(|(key, value)| Some((Slice::new(from_tree(&key)), value?))).transpose()
        })
    }
}

/// Copies the keys of `shards` into the new tree of `core` in `root`, durably. Creates no tree if there
/// are none.
pub(crate) fn copy_keys<'a>(
    shards: impl Iterator<Item = (ShardId, &'a StoredTrees)>,
    root: &Path,
    core: CoreId,
) -> Result<(), MachineError> {
    let mut shards = shards.filter(|(id, from)| from.pairs(*id).next().is_some()).peekable();
    if shards.peek().is_none() {
        return Ok(());
    }
    let path = root.join(files::name(core.0));
    fs::create_dir(&path).and_then(|()| sync_name(&path))?;
    let (tree, mut generation) = (Arc::new(Database::start(&path, options(1), Arc::default())?), 0);
    for (id, from) in shards {
        let (to, mut batch, mut bytes) =
            (ShardKeys::new(Arc::clone(&tree), id), Writes::default(), 0);
        for pair in from.pairs(id) {
            if bytes >= tree.generation_bytes() {
                to.write(mem::take(&mut batch))?;
                bytes = 0;
            }
            let (key, value) = pair?;
            bytes += cost(&key, Some(&value)) as u64;
            batch.push(&key, Some(&value));
        }
        generation = to.write(batch)?;
    }
    Ok(tree.flush(generation)?)
}

/// Nothing frees disk space while a tool runs, so writers do not wait for it.
fn options(trees: u16) -> Options {
    let (trees, wait_max) = (u64::from(trees), Duration::ZERO);
    let memory_bytes = (STORE_CORE_MIB << 20) / trees;
    Options { memory_bytes, trees, free_bytes: files::free_bytes, wait_max }
}

fn link(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return symlink(from, to);
    }
    fs::create_dir(to)?;
    fs::read_dir(from)?
        .try_for_each(|it| it.and_then(|it| link(&it.path(), &to.join(it.file_name()))))
}
