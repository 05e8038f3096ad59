//! [`Exports`]: offers the state of durable machines to the followers that need all of it.
//!
//! ```text
//! a follower waits -> the next job takes a view -> the view is read for its manifest -> offered
//! ```
//!
//! A view holds on to old data in the machine's files. An export therefore ends, at any step, as
//! soon as no follower needs it.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::core::event_queue::{Event, EventQueue};
use crate::durable::{Export, Frozen};
use crate::env::Env;
use crate::identity::ClusterUuid;
use crate::limits::EXPORTS_MAX;
use crate::replica::Replica;
use crate::snapshot::transfer::serve::{ChunkSource, SnapshotService};
use crate::{LogIndex, ShardId};

/// The exports of a core, at most one per shard.
pub(super) struct Exports<E: Env> {
    env: E,
    events: Rc<EventQueue>,
    service: Rc<SnapshotService<E::Disk>>,
    shards: BTreeMap<ShardId, Entry>,
}

struct Entry {
    /// The log must keep the entries after this one.
    index: LogIndex,
    /// Receives the export from the task that prepares it. `None` until the view is taken.
    export: Option<Rc<OnceCell<Rc<Export>>>>,
}

impl<E: Env> Exports<E> {
    pub(super) fn new(
        env: &E,
        events: &Rc<EventQueue>,
        service: &Rc<SnapshotService<E::Disk>>,
    ) -> Self {
        let (env, events, service) = (env.clone(), events.clone(), service.clone());
        Self { env, events, service, shards: BTreeMap::new() }
    }

    /// Starts, offers or ends the export of a replica, as its followers need it.
    pub(super) fn visit(&mut self, replica: &mut Replica) {
        let (shard, has_state) = (replica.id, replica.has_state());
        let Replica { raft, ready, durable: Some(durable), .. } = replica else { return };
        let (is_awaited, is_offered) = (raft.is_offer_awaited(), raft.offered().next().is_some());
        let Some(entry) = self.shards.get(&shard) else {
            if is_awaited && has_state && self.shards.len() < EXPORTS_MAX {
                durable.wants_view = true;
                self.shards.insert(shard, Entry { index: replica.applied(), export: None });
            }
            return;
        };
        let is_useful = is_awaited && entry.index >= raft.log().base_index();
        if !has_state || !(is_useful || is_offered) {
            durable.wants_view = false;
            return self.end(shard);
        }
        if is_useful && let Some(export) = entry.export.as_ref().and_then(|cell| cell.get()) {
            let id = export.manifest().id;
            self.service.serve_export(shard, Some(export.clone()));
            raft.offer_export(id.index, id.term, ready);
        }
    }

    /// Prepares the export of a view that a job has taken, if it is still needed.
    pub(super) fn on_view(
        &mut self,
        replica: &Replica,
        view: Frozen,
        cluster: Option<ClusterUuid>,
    ) {
        let Some(worker) = replica.durable.as_ref().map(|it| it.worker.clone()) else { return };
        let Some(entry) = self.shards.get_mut(&replica.id).filter(|it| it.export.is_none()) else {
            return worker.drop_elsewhere(view);
        };
        entry.index = view.index();
        let cell = Rc::downgrade(entry.export.insert(Rc::default()));
        let (shard, done) = (replica.id, self.events.report(Event::ExportPrepared));
        self.env.spawn(async move {
            let export = Export::prepare(worker, view, cluster, || cell.strong_count() > 0).await;
            if let Some((export, cell)) = export.zip(cell.upgrade()) {
                let manifest = export.manifest();
                let (index, bytes) = (manifest.id.index, manifest.bytes);
                tracing::info!(%shard, %index, bytes, "offering the state to a follower");
                cell.get_or_init(|| Rc::new(export));
            }
            done.send(shard);
        });
    }

    /// Ends the export of a shard, if it has one.
    pub(super) fn end(&mut self, shard: ShardId) {
        if self.shards.remove(&shard).is_some() {
            self.service.serve_export(shard, None);
        }
    }

    /// Returns the first entry that the log must keep for the export of a shard.
    pub(super) fn first_needed(&self, shard: ShardId) -> Option<LogIndex> {
        self.shards.get(&shard).map(|entry| entry.index.next())
    }
}
