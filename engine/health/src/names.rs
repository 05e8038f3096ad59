//! The names of created shards in text for operators. Only the names that are shown are looked up.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use coracle_base::ShardId;

use super::text;

/// Maximum number of names after a list of shards.
const NAMES_MAX: usize = 3;

/// The names of some shards, by id.
pub type NameMap = BTreeMap<u32, String>;

/// Formats shards with their names, as far as these are known.
#[derive(Debug, Default)]
pub struct Names {
    known: NameMap,
    missing: RefCell<BTreeSet<u32>>,
}

impl Names {
    /// Looks up the names of the created shards among `shards`, if there are any.
    pub fn of(
        shards: impl IntoIterator<Item = u32>,
        look_up: impl FnOnce(&[u32]) -> NameMap,
    ) -> Self {
        let created = Vec::from_iter(shards.into_iter().filter(|it| *it > ShardId::CATALOG.0));
        let known = if created.is_empty() { NameMap::new() } else { look_up(&created) };
        Self { known, ..Self::default() }
    }

    /// Calls `render` to learn which names it needs, and again if `look_up` finds any of them.
    pub fn render<T>(look_up: impl FnOnce(&[u32]) -> NameMap, render: impl Fn(&Self) -> T) -> T {
        let names = Self::default();
        let draft = render(&names);
        let names = Self::of(names.missing.take(), look_up);
        if names.known.is_empty() { draft } else { render(&names) }
    }

    /// Returns the name of a created shard, without any escaping.
    pub fn get(&self, shard: u32) -> Option<&str> {
        let name = self.known.get(&shard);
        if name.is_none() {
            self.missing.borrow_mut().insert(shard);
        }
        name.map(String::as_str)
    }

    /// Returns the name of a shard in quotes, with unprintable characters escaped.
    pub fn label(&self, shard: u32) -> Option<String> {
        match ShardId(shard) {
            ShardId::CATALOG => Some("the catalog".to_owned()),
            _ => self.get(shard).map(|name| format!("{name:?}")),
        }
    }

    /// Formats the first names of `shards` to follow their numbers: ` ("a", "b", "c", ...)`.
    pub fn suffix(&self, shards: &[u32]) -> String {
        let created = shards.iter().filter(|shard| !ShardId(**shard).is_fixed());
        let labels = Vec::from_iter(created.take(NAMES_MAX).filter_map(|shard| self.label(*shard)));
        let more = if labels.len() < shards.len() { ", ..." } else { "" };
        if labels.is_empty() { String::new() } else { format!(" ({}{more})", labels.join(", ")) }
    }

    /// Like [`text::shards`], followed by the first names.
    pub fn shards(&self, mut shards: Vec<u32>) -> String {
        shards.sort_unstable();
        let suffix = self.suffix(&shards);
        text::shards(shards) + &suffix
    }
}
