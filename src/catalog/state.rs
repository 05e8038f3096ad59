//! [`Catalog`]: the state of the catalog, and the effect of each command and query.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Bound, Range};
use std::sync::Arc;

use coracle_base::limits::VOTERS_MAX;
use coracle_engine::limits::CREATED_SHARDS_MAX;
use coracle_shard::directory::{FIRST_CREATED, SKIPPED_IDS};

use super::messages::{Command, Page, Plan, Query, Record, Reply};
use super::page::{Recent, position_in};
use crate::limits::{CATALOG_DELETIONS_KEPT, CATALOG_PAGE_SHARDS};
use crate::shards::check_name;

#[derive(Debug, Default)]
pub(super) struct Catalog {
    /// The id of the next shard, or 0 until the catalog is open.
    pub(super) next: u32,
    pub(super) shards: BTreeMap<u32, (Arc<str>, Arc<Plan>)>,
    pub(super) unfinished: BTreeSet<u32>,
    /// The number of [`Command::Cancel`]s.
    pub(super) cancellations: u64,
    names: BTreeMap<Arc<str>, u32>,
    /// The shards that were removed last, newest first. They are not part of a snapshot.
    deletions: VecDeque<Deletion>,
    plans: Recent<Plan>,
}

#[derive(Debug)]
struct Deletion {
    id: u32,
    name: Arc<str>,
    /// `None` if the shard never became ready, and so has had no data.
    kind: Option<String>,
}

impl Catalog {
    pub(super) fn apply(&mut self, command: Command) -> Reply {
        let id = match command {
            Command::Open => {
                self.next = self.next.max(FIRST_CREATED.0);
                None
            }
            Command::Create { name, plan } => return self.create(name, plan),
            Command::Adopt { id, .. } if id < self.next.max(FIRST_CREATED.0) => None,
            Command::Adopt { id, shard } => {
                self.next = id;
                if let Some((name, plan)) = shard {
                    self.create(name, plan);
                    self.unfinished.remove(&id);
                }
                Some(id)
            }
            Command::Activate(id) => {
                self.unfinished.remove(&id);
                Some(id)
            }
            Command::Abandon(id) if !self.unfinished.contains(&id) => Some(id),
            Command::Cancel(id) => {
                self.cancellations += 1;
                Some(id)
            }
            Command::DeleteClosed { id, cancellations }
                if cancellations != self.cancellations && self.shards.contains_key(&id) =>
            {
                return Reply::Cancelled(self.cancellations);
            }
            Command::Abandon(id) | Command::Delete(id) | Command::DeleteClosed { id, .. } => {
                self.remove(id);
                None
            }
        };
        Reply::Shard(id.and_then(|id| self.record(id)))
    }

    fn create(&mut self, name: String, plan: Plan) -> Reply {
        let is_valid = check_name("shard", &name).and(plan.spec().check()).is_ok()
            && (1..=VOTERS_MAX).contains(&plan.founders.len());
        let id = match self.names.get(name.as_str()) {
            Some(id) => *id,
            None if !is_valid => return Reply::Invalid,
            None if self.next == 0 => return Reply::Closed,
            None if self.shards.len() >= CREATED_SHARDS_MAX || self.next == u32::MAX => {
                return Reply::Full;
            }
            None => {
                let id = self.next;
                self.next += 1;
                self.insert(Record { id, name, is_ready: false, plan });
                id
            }
        };
        Reply::Shard(self.record(id))
    }

    pub(super) fn insert(&mut self, Record { id, name, is_ready, plan }: Record) {
        let name = Arc::<str>::from(name);
        self.names.insert(name.clone(), id);
        self.shards.insert(id, (name, self.plans.share(plan)));
        self.unfinished.extend((!is_ready).then_some(id));
    }

    fn remove(&mut self, id: u32) {
        let Some((name, plan)) = self.shards.remove(&id) else { return };
        self.names.remove(&name);
        let was_ready = !self.unfinished.remove(&id);
        let kind = was_ready.then(|| plan.kind.clone());
        self.deletions.truncate(CATALOG_DELETIONS_KEPT - 1);
        self.deletions.push_front(Deletion { id, name, kind });
    }

    fn record(&self, id: u32) -> Option<Record> {
        let (name, plan) = self.shards.get(&id)?;
        let is_ready = !self.unfinished.contains(&id);
        Some(Record { id, name: name.to_string(), is_ready, plan: Plan::clone(plan) })
    }

    fn records<'a>(&self, ids: impl Iterator<Item = &'a u32>) -> Reply {
        Reply::Shards(ids.filter_map(|id| self.record(*id)).take(CATALOG_PAGE_SHARDS).collect())
    }

    pub(super) fn query(&self, query: Query) -> Reply {
        match query {
            Query::Find(name) => {
                Reply::Shard(self.names.get(name.as_str()).and_then(|id| self.record(*id)))
            }
            Query::ListAfter(after) => self.list(&after, vec![String::new()]),
            Query::ListWithin { after, prefixes } => self.list(&after, prefixes),
            Query::Identify(ids) => self.records(ids.iter().take(CATALOG_PAGE_SHARDS)),
            Query::ListSince { from, prefixes } => {
                let mut rest = self.shards.range(from..);
                let is_wanted = |name: &str| {
                    prefixes.is_empty() || prefixes.iter().any(|it| name.starts_with(it))
                };
                let page = rest.by_ref().take(CATALOG_PAGE_SHARDS).filter(|it| is_wanted(&it.1.0));
                let records = page.filter_map(|(id, _)| self.record(*id)).collect();
                let next = rest.next().map(|(id, _)| *id);
                Reply::Since(records, next.unwrap_or(self.next), next.is_some())
            }
            Query::DeletedOfKind { ids, kind, prefixes } => {
                Reply::Ids(self.deleted_of_kind(ids, &kind, &prefixes))
            }
            Query::Unfinished => self.records(self.unfinished.iter()),
            Query::Changes { next, .. } | Query::HasReached(next)
                if self.next == 0 || next > self.next =>
            {
                Reply::Closed
            }
            Query::HasReached(_) => {
                Reply::Changes { page: Page::default(), remaining: None, has_more: false }
            }
            Query::Changes { next, count } => self.changes(next, count),
        }
    }

    fn list(&self, after: &str, mut prefixes: Vec<String>) -> Reply {
        prefixes.sort_unstable();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(&**shorter));
        let ids = prefixes.iter().flat_map(|prefix| {
            let start = match after < prefix.as_str() {
                true => Bound::Included(prefix.as_str()),
                false => Bound::Excluded(after),
            };
            let later = self.names.range::<str, _>((start, Bound::Unbounded));
            later.take_while(move |(name, _)| name.starts_with(prefix)).map(|(_, id)| id)
        });
        self.records(ids.filter(|id| !self.unfinished.contains(id)))
    }

    /// Answers [`Query::DeletedOfKind`]. A deletion that is forgotten may have been of any kind, so the
    /// first such one stands for all.
    fn deleted_of_kind(&self, ids: Range<u32>, kind: &str, prefixes: &[String]) -> Vec<u32> {
        let ids = ids.start..ids.end.min(self.next);
        let is_wanted = |deletion: &Deletion| {
            let is_visible =
                prefixes.is_empty() || prefixes.iter().any(|it| deletion.name.starts_with(it));
            is_visible && deletion.kind.as_deref() == Some(kind)
        };
        let known = self.deletions.iter().filter(|deletion| ids.contains(&deletion.id));
        let known = BTreeMap::from_iter(known.map(|deletion| (deletion.id, is_wanted(deletion))));
        // A restore skips ids that no shard has had. Those of its lost shards are among them.
        let spans_restore = ids.len() >= SKIPPED_IDS as usize / 2;
        let is_forgotten = |id: &u32| !self.shards.contains_key(id) && !known.contains_key(id);
        let first_forgotten = ids.take_while(|_| !spans_restore).find(is_forgotten);
        let wanted = known.iter().filter_map(|(id, is_wanted)| is_wanted.then_some(*id));
        wanted.chain(first_forgotten).collect()
    }

    /// Returns the changes for a directory that has `count` shards below `next`.
    fn changes(&self, next: u32, count: usize) -> Reply {
        let mut page = Page::default();
        let mut new = self.shards.range(next..);
        // The directory reflects an earlier state, so its surplus are the latest deletions.
        let surplus = count.saturating_sub(self.shards.len() - new.clone().count());
        let deleted = self.deletions.iter().map(|deletion| deletion.id);
        page.deleted.extend(deleted.filter(|id| *id < next).take(surplus));
        let remaining = (page.deleted.len() < surplus).then(|| {
            page.deleted.clear();
            self.shards.range(..next).map(|(id, _)| *id).collect()
        });
        for (id, (_, plan)) in new.by_ref().take(CATALOG_PAGE_SHARDS) {
            page.created.push((*id, position_in(&mut page.plans, plan)));
        }
        page.next = new.next().map_or(self.next, |(id, _)| *id);
        Reply::Changes { has_more: page.next < self.next, page, remaining }
    }
}
