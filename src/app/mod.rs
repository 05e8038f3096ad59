//! [`App`]: the kinds of shards that an application has. A `host` makes their state machines.

mod commitments;
mod host;
pub(crate) mod internals;
mod kind;
pub(crate) mod reports;

use std::collections::BTreeMap;
use std::ops::Range;

use coracle_base::ShardId;

pub(crate) use self::commitments::Commitments;
pub(crate) use self::host::AppHost;
pub(crate) use self::kind::FitCommand;
pub use self::kind::Kind;
#[cfg(feature = "store")]
pub use self::kind::hosted_kind;
use crate::client::slots::{shard_of_slot, slot_of};
use crate::shards::{GroupName, check_name};
use crate::typed::Descriptions;

/// The definition of an application: its [kinds](Kind) of shards.
///
/// The same definition runs on a [`Node`](crate::Node::for_app), in a
/// [`LocalCluster`](crate::LocalCluster::for_app) and in a
/// [`MemoryCluster`](crate::testing::MemoryCluster::for_app). All nodes of a cluster need it.
///
/// ```
/// use coracle::{App, Log, Retention};
///
/// let app = App::new()
///     .fixed("audit", Log::new(), 4)
///     .kind("topic", Log::new().retention(Retention::new().max_bytes(1 << 30)));
/// ```
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct App {
    kinds: BTreeMap<String, Kind>,
    fixed: Vec<(Range<u32>, String, Kind)>,
    /// The sizes of those `kinds` that have a group.
    groups: BTreeMap<String, u32>,
    store_memory_mib: Option<u64>,
    /// The memory that a node has derived for the store.
    default_store_mib: Option<u64>,
}

/// The memory that an application needs for its shards on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreUse {
    Unused,
    Default,
    /// The application has chosen this many MiB.
    Chosen(u64),
}

/// Why a kind does not run a machine.
#[cfg(feature = "http")]
pub(crate) enum Mismatch {
    UnknownKind,
    OtherMachine,
}

impl App {
    /// Creates an application without any kinds.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a kind whose shards clients [create](crate::Client::create) and delete by name, in place
    /// of any with the same name. Keep a kind for as long as it has shards.
    pub fn kind(mut self, name: impl Into<String>, kind: impl Into<Kind>) -> Self {
        let name = name.into();
        self.groups.remove(&name);
        self.kinds.insert(name, kind.into());
        self
    }

    /// Adds a [kind](Self::kind) with a group of 1 to 4,096 `shards`, among which a key chooses. Unlike
    /// [fixed](Self::fixed) shards, a group can be added by any release, but its size cannot change
    /// either. [`Client::create_group`](crate::Client::create_group) creates its shards, which have
    /// names such as `orders/0-of-16`.
    pub fn group(self, name: impl Into<String>, kind: impl Into<Kind>, shards: u32) -> Self {
        let name = name.into();
        let mut app = self.kind(name.clone(), kind);
        app.groups.insert(name, shards);
        app
    }

    /// Adds `shards` shards of a kind that are created with the cluster. They have numbers instead of
    /// names: from 0, in the order of the calls. Neither their numbers nor `name` can change later.
    pub fn fixed(mut self, name: impl Into<String>, kind: impl Into<Kind>, shards: u32) -> Self {
        let first = self.fixed_shards();
        self.fixed.push((first..first.saturating_add(shards), name.into(), kind.into()));
        self
    }

    /// Sets a node's memory for the write buffers and the cache that all its stores and tables on
    /// disk share. The default is the largest that a [`Store`](crate::Store) asks for. Otherwise it
    /// is 128 MiB, or 32 MiB for each core if that is more, but at most an eighth of the node's memory.
    #[cfg(feature = "store")]
    pub fn store_memory_mib(self, mib: u64) -> Self {
        Self { store_memory_mib: Some(mib), ..self }
    }

    /// Returns the number of fixed shards.
    #[must_use]
    pub fn fixed_shards(&self) -> u32 {
        self.fixed.last().map_or(0, |(shards, ..)| shards.end)
    }

    /// Returns the fixed shards of the kind with this name.
    #[must_use]
    pub fn fixed_shards_of(&self, kind: &str) -> Vec<ShardId> {
        let named = self.fixed.iter().filter(|(_, name, _)| name == kind);
        named.flat_map(|(shards, ..)| shards.clone().map(ShardId)).collect()
    }

    /// Returns the fixed shard of the kind `name` that owns `key`, or `None` if there is none. Unlike
    /// [`Client::shard_of`](crate::Client::shard_of), it leaves out the shards of other kinds.
    #[must_use]
    pub fn shard_of(&self, name: &str, key: &[u8]) -> Option<ShardId> {
        let (ids, ..) = self.fixed.iter().find(|(ids, kind, _)| kind == name && !ids.is_empty())?;
        Some(ShardId(ids.start + shard_of_slot(slot_of(key), ids.end - ids.start).0))
    }

    /// Returns the names of the kinds whose shards can be created.
    #[must_use]
    pub fn kinds(&self) -> Vec<String> {
        self.kinds.keys().cloned().collect()
    }

    /// Returns the fixed shards whose kinds have names.
    pub(crate) fn fixed_kinds(&self) -> Vec<(Range<u32>, String)> {
        self.named_fixed().map(|(shards, name, _)| (shards.clone(), name.clone())).collect()
    }

    /// Returns the application without its fixed shards.
    pub(crate) fn without_fixed(&self) -> Self {
        Self { fixed: Vec::new(), ..self.clone() }
    }

    fn named_fixed(&self) -> impl Iterator<Item = &(Range<u32>, String, Kind)> {
        self.fixed.iter().filter(|(shards, name, _)| !shards.is_empty() && !name.is_empty())
    }

    /// Returns the kind of a fixed shard, or that of a created shard whose kind has this `name`.
    fn kind_of(&self, shard: ShardId, name: &str) -> Result<&Kind, String> {
        let fixed = self.fixed.iter().find(|(shards, ..)| shards.contains(&shard.0));
        let kind = fixed.map(|(.., kind)| kind).or_else(|| self.kinds.get(name));
        kind.ok_or_else(|| format!("this program does not register the kind {name:?}"))
    }

    /// Fails unless the fixed or created kind with this `name` can run the machine `M`.
    #[cfg(feature = "http")]
    pub(crate) fn check_machine<M: 'static>(&self, name: &str) -> Result<(), Mismatch> {
        let fixed = || self.fixed.iter().find(|it| it.1 == name).map(|it| &it.2);
        let kind = self.kinds.get(name).or_else(fixed).ok_or(Mismatch::UnknownKind)?;
        let fits = match &kind.descriptions {
            Some(descriptions) => descriptions.is_of(std::any::TypeId::of::<M>()),
            // The machine of a kind with parameters is checked for each shard.
            None => kind.place().is_none(),
        };
        if fits { Ok(()) } else { Err(Mismatch::OtherMachine) }
    }

    /// Returns the number of shards in the fixed kind or the group with this `name`.
    #[cfg(feature = "http")]
    pub(crate) fn group_size(&self, name: &str) -> Option<u32> {
        let fixed = self.named_fixed().find(|it| it.1 == name).map(|it| it.0.len() as u32);
        fixed.or_else(|| self.groups.get(name).copied())
    }

    /// Returns the descriptions that the created shards of a typed kind share.
    pub(crate) fn descriptions(&self, kind: &str) -> Option<Descriptions> {
        self.kinds.get(kind)?.descriptions.clone()
    }

    fn all_kinds(&self) -> impl Iterator<Item = &Kind> {
        self.fixed.iter().map(|(.., kind)| kind).chain(self.kinds.values())
    }

    /// Returns the machine version of a shard, if its [kind](Self::kind_of) declares one.
    pub(crate) fn version_of(&self, shard: ShardId, kind: &str) -> Option<u32> {
        self.kind_of(shard, kind).ok()?.version
    }

    /// Returns true if the types of a shard's [kind](Self::kind_of) differ from those in `old`, but its
    /// version does not.
    pub(crate) fn contradicts(&self, old: &Self, shard: ShardId, kind: &str) -> bool {
        let [new, old] = [self, old].map(|it| it.kind_of(shard, kind).ok()?.descriptions.as_ref());
        new.zip(old).is_some_and(|(new, old)| new.contradicts(old))
    }

    /// Returns true if a shard of that kind has recorded such other types since the last call.
    pub(crate) fn take_contradiction(&self, shard: ShardId, kind: &str) -> bool {
        let descriptions = self.kind_of(shard, kind).ok().and_then(|it| it.descriptions.as_ref());
        descriptions.is_some_and(Descriptions::take_contradiction)
    }

    /// Returns the function that fits the commands of a fixed or created `kind` to an earlier version.
    pub(crate) fn fit_command(&self, kind: &str) -> Option<FitCommand> {
        let fixed = || self.fixed.iter().find(|it| it.1 == kind).map(|it| &it.2);
        self.kinds.get(kind).or_else(fixed)?.fit_command
    }

    /// Returns true if a kind is known to be able to send messages.
    pub(crate) fn sends(&self) -> bool {
        self.all_kinds().any(Kind::sends)
    }

    /// Returns true if a shard may keep its state on disk.
    pub(crate) fn may_use_disk(&self) -> bool {
        self.all_kinds().any(Kind::may_use_disk)
    }

    /// Returns the store's memory, if the application or one of its kinds has chosen it.
    fn chosen_store_mib(&self) -> Option<u64> {
        self.store_memory_mib.or_else(|| self.all_kinds().filter_map(Kind::store_memory_mib).max())
    }

    pub(crate) fn with_default_store_mib(self, mib: u64) -> Self {
        Self { default_store_mib: Some(mib), ..self }
    }

    pub(crate) fn store_use(&self) -> StoreUse {
        match self.chosen_store_mib() {
            _ if !self.may_use_disk() => StoreUse::Unused,
            Some(mib) => StoreUse::Chosen(mib),
            None => StoreUse::Default,
        }
    }

    /// Returns true if a shard may keep its state in memory.
    pub(crate) fn may_use_memory(&self) -> bool {
        self.all_kinds().any(Kind::may_use_memory)
    }

    /// Returns a message if no node should run this definition.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.fixed_shards() == 0 && self.kinds.is_empty() {
            return Err("the application has no shards: add `App::kind` or `App::fixed`".to_owned());
        }
        self.fixed_kinds().iter().try_for_each(|(_, name)| check_name("kind", name))?;
        self.check_declarations()
    }

    /// Returns a message if a group, or the declaration of a typed machine, cannot work.
    pub(crate) fn check_declarations(&self) -> Result<(), String> {
        for (name, &size) in &self.groups {
            GroupName { name, size }.check()?;
            if !self.fixed_shards_of(name).is_empty() {
                return Err(format!("{name:?} is both a fixed kind and a group: rename the group"));
            }
        }
        self.all_kinds().try_for_each(Kind::check_default)?;
        self.all_kinds().find_map(Kind::mistake).map_or(Ok(()), Err)
    }
}
