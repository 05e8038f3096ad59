//! [`StoredState`]: the files of a stopped node's state machines, which a recovery examines and
//! copies shard by shard. All functions block.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use coracle_base::{CoreId, ShardId};
use coracle_shard::directory::Directory;
use coracle_shard::machine::durable::MachineError;
use coracle_shard::machine::layers::{Layer, LayerRecord};
use coracle_shard::on_disk::Applied;

use super::{Listing, StoredNode, Successor};
use crate::durable::salvage::{self, OwnFiles};
use crate::durable::{STATE_DIR, Voters, shards_with_files};
use crate::node::data_dir::catalog_copy::CatalogCopy;
use crate::node::data_dir::kind_record::created_layers::Recorder;
use crate::node::data_dir::{DataDirError, balancer_record, io_error, kind_record};
use crate::store::salvage::{StoredTrees, copy_keys};

/// The state that a replica has outside its log and snapshots.
#[derive(Clone, Debug)]
pub enum StateFiles {
    /// Its machine is in memory.
    Unused,
    /// Only the application can read the files.
    Opaque,
    /// The files end at this entry, which is 0 if they are missing.
    EndAt(Applied),
    /// Like `EndAt`, but the feed is damaged in this way.
    DamagedFeed(Applied, String),
    /// The files are damaged in this way.
    Damaged(String),
}

/// Read-only access to the `state/` of a data directory.
#[allow(missing_debug_implementations)]
pub struct StoredState {
    root: PathBuf,
    trees: StoredTrees,
    layers: Arc<LayerRecord>,
    with_files: BTreeMap<ShardId, bool>,
}

impl StoredState {
    /// Opens the files of `node`, which must be locked.
    ///
    /// # Errors
    /// They cannot be read. Damage is not an error.
    pub fn open(node: &StoredNode) -> Result<Self, DataDirError> {
        let (dir, root) = (node.path(), node.path().join(STATE_DIR));
        let trees = StoredTrees::open(&root, dir.parent().unwrap_or(dir));
        let trees = trees.map_err(io::Error::other).map_err(io_error(dir, "read its store"))?;
        let layers = kind_record::read_layers(dir)?.record;
        let with_files = shards_with_files(dir).map_err(io_error(dir, "list its state files"))?;
        Ok(Self { root, trees, layers, with_files })
    }

    /// Describes the damage that affects more than one shard.
    #[must_use]
    pub fn problems(&self) -> &[String] {
        &self.trees.problems
    }

    /// Returns the shards that have files of their own. That includes all durable created shards.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.with_files.keys().copied()
    }

    /// Returns the layers with which the replica of `shard` last ran, if they are recorded.
    #[must_use]
    pub fn layers(&self, shard: ShardId) -> Option<&[Layer]> {
        self.layers.get(shard)
    }

    /// Reads the files of `shard` in full.
    ///
    /// # Errors
    /// They cannot be read, or are from a newer version.
    pub fn examine(&self, shard: ShardId) -> Result<StateFiles, MachineError> {
        let read = || {
            let records = match salvage::examine(&self.root, shard)? {
                OwnFiles::Opaque => return Ok(StateFiles::Opaque),
                OwnFiles::Records(records) => records,
                OwnFiles::Missing => self.trees.records(shard)?,
            };
            let is_durable = !records.is_empty()
                || self.with_files.contains_key(&shard)
                || self.layers(shard).is_some_and(|layers| layers.contains(&Layer::Durable));
            if !is_durable {
                return Ok(StateFiles::Unused);
            }
            match (salvage::examine_feed(&self.root, shard, &records), Applied::decode(records)?) {
                (Err(error), at) if error.is_damage() => {
                    Ok(StateFiles::DamagedFeed(at, error.to_string()))
                }
                (feed, at) => feed.map(|()| StateFiles::EndAt(at)),
            }
        };
        match read() {
            Err(error) if error.is_damage() => Ok(StateFiles::Damaged(error.to_string())),
            found => found,
        }
    }
}

/// A replica that a [`Successor`] takes over.
#[derive(Clone, Copy)]
#[allow(missing_debug_implementations)]
pub struct Inherited<'a> {
    /// Its shard.
    pub shard: ShardId,
    /// The node that had it.
    pub from: &'a StoredState,
    /// Whether its files are copied. Otherwise, its log or its snapshot rebuilds them.
    pub has_files: bool,
}

impl Successor {
    /// Like [`finish`](Self::finish), but with the state of these `replicas`, and a new `catalog`.
    /// `alone` has the durable shards whose only voter is this node.
    ///
    /// # Errors
    /// [`DataDirError::Io`].
    pub fn finish_with(
        self,
        replicas: &[Inherited<'_>],
        alone: &[ShardId],
        catalog: &Listing,
    ) -> Result<(), DataDirError> {
        let StoredNode { path, identity, .. } = &self.node;
        let copied = self.copy_files(replicas, alone).map_err(io::Error::other);
        copied.map_err(io_error(path, "copy the state of the shards into it"))?;
        if catalog.is_open() {
            let stored = CatalogCopy::new(path, Directory::default()).store(&catalog.to_update());
            stored.map_err(io_error(path, "write its copy of the catalog"))?;
            let created = replicas.iter().filter(|it| !it.shard.is_fixed());
            let stacks =
                created.filter_map(|it| Some((it.shard, it.from.layers(it.shard)?.to_vec())));
            Recorder::default().store(path, stacks.collect(), |_| false)?;
        }
        if self.node.member_table().members().count() > 1 {
            let written =
                balancer_record::write(path, identity, &balancer_record::read(&self.model)?);
            written.map_err(io_error(path, "write the balancer's settings"))?;
        }
        self.seal().map(drop)
    }

    fn copy_files(
        &self,
        replicas: &[Inherited<'_>],
        alone: &[ShardId],
    ) -> Result<(), MachineError> {
        let (node, root) = (&self.node, self.node.path.join(STATE_DIR));
        let copied = || replicas.iter().filter(|it| it.has_files);
        if alone.is_empty()
            && !replicas.iter().any(|it| it.has_files || it.from.with_files.contains_key(&it.shard))
        {
            return Ok(());
        }
        fs::create_dir(&root)?;
        for it in replicas {
            salvage::copy_shard(&it.from.root, &root, it.shard, it.has_files)?;
        }
        for core in (0..node.cores()).map(CoreId) {
            let own = copied()
                .filter(|it| CoreId::hosting(it.shard, node.shards(), node.cores()) == core);
            copy_keys(own.map(|it| (it.shard, &it.from.trees)), &root, core)?;
        }
        let voters = Voters::read(root.clone());
        alone.iter().try_for_each(|shard| voters.set(*shard, Some(true)))?;
        Ok(File::open(root)?.sync_all()?)
    }
}
