//! [`Check`]: reads all that a replica has stored, apart from its log, in search of damage.
//!
//! ```text
//! snapshot -> the machine's files -> feed
//! ```
//!
//! Each step is a task that takes the check along, and returns it as an event. Between steps a check
//! holds no files, so it can be slow, or be dropped. The exception is the view of a machine whose
//! files belong to the application, which the scrub therefore leaves out.
//!
//! A step that fails is repeated. If the last attempt finds damage too:
//!
//! | damage | result |
//! |---|---|
//! | in a snapshot | the replica takes a new one |
//! | in the file of a state that is also in memory | the machine writes it again |
//! | any other | it is recorded, and the replica serves until it may be rebuilt (`lifecycle/findings.rs`) |

use std::rc::{Rc, Weak};
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{LogIndex, ShardId, opaque_debug};
use coracle_shard::machine::durable::{MachineError, is_cured_by_flush};
use coracle_shard::machine::stored_files::Cursor;
use coracle_wal::Disk;
use futures_channel::oneshot;

use crate::core::event_queue::{Event, EventQueue};
use crate::core::replicas::ReplicaSet;
use crate::core::storage::snapshots::Snapshots;
use crate::durable::{Files, Scan, Worker};
use crate::limits::{CHECK_RETRY_PAUSE, CHECK_TRIES};
use crate::replica::Replica;
use crate::snapshot::SnapshotStore;

/// The parts of a durable replica that follow its snapshot, which is part 0.
const FILES: [Files; 2] = [Files::Machine, Files::Feed];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Scrub,
    LastCopy,
}

/// The progress of reading one replica.
pub(crate) struct Check {
    pub(crate) purpose: Purpose,
    pub(super) shard: ShardId,
    pub(super) part: u8,
    pub(super) cursor: Cursor,
    /// The machine to which the cursor refers.
    worker: Option<Weak<Worker>>,
    scan: Option<Scan>,
    /// Whether success withdraws an earlier finding. Such a check must skip nothing.
    pub(super) is_recheck: bool,
    /// The number of failed attempts at this step, and the last error.
    failure: Option<(u8, MachineError)>,
}

opaque_debug!(Check, shard);

/// The end of a check.
pub(super) enum Verdict {
    Intact,
    /// The replica is gone, or is being repaired.
    Interrupted,
    /// Damage was found and recorded.
    Damaged,
    /// A read has failed for another reason.
    Unreadable(MachineError),
}

impl Check {
    pub(super) fn new(purpose: Purpose, replica: &Replica) -> Self {
        let (worker, cursor) = (replica.worker().map(Rc::downgrade), Cursor::default());
        let is_recheck = replica.worker().is_some_and(|it| match purpose {
            Purpose::Scrub => it.is_recheck(),
            Purpose::LastCopy => it.damage().is_some(),
        });
        Self {
            purpose,
            shard: replica.id,
            part: 0,
            cursor,
            worker,
            scan: None,
            is_recheck,
            failure: None,
        }
    }

    fn failures(&self) -> u8 {
        self.failure.as_ref().map_or(0, |(count, _)| *count)
    }

    /// Records the result of a step, which says whether the part has more.
    fn note(&mut self, result: Result<bool, MachineError>) {
        if let Ok(false) = result {
            (self.part, self.scan) = (self.part + 1, None);
            self.cursor.seek(None);
        }
        // A view is read again from its start, so its failures count until its end.
        if result.is_err() || self.scan.is_none() {
            self.failure = result.err().map(|error| (self.failures() + 1, error));
        }
    }

    async fn read_snapshot<D: Disk>(
        &mut self,
        store: &SnapshotStore<D>,
    ) -> Result<bool, MachineError> {
        let newest = || store.newest(self.shard).map(|it| it.id);
        let Some(id) = newest() else { return Ok(false) };
        let result = store.check(id, &mut self.cursor).await;
        if newest() != Some(id) {
            // The read has kept these files from being removed. The store logs any error.
            let _ = store.remove_older(self.shard).await;
            return Ok(true);
        }
        result
    }

    async fn read_view(
        &mut self,
        view: Option<oneshot::Receiver<Scan>>,
    ) -> Result<bool, MachineError> {
        if let Some(view) = view {
            self.scan = view.await.ok();
        }
        let mut scan = self.scan.take().ok_or_else(|| MachineError::failed("it has no state"))?;
        let has_more =
            scan.next().await.map_err(|_| MachineError::failed("its view has failed"))?.is_some();
        self.scan = Some(scan);
        Ok(has_more)
    }
}

/// Borrows the components that a check involves.
pub(crate) struct Checker<'a, E: Env> {
    pub(crate) env: &'a E,
    pub(crate) events: &'a Rc<EventQueue>,
    pub(crate) replicas: &'a mut ReplicaSet<E>,
    pub(crate) snapshots: &'a mut Snapshots<E>,
}

impl<E: Env> Checker<'_, E> {
    /// Returns the slot of a replica that has a working state.
    pub(super) fn slot_of(&self, shard: ShardId) -> Option<usize> {
        self.replicas.in_service(shard).filter(|slot| self.replicas[*slot].has_state())
    }

    /// Returns the result of a check that has no further step.
    pub(super) fn verdict(&mut self, check: &mut Check) -> Option<Verdict> {
        let shard = check.shard;
        let is_same = |slot: &usize| {
            let replica = &self.replicas[*slot];
            replica.applied() > LogIndex(0)
                && replica.worker().map(Rc::as_ptr) == check.worker.as_ref().map(Weak::as_ptr)
        };
        let Some(slot) = self.slot_of(shard).filter(is_same) else {
            // The visit suspends a replica whose view has failed.
            self.replicas.in_service(shard).into_iter().for_each(|slot| self.replicas.touch(slot));
            return Some(Verdict::Interrupted);
        };
        let Some((_, error)) = check.failure.take_if(|(count, _)| *count >= CHECK_TRIES) else {
            let last = if check.worker.is_some() { FILES.len() } else { 0 };
            let is_done = usize::from(check.part) > last;
            if is_done && check.is_recheck {
                self.replicas[slot].worker().inspect(|it| it.forget_damage());
                self.replicas.touch(slot);
            }
            return is_done.then_some(Verdict::Intact);
        };
        if check.part == 0 && error.is_damage() {
            coracle_wal::log_error!(%shard, "replacing a damaged snapshot: {error}");
            self.replace_snapshot(shard);
            return Some(Verdict::Interrupted);
        }
        if !error.is_damage() {
            return Some(Verdict::Unreadable(error));
        }
        self.replicas[slot].worker().inspect(|it| it.note_damage(&error));
        self.replicas.touch(slot);
        Some(if is_cured_by_flush(&error) { Verdict::Interrupted } else { Verdict::Damaged })
    }

    fn replace_snapshot(&mut self, shard: ShardId) {
        if let Some(newest) = self.snapshots.store.newest(shard) {
            self.snapshots.on_damaged(newest.id, self.replicas);
        }
    }

    /// Starts the next step of a check without a verdict. The check comes back after the `rest` for
    /// the bytes that it has read.
    pub(super) fn step(&mut self, mut check: Check, rest: impl FnOnce(u64) -> Duration + 'static) {
        let slot = self.replicas.slot_of(check.shard).expect("a missing replica has a verdict");
        let files = usize::from(check.part).checked_sub(1).and_then(|at| FILES.get(at).copied());
        let files = files.zip(self.replicas[slot].worker().cloned());
        let reads_view = check.purpose == Purpose::LastCopy
            && matches!(&files, Some((Files::Machine, worker)) if worker.has_opaque_files());
        let view = (reads_view && check.scan.is_none()).then(|| {
            let (sender, view) = oneshot::channel();
            self.snapshots.exports.check = Some((check.shard, sender));
            self.replicas.touch(slot);
            view
        });
        let (env, store) = (self.env.clone(), self.snapshots.store.clone());
        let done = self.events.report(Event::Checked);
        self.env.spawn(async move {
            let result = match files {
                None => check.read_snapshot(&store).await,
                Some(_) if reads_view => check.read_view(view).await,
                Some((files, worker)) => worker.check(files, &mut check.cursor).await,
            };
            check.note(result);
            let is_repeated = check.scan.is_none() && (1..CHECK_TRIES).contains(&check.failures());
            let pause = if is_repeated { CHECK_RETRY_PAUSE } else { rest(check.cursor.bytes) };
            if !pause.is_zero() {
                env.sleep(pause).await;
            }
            done.send(check);
        });
    }
}
