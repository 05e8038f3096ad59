//! [`DiskDriver`]: replays a log on a durable machine, whose files are in memory.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use atomic_refcell::AtomicRefCell;
use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, ShardId};
use coracle_raft::EntryRun;
use coracle_shard::feed::{HistoryFiles, MemoryFiles};
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::durable::{Commit, DiskUse, DurableMachine, MachineError, StateView};
use coracle_shard::machine::extended::ExtendedMachine;
use coracle_shard::machine::sink::ChunkSink;
use coracle_shard::machine::versions::Schema;
use coracle_shard::on_disk::{Frozen, Job, MachineFiles};
use coracle_shard::{Apply, StateMachine};
use futures_executor::block_on;

use super::generator::{Logged, Setup, Storage, payloads_of, runs_of};
use super::mixer::{Mixer, frees_space};
use super::transcript::{Part, Transcript, queries};
use super::{Driver, SHARD, saw};
use crate::durable::{DurableShards, KeptLog, Worker, Workers};

fn chunks_of(frozen: &Frozen) -> Vec<Vec<u8>> {
    let (mut chunks, mut position) = (frozen.leading.clone(), Some(Vec::<u8>::new()));
    while let Some(from) = position {
        let (buffer, chunk, next) = frozen.read(&from).unwrap();
        chunks.push(buffer[..chunk.bytes as usize].to_vec());
        position = next;
    }
    chunks
}

fn open_worker(host: &Rc<DurableShards>) -> Rc<Worker> {
    let worker = Worker::new(host, SHARD, [7; 16]);
    block_on(worker.open()).unwrap();
    worker
}

fn to_run(run: &[Logged]) -> EntryRun {
    match run {
        [only] => only.entry.clone().into(),
        _ => EntryRun::new(run[0].entry.term, run[0].entry.index, payloads_of(run)),
    }
}

pub(super) struct DiskDriver {
    setup: Setup,
    host: Rc<DurableShards>,
    worker: Rc<Worker>,
}

impl DiskDriver {
    pub(super) fn new(setup: Setup) -> Self {
        let files = MixerFiles(Arc::new(AtomicRefCell::new(LastCommit::new(setup))));
        let mut host = DurableShards::new(Arc::new(files), Rc::new(AtOnce));
        host.layers = setup.layers();
        host.sessions_since = setup.since.unwrap_or(1);
        host.frees_space = frees_space;
        let segments: Arc<dyn HistoryFiles> = Arc::new(MemoryFiles::default());
        let feed = Some(KeptLog::new(move |_| Ok(segments.clone()), setup.retention));
        if setup.storage == Storage::KeptLog {
            host.log = feed;
        } else {
            (host.events, host.offers_feed) = (feed, setup.uses_services);
        }
        let host = Rc::new(host);
        Self { setup, worker: open_worker(&host), host }
    }
}

impl Driver for DiskDriver {
    fn apply(&mut self, mut left: &[Logged], now_ms: u64) -> Vec<(LogIndex, Bytes)> {
        let mut replies = Vec::new();
        while let Some(first) = left.first().map(|it| it.entry.index) {
            let unanswered = left
                .split(|it| it.is_answered)
                .filter_map(|it| Some(it.first()?.entry.index..it.last()?.entry.index.next()));
            let job = Job {
                runs: runs_of(left).map(to_run).collect(),
                wants_replies: left.iter().any(|it| it.is_answered),
                unanswered: unanswered.collect(),
                flushes: now_ms.is_multiple_of(5),
                unix_ms: Some(now_ms),
                ..Job::default()
            };
            let outcome = block_on(self.worker.start(job)).unwrap();
            assert!(outcome.applied >= first, "the job did not apply entry {first}");
            left = &left[(outcome.applied.next().0 - first.0) as usize..];
            if !left.is_empty() {
                saw("a full batch");
            }
            replies.extend(outcome.replies);
        }
        replies
    }

    fn observe(&mut self, last: &Logged, transcript: &mut Transcript) {
        let worker = &self.worker;
        let job = Job {
            queries: queries(),
            // A restart may follow, and such a machine promises to store only what is flushed.
            flushes: self.setup.runs_on_core,
            freezes: true,
            digests_at: Some(last.entry.index),
            unix_ms: Some(last.now_ms),
            ..Job::default()
        };
        let outcome = block_on(worker.start(job)).unwrap();
        transcript.add_feed(worker.machine().feed());
        transcript.add_snapshot(chunks_of(&outcome.frozen.unwrap()));
        let (view, services) = outcome.compared.unwrap();
        let digests = [view.digest().unwrap().unwrap(), services];
        transcript.add_value("digest", &digests.map(u64::from));
        for answer in outcome.answers {
            transcript.add(Part::Rest, answer.unwrap());
        }
        transcript.add_admission(worker.machine(), &last.probes);
        transcript.add_hook(last, worker.hook_times(), |call| worker.call_hook((call, 64)));
    }

    fn restart(&mut self) {
        block_on(self.worker.close());
        self.worker = open_worker(&self.host);
    }
}

/// Runs each job on the calling thread.
struct AtOnce;

impl Workers for AtOnce {
    fn run(&self, job: Box<dyn FnOnce() + Send>) {
        job();
    }
}

struct LastCommit {
    mixer: Mixer,
    records: BTreeMap<u64, Vec<u8>>,
}

impl LastCommit {
    fn new(setup: Setup) -> Self {
        Self { mixer: Mixer::new(setup), records: BTreeMap::new() }
    }
}

struct MixerFiles(Arc<AtomicRefCell<LastCommit>>);

impl MachineFiles for MixerFiles {
    fn open(&self, _: ShardId) -> Result<Box<dyn ExtendedMachine>, MachineError> {
        let mixer = self.0.borrow().mixer;
        Ok(Box::new(DurableMixer { mixer, files: self.0.clone(), uncommitted: 0 }))
    }

    fn mark_damaged(&self, _: ShardId) {}
}

struct DurableMixer {
    mixer: Mixer,
    files: Arc<AtomicRefCell<LastCommit>>,
    uncommitted: usize,
}

impl DurableMachine for DurableMixer {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        Ok(self.files.borrow().records.clone().into_iter().collect())
    }

    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.uncommitted += 1;
        self.mixer.apply(entry, reply);
        Ok(())
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), MachineError> {
        let mut files = self.files.borrow_mut();
        (files.mixer, self.uncommitted) = (self.mixer, 0);
        for (number, record) in &commit.records {
            match record {
                Some(record) => files.records.insert(*number, record.clone()),
                None => files.records.remove(number),
            };
        }
        Ok(())
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.mixer.query(request, reply);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        Ok(Box::new(MixerView(self.mixer.encode())))
    }

    fn clear(&mut self) -> Result<(), MachineError> {
        self.mixer = Mixer::new(self.mixer.setup);
        *self.files.borrow_mut() = LastCommit::new(self.mixer.setup);
        Ok(())
    }

    fn load(&mut self, _: &[u8]) -> Result<(), MachineError> {
        Err(MachineError::failed("these tests load nothing"))
    }

    fn disk_use(&self) -> DiskUse {
        DiskUse::default()
    }

    fn schema(&self) -> Schema {
        self.mixer.schema()
    }

    fn migrate(&mut self, version: u32) -> Result<(), MachineError> {
        self.mixer.migrate(version);
        Ok(())
    }

    fn is_batch_full(&self) -> bool {
        self.mixer.setup.has_small_batches && self.uncommitted >= 4
    }

    fn stores_unflushed_commits(&self) -> bool {
        !self.runs_on_core()
    }
}

impl ExtendedMachine for DurableMixer {
    fn runs_on_core(&self) -> bool {
        self.mixer.setup.runs_on_core
    }

    fn deadline_ms(&self) -> Option<u64> {
        self.mixer.deadline_ms()
    }

    fn expire(&mut self) -> Result<(), MachineError> {
        self.mixer.expire();
        Ok(())
    }
}

struct MixerView(Vec<u8>);

impl StateView for MixerView {
    fn read(&self, _: &[u8], chunk: &mut ChunkSink<'_>) -> Result<Option<Vec<u8>>, MachineError> {
        chunk.put(&self.0).map(|()| None).map_err(MachineError::failed)
    }

    fn digest(&self) -> Result<Option<Digest>, MachineError> {
        Ok(Some(Digest::of(&self.0)))
    }
}
