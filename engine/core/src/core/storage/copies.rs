//! [`Copies`]: streams the states of replicas to backups.
//!
//! A machine in memory takes a snapshot, and a durable one a view, so a slow reader never delays the
//! shard. A task reads one chunk ahead of the reader. It ends when the reader is gone, or when the
//! replica stops or loses its state.

use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use coracle_base::env::Env;
use coracle_base::{LogIndex, ShardId};
use coracle_shard::machine::layers::Layer;
use coracle_shard::on_disk::Frozen;
use futures_channel::{mpsc, oneshot};
use futures_util::future::{Either, poll_fn, select};

use crate::durable::{Scan, Worker};
use crate::error::AdminError;
use crate::intake::backup::Part;
use crate::limits::{COPIES_MAX, COPY_SIGN_OF_LIFE, EXPORT_WAIT_MAX};
use crate::replica::Replica;
use crate::snapshot::scheduler::SnapshotScheduler;
use crate::snapshot::{ReadError, SnapshotId, SnapshotStore};

/// The copies that a core is making.
#[derive(Default)]
pub(crate) struct Copies(BTreeMap<ShardId, Vec<Running>>);

struct Running {
    /// Present until a durable machine has taken its view.
    view: Option<oneshot::Sender<Scan>>,
    /// Dropping it ends the task.
    task: oneshot::Sender<()>,
}

impl Copies {
    /// Starts to copy the applied state of `replica`, or a later one. The replica needs a visit.
    pub(crate) fn begin<E: Env>(
        &mut self,
        env: &E,
        (store, scheduler): (&SnapshotStore<E::Disk>, &mut SnapshotScheduler),
        replica: &Replica,
        mut parts: mpsc::Sender<Part>,
    ) {
        let own = self.0.entry(replica.id).or_default();
        own.retain(|copy| !copy.task.is_canceled());
        if own.len() >= COPIES_MAX {
            return drop(parts.try_send(failed("the shard serves too many backups")));
        }
        let (shard, (task, ended)) = (replica.id, oneshot::channel());
        let mut out = Output { parts, layers: replica.machine().layers().to_vec() };
        if replica.durable.is_some() {
            let (view, scan) = oneshot::channel();
            own.push(Running { view: Some(view), task });
            return env.spawn(async move {
                select(ended, pin!(out.send_view(scan))).await;
            });
        }
        let (answer, taken) = oneshot::channel();
        scheduler.ask(shard, answer);
        own.push(Running { view: None, task });
        let (clock, store, applied) = (env.clone(), store.clone(), replica.applied());
        env.spawn(async move {
            let send = async {
                out.await_snapshot(&clock, taken).await?;
                out.send_snapshot(&store, shard, applied).await
            };
            select(ended, pin!(send)).await;
            // The copy may have pinned a snapshot that was replaced meanwhile.
            if let Err(error) = store.remove_older(shard).await {
                coracle_wal::log_warn!(%shard, "an old snapshot could not be removed: {error}");
            }
        });
    }

    /// Returns true if a copy of `shard` waits for a view.
    #[inline]
    pub(crate) fn wants_view(&mut self, shard: ShardId) -> bool {
        let Some(own) = self.0.get_mut(&shard) else { return false };
        own.retain(|copy| !copy.task.is_canceled());
        let wants_view = own.iter().any(|copy| copy.view.is_some());
        if own.is_empty() {
            self.end(shard);
        }
        wants_view
    }

    /// Gives `view` to a copy that waits for one, or else drops it.
    pub(crate) fn on_view(&mut self, worker: Rc<Worker>, view: Frozen) {
        let mut own = self.0.get_mut(&worker.shard()).into_iter().flatten();
        match own.find_map(|copy| copy.view.take()) {
            Some(waiting) => drop(waiting.send(Scan::new(worker, view))),
            None => worker.drop_elsewhere(view),
        }
    }

    pub(crate) fn end(&mut self, shard: ShardId) {
        self.0.remove(&shard);
    }
}

/// The sending side of a copy. Its methods return `None` if the copy cannot continue.
struct Output {
    parts: mpsc::Sender<Part>,
    layers: Vec<Layer>,
}

impl Output {
    /// Sends `part`, and waits until the reader has taken it.
    async fn send(&mut self, part: Part) -> Option<()> {
        self.parts.start_send(part).ok()?;
        poll_fn(|cx| self.parts.poll_ready(cx)).await.ok()
    }

    /// Announces the state. A reader may hold many at this point, so nothing is read ahead yet.
    async fn begin(&mut self, id: SnapshotId) -> Option<()> {
        self.send(Part::Begin(id, self.layers.clone())).await?;
        self.send(Part::Waiting).await
    }

    async fn send_view(&mut self, scan: oneshot::Receiver<Scan>) -> Option<()> {
        let mut scan = scan.await.ok()?;
        self.begin(scan.id).await?;
        loop {
            match scan.next().await {
                Ok(Some((bytes, checksum))) => self.send(Part::Chunk(bytes, checksum)).await?,
                Ok(None) => return self.send(Part::End).await,
                Err(reason) => return self.send(failed(reason)).await,
            }
        }
    }

    async fn await_snapshot(
        &mut self,
        env: &impl Env,
        mut taken: oneshot::Receiver<Result<LogIndex, AdminError>>,
    ) -> Option<()> {
        let deadline = env.now() + EXPORT_WAIT_MAX;
        let failure = loop {
            match select(&mut taken, pin!(env.sleep(COPY_SIGN_OF_LIFE))).await {
                Either::Left((result, _)) => match result.ok()? {
                    Ok(_) => return Some(()),
                    Err(AdminError::NoSnapshots(_)) => break Part::Unsupported,
                    Err(error) => break failed(error),
                },
                Either::Right(_) if env.now() < deadline => self.send(Part::Waiting).await?,
                // The disk may hang, so the reader's timeout applies from here on.
                Either::Right(_) => {}
            }
        };
        self.send(failure).await.and(None)
    }

    async fn send_snapshot<D: coracle_wal::Disk>(
        &mut self,
        store: &SnapshotStore<D>,
        shard: ShardId,
        applied: LogIndex,
    ) -> Option<()> {
        let manifest = store.newest(shard).filter(|newest| newest.id.index >= applied)?;
        let (id, _pin) = (manifest.id, store.pin(manifest.id)?);
        self.begin(id).await?;
        let send_chunks = async {
            let reader = store.reader(id).await?;
            for (number, chunk) in (0..).zip(&manifest.chunks) {
                let bytes = Bytes::from_owner(reader.chunk(number).await?);
                let part = Part::Chunk(bytes.slice(..chunk.bytes as usize), chunk.checksum);
                if self.send(part).await.is_none() {
                    return Ok(None);
                }
            }
            Ok(Some(Part::End))
        };
        let last = send_chunks.await.unwrap_or_else(|error| {
            if let ReadError::Damaged { .. } = error {
                coracle_wal::log_error!("{id} is damaged and will be replaced: {error}");
                store.note_rot(id);
            }
            Some(failed(error))
        });
        self.send(last?).await
    }
}

fn failed(reason: impl ToString) -> Part {
    Part::Failed(reason.to_string())
}
