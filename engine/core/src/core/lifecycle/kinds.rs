//! How a core gets the state machines of the shards that are created at run time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use coracle_base::{CoreId, ShardId, opaque_debug};
use coracle_shard::directory::{Definition, Directory, Update};
use coracle_shard::machine::layers::Layer;
use futures_util::future::LocalBoxFuture;

use crate::core::config::CoreConfig;
use crate::core::lifecycle::blueprint::{Blueprint, Made};
use crate::core::lifecycle::kind_check::LayerHost;
use crate::durable::ReadQueue;
use crate::transport::wire::Property;

/// The reason why a program without kinds runs no replica of a created shard.
pub(crate) const NO_KINDS: &str =
    "its shard was created at run time, but this program registers no kinds of shards";

/// The kinds of state machines that a core can run, including that of the catalog.
pub trait Kinds: 'static {
    /// Makes the state machine of a replica, without blocking.
    ///
    /// # Errors
    /// Returns the reason why the replica cannot run.
    fn make(&self, shard: ShardId, definition: &Definition) -> Result<Blueprint, String>;

    /// Returns the shards whose durable state machines had files when the node started.
    fn with_files(&self) -> Vec<ShardId>;

    /// Durably removes any files of the durable state machines of `shards`, which are closed.
    /// Resolves to false if some remain.
    fn remove_files(&self, shards: Vec<ShardId>) -> LocalBoxFuture<'static, bool>;
}

/// The state that a core needs to run shards created at run time. The default runs no such shards.
#[derive(Default)]
pub struct CreatedShards {
    pub(crate) kinds: Option<Rc<dyn Kinds>>,
    /// The shards that belong to this core, whether or not this node has a replica of them.
    pub(crate) directory: Directory,
    /// The shards that have no replica here, but may have files.
    pub(crate) leftovers: BTreeSet<ShardId>,
    /// `None` if kinds are not checked.
    pub(super) host: Option<Rc<dyn LayerHost>>,
    /// The highest machine version that the shards of each kind are known to have reached.
    pub(crate) versions: BTreeMap<String, u32>,
    /// The machine versions of the program's kinds, as far as they are known without a replica.
    pub(crate) declared_versions: BTreeMap<String, u32>,
    fixed_kinds: Vec<(Range<u32>, String)>,
    pub(crate) properties: Vec<Property>,
    pub(crate) description: Bytes,
    catalog: Arc<Definition>,
    /// Limits the reads of all durable state machines together.
    reads: Arc<ReadQueue>,
}

opaque_debug!(CreatedShards);

impl CreatedShards {
    /// Describes the shards of the core with this `config`. `stored` is the node's directory.
    #[must_use]
    pub fn new(config: &CoreConfig, kinds: impl Kinds, stored: &Directory) -> Self {
        let mut created = Self { kinds: Some(Rc::new(kinds)), ..Self::default() };
        created.apply(config, &stored.to_update());
        created
    }

    /// Turns on the check of kinds.
    #[must_use]
    pub fn check_layers_with(self, host: impl LayerHost) -> Self {
        Self { host: Some(Rc::new(host)), ..self }
    }

    /// Names the kinds of the fixed shards, for metrics.
    #[must_use]
    pub fn with_fixed_kinds(self, fixed_kinds: Vec<(Range<u32>, String)>) -> Self {
        Self { fixed_kinds, ..self }
    }

    /// Declares the machine versions of kinds, so that an older program is noticed on a node that has
    /// no replica of them.
    #[must_use]
    pub fn with_versions(self, declared_versions: BTreeMap<String, u32>) -> Self {
        Self { declared_versions, ..self }
    }

    /// Sets the names and values that peers must not contradict, most important first, and the
    /// description that clients get, which is opaque to the engine.
    #[must_use]
    pub fn with_application(self, properties: Vec<(String, String)>, description: Bytes) -> Self {
        Self { properties, description, ..self }
    }

    /// Applies the part of `update` that concerns this core, and returns its new shards.
    pub(crate) fn apply(&mut self, config: &CoreConfig, update: &Update) -> Vec<ShardId> {
        let added = self.directory.apply_to(update, |shard| config.hosts(shard));
        added.iter().for_each(|shard| self.note_version(config, *shard, 1));
        added
    }

    /// Records that `shard` has reached `version`, or the one that it starts at.
    pub(crate) fn note_version(&mut self, config: &CoreConfig, shard: ShardId, version: u32) {
        let Some(definition) = self.directory.get(shard) else { return };
        let version = match definition.first_version(config.instance) {
            Definition::ANY_VERSION if version == 1 => return, // it may be about to switch
            Definition::ANY_VERSION => version,
            first => version.max(first),
        };
        if self.versions.get(&definition.kind) < Some(&version) {
            self.versions.insert(definition.kind.clone(), version);
        }
    }

    /// Returns the definition of one of this core's shards, if it is known to exist.
    pub(crate) fn definition(&self, shard: ShardId) -> Option<&Arc<Definition>> {
        if shard == ShardId::CATALOG { Some(&self.catalog) } else { self.directory.get(shard) }
    }

    /// Returns the name of a shard's kind, which is empty if it has none.
    pub(crate) fn kind_of(&self, shard: ShardId) -> &str {
        match self.fixed_kinds.iter().find(|(shards, _)| shards.contains(&shard.0)) {
            Some((_, kind)) => kind,
            None => self.definition(shard).map_or("", |definition| &definition.kind),
        }
    }

    /// Returns true if the node asks others for the older types of this shard's machine.
    pub(crate) fn borrows_types(&self, shard: ShardId) -> bool {
        self.directory.get(shard).is_some_and(|it| self.declared_versions.contains_key(&it.kind))
    }

    /// Returns the number of this core's shards, with or without a replica on this node.
    pub(crate) fn count(&self, core: CoreId) -> u32 {
        let has_catalog = core == CoreId(0) && self.directory.is_open();
        self.directory.iter().len() as u32 + u32::from(has_catalog)
    }

    /// Returns the shards that [`Self::count`] counts.
    pub(crate) fn ids(&self, core: CoreId) -> Vec<ShardId> {
        let catalog = (core == CoreId(0) && self.directory.is_open()).then_some(ShardId::CATALOG);
        self.directory.iter().map(|(shard, _)| shard).chain(catalog).collect()
    }

    /// Makes the state machine of a replica whose data has the layers `stored`. The error is the reason
    /// why the replica cannot run.
    pub(crate) fn make(
        &self,
        config: &CoreConfig,
        shard: ShardId,
        stored: &[Layer],
    ) -> Result<Made, String> {
        let kinds = self.kinds.as_ref().ok_or(NO_KINDS)?;
        let definition = self.definition(shard).ok_or(
            "this node's copy of the catalog does not have its shard, so that copy was damaged or \
             lost; restart the node after it has reached the catalog",
        )?;
        let factory = || kinds.make(shard, definition);
        Made::new(config, shard, stored, &self.reads, factory).map_err(|cause| not_made(&cause))
    }
}

/// Returns the reason for a replica whose state machine could not be made or opened.
pub(crate) fn not_made(cause: &str) -> String {
    format!("its state machine could not be made: {cause}")
}
