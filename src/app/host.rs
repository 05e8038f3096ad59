//! [`AppHost`]: makes the state machines of an application on one node, and removes their files.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use coracle_base::ShardId;
use coracle_engine::core::Blueprint;
use coracle_engine::durable::Workers;
use coracle_shard::StateMachine;
use coracle_shard::directory::{Definition, Directory};

use super::App;
use crate::durable::{
    Durable, NodeFacts, OpenFiles, SharedFiles, Site, is_in_store, shards_with_files,
};

pub(crate) struct AppHost {
    pub(crate) app: App,
    site: Site,
    /// The shard of the last warning about a removal. Removals are retried often.
    last_unremoved: AtomicU32,
    /// The shards that had files at the start, and whether each had a log.
    pub(crate) with_files: BTreeMap<ShardId, bool>,
}

impl AppHost {
    /// Looks at the files in `data_dir`. `created` is the node's stored directory. Blocking.
    pub(crate) fn open(
        app: App,
        data_dir: &Path,
        node: NodeFacts,
        created: &Directory,
    ) -> io::Result<Self> {
        let with_files = shards_with_files(data_dir)?;
        // A shard that this program does not know may have no other replica either.
        let only_copies = with_files.keys().copied().filter(|id| {
            !created.get(*id).is_some_and(|it| began_with_copies(it))
                && !created.is_deleted(*id)
                && is_in_store(data_dir, *id)
        });
        let default_mib = app.default_store_mib.unwrap_or(crate::limits::STORE_MIB);
        let store = store(data_dir, &node, app.chosen_store_mib(), default_mib)
            .inspect(|store| only_copies.for_each(|id| store.set_only_copy(id, true)));
        let last_unremoved = u32::MAX.into();
        Ok(Self { app, site: Site::new(data_dir, &node, store), last_unremoved, with_files })
    }

    pub(crate) fn open_files(&self) -> OpenFiles {
        OpenFiles(self.site.clone())
    }

    /// Makes the state machine of a replica. A fixed shard has no `definition`. `workers` returns the
    /// threads for a machine on disk, if the caller can run one.
    pub(crate) fn make(
        &self,
        shard: ShardId,
        definition: Option<&Definition>,
        workers: &dyn Fn() -> Option<Rc<dyn Workers>>,
    ) -> Result<Blueprint, String> {
        if shard == ShardId::CATALOG {
            return Ok(Blueprint::bare(crate::catalog::machine()));
        }
        let (name, parameters) = definition.map_or(("", &[][..]), |it| (&it.kind, &it.parameters));
        let place = |durable: &Durable| {
            let began_alone = !definition.is_none_or(began_with_copies);
            Ok(self.site.place(durable, began_alone, workers().ok_or(ON_DISK)?))
        };
        self.app
            .kind_of(shard, name)?
            .make(shard, parameters, &place)
            .map_err(|it| with_sources(&*it))
    }

    /// Makes another instance of the state machine of a fixed shard in memory.
    pub(crate) fn make_in_memory(&self, shard: ShardId) -> Result<Box<dyn StateMachine>, String> {
        match self.make(shard, None, &|| None)? {
            Blueprint::InMemory(machine, _) => Ok(machine),
            Blueprint::Durable(_) => Err(ON_DISK.to_owned()),
        }
    }

    /// Removes all data of the closed `shards`, durably. Returns false if some remains. Blocking.
    pub(crate) fn remove_files(&self, shards: Vec<ShardId>) -> bool {
        let Some(&first) = shards.first() else { return true };
        let Err(error) = self.site.remove(&shards) else { return true };
        if self.last_unremoved.swap(first.0, Relaxed) != first.0 {
            coracle_wal::log_warn!(shard = %first, "the files of a shard cannot be removed yet: {error}");
        }
        false
    }
}

#[cfg(feature = "store")]
fn store(
    data_dir: &Path,
    node: &NodeFacts,
    memory_mib: Option<u64>,
    default_mib: u64,
) -> Option<Arc<dyn SharedFiles>> {
    Some(crate::store::Trees::new(data_dir, node.clone(), memory_mib, default_mib))
}

#[cfg(not(feature = "store"))]
fn store(_: &Path, _: &NodeFacts, _: Option<u64>, _: u64) -> Option<Arc<dyn SharedFiles>> {
    None
}

const ON_DISK: &str = "its state is on disk";

fn began_with_copies(definition: &Definition) -> bool {
    definition.replicas.unwrap_or(definition.founders.len()) > 1
}

/// Formats an error, followed by any of its sources that the message does not already include.
fn with_sources(error: &(dyn Error + 'static)) -> String {
    let sources = std::iter::successors(error.source(), |&error| error.source());
    sources.map(ToString::to_string).fold(error.to_string(), |text, source| {
        if text.contains(&source) { text } else { format!("{text}: {source}") }
    })
}
