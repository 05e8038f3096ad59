//! [`Site`]: gives the durable state machines of a node their files.

use std::any::Any;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use coracle_base::ShardId;
use coracle_engine::durable::{DurableShards, KeptLog, Workers};
use coracle_shard::feed::HistoryFiles;
use coracle_shard::machine::durable::MachineError;
use coracle_shard::on_disk::MachineFiles;

use super::files::{self, Opened, STATE_DIR, is_in_store, remove_shards};
use super::log_files::LogFiles;
use super::{Durable, Open, Voters, damage};

/// Answers a question about the node as it is now. It may block.
type Question = Arc<dyn Fn() -> bool + Send + Sync>;

/// The properties of a node that affect its machines' files.
#[derive(Clone)]
#[cfg_attr(not(feature = "store"), expect(dead_code))]
pub(crate) struct NodeFacts {
    pub(crate) cores: u16,
    pub(crate) fixed_shards: u32,
    /// Whether the cluster has other members.
    pub(crate) has_peers: Question,
    /// Whether older releases refuse the data directory.
    pub(crate) is_upgraded: Question,
}

/// The files of the store, which several kinds of shards share. All methods block.
pub(crate) trait SharedFiles: Any + Send + Sync {
    /// Records whether this node holds the only replica of a shard.
    fn set_only_copy(&self, shard: ShardId, is_only_copy: bool);

    /// Like [`MachineFiles::mark_shared_damage`].
    fn mark_damaged(&self, shard: ShardId);

    /// Like [`MachineFiles::can_resume`].
    fn can_resume(&self, shard: ShardId) -> bool;

    /// Removes the keys of closed `shards` of any kind, durably.
    fn remove(&self, shards: &[ShardId]) -> Result<(), MachineError>;

    /// Closes the files once no machine uses them.
    fn close(&self);
}

#[derive(Clone)]
pub(crate) struct Site {
    data_dir: Arc<Path>,
    has_peers: Question,
    voters: Arc<Voters>,
    /// `None` if the program has no store.
    store: Option<Arc<dyn SharedFiles>>,
}

/// Closes the store when it is dropped, which must be after the node's last job.
pub(crate) struct OpenFiles(pub(crate) Site);

impl Drop for OpenFiles {
    fn drop(&mut self) {
        self.0.store.iter().for_each(|store| store.close());
    }
}

/// The files of one shard's machine.
struct Files {
    site: Site,
    open: Open,
    /// Whether the shard was created with a single replica.
    began_alone: bool,
}

impl Files {
    /// Returns the name that is marked after damage that affects no other shard.
    fn own_name(&self, shard: ShardId) -> PathBuf {
        match self.open {
            Open::InDirectory(_) => files::directory(&self.site.root(), shard),
            Open::InStore(_) => files::keys_file(&self.site.root(), shard),
        }
    }

    fn store(&self) -> Option<&Arc<dyn SharedFiles>> {
        self.site.store.as_ref().filter(|_| matches!(self.open, Open::InStore(_)))
    }
}

impl MachineFiles for Files {
    fn open(&self, shard: ShardId) -> Opened {
        self.site.voters.check()?;
        let (root, own) = (self.site.root(), self.own_name(shard));
        let is_only_copy = *self.site.voters.records().get(&shard).unwrap_or(&self.began_alone);
        let can_rebuild = || !is_only_copy && (self.site.has_peers)();
        match &self.open {
            Open::InDirectory(open) => {
                files::claim(&root, shard, false)?;
                damage::open(&own, can_rebuild, || open(shard, &own))
            }
            Open::InStore(open) => {
                files::claim(&root, shard, true)?;
                if damage::is_marked(&own) && !can_rebuild() {
                    damage::unmark(&own)?;
                }
                self.site.store()?.set_only_copy(shard, is_only_copy);
                open(shard, self.site.store()?)
            }
        }
    }

    fn mark_damaged(&self, shard: ShardId) {
        damage::mark(&self.own_name(shard));
    }

    fn mark_shared_damage(&self, shard: ShardId) {
        self.store().map_or_else(|| self.mark_damaged(shard), |it| it.mark_damaged(shard));
    }

    fn is_marked(&self, shard: ShardId) -> bool {
        damage::is_marked(&self.own_name(shard))
    }

    fn unmark(&self, shard: ShardId) -> Result<(), MachineError> {
        damage::unmark(&self.own_name(shard))
    }

    fn can_resume(&self, shard: ShardId) -> bool {
        self.store().is_some_and(|it| it.can_resume(shard))
    }

    fn set_only_voter(&self, shard: ShardId, is_alone: bool) -> io::Result<()> {
        self.store().inspect(|it| it.set_only_copy(shard, is_alone));
        self.site.voters.set(shard, (is_alone != self.began_alone).then_some(is_alone))
    }
}

impl Durable {
    /// Describes a machine for its core, given its files and those of its feed.
    pub(super) fn on_files(
        &self,
        files: Arc<dyn MachineFiles>,
        open_feed: impl Fn(ShardId) -> io::Result<Arc<dyn HistoryFiles>> + Send + Sync + 'static,
        workers: Rc<dyn Workers>,
    ) -> DurableShards {
        let mut shards = DurableShards::new(files, workers);
        shards.layers.clone_from(&self.layers);
        shards.cleanup_timer = self.cleanup_timer;
        (shards.frees_space, shards.sessions_since) = (self.frees_space, self.sessions_since);
        let feed = if self.keeps_commands { &mut shards.log } else { &mut shards.events };
        *feed = Some(KeptLog::new(open_feed, self.retention));
        shards
    }
}

impl Site {
    pub(crate) fn new(
        data_dir: &Path,
        node: &NodeFacts,
        store: Option<Arc<dyn SharedFiles>>,
    ) -> Self {
        let root = data_dir.join(STATE_DIR);
        let voters = Arc::new(Voters::read(root.clone()));
        let has_keys = |shard: &ShardId| match shard.is_fixed() {
            true => !files::directory(&root, *shard).exists(),
            false => is_in_store(data_dir, *shard),
        };
        for (shard, is_alone) in voters.records().iter().filter(|(shard, _)| has_keys(shard)) {
            store.iter().for_each(|store| store.set_only_copy(*shard, *is_alone));
        }
        Self { data_dir: data_dir.into(), has_peers: node.has_peers.clone(), voters, store }
    }

    fn store(&self) -> Result<&Arc<dyn SharedFiles>, MachineError> {
        self.store
            .as_ref()
            .ok_or_else(|| MachineError::failed("this program lacks the feature `store`"))
    }

    fn root(&self) -> PathBuf {
        self.data_dir.join(STATE_DIR)
    }

    /// Describes a machine for its core. A shard that `began_alone` was created with one replica.
    pub(crate) fn place(
        &self,
        durable: &Durable,
        began_alone: bool,
        workers: Rc<dyn Workers>,
    ) -> DurableShards {
        let name = if durable.keeps_commands { "log" } else { "events" };
        let root = self.root();
        let open = move |shard: ShardId| {
            Ok(Arc::new(LogFiles::open(root.join(format!("{name}-{}", shard.0)))?) as _)
        };
        let files = Files { site: self.clone(), open: durable.open.clone(), began_alone };
        let mut shards = durable.on_files(Arc::new(files), open, workers);
        shards.shares_files = durable.is_in_store();
        shards
    }

    /// Removes all data of `shards`, durably. One that is damaged does not keep the others.
    pub(crate) fn remove(&self, shards: &[ShardId]) -> Result<(), MachineError> {
        self.voters.check()?;
        match self.remove_together(shards) {
            Err(error) if error.is_damage() => {
                let results = Vec::from_iter(shards.chunks(1).map(|it| self.remove_together(it)));
                results.into_iter().collect()
            }
            result => result,
        }
    }

    fn remove_together(&self, shards: &[ShardId]) -> Result<(), MachineError> {
        let in_store = shards.iter().copied().filter(|shard| is_in_store(&self.data_dir, *shard));
        let in_store = Vec::from_iter(in_store);
        if !in_store.is_empty() {
            self.store()?.remove(&in_store)?;
        }
        for shard in shards {
            self.voters.set(*shard, None)?;
        }
        Ok(remove_shards(&self.data_dir, shards)?)
    }
}
