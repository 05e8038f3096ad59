//! Fold snapshots: a second instance of a state machine, on another thread, restores the previous
//! snapshot, applies the entries since, and writes the next one.
//!
//! The core does all the I/O, and hands the instance one step at a time. The instance that serves
//! requests is not involved.

use std::pin::pin;
use std::rc::Rc;

use bytes::BytesMut;
use coracle_base::env::Env;
use coracle_base::panics::contain_panic;
use coracle_base::task::report::Report;
use coracle_base::{LogIndex, ShardId};
use coracle_raft::membership::Configuration;
use coracle_raft::{EntryKind, EntryRun, Runs};
use coracle_shard::apply::EntryFormat;
use coracle_shard::host::{HostedMachine, MachineStream, Wrap};
use coracle_shard::machine::sink::ChunkSink;
use coracle_shard::{Apply, Restore, SnapshotError, StateMachine};
use coracle_wal::AlignedBuf;
use futures_channel::{mpsc, oneshot};
use futures_util::StreamExt;
use futures_util::future::{Either, select};

use crate::limits::{FOLD_READ_TIMEOUT, FOLD_READ_TRIES, LOG_READ_RETRY_PAUSE};
use crate::snapshot::scheduler::TakeError;
use crate::snapshot::transfer::budget::TransferBudget;
use crate::snapshot::{Manifest, Piece, SnapshotId, SnapshotStore, Writer};

#[derive(Debug)]
enum Step {
    Begin,
    Chunk(Piece),
    End,
    Apply(Runs),
    Fill(AlignedBuf),
}

/// A filled buffer, the length of its chunk, and whether more chunks follow.
type Filled = (AlignedBuf, usize, bool);
type StepAnswer = oneshot::Sender<Result<Option<Filled>, TakeError>>;

/// The part of a fold snapshot that runs on another thread. See
/// [`Core::fold_snapshots_with`](crate::core::Core::fold_snapshots_with).
#[derive(Debug)]
pub struct FoldTask {
    shard: ShardId,
    format: EntryFormat,
    wrap: Wrap,
    steps: mpsc::UnboundedReceiver<(Step, StepAnswer)>,
}

impl FoldTask {
    /// Creates a state machine with `make`, and runs it until the snapshot has ended. The machine
    /// may block this thread, and its panics fail only the snapshot.
    pub async fn run(
        mut self,
        make: impl FnOnce(ShardId) -> Result<Box<dyn StateMachine>, String>,
    ) {
        let made = contain_panic(|| make(self.shard)).and_then(|made| made);
        let made = made.map(|machine| HostedMachine::wrapped(machine, self.wrap, self.format, &[]));
        let mut stream = None;
        while let Some((step, answer)) = self.steps.next().await {
            let _ = answer.send(match &made {
                Ok(machine) => self.perform(machine, &mut stream, step),
                Err(reason) => Err(abandoned(format!("no second state machine: {reason}"))),
            });
        }
        let _ = contain_panic(|| drop((stream, made)));
    }

    fn perform(
        &self,
        machine: &HostedMachine,
        stream: &mut Option<MachineStream>,
        step: Step,
    ) -> Result<Option<Filled>, TakeError> {
        match step {
            Step::Begin => machine.restore(Restore::Begin)??,
            Step::Chunk(piece) => machine.restore(Restore::Chunk(piece.bytes()))??,
            Step::End => machine.restore(Restore::End)??,
            Step::Apply(runs) => {
                let (shard, mut scratch) = (self.shard, BytesMut::new());
                for entry in runs.iter().flat_map(EntryRun::entries) {
                    let (index, term, payload) = (entry.index, entry.term, &entry.payload);
                    let next = Apply { shard, index, term, payload };
                    match entry.kind {
                        EntryKind::Normal => machine.apply(next, false, &mut scratch)?,
                        EntryKind::Noop => machine.apply_noop(next)?,
                        EntryKind::Readmission | EntryKind::Reconfiguration => {}
                    }
                    scratch.clear();
                }
            }
            Step::Fill(mut buf) => {
                let stream = match stream {
                    Some(stream) => stream,
                    None => stream.insert(machine.snapshot()??),
                };
                let mut sink = ChunkSink::new(&mut buf);
                let (more, len) = (stream.fill(&mut sink)??, sink.len());
                return Ok(Some((buf, len, more)));
            }
        }
        Ok(None)
    }
}

fn abandoned(reason: impl ToString) -> TakeError {
    SnapshotError::Abandoned(reason.to_string()).into()
}

/// A fold's request for applied entries. Dropping it reports that they cannot be read now.
#[derive(Debug)]
pub(crate) struct EntriesWanted {
    pub(crate) shard: ShardId,
    pub(crate) first: LogIndex,
    pub(crate) last: LogIndex,
    /// Receives at least one entry, starting at `first`.
    pub(crate) answer: oneshot::Sender<Runs>,
}

/// The core's part of a fold snapshot.
pub(crate) struct Fold<E: Env> {
    env: E,
    id: SnapshotId,
    steps: mpsc::UnboundedSender<(Step, StepAnswer)>,
    wanted: Report<EntriesWanted>,
}

impl<E: Env> Fold<E> {
    /// Prepares the snapshot `id` of `machine`. The log is read through `wanted`.
    pub(crate) fn new(
        env: E,
        id: SnapshotId,
        machine: &HostedMachine,
        wanted: Report<EntriesWanted>,
    ) -> (Self, FoldTask) {
        let (steps, receiver) = mpsc::unbounded();
        let (format, wrap) = (machine.applier().format(), machine.wrap());
        let task = FoldTask { shard: id.shard, format, wrap, steps: receiver };
        (Self { env, id, steps, wanted }, task)
    }

    /// Writes the snapshot, starting from the `previous` one.
    pub(crate) async fn write(
        self,
        store: &SnapshotStore<E::Disk>,
        previous: Option<SnapshotId>,
        configuration: Configuration,
        budget: &TransferBudget,
    ) -> Result<Rc<Manifest>, TakeError> {
        let mut next = LogIndex(1);
        if let Some(previous) = previous {
            let mut chunks = store.reader(previous).await.map_err(abandoned)?.sequential(0);
            self.step(Step::Begin).await?;
            while let Some(piece) = chunks.next().await {
                self.step(Step::Chunk(piece.map_err(abandoned)?)).await?;
            }
            self.step(Step::End).await?;
            next = previous.index.next();
        }
        while next <= self.id.index {
            let runs = self.entries_from(next).await?;
            next = runs.last().map_or(next, |run| run.last().next());
            self.step(Step::Apply(runs)).await?;
        }
        let mut writer = store.create(self.id).await?;
        if let Err(error) = self.fill(&mut writer, budget).await {
            writer.abandon().await;
            return Err(error);
        }
        Ok(writer.finish(configuration).await?)
    }

    async fn fill(
        &self,
        writer: &mut Writer<E::Disk>,
        budget: &TransferBudget,
    ) -> Result<(), TakeError> {
        while let Some((buf, len, more)) = self.step(Step::Fill(writer.buffer())).await? {
            if len > 0 {
                budget.take(&self.env, len).await;
                writer.put(buf, len).await?;
            }
            if !more {
                break;
            }
        }
        Ok(())
    }

    async fn step(&self, step: Step) -> Result<Option<Filled>, TakeError> {
        let (answer, result) = oneshot::channel();
        let _ = self.steps.unbounded_send((step, answer));
        result.await.unwrap_or_else(|_| Err(abandoned("its thread has ended")))
    }

    /// Reads the next entries. A read can fail because the entries are being moved in the log.
    async fn entries_from(&self, first: LogIndex) -> Result<Runs, TakeError> {
        for _ in 0..FOLD_READ_TRIES {
            let (answer, runs) = oneshot::channel();
            let SnapshotId { shard, index: last, .. } = self.id;
            self.wanted.send(EntriesWanted { shard, first, last, answer });
            match select(runs, pin!(self.env.sleep(FOLD_READ_TIMEOUT))).await {
                Either::Left((Ok(runs), _)) if !runs.is_empty() => return Ok(runs),
                Either::Left(_) => self.env.sleep(LOG_READ_RETRY_PAUSE).await,
                Either::Right(_) => break,
            }
        }
        Err(abandoned(format!("entry {first} cannot be read from the log")))
    }
}
