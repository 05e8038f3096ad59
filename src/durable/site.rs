//! [`Site`]: gives the durable state machines of a node their files.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use coracle_engine::ShardId;
use coracle_engine::durable::history::HistoryFiles;
use coracle_engine::durable::{DurableShards, KeptLog, MachineError, MachineFiles, Workers};

use super::Durable;
use super::files::{Files, STATE_DIR, STORE_DIR, is_in_store, remove_shards};
use super::log_files::LogFiles;

/// The settings of the store, whose files several kinds of shards share.
pub(crate) struct StoreSettings {
    /// Opens a shard of any kind without interpreting its keys. `None` if the program has no store.
    pub(crate) plain: Option<Durable>,
    pub(crate) fixed_shards: u32,
    /// Whether other nodes have all its shards, so that damaged files can be set aside.
    pub(crate) can_rebuild: bool,
    pub(crate) memory_mib: Option<u64>,
}

pub(crate) struct Site {
    data_dir: PathBuf,
    store: StoreSettings,
    is_store_tried: Arc<Mutex<bool>>,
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
        (shards.frees_space, shards.sessions_since) = (self.frees_space, self.sessions_since);
        let feed = if self.keeps_commands { &mut shards.log } else { &mut shards.events };
        *feed = Some(KeptLog::new(open_feed, self.retention));
        shards
    }
}

impl Site {
    pub(crate) fn new(data_dir: &Path, store: StoreSettings) -> Self {
        Self { data_dir: data_dir.to_owned(), store, is_store_tried: Arc::default() }
    }

    /// Describes a machine for its core. Its own files are set aside after damage only if the shard
    /// `has_peers` to rebuild them from.
    pub(crate) fn place(
        &self,
        durable: &Durable,
        has_peers: bool,
        workers: Rc<dyn Workers>,
    ) -> DurableShards {
        let name = if durable.keeps_commands { "log" } else { "events" };
        let root = self.data_dir.join(STATE_DIR);
        let open = move |shard: ShardId| {
            Ok(Arc::new(LogFiles::open(root.join(format!("{name}-{}", shard.0)))?) as _)
        };
        durable.on_files(Arc::new(self.files(durable, has_peers)), open, workers)
    }

    fn files(&self, durable: &Durable, has_peers: bool) -> Files {
        let StoreSettings { fixed_shards, can_rebuild, memory_mib, ref plain } = self.store;
        let memory_mib = memory_mib.or(durable.store_memory_mib);
        let open = |durable: &Durable| {
            let open = durable.open.clone();
            Arc::new(move |shard, dir: &Path| open(shard, dir, memory_mib))
        };
        match plain.as_ref().filter(|_| durable.is_in_store) {
            Some(plain) => Files::new(
                open(durable),
                &self.data_dir,
                Some(STORE_DIR),
                fixed_shards,
                can_rebuild,
            )
            .sharing(self.is_store_tried.clone(), open(plain)),
            None => Files::new(open(durable), &self.data_dir, None, 0, has_peers),
        }
    }

    /// Removes all data of `shards`, durably.
    pub(crate) fn remove(&self, shards: Vec<ShardId>) -> Result<(), MachineError> {
        let mut cleared = Vec::new();
        for &shard in shards.iter().filter(|shard| is_in_store(&self.data_dir, **shard)) {
            let missing = || MachineError::failed("this program lacks the feature `store`");
            let plain = self.store.plain.as_ref().ok_or_else(missing)?;
            let mut machine = self.files(plain, false).open(shard)?;
            machine.clear()?;
            cleared.push(machine);
        }
        cleared.iter_mut().try_for_each(|machine| machine.flush())?;
        Ok(remove_shards(&self.data_dir, shards)?)
    }
}
