//! [`Listing`]: the created shards that the survivors of a cluster know, from which a recovery makes a
//! new catalog.
//!
//! The newest surviving replica of the catalog may be behind the nodes' directories. Those hold only
//! committed changes, but no names.
//!
//! | a shard is | result |
//! |---|---|
//! | deleted according to any directory | it stays deleted |
//! | only in a directory that is newer than the catalog | it is kept, without a name |
//! | deleted only by an entry that may have been replaced, and has data | the same |
//! | unfinished by such an entry, and has data | the same, because the id may have gone to another name |
//! | known only to lost nodes | its id is skipped |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use coracle_base::{NodeId, ShardId};
use coracle_shard::directory::{Directory, FIRST_CREATED, SKIPPED_IDS, Update};
use coracle_shard::{Restore, SnapshotError, StateMachine};
use serde::{Deserialize, Serialize};

use super::messages::{Command, Plan, decode, encode};
use super::snapshot::CatalogMachine;
use crate::shards::check_name;

/// A state of the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    next: u32,
    shards: BTreeMap<u32, Listed>,
}

/// A shard in a [`Listing`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// Its name, unless that is unknown.
    pub name: Option<String>,
    /// Whether its creation is known to be complete.
    pub is_ready: bool,
    plan: Plan,
}

impl Listed {
    /// Returns the name of its kind.
    #[must_use]
    pub fn kind(&self) -> &str {
        &self.plan.kind
    }

    /// Returns its initial voters.
    #[must_use]
    pub fn founders(&self) -> Vec<NodeId> {
        self.plan.founders.iter().map(|(node, _)| NodeId(*node)).collect()
    }
}

/// Replays a stored replica of the catalog.
#[derive(Default)]
#[allow(missing_debug_implementations)]
pub struct CatalogReplay(CatalogMachine);

impl CatalogReplay {
    /// Adds a chunk of its snapshot.
    ///
    /// # Errors
    /// The chunk is not that of a catalog.
    pub fn restore(&mut self, chunk: &[u8]) -> Result<(), SnapshotError> {
        self.0.restore(Restore::Chunk(chunk))
    }

    /// Applies the next command in its log.
    pub fn apply(&mut self, command: &[u8]) {
        if let Some(command) = decode(command) {
            self.0.0.apply(command);
        }
    }

    /// Returns the resulting state.
    #[must_use]
    pub fn finish(self) -> Listing {
        let CatalogMachine(catalog) = self.0;
        let shards = catalog.shards.iter().map(|(id, (name, plan))| {
            let (name, is_ready) = (Some(name.to_string()), !catalog.unfinished.contains(id));
            (*id, Listed { name, is_ready, plan: Plan::clone(plan) })
        });
        Listing { next: catalog.next, shards: shards.collect() }
    }
}

impl From<&Directory> for Listing {
    fn from(directory: &Directory) -> Self {
        let listed = |plan| Listed { name: None, is_ready: false, plan };
        let shards = directory.iter().map(|(id, it)| (id.0, listed(Plan::from(&**it))));
        Self { next: directory.next().0, shards: shards.collect() }
    }
}

impl Listing {
    /// Returns true if the catalog accepts shards.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.next > 0
    }

    /// Returns true if `shard` is listed or deleted.
    #[must_use]
    pub fn knows(&self, shard: ShardId) -> bool {
        (FIRST_CREATED.0..self.next).contains(&shard.0)
    }

    /// Iterates over the shards in order of id.
    pub fn iter(&self) -> impl Iterator<Item = (ShardId, &Listed)> {
        self.shards.iter().map(|(id, listed)| (ShardId(*id), listed))
    }

    /// Returns a shard.
    #[must_use]
    pub fn get(&self, shard: ShardId) -> Option<&Listed> {
        self.shards.get(&shard.0)
    }

    /// Deletes a shard.
    pub fn remove(&mut self, shard: ShardId) {
        self.shards.remove(&shard.0);
    }

    /// Adds the changes that only the nodes' `directories` have. A shard `is_doubtful` if it has data,
    /// and lost entries may have replaced the catalog's last ones.
    pub fn catch_up(&mut self, directories: &[&Self], is_doubtful: impl Fn(ShardId) -> bool) {
        for (id, listed) in &mut self.shards {
            listed.name.take_if(|_| !listed.is_ready && is_doubtful(ShardId(*id)));
        }
        for directory in directories {
            for (id, listed) in &directory.shards {
                // Another plan shows that the catalog's entry was never committed.
                let own = self.shards.get(id);
                let may_exist = directory.next > self.next || is_doubtful(ShardId(*id));
                if own.map_or(may_exist, |own| own.plan != listed.plan) {
                    self.shards.insert(*id, listed.clone());
                }
            }
        }
        for directory in directories {
            self.shards.retain(|id, _| *id >= directory.next || directory.shards.contains_key(id));
            self.next = self.next.max(directory.next);
        }
    }

    /// Skips the ids that lost entries may have given out, and all up to `highest`.
    pub fn skip_lost_ids(&mut self, highest: ShardId) {
        self.next = self.next.max(highest.0).saturating_add(SKIPPED_IDS);
    }

    /// Gives each shard without a name the one in `names`, or else `recovered-ID`. Returns the latter.
    ///
    /// # Errors
    /// One of `names` is invalid, in use, or not for such a shard.
    pub fn name(&mut self, names: &[(ShardId, String)]) -> Result<Vec<ShardId>, String> {
        let mut used = BTreeSet::from_iter(self.shards.values().filter_map(|it| it.name.clone()));
        for (id, name) in names {
            check_name("shard", name).map_err(|error| error.to_string())?;
            let listed = self.shards.get_mut(&id.0).filter(|it| it.name.is_none());
            listed.ok_or_else(|| format!("{id} is not a shard that has lost its name"))?.name =
                Some(name.clone());
            if !used.insert(name.clone()) {
                return Err(format!("another shard is named {name:?}"));
            }
        }
        let nameless = self.shards.iter_mut().filter(|(_, listed)| listed.name.is_none());
        let named = nameless.map(|(id, listed)| {
            let others = (2..).map(|count: u32| format!("recovered-{id}-{count}"));
            listed.name =
                [format!("recovered-{id}")].into_iter().chain(others).find(|it| !used.contains(it));
            ShardId(*id)
        });
        Ok(named.collect())
    }

    /// Returns the commands that give an empty catalog these shards, which must all have names.
    pub fn commands(&self) -> impl Iterator<Item = Bytes> {
        let shards =
            self.shards.iter().map(|(id, it)| (*id, it.name.clone().zip(Some(it.plan.clone()))));
        shards.chain([(self.next, None)]).map(|(id, shard)| encode(&Command::Adopt { id, shard }))
    }

    pub(crate) fn to_update(&self) -> Update {
        let mut update = Update::default();
        update.next = ShardId(self.next);
        update.created =
            self.iter().map(|(id, it)| (id, Arc::new(it.plan.clone().into()))).collect();
        update
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(nth: u32) -> ShardId {
        ShardId(FIRST_CREATED.0 + nth)
    }

    fn listing(next: u32, shards: &[u32], has_names: bool) -> Listing {
        let plan = Plan { kind: "kind".into(), founders: vec![(1, None)], ..Plan::default() };
        let listed = |nth| Listed {
            name: has_names.then(|| format!("name-{nth}")),
            is_ready: true,
            plan: plan.clone(),
        };
        Listing {
            next: id(next).0,
            shards: shards.iter().map(|it| (id(*it).0, listed(it))).collect(),
        }
    }

    #[test]
    fn a_doubtful_entry_neither_deletes_a_shard_nor_names_it() {
        let mut merged = listing(3, &[1, 2], true);
        merged.shards.entry(id(2).0).and_modify(|it| it.is_ready = false);
        merged.catch_up(&[&listing(3, &[0, 1, 2], false)], |_| true);
        assert_eq!(merged.name(&[]), Ok(vec![id(0), id(2)]));
    }

    #[test]
    fn a_catalog_that_was_rolled_back_keeps_new_shards_and_revives_no_deleted_ones() {
        let mut merged = listing(3, &[1, 2], true);
        let directories = [(2, &[0, 1][..]), (6, &[2, 4, 5]), (4, &[1, 2, 3])];
        merged.catch_up(
            &directories.map(|(next, shards)| listing(next, shards, false)).each_ref(),
            |_| false,
        );
        merged.skip_lost_ids(id(5));
        for refused in [(id(2), "other"), (id(4), "name-2"), (id(4), "")] {
            assert!(merged.clone().name(&[(refused.0, refused.1.into())]).is_err());
        }
        assert_eq!(merged.name(&[(id(4), "given".into())]), Ok(vec![id(5)]));
        let names = Vec::from_iter(merged.iter().filter_map(|(_, it)| it.name.as_deref()));
        assert_eq!(names, ["name-2", "given", "recovered-1000006"]);
        assert!(merged.knows(id(1000)));

        let mut replay = CatalogReplay::default();
        merged.commands().for_each(|command| replay.apply(&command));
        assert_eq!(replay.finish(), merged);
    }
}
