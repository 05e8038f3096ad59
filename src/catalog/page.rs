//! Converts between a [`Page`] and an [`Update`]. Most shards have one of a few definitions, which
//! both forms hold only once.

use std::collections::VecDeque;
use std::sync::Arc;

use coracle_base::ShardId;
use coracle_shard::directory::{Definition, Directory, Update};

use super::messages::{Page, Plan, Reply};
use crate::limits::CATALOG_DEFINITIONS_SHARED;

/// The most recent distinct values, which equal ones can share.
#[derive(Debug, Default)]
pub(crate) struct Recent<T>(VecDeque<Arc<T>>);

impl<T: PartialEq> Recent<T> {
    pub(crate) fn share(&mut self, value: T) -> Arc<T> {
        if let Some(known) = self.0.iter().find(|known| ***known == value) {
            return known.clone();
        }
        let value = Arc::new(value);
        self.0.push_front(value.clone());
        self.0.truncate(CATALOG_DEFINITIONS_SHARED);
        value
    }
}

/// Returns the position of `value` in `table`, and appends it unless it is among the last few.
pub(super) fn position_in<T: PartialEq + Clone>(table: &mut Vec<T>, value: &T) -> usize {
    let mut recent = table.iter().enumerate().rev().take(CATALOG_DEFINITIONS_SHARED);
    let known = recent.find(|(_, known)| *known == value).map(|(at, _)| at);
    known.unwrap_or_else(|| {
        table.push(value.clone());
        table.len() - 1
    })
}

impl From<&Update> for Page {
    fn from(update: &Update) -> Self {
        let mut definitions = Vec::new();
        let created = update.created.iter();
        let created = created.map(|(id, it)| (id.0, position_in(&mut definitions, it))).collect();
        Self {
            next: update.next.0,
            plans: definitions.iter().map(|definition| Plan::from(&**definition)).collect(),
            created,
            deleted: update.deleted.iter().map(|shard| shard.0).collect(),
        }
    }
}

impl Reply {
    /// Returns the update for the `directory` that has asked for changes, and whether there are more.
    pub(crate) fn into_update(
        self,
        directory: &Directory,
        recent: &mut Recent<Definition>,
    ) -> Option<(Update, bool)> {
        let Self::Changes { page, remaining, has_more } = self else { return None };
        let mut update = page.into_update(recent)?;
        if let Some(remaining) = remaining {
            let known = directory.iter().map(|(shard, _)| shard);
            update.deleted.extend(known.filter(|shard| remaining.binary_search(&shard.0).is_err()));
        }
        Some((update, has_more))
    }
}

impl Page {
    /// Returns `None` if the page is malformed.
    pub(crate) fn into_update(self, recent: &mut Recent<Definition>) -> Option<Update> {
        let shared: Vec<_> = self.plans.into_iter().map(|plan| recent.share(plan.into())).collect();
        let shard = |(id, at): (u32, usize)| Some((ShardId(id), shared.get(at)?.clone()));
        let mut update = Update::default();
        update.next = ShardId(self.next);
        update.created = self.created.into_iter().map(shard).collect::<Option<_>>()?;
        update.deleted = self.deleted.into_iter().map(ShardId).collect();
        Some(update)
    }
}
