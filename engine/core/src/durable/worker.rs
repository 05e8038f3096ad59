//! [`Worker`]: a core's handle to a durable state machine.
//!
//! The [`DiskApplier`] is either here or with a job on another thread, so it needs no lock. After an
//! error or a panic it is dropped, and the worker is never used again.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use coracle_base::panics::contain_panic;
use coracle_base::task::signal::Signal;
use coracle_base::{LogIndex, ShardId};
use coracle_raft::{Raft, VotingStatus};
use coracle_shard::apply::{Applier, EntryFormat, StandIn};
use coracle_shard::feed::{Durability, OwnChunks};
use coracle_shard::host::{HostedMachine, Stopped};
use coracle_shard::machine::durable::{
    MachineError, is_from_flush, is_in_shared_files, lacks_descriptors,
};
use coracle_shard::machine::hook::{HookCall, HookTimes};
use coracle_shard::machine::layers::Layer;
use coracle_shard::machine::stored_files::StoredFiles;
use coracle_shard::machine::versions::scope::Scope;
use coracle_shard::machine::versions::{InEffect, schema, scope, with_version};
use coracle_shard::on_disk::{
    Compared, DiskApplier, Job, MachineFiles, OnDisk, Outcome, Progress, Status,
};
use coracle_shard::services::{DueTimers, FeedPlan, Services};
use coracle_shard::{Gauges, SnapshotError};
use coracle_wal::Disk;
use futures_channel::oneshot;
use futures_util::FutureExt;

use super::check::Finding;
use super::feed_io;
use super::host::DurableShards;
use crate::snapshot::installer::RestoreError;
use crate::snapshot::{Manifest, SnapshotId, SnapshotStore};

/// An error after which the machine is opened again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Failure {
    /// The disk is full, or there are no file descriptors.
    Shortage,
    Damage,
}

/// The files of one machine. They are not opened again while a job or a view has a clone.
#[derive(Clone)]
pub(super) struct FilesInUse(Arc<(Arc<dyn MachineFiles>, ShardId)>);

impl FilesInUse {
    /// Returns `is_alone` if it was recorded.
    fn set_only_voter(&self, is_alone: Option<bool>) -> Option<bool> {
        let (files, shard) = &*self.0;
        is_alone.filter(|is_alone| files.set_only_voter(*shard, *is_alone).is_ok())
    }

    fn mark_if_damaged<T>(&self, result: &Result<T, MachineError>) {
        let (files, shard) = &*self.0;
        match result.as_ref().err().filter(|error| error.is_damage()) {
            Some(error) if is_in_shared_files(error) => files.mark_shared_damage(*shard),
            Some(_) => files.mark_damaged(*shard),
            None => {}
        }
    }
}

/// Runs the jobs of one shard, one at a time.
pub(crate) struct Worker {
    shard: ShardId,
    host: Rc<DurableShards>,
    /// The core's view of the machine: its version, its readers, and why it has stopped.
    machine: HostedMachine,
    applier: RefCell<Option<Box<DiskApplier>>>,
    /// The id of the log, until the machine is opened or closed.
    unopened: Cell<Option<[u8; 16]>>,
    files: FilesInUse,
    pub(super) stored: RefCell<Option<Weak<dyn StoredFiles>>>,
    pub(super) finding: RefCell<Option<Box<Finding>>>,
    /// Whether the next job is to replace a damaged file from memory.
    pub(super) wants_rewrite: Cell<bool>,
    failure: Cell<Option<Failure>>,
    /// Whether damage was found outside of shared files.
    has_own_damage: Cell<bool>,
    can_resume: Arc<AtomicBool>,
    /// Whether the replica is the only voter, once that is known.
    is_alone: Cell<Option<bool>>,
    /// The value of `is_alone` that the files have recorded.
    was_alone: Cell<Option<bool>>,
    is_lent: Cell<bool>,
    /// Set when a job ends.
    returned: Signal,
    status: Cell<Status>,
    hook_times: Cell<HookTimes>,
    is_digesting: Cell<bool>,
    /// The newest state whose digest waits for the running one. No comparison still needs an older one.
    next_digest: Cell<Option<Box<(LogIndex, Compared)>>>,
    /// Whether the last digest is missing for another reason than that the machine provides none.
    pub(crate) has_failed_digest: Cell<bool>,
    pub(crate) gauges: RefCell<Gauges>,
    /// The stored position that keeps the feed above its size limit.
    pub(crate) holding_reader: RefCell<Option<String>>,
}

impl Worker {
    /// Creates the worker of a shard. [`Worker::open`] must be called next.
    pub(crate) fn new(host: &Rc<DurableShards>, shard: ShardId, log_id: [u8; 16]) -> Rc<Self> {
        let find = |kind| host.layers.iter().copied().find(|layer| layer.kind() == kind);
        let (sessions, client_timers) = (find(Layer::Sessions), find(Layer::Timers));
        let format = EntryFormat { sessions, sessions_since: host.sessions_since, client_timers };
        let stand_in = Box::new(StandIn { frees_space: host.frees_space, reply: Vec::new() });
        let marks = &[Layer::Durable, Layer::Log][..=usize::from(host.log.is_some())];
        let machine = HostedMachine::with_format(stand_in, format, marks).into_stand_in();
        if host.offers_feed || host.log.is_some() {
            machine.offer_feed(None);
        }
        Rc::new(Self {
            shard,
            host: host.clone(),
            machine,
            applier: RefCell::default(),
            unopened: Cell::new(Some(log_id)),
            files: FilesInUse(Arc::new((host.files.clone(), shard))),
            stored: RefCell::default(),
            finding: RefCell::default(),
            wants_rewrite: Cell::default(),
            failure: Cell::default(),
            has_own_damage: Cell::default(),
            can_resume: Arc::default(),
            is_alone: Cell::default(),
            was_alone: Cell::default(),
            is_lent: Cell::default(),
            returned: Signal::default(),
            status: Cell::default(),
            hook_times: Cell::default(),
            is_digesting: Cell::default(),
            next_digest: Cell::default(),
            has_failed_digest: Cell::default(),
            gauges: RefCell::default(),
            holding_reader: RefCell::default(),
        })
    }

    /// Creates the worker that replaces this one, after it has failed and [is
    /// closed](Worker::is_closed).
    pub(crate) fn successor(&self, log_id: [u8; 16]) -> Rc<Self> {
        let next = Self::new(&self.host, self.shard, log_id);
        next.status.set(self.status());
        next.is_alone.set(self.is_alone.get());
        next
    }

    /// Opens the machine's files. The error is the cause.
    pub(crate) async fn open(self: &Rc<Self>) -> Result<(), String> {
        let (files, shard) = (self.host.files.clone(), self.shard);
        let (keeps_commands, offers_empty_feed) = (self.keeps_commands(), self.host.offers_feed);
        let log = self.host.log.as_ref().or(self.host.events.as_ref()).cloned();
        let (log_id, before) = (self.unopened.take(), self.status());
        // The store has shared files, and a limit for each transaction.
        let (format, has_own_limit) = (self.machine.applier().format(), self.host.shares_files);
        let open = move || {
            let log_id = log_id.ok_or_else(has_stopped)?;
            let machine = files.open(shard)?;
            let plan = log.map(|log| FeedPlan {
                retention: log.retention,
                open: Box::new(move || (log.open)(shard)),
                durability: Durability::of(&*machine),
                keeps_commands,
                has_own_limit,
            });
            let services = Some(Box::new(Services::new(plan)?));
            let marked_in = files.is_marked(shard).then_some(files);
            let disk = OnDisk { shard, log_id, marked_in, ..OnDisk::default() };
            let mut applier = Box::new(Applier {
                services,
                offers_empty_feed,
                ..Applier::new(machine, disk, format)
            });
            applier.open().map(|()| applier)
        };
        self.lend_from(open, move |applier| applier.resume(before))
            .await
            .inspect_err(|error| drop(self.stop(error)))
            .map_err(|it| it.to_string())
    }

    /// Returns why the machine must be opened again, if it must.
    pub(crate) fn failure(&self) -> Option<Failure> {
        self.failure.get()
    }

    pub(crate) fn has_own_damage(&self) -> bool {
        self.has_own_damage.get()
    }

    /// Notes whether the replica is the only voter, which the next job records. Other voters count
    /// only once a leader has committed them. Returns true if the answer has changed.
    pub(crate) fn note_voters(&self, raft: &Raft) -> bool {
        let voters = raft.configuration();
        let is_settled = raft.leader().is_some()
            && raft.is_configuration_committed()
            && !(voters.is_joint() || voters.incoming().is_empty());
        // A replica that is being rebuilt starts again from the shard's first voters.
        let is_alone = raft.is_only_voter();
        let is_known =
            if is_alone { raft.voting_status() == Some(VotingStatus::Member) } else { is_settled };
        is_known && self.is_alone.replace(Some(is_alone)) != Some(is_alone)
    }

    /// Returns true once the files have recorded that they are the only copy.
    pub(crate) fn is_recorded_as_alone(&self) -> bool {
        self.is_alone.get() == Some(true) && self.unrecorded_voters().is_none()
    }

    fn unrecorded_voters(&self) -> Option<bool> {
        self.is_alone.get().filter(|is| self.was_alone.get() != Some(*is))
    }

    /// Starts to record the voters of a closed machine, and to check whether it
    /// [can resume](Worker::can_resume).
    pub(crate) fn check_files(&self) {
        let (has_own_damage, is_alone) = (self.has_own_damage.get(), self.unrecorded_voters());
        if has_own_damage && is_alone.is_none() {
            return;
        }
        let (files, shard, answer) = (self.host.files.clone(), self.shard, self.can_resume.clone());
        let in_use = self.use_files();
        // The result of this write is not reported, so each later check repeats it.
        self.was_alone.update(|was| was.filter(|_| is_alone.is_none()));
        drop(self.run(move || {
            in_use.set_only_voter(is_alone);
            answer.store(!has_own_damage && files.can_resume(shard), Ordering::Release);
            Ok(())
        }));
    }

    /// Returns true if the machine has failed only with its shared files, and those work again.
    pub(crate) fn can_resume(&self) -> bool {
        self.can_resume.load(Ordering::Acquire)
    }

    /// Returns true if a job has the applier.
    pub(crate) fn is_lent(&self) -> bool {
        self.is_lent.get()
    }

    pub(super) fn use_files(&self) -> FilesInUse {
        self.files.clone()
    }

    /// Starts to drop a machine that gets no more jobs, unless one is still running.
    pub(crate) fn release(&self) {
        self.retire().into_iter().for_each(|applier| self.drop_elsewhere(applier));
    }

    /// Takes the applier, after which no job can start.
    fn retire(&self) -> Option<Box<DiskApplier>> {
        self.close_feed();
        self.unopened.set(None);
        self.applier.take()
    }

    /// Withdraws the feed, and makes the waiting readers ask again.
    pub(crate) fn close_feed(&self) {
        self.machine.publish(None);
        self.machine.interrupt_readers();
    }

    /// Returns true once the machine and all its views are dropped.
    pub(crate) fn is_closed(&self) -> bool {
        self.applier.borrow().is_none() && Arc::strong_count(&self.files.0) == 1
    }

    pub(crate) fn host(&self) -> &DurableShards {
        &self.host
    }

    /// Returns true if the shard keeps its commands for readers.
    pub(crate) fn keeps_commands(&self) -> bool {
        self.host.log.is_some()
    }

    pub(crate) fn shard(&self) -> ShardId {
        self.shard
    }

    pub(crate) fn machine(&self) -> &HostedMachine {
        &self.machine
    }

    /// Returns the state after the last job.
    pub(crate) fn status(&self) -> Status {
        self.status.get()
    }

    /// Returns the schedule of the hook after the last job.
    pub(crate) fn hook_times(&self) -> HookTimes {
        self.hook_times.get()
    }

    /// Calls the applier's hook, unless a job is running.
    pub(crate) fn call_hook(
        &self,
        call: (HookCall, usize),
    ) -> (Vec<bytes::Bytes>, Option<DueTimers>) {
        let has_expired_data = self.status().deadline_ms.is_some_and(|it| it <= call.0.unix_ms);
        let mut applier = self.applier.borrow_mut();
        let Some(applier) = applier.as_mut() else { return Default::default() };
        let due = applier.call_hook(call, has_expired_data);
        // The call has taken them, and no job may follow that would show this.
        let mut status = self.status();
        if std::mem::take(&mut status.usage.mail.has_misfits) {
            applier.disk.status.usage = status.usage;
            self.status.set(status);
            self.note_hook_times(applier);
        }
        due
    }

    fn note_hook_times(&self, applier: &DiskApplier) {
        let deadline_ms = self.status().deadline_ms.filter(|it| *it < u64::MAX);
        self.hook_times.set(applier.hook_times().or_at(deadline_ms));
    }

    /// Drops the lookahead, unless a job has the applier. It holds no files, so this does not block.
    pub(crate) fn end_lookahead(&self) {
        let mut applier = self.applier.borrow_mut();
        let Some(applier) = applier.as_mut().filter(|applier| applier.lookahead.is_some()) else {
            return;
        };
        // The committed state is not affected, and the next job meets any failure of its files again.
        let _ = in_scope(applier.in_effect, || applier.end_lookahead());
    }

    /// Returns the last applied entry. Only for the start, when no job is running.
    pub(crate) fn progress(&self) -> Progress {
        self.applier.borrow().as_ref().map(|applier| applier.progress().clone()).unwrap_or_default()
    }

    /// Treats the machine as empty from now on. Only for the start, when no job is running.
    pub(crate) fn forget(&self) {
        if let Some(mut applier) = self.applier.take() {
            applier.forget();
            self.take_back(applier);
        }
    }

    /// Starts a job at once. No other job may be running.
    pub(crate) fn start(
        self: &Rc<Self>,
        mut job: Job,
    ) -> impl Future<Output = Result<Outcome, Stopped>> + use<> {
        job.flush_goal.take_if(|_| self.host.workers.is_awaited_by_clock());
        job.clock = self.host.workers.clock();
        let rewrites = self.wants_rewrite.take();
        let turn = self
            .applier
            .borrow_mut()
            .as_mut()
            .filter(|_| !rewrites)
            .and_then(|it| feed_io::take_turn(&self.host, it));
        let outcome = match turn.and_then(|turn| Some((turn, self.applier.take()?))) {
            Some((turn, applier)) => {
                self.is_lent.set(true);
                let run = self.clone().run_on_core((applier, self.use_files()), job);
                turn.then(|_| run).boxed_local().left_future()
            }
            None => {
                let run = move |applier: &mut DiskApplier| {
                    let outcome = applier.run(job)?;
                    if rewrites {
                        applier.rewrite()?;
                    }
                    Ok(outcome)
                };
                self.lend(run).right_future()
            }
        };
        let worker = self.clone();
        async move { outcome.await.map_err(|error| worker.stop(&error)) }
    }

    /// Runs a job on the core, unless it may block.
    async fn run_on_core(
        self: Rc<Self>,
        (mut applier, _files): (Box<DiskApplier>, FilesInUse),
        mut job: Job,
    ) -> Result<Outcome, MachineError> {
        let must_record = self
            .unrecorded_voters()
            .is_some_and(|is_alone| is_alone || self.was_alone.get().is_some());
        if must_record || !feed_io::begin_job(&mut applier, &job) {
            self.applier.replace(Some(applier));
            return self.lend(move |applier| applier.run(job)).await;
        }
        let flushes = std::mem::take(&mut job.flushes);
        job.flush_goal = None;
        let outcome = in_scope(applier.in_effect, || applier.run(job));
        let findings = scope::take_findings();
        let result =
            async { Ok((outcome?, feed_io::end_job(&self.host, &mut applier, flushes).await?)) };
        let result = result.await;
        let _ = self.machine.note(findings); // the next visit handles a suspension
        match result {
            Ok((outcome, rest)) => {
                self.take_back(applier);
                match rest {
                    Some(rest) => drop(self.lend(move |applier| applier.run(rest)).await?),
                    None => {
                        self.is_lent.set(false);
                        self.returned.set();
                    }
                }
                Ok(outcome)
            }
            Err(error) => {
                // Closing the machine and recording damage may block.
                self.applier.replace(Some(applier));
                let is_suspended = self.machine.suspended().is_some();
                let error = if is_suspended { MachineError::failed(error) } else { error };
                self.lend(move |_| Err(error)).await
            }
        }
    }

    /// Returns the chunks of a newer state that this replica can make from its feed.
    pub(crate) fn own_chunks(&self) -> Option<OwnChunks> {
        let retained = self.machine.feed().retained()?;
        let files = feed_io::core_files(&self.host, &retained);
        Some(OwnChunks::new(retained, files))
    }

    /// Computes the digest of `state`, which is at `index`, after any digest that is still running.
    pub(crate) async fn digest(self: Rc<Self>, index: LogIndex, state: Compared) {
        if let Some(superseded) = self.next_digest.replace(Some(Box::new((index, state)))) {
            self.drop_elsewhere(superseded);
        }
        if self.is_digesting.replace(true) {
            return;
        }
        while let Some(next) = self.next_digest.take() {
            let (index, state) = *next;
            self.report_digest(index, state).await;
        }
        self.is_digesting.set(false);
    }

    /// The digest counts only if the replica's files are intact.
    async fn report_digest(self: &Rc<Self>, index: LogIndex, (view, services): Compared) {
        let version = self.machine.version_in_effect();
        let view = Arc::new(view);
        let read = view.clone();
        // The inner result marks no files.
        let digest = self.run(move || Ok(with_version(version, || read.digest()))).await;
        self.drop_elsewhere(view);
        let is_unsupported = matches!(digest, Ok(Ok(None)));
        let digest = match digest.and_then(|it| it) {
            Ok(digest) if self.has_intact_files().await => digest,
            Ok(_) => None,
            Err(error) if error.is_damage() => {
                // The check can also tell which other shards the damage affects.
                self.has_intact_files().await;
                self.note_damage(&error);
                None
            }
            Err(error) => {
                self.stop(&error);
                None
            }
        };
        self.has_failed_digest.set(digest.is_none() && !is_unsupported);
        // Even without a digest, so that the caller need not wait for this replica.
        self.machine.note_state(index, digest.map(|own| [own, services].into_iter().sum()));
    }

    /// Starts to remove the whole state of a freed replica. No job may be running.
    pub(crate) fn free(self: &Rc<Self>) -> impl Future<Output = Result<(), Stopped>> + use<> {
        self.forget_damage();
        let (worker, outcome) = (self.clone(), self.lend(DiskApplier::free));
        async move { outcome.await.map_err(|error| worker.stop(&error)) }
    }

    /// Closes the machine's files. No job may be running.
    pub(crate) async fn close(&self) {
        let applier = self.retire();
        // A machine that fails to close is deleted all the same.
        let _ = self.run(move || Ok(applier.map(drop))).await;
    }

    /// Replaces the state with a snapshot from another replica. The replica must start no jobs
    /// meanwhile.
    pub(crate) async fn restore<D: Disk>(
        self: &Rc<Self>,
        store: &SnapshotStore<D>,
        manifest: &Manifest,
    ) -> Result<(), RestoreError> {
        match (self.load(store, manifest).await, self.machine.suspended()) {
            (_, Some(reason)) => Err(SnapshotError::Damaged(reason.to_string()).into()),
            (result, None) => result,
        }
    }

    async fn load<D: Disk>(
        self: &Rc<Self>,
        store: &SnapshotStore<D>,
        manifest: &Manifest,
    ) -> Result<(), RestoreError> {
        // Even a refusal waits for the running job, whose entries precede the snapshot.
        while self.is_lent() {
            self.returned.wait().await;
        }
        let refused = |why: &str| SnapshotError::Damaged(why.to_owned());
        let mut chunks = store.reader(manifest.id).await?.sequential(0);
        let header = chunks.next().await.transpose()?;
        let header =
            header.and_then(|header| coracle_shard::on_disk::decode_header(header.bytes()));
        let (in_effect, count) =
            header.ok_or_else(|| refused("it is not that of a durable state machine"))?;
        let mut sessions = Vec::new();
        for _ in 0..count {
            let piece = chunks.next().await.ok_or_else(|| refused("it ends too early"))?;
            sessions.push(piece?.bytes().to_vec());
        }
        self.machine.check_running()?;
        if let Some(reason) = schema::lacks(&self.machine.schema(), in_effect.version) {
            return Err(refused(&reason).into());
        }
        let stop = |error| self.stop(&error);
        self.machine.publish(None);
        self.lend(move |applier| applier.clear(in_effect)).await.map_err(stop)?;
        while let Some(piece) = chunks.next().await.transpose()? {
            // One chunk at a time, because all shards of the core may be waiting here. The buffer
            // comes back, or each thread would keep spare buffers that it never uses.
            self.lend(move |applier| applier.load(piece.bytes()).map(|()| piece))
                .await
                .map_err(stop)?;
        }
        let (SnapshotId { index, term, .. }, configuration) =
            (manifest.id, manifest.configuration.clone());
        self.forget_damage();
        let progress = Progress { index, term, configuration, in_effect, ..Progress::default() };
        Ok(self.lend(move |applier| applier.install(progress, &sessions)).await.map_err(stop)?)
    }

    /// Lends the applier to `job`, which starts at once.
    fn lend<T: Send + 'static, F>(
        self: &Rc<Self>,
        job: F,
    ) -> impl Future<Output = Result<T, MachineError>> + use<T, F>
    where
        F: FnOnce(&mut DiskApplier) -> Result<T, MachineError> + Send + 'static,
    {
        let applier = self.applier.take();
        self.lend_from(|| applier.ok_or_else(has_stopped), job)
    }

    /// Like [`Worker::lend`], with the applier that `get` returns on the other thread.
    fn lend_from<T: Send + 'static, G, F>(
        self: &Rc<Self>,
        get: G,
        job: F,
    ) -> impl Future<Output = Result<T, MachineError>> + use<T, G, F>
    where
        G: FnOnce() -> Result<Box<DiskApplier>, MachineError> + Send + 'static,
        F: FnOnce(&mut DiskApplier) -> Result<T, MachineError> + Send + 'static,
    {
        let (worker, files, is_alone) = (self.clone(), self.use_files(), self.unrecorded_voters());
        self.is_lent.set(true);
        let result = self.run(move || {
            let recorded = files.set_only_voter(is_alone);
            let result = in_scope(InEffect::INITIAL, get).and_then(|mut applier| {
                let result = in_scope(applier.in_effect, || job(&mut applier));
                // Unreadable data is not damage, whatever the machine returned afterwards. Once the
                // machine is dropped, another shard may replace shared files, so the mark comes first.
                if !scope::has_unreadable() {
                    files.mark_if_damaged(&result);
                }
                result.map(|result| (applier, result))
            });
            Ok((scope::take_findings(), recorded, result))
        });
        async move {
            let result = result.await;
            worker.is_lent.set(false);
            worker.returned.set();
            let (findings, recorded, result) = result?;
            worker.was_alone.update(|before| recorded.or(before));
            let _ = worker.machine.note(findings); // the next visit handles a suspension
            let (applier, result) = result.inspect_err(|error| {
                let has_failed_flush = is_from_flush(error) || worker.status().has_failed_flush;
                worker.status.set(Status { has_failed_flush, ..worker.status() });
            })?;
            worker.take_back(applier);
            Ok(result)
        }
    }

    fn take_back(&self, mut applier: Box<DiskApplier>) {
        self.machine.mirror(&applier.schema, applier.in_effect, applier.steps);
        self.status.set(applier.disk.status);
        self.stored.replace(applier.disk.stored.as_ref().map(Arc::downgrade));
        self.gauges.replace(std::mem::take(&mut applier.disk.gauges));
        let reader = applier.feed_mut().and_then(|feed| feed.holding_reader());
        self.holding_reader.replace(reader.map(str::to_owned));
        self.note_hook_times(&applier);
        let is_whole = applier.progress().index > LogIndex(0);
        if is_whole && applier.offers_feed() {
            self.machine.offer_feed(None);
        }
        self.machine.publish(applier.services.as_deref_mut().filter(|_| is_whole));
        self.applier.replace(Some(applier));
    }

    /// Runs the application's code on another thread, and turns its panic into an error.
    pub(crate) fn run<T: Send + 'static, F>(
        &self,
        code: F,
    ) -> impl Future<Output = Result<T, MachineError>> + use<T, F>
    where
        F: FnOnce() -> Result<T, MachineError> + Send + 'static,
    {
        self.run_with(&|job| self.host.workers.run(job), code)
    }

    /// Like [`Worker::run`], with `start` in place of the host's threads.
    pub(super) fn run_with<T: Send + 'static, F>(
        &self,
        start: &dyn Fn(Box<dyn FnOnce() + Send>),
        code: F,
    ) -> impl Future<Output = Result<T, MachineError>> + use<T, F>
    where
        F: FnOnce() -> Result<T, MachineError> + Send + 'static,
    {
        let (files, until_received) = (self.use_files(), self.use_files());
        // The files may already belong to the successor.
        let may_mark = self.failure().is_none();
        let (sender, receiver) = oneshot::channel();
        start(Box::new(move || {
            let result = contain_panic(code).unwrap_or_else(panicked);
            // If the core has ended, the result is dropped here, which runs more of that code.
            let _ = contain_panic(move || {
                if may_mark {
                    files.mark_if_damaged(&result);
                }
                drop(sender.send(result));
            });
        }));
        async move {
            let _files = until_received;
            receiver.await.unwrap_or_else(|_| Err(MachineError::failed("its thread has ended")))
        }
    }

    /// Drops a value that holds the application's resources, which may block.
    pub(crate) fn drop_elsewhere(&self, value: impl Send + 'static) {
        let value = (value, self.use_files());
        self.host.workers.run(Box::new(move || drop(contain_panic(move || drop(value)))));
    }

    /// Suspends the replica if it can heal from `error`, and stops it otherwise. Ignores an error
    /// that only follows from a suspension.
    pub(crate) fn stop(&self, error: &MachineError) -> Stopped {
        let failure = match error.is_damage() {
            true => Some(Failure::Damage),
            false => {
                (error.is_disk_full() || lacks_descriptors(error)).then_some(Failure::Shortage)
            }
        };
        self.has_own_damage.update(|has| has || error.is_damage() && !is_in_shared_files(error));
        if let Err(stopped) = self.machine.check_running() {
            self.failure.update(|first| first.and(first.max(failure)));
            return stopped;
        }
        self.failure.set(failure);
        match failure {
            Some(Failure::Damage) => self.machine.suspend(&format!(
                "the files of its state machine are damaged: {error}; they are rebuilt once the \
                 other replicas form a majority, which takes three voters; if there is no other and \
                 this persists, look for the damaged shard in the node's log, and restore a backup; \
                 a replica that was removed meanwhile keeps its files until the shard is deleted"
            )),
            Some(Failure::Shortage) if lacks_descriptors(error) => self.machine.suspend(&format!(
                "its state machine has no file descriptor: {error}; it continues once there is one"
            )),
            Some(Failure::Shortage) => self.machine.suspend(&format!(
                "its state machine has no disk space: {error}; it continues once there is room"
            )),
            None => self.machine.stop_because(&format!(
                "its state machine failed: {error}; its log is unchanged: remove the cause and \
                 restart this node"
            )),
        }
    }
}

/// Runs the machine's `code` with this version, and turns its panic into an error.
fn in_scope<T>(
    in_effect: InEffect,
    code: impl FnOnce() -> Result<T, MachineError>,
) -> Result<T, MachineError> {
    contain_panic(|| Scope::new(in_effect).run(code)).unwrap_or_else(panicked)
}

fn has_stopped() -> MachineError {
    MachineError::failed("it has stopped")
}

pub(super) fn panicked<T>(text: String) -> Result<T, MachineError> {
    Err(MachineError::failed(format!("it panicked: {text}")))
}

impl Drop for Worker {
    fn drop(&mut self) {
        if let Some(applier) = self.applier.take() {
            self.drop_elsewhere(applier);
        }
    }
}
