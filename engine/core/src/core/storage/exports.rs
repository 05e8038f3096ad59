//! [`Exports`]: offers the state of durable machines to the followers that need all of it.
//!
//! ```text
//! a follower waits -> the next job takes a view -> the view is read for its manifest -> offered
//! ```
//!
//! A view holds on to old data in the machine's files. An export therefore ends, at any step, as
//! soon as no follower needs it, or when its download stalls.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{LogIndex, ShardId};
use coracle_raft::Raft;
use coracle_shard::on_disk::Frozen;
use futures_channel::oneshot;

use crate::core::event_queue::{Event, EventQueue};
use crate::core::storage::copies::Copies;
use crate::durable::{Export, Scan};
use crate::identity::ClusterUuid;
use crate::limits::{EXPORT_STALL_MAX, EXPORT_WAIT_MAX, EXPORTS_MAX, PULL_RETRY_PAUSE};
use crate::replica::Replica;
use crate::snapshot::transfer::serve::{ChunkSource, SnapshotService};

/// The exports of a core, at most one per shard.
pub(crate) struct Exports<E: Env> {
    env: E,
    events: Rc<EventQueue>,
    service: Rc<SnapshotService<E::Disk>>,
    shards: BTreeMap<ShardId, Entry>,
    /// The shards whose downloads stalled, and until when they let other shards go first.
    paused: BTreeMap<ShardId, Duration>,
    /// The copies for backups, which need views too, and end for the same reasons.
    pub(super) copies: Copies,
    /// The check that waits for a view.
    pub(super) check: Option<(ShardId, oneshot::Sender<Scan>)>,
}

struct Entry {
    /// The log must keep the entries after this one.
    index: LogIndex,
    /// Receives the export from the task that prepares it. `None` until the view is taken.
    export: Option<Rc<OnceCell<Rc<Export>>>>,
    /// The number of chunks that were served, if a download has begun, and since when. `None` until
    /// the export is offered.
    served: Option<(Option<usize>, Duration)>,
}

impl<E: Env> Exports<E> {
    pub(crate) fn new(
        env: &E,
        events: &Rc<EventQueue>,
        service: &Rc<SnapshotService<E::Disk>>,
    ) -> Self {
        let (env, events, service) = (env.clone(), events.clone(), service.clone());
        let (shards, paused, copies, check) = Default::default();
        Self { env, events, service, shards, paused, copies, check }
    }

    /// Requests and releases the views of a durable replica.
    pub(crate) fn visit(&mut self, replica: &mut Replica) {
        self.serve_followers(replica);
        let is_checked =
            self.check.as_ref().is_some_and(|it| it.0 == replica.id) && !replica.has_job();
        if !replica.has_state() {
            self.end(replica.id);
        } else if let Some(durable) = &mut replica.durable {
            durable.wants_view |= is_checked || self.copies.wants_view(replica.id);
        }
    }

    /// Starts, offers or ends the export of a replica, as its followers need it.
    fn serve_followers(&mut self, replica: &mut Replica) {
        let (shard, has_state) = (replica.id, replica.has_state());
        let Replica { raft, ready, durable: Some(durable), .. } = replica else { return };
        let mut is_awaited = raft.is_offer_awaited();
        let is_offered = raft.offered().next().is_some();
        let Some(entry) = self.shards.get_mut(&shard) else {
            if is_offered {
                // A suspension has ended the export, but a single voter remains the leader.
                withdraw_offers(raft);
                is_awaited = raft.is_offer_awaited();
            }
            if is_awaited && has_state && self.shards.len() < EXPORTS_MAX {
                self.paused.retain(|_, until| self.env.now() < *until);
                if !self.paused.contains_key(&shard) {
                    durable.wants_view = true;
                    let entry = Entry { index: replica.applied(), export: None, served: None };
                    self.shards.insert(shard, entry);
                }
            }
            return;
        };
        let is_useful = is_awaited && entry.index >= raft.log().base_index();
        if !has_state || !(is_useful || is_offered) {
            durable.wants_view = false;
            return self.withdraw(shard);
        }
        let Some(export) = entry.export.as_ref().and_then(|cell| cell.get()) else { return };
        let (manifest, now) = (export.manifest(), self.env.now());
        if is_useful {
            self.service.serve_export(shard, Some(export.clone()));
            raft.offer_export(manifest.id.index, manifest.id.term, ready);
        }
        let furthest = self.service.progress(shard).filter(|(id, _)| *id == manifest.id);
        let served = furthest.map_or(0, |(_, number)| number as usize + 1);
        let served = export.is_requested.get().then_some(served);
        let since = entry.served.filter(|(before, _)| *before == served).map_or(now, |it| it.1);
        entry.served = Some((served, since));
        let timeout = if served.is_none() { EXPORT_WAIT_MAX } else { EXPORT_STALL_MAX };
        // A follower that has all chunks is loading them, which may take any time.
        if served < Some(manifest.chunks.len()) && now >= since + timeout {
            coracle_wal::log_warn!(%shard, "a follower does not download the state; is its disk full?");
            withdraw_offers(raft);
            self.paused.insert(shard, now + PULL_RETRY_PAUSE);
            self.withdraw(shard);
        }
    }

    /// Prepares the export of a view that a job has taken, if it is still needed.
    pub(crate) fn on_view(
        &mut self,
        replica: &Replica,
        view: Frozen,
        cluster: Option<ClusterUuid>,
    ) {
        let Some(worker) = replica.durable.as_ref().map(|it| it.worker.clone()) else { return };
        let Some(entry) = self.shards.get_mut(&replica.id).filter(|it| it.export.is_none()) else {
            if let Some((_, check)) = self.check.take_if(|it| it.0 == replica.id) {
                return drop(check.send(Scan::new(worker, view)));
            }
            return self.copies.on_view(worker, view);
        };
        entry.index = view.index();
        let cell = Rc::downgrade(entry.export.insert(Rc::default()));
        let (shard, done) = (replica.id, self.events.report(Event::StateRead));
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

    /// Ends the export, the copies and the check of a shard, if it has any.
    pub(crate) fn end(&mut self, shard: ShardId) {
        self.check.take_if(|it| it.0 == shard);
        self.copies.end(shard);
        self.withdraw(shard);
    }

    fn withdraw(&mut self, shard: ShardId) {
        if self.shards.remove(&shard).is_some() {
            self.service.serve_export(shard, None);
        }
    }

    /// Returns the first entry that the log must keep for the export of a shard.
    pub(crate) fn first_needed(&self, shard: ShardId) -> Option<LogIndex> {
        let entry = self.shards.get(&shard)?;
        let is_recent =
            entry.served.is_none_or(|(_, since)| self.env.now() < since + EXPORT_WAIT_MAX);
        is_recent.then(|| entry.index.next())
    }
}

fn withdraw_offers(raft: &mut Raft) {
    let followers: Vec<_> = raft.offered().map(|(node, _)| node).collect();
    followers.into_iter().for_each(|node| raft.withdraw_offer(node));
}
